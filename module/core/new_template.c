/* SPDX-License-Identifier: Apache-2.0
 *
 * Brings templates into the one form that the servers accept. No state; any thread.
 */
#include "module/core/new_template.h"

#include "common/crypto/curve_template.h"
#include "common/util/log.h"
#include "module/core/check.h"

/* The servers accept these attributes only in C_CreateObject. SoftHSMv2 accepts them for any new
 * key, and with these values they ask for nothing. */
static bool is_placeholder(const Kmw__Attr *attr)
{
    return (attr->type == CKA_TRUSTED && attr->value.data[0] == CK_FALSE) ||
           (attr->type == CKA_PUBLIC_KEY_INFO && attr->value.len == 0);
}

void km_template_remove_if(Kmw__Template *template, bool (*matches)(const Kmw__Attr *attr))
{
    size_t n = 0;

    for (size_t i = 0; i < template->n_attrs; i++) {
        if (matches(template->attrs[i]))
            kmw__attr__free_unpacked(template->attrs[i], NULL);
        else
            template->attrs[n++] = template->attrs[i];
    }

    template->n_attrs = n;
}

CK_RV km_template_read(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret)
{
    struct km_error error = {0};
    CK_RV rv = km_template_from_ck(attrs, n, ret, &error);

    km_template_log(&error);
    return rv;
}

CK_RV km_new_template_read(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret)
{
    KM_TRY(km_template_read(attrs, n, ret));
    km_template_remove_if(*ret, is_placeholder);
    km_template_translate_curve(*ret);
    return CKR_OK;
}

void km_template_log(const struct km_error *error)
{
    if (error->cause[0] != '\0')
        km_log(KM_LOG_WARN, "refused with %s: %s", KM_RV_NAME(error->rv), KM_ERROR_TEXT(error));
}
