/* SPDX-License-Identifier: Apache-2.0
 *
 * Explicit curve parameters are translated here, so that the servers see only names. No state; any
 * thread.
 */
#include "common/crypto/curve_template.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/param_set.h"
#include "common/wire/x509.h"

#include <openssl/objects.h>

#include <string.h>

/* Replaces explicit parameters in place, since the OID is shorter. */
static void name_curve(ProtobufCBinaryData *params)
{
    size_t n;
    const struct km_param_set *curves = km_param_sets(&n);
    int nid = km_x509_identify_curve(*params);

    for (size_t i = 0; i < n && nid != NID_undef; i++) {
        if (curves[i].key_type == CKK_EC && OBJ_sn2nid(curves[i].name) == nid) {
            memcpy(params->data, curves[i].oid, curves[i].oid_len);
            params->len = curves[i].oid_len;
        }
    }
}

/* SoftHSMv2 2.6 has no CKK_EC_MONTGOMERY. Its tool imports these keys as CKK_EC_EDWARDS, with
 * CKA_SIGN or CKA_VERIFY set, although they can only derive. */
static void correct_key_type(Kmw__Template *template)
{
    const Kmw__Attr *params = km_attr_find(template->attrs, template->n_attrs, CKA_EC_PARAMS);

    if (km_attr_subtype(template->attrs, template->n_attrs) != CKK_EC_EDWARDS || !params ||
        !km_param_set_find(CKK_EC_MONTGOMERY, params->value.data, params->value.len))
        return;

    for (size_t i = 0; i < template->n_attrs; i++) {
        Kmw__Attr *attr = template->attrs[i];

        if (attr->type == CKA_KEY_TYPE && km_attr_get_u64(attr->value.data) == CKK_EC_EDWARDS)
            km_attr_put_u64(attr->value.data, CKK_EC_MONTGOMERY);
        if (attr->type == CKA_SIGN || attr->type == CKA_VERIFY)
            attr->value.data[0] = CK_FALSE;
    }
}

void km_template_translate_curve(Kmw__Template *template)
{
    for (size_t i = 0; i < template->n_attrs; i++)
        if (template->attrs[i]->type == CKA_EC_PARAMS)
            name_curve(&template->attrs[i]->value);

    correct_key_type(template);
}
