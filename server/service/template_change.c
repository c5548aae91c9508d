/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the template of C_CopyObject or C_SetAttributeValue to an object's metadata, as attr.def
 * prescribes. One-way attributes stay one-way in copies. The only state is the thread's last reason.
 */
#include "server/service/template.h"

#include "server/object/metadata.h"
#include "server/service/template_rules.h"

#include <stdlib.h>
#include <string.h>

static CK_RV change_attr(Kml__Head *head, const Kmw__Attr *attr, unsigned allowed, bool is_so, const char **ret_reason)
{
    const struct km_attr_row *row = km_attr_row(attr->type, head->class_, head->key_type);
    const Kml__Attr *there = km_head_find(head, attr->type);

    if (!row)
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_TYPE_INVALID, attr->type,
                                  "is no attribute of such an object");
    if ((row->flags & KM_AF_SECRET) != 0)
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot be changed");
    if (!km_template_is_valid(row, &attr->value))
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_VALUE_INVALID, attr->type, "has a malformed value");
    if (km_attr_is(there, &attr->value) && ((allowed & KM_AF_COPY) != 0 || (row->flags & allowed) != 0))
        return CKR_OK; /* programs repeat what they know in a copy's template */
    if ((row->flags & allowed) == 0)
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot be changed");
    if ((row->flags & KM_AF_UP) != 0 && attr->value.data[0] == 0)
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot go back to false");
    if ((row->flags & KM_AF_DOWN) != 0 && attr->value.data[0] != 0)
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot go back to true");
    if ((row->flags & KM_AF_SO) != 0 && attr->value.data[0] != 0 && !is_so)
        return km_template_refuse(ret_reason, CKR_ATTRIBUTE_READ_ONLY, attr->type, "can be made true by the SO only");
    if (km_head_put(head, attr->type, attr->value.data, attr->value.len) != KM_OK) {
        *ret_reason = "out of memory";
        return CKR_HOST_MEMORY;
    }
    return CKR_OK;
}

/* Two values for one attribute in one template would make its order matter. */
static CK_RV check_twice(const Kmw__Template *t, const char **ret_reason)
{
    if (t->n_attrs > KM_ATTRS_MAX) {
        *ret_reason = "more attributes than a template may have";
        return CKR_ARGUMENTS_BAD;
    }
    for (size_t i = 0; i < t->n_attrs; i++)
        for (size_t j = 0; j < i; j++)
            if (t->attrs[i]->type == t->attrs[j]->type &&
                (t->attrs[i]->value.len != t->attrs[j]->value.len ||
                 (t->attrs[i]->value.len > 0 &&
                  memcmp(t->attrs[i]->value.data, t->attrs[j]->value.data, t->attrs[i]->value.len) != 0)))
                return km_template_refuse(ret_reason, CKR_TEMPLATE_INCONSISTENT, t->attrs[i]->type,
                                          "is there twice, with different values");
    return CKR_OK;
}

static CK_RV change(const Kml__Head *old, const Kmw__Template *t, unsigned allowed, bool is_so, Kml__Head **ret_head,
                    const char **ret_reason)
{
    Kml__Head *head = NULL;
    CK_RV rv = check_twice(t, ret_reason);

    if (rv != CKR_OK)
        return rv;
    if (km_head_dup(old, &head) != KM_OK) {
        *ret_reason = "out of memory";
        return CKR_HOST_MEMORY;
    }
    for (size_t i = 0; i < t->n_attrs && rv == CKR_OK; i++)
        rv = change_attr(head, t->attrs[i], allowed, is_so, ret_reason);
    km_template_read_flags(head);
    if (rv == CKR_OK)
        rv = km_template_check(head, ret_reason);
    if (rv != CKR_OK) {
        kml__head__free_unpacked(head, NULL);
        return rv;
    }
    *ret_head = head;
    return CKR_OK;
}

CK_RV km_template_copy(const Kml__Head *old, const Kmw__Template *t, bool is_so, Kml__Head **ret_head,
                       const char **ret_reason)
{
    Kml__Head *head = NULL;
    CK_RV rv;

    rv = change(old, t, KM_AF_SET | KM_AF_COPY, is_so, &head, ret_reason);
    if (rv != CKR_OK)
        return rv;
    if (km_head_fresh_id(head) != KM_OK) {
        kml__head__free_unpacked(head, NULL);
        *ret_reason = "no memory or no random bytes";
        return CKR_HOST_MEMORY;
    }
    head->version = 1;
    head->revised = 0;
    if (!head->is_session) { /* from now on it has a life of its own */
        head->login_epoch = head->expires_ms = 0;
        free(head->session_history.data);
        head->session_history = (ProtobufCBinaryData){0, NULL};
        for (size_t i = 0; i < head->n_ancestors; i++)
            free(head->ancestors[i].data);
        free(head->ancestors);
        free(head->ancestors_revised);
        head->ancestors = NULL;
        head->ancestors_revised = NULL;
        head->n_ancestors = head->n_ancestors_revised = 0;
    }
    *ret_head = head;
    return CKR_OK;
}

/* Attributes that say what an object is called, not what it may do. */
static bool is_name(CK_ATTRIBUTE_TYPE type)
{
    return type == CKA_LABEL || type == CKA_ID || type == CKA_SUBJECT;
}

CK_RV km_template_set(const Kml__Head *old, const Kmw__Template *t, bool is_so, Kml__Head **ret_head,
                      const char **ret_reason)
{
    CK_RV rv;

    rv = change(old, t, KM_AF_SET, is_so, ret_head, ret_reason);
    if (rv != CKR_OK)
        return rv;
    (*ret_head)->version = old->version + 1;
    for (size_t i = 0; i < t->n_attrs; i++)
        if (!is_name(t->attrs[i]->type) && !km_attr_is(km_head_find(old, t->attrs[i]->type), &t->attrs[i]->value))
            (*ret_head)->revised = (*ret_head)->version;
    return CKR_OK;
}
