/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the template of C_CopyObject or C_SetAttributeValue to an object's metadata, as attr.def
 * prescribes. One-way attributes stay one-way in copies. The only state is the thread's last
 * reason.
 */
#include "server/object/metadata.h"
#include "server/service/template.h"
#include "server/service/template_rules.h"

#include <stdlib.h>
#include <string.h>

static CK_RV change_attr(Kml__Metadata *metadata, const Kmw__Attr *attr, unsigned allowed,
                         bool is_so, struct km_error *error)
{
    const struct km_attr_row *row = km_attr_row(attr->type, metadata->class_, metadata->key_type);
    const Kml__Attr *there = km_metadata_find(metadata, attr->type);

    if (!row)
        return km_template_refuse(error, CKR_ATTRIBUTE_TYPE_INVALID, attr->type,
                                  "is no attribute of such an object");
    if ((row->flags & KM_AF_SECRET) != 0)
        return km_template_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot be changed");
    if (!km_template_is_valid(row, &attr->value))
        return km_template_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, attr->type,
                                  "has a malformed value");
    if (km_attr_is(there, &attr->value) &&
        ((allowed & KM_AF_COPY) != 0 || (row->flags & allowed) != 0))
        return CKR_OK; /* programs repeat what they know in a copy's template */
    if ((row->flags & allowed) == 0)
        return km_template_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot be changed");

    if ((row->flags & KM_AF_STICKY_TRUE) != 0 && attr->value.data[0] == 0)
        return km_template_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type,
                                  "cannot go back to false");
    if ((row->flags & KM_AF_STICKY_FALSE) != 0 && attr->value.data[0] != 0)
        return km_template_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type,
                                  "cannot go back to true");
    if ((row->flags & KM_AF_SO) != 0 && attr->value.data[0] != 0 && !is_so)
        return km_template_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type,
                                  "can be made true by the SO only");
    if (km_metadata_put(metadata, attr->type, attr->value.data, attr->value.len) != KM_OK)
        return km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");

    return CKR_OK;
}

/* Two values for one attribute in one template would make its order matter. */
static CK_RV check_twice(const Kmw__Template *t, struct km_error *error)
{
    if (t->n_attrs > KM_ATTRS_MAX)
        return km_fail_rv(error, CKR_ARGUMENTS_BAD, "more attributes than a template may have");

    for (size_t i = 0; i < t->n_attrs; i++)
        for (size_t j = 0; j < i; j++)
            if (t->attrs[i]->type == t->attrs[j]->type &&
                (t->attrs[i]->value.len != t->attrs[j]->value.len ||
                 (t->attrs[i]->value.len > 0 &&
                  memcmp(t->attrs[i]->value.data, t->attrs[j]->value.data,
                         t->attrs[i]->value.len) != 0)))
                return km_template_refuse(error, CKR_TEMPLATE_INCONSISTENT, t->attrs[i]->type,
                                          "is there twice, with different values");

    return CKR_OK;
}

static CK_RV change(const Kml__Metadata *old, const Kmw__Template *t, unsigned allowed, bool is_so,
                    Kml__Metadata **ret_metadata, struct km_error *error)
{
    Kml__Metadata *metadata = NULL;
    CK_RV rv = check_twice(t, error);

    if (rv != CKR_OK)
        return rv;
    if (km_metadata_dup(old, &metadata) != KM_OK)
        return km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");

    for (size_t i = 0; i < t->n_attrs && rv == CKR_OK; i++)
        rv = change_attr(metadata, t->attrs[i], allowed, is_so, error);
    km_template_read_flags(metadata);
    if (rv == CKR_OK)
        rv = km_template_check(metadata, error);
    if (rv != CKR_OK) {
        kml__metadata__free_unpacked(metadata, NULL);
        return rv;
    }

    *ret_metadata = metadata;
    return CKR_OK;
}

CK_RV km_template_copy(const Kml__Metadata *old, const Kmw__Template *t, bool is_so,
                       Kml__Metadata **ret_metadata, struct km_error *error)
{
    Kml__Metadata *metadata = NULL;
    CK_RV rv;

    rv = change(old, t, KM_AF_SET | KM_AF_COPY, is_so, &metadata, error);
    if (rv != CKR_OK)
        return rv;
    if (km_metadata_set_random_id(metadata) != KM_OK) {
        kml__metadata__free_unpacked(metadata, NULL);
        return km_fail_rv(error, CKR_HOST_MEMORY, "no memory or no random bytes");
    }

    metadata->version = 1;
    metadata->revised = 0;
    if (!metadata->is_session) { /* from now on it has a life of its own */
        metadata->login_epoch = metadata->expires_ms = 0;
        free(metadata->session_history.data);
        metadata->session_history = (ProtobufCBinaryData){0, NULL};
        for (size_t i = 0; i < metadata->n_ancestors; i++)
            free(metadata->ancestors[i].data);

        free(metadata->ancestors);
        free(metadata->ancestors_revised);
        metadata->ancestors = NULL;
        metadata->ancestors_revised = NULL;
        metadata->n_ancestors = metadata->n_ancestors_revised = 0;
    }

    *ret_metadata = metadata;
    return CKR_OK;
}

/* Attributes that say what an object is called, not what it may do. */
static bool is_name(CK_ATTRIBUTE_TYPE type)
{
    return type == CKA_LABEL || type == CKA_ID || type == CKA_SUBJECT;
}

CK_RV km_template_set(const Kml__Metadata *old, const Kmw__Template *t, bool is_so,
                      Kml__Metadata **ret_metadata, struct km_error *error)
{
    CK_RV rv;

    rv = change(old, t, KM_AF_SET, is_so, ret_metadata, error);
    if (rv != CKR_OK)
        return rv;

    (*ret_metadata)->version = old->version + 1;
    for (size_t i = 0; i < t->n_attrs; i++)
        if (!is_name(t->attrs[i]->type) &&
            !km_attr_is(km_metadata_find(old, t->attrs[i]->type), &t->attrs[i]->value))
            (*ret_metadata)->revised = (*ret_metadata)->version;
    return CKR_OK;
}
