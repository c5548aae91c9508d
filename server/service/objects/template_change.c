/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the template of C_CopyObject or C_SetAttributeValue to an object's metadata, as
 * attr.def prescribes. An attribute that can change in only one direction is restricted in
 * copies too. No state; any thread.
 */
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"
#include "server/policy/attributes.h"
#include "server/service/objects/template.h"
#include "server/service/objects/template_rules.h"

#include <stdlib.h>

static CK_RV change_attr(Kml__Metadata *metadata, const Kmw__Attr *attr, unsigned allowed,
                         bool is_so, struct km_error *error)
{
    const struct km_attr_row *row = km_attr_row(attr->type, metadata->class_, metadata->key_type);
    const Kml__Attr *existing = km_metadata_find(metadata, attr->type);

    if (!row)
        return km_attr_refuse(error, CKR_ATTRIBUTE_TYPE_INVALID, attr->type, KM_ATTR_IS_FOREIGN);
    if ((row->flags & KM_AF_SECRET) != 0)
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, "cannot be changed");
    if (!km_template_is_valid(row, &attr->value))
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, attr->type, KM_ATTR_IS_MALFORMED);
    if (km_attr_is(existing, &attr->value) &&
        ((allowed & KM_AF_COPY) != 0 || (row->flags & allowed) != 0))
        return CKR_OK; /* applications repeat unchanged values when they copy */

    const char *refusal = km_attributes_change_refusal(row, &attr->value, allowed);
    if (refusal)
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, refusal);
    if ((row->flags & KM_AF_SO) != 0 && attr->value.data[0] != 0 && !is_so)
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, attr->type, KM_ATTR_NEEDS_SO);
    if (km_metadata_put(metadata, attr->type, attr->value.data, attr->value.len) != KM_OK)
        return km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");

    return CKR_OK;
}

/* Two different values for one attribute would make the result depend on their order. */
static CK_RV check_duplicates(const Kmw__Template *template, struct km_error *error)
{
    if (template->n_attrs > KM_ATTRS_MAX)
        return km_fail_rv(error, CKR_ARGUMENTS_BAD, "a template has at most 128 attributes");

    for (size_t i = 0; i < template->n_attrs; i++)
        for (size_t j = 0; j < i; j++)
            if (template->attrs[i]->type == template->attrs[j]->type &&
                !km_bytes_equal(template->attrs[i]->value, template->attrs[j]->value))
                return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, template->attrs[i]->type,
                                      KM_ATTR_IS_REPEATED);

    return CKR_OK;
}

/* `draft` is a change or a copy of `old`. */
static CK_RV check_kmip(const Kml__Metadata *old, const Kml__Metadata *draft, bool is_copy,
                        struct km_error *error)
{
    const CK_ATTRIBUTE_TYPE type = CKA_KEYMOOT_REVOCATION;
    CK_ULONG state = km_metadata_ulong(draft, type, 0);

    if (!is_copy && km_metadata_find(old, CKA_KEYMOOT_KMIP) &&
        !km_metadata_same_value(old, draft, CKA_ID))
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, CKA_ID,
                              "identifies the key to KMIP clients, and cannot be changed");
    if (is_copy && km_metadata_ulong(old, CKA_KEYMOOT_DEACTIVATION, KM_DATE_NEVER) !=
                       km_metadata_ulong(draft, CKA_KEYMOOT_DEACTIVATION, KM_DATE_NEVER))
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, CKA_KEYMOOT_DEACTIVATION,
                              "cannot be changed in a copy");
    if (!km_metadata_find(draft, type) || km_metadata_same_value(old, draft, type))
        return CKR_OK;

    if (is_copy || draft->is_session || !km_metadata_find(draft, CKA_KEYMOOT_KMIP))
        return km_attr_refuse(error, CKR_ATTRIBUTE_READ_ONLY, type,
                              "can be set only on an existing token key with CKA_KEYMOOT_KMIP");
    if (state < km_metadata_ulong(old, type, KMW__KEY_STATE__KEY_DEACTIVATED) ||
        state > KMW__KEY_STATE__KEY_COMPROMISED)
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, type,
                              "must be 2 (deactivated) or 3 (compromised), and cannot decrease");
    return CKR_OK;
}

static CK_RV change(const Kml__Metadata *old, const Kmw__Template *template, unsigned allowed,
                    bool is_so, Kml__Metadata **ret_metadata, struct km_error *error)
{
    KM_TRY(check_duplicates(template, error));

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_message_dup(&old->base);
    if (!metadata)
        return km_fail_rv(error, CKR_HOST_MEMORY, "out of memory");

    for (size_t i = 0; i < template->n_attrs; i++)
        KM_TRY(change_attr(metadata, template->attrs[i], allowed, is_so, error));

    km_template_read_flags(metadata);
    KM_TRY(km_template_check(metadata, error));
    KM_TRY(check_kmip(old, metadata, allowed & KM_AF_COPY, error));

    *ret_metadata = KM_TAKE(metadata);
    return CKR_OK;
}

CK_RV km_template_copy(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                       Kml__Metadata **ret_metadata, struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = NULL;

    KM_TRY(change(old, template, KM_AF_SET | KM_AF_COPY, is_so, &metadata, error));
    if (km_metadata_set_random_id(metadata) != KM_OK)
        return km_fail_rv(error, CKR_HOST_MEMORY,
                          "cannot generate an object id: out of memory or random bytes");

    metadata->version = 1;
    metadata->revised = 0;

    /* A token object does not depend on a login or on the keys that it came from. */
    if (!metadata->is_session) {
        metadata->login_epoch = 0;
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

    *ret_metadata = KM_TAKE(metadata);
    return CKR_OK;
}

/* True for attributes that only name or describe an object and do not affect its use. */
static bool is_name(CK_ATTRIBUTE_TYPE type)
{
    return type == CKA_LABEL || type == CKA_ID || type == CKA_SUBJECT || type == CKA_KEYMOOT_KMIP ||
           type == CKA_KEYMOOT_DELETION_ALLOWED;
}

CK_RV km_template_set(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                      Kml__Metadata **ret_metadata, struct km_error *error)
{
    KM_TRY(change(old, template, KM_AF_SET, is_so, ret_metadata, error));

    (*ret_metadata)->version = old->version + 1;
    for (size_t i = 0; i < template->n_attrs; i++)
        if (!is_name(template->attrs[i]->type) &&
            !km_attr_is(km_metadata_find(old, template->attrs[i]->type),
                        &template->attrs[i]->value))
            (*ret_metadata)->revised = (*ret_metadata)->version;
    return CKR_OK;
}
