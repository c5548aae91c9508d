/* SPDX-License-Identifier: Apache-2.0
 *
 * Explicit curve parameters are never parsed. They are compared with the encodings of the supported
 * curves, so that parameters with another generator cannot pass for one of them. No state; any
 * thread.
 */
#include "common/crypto/curve_template.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/param_set.h"
#include "common/util/array.h"

#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/objects.h>

#include <string.h>

#define TAG_SEQUENCE 0x30

/* Tries each form of the generator (SEC 1 C.2). */
static bool is_encoding_of(EC_GROUP *group, const ProtobufCBinaryData *params)
{
    static const point_conversion_form_t forms[] = {
        POINT_CONVERSION_UNCOMPRESSED, POINT_CONVERSION_COMPRESSED, POINT_CONVERSION_HYBRID};
    bool is_same = false;

    EC_GROUP_set_asn1_flag(group, OPENSSL_EC_EXPLICIT_CURVE);
    for (size_t i = 0; i < KM_COUNT(forms) && !is_same; i++) {
        uint8_t *der = NULL;

        EC_GROUP_set_point_conversion_form(group, forms[i]);
        int len = i2d_ECPKParameters(group, &der);
        is_same =
            len > 0 && (size_t)len == params->len && memcmp(der, params->data, params->len) == 0;
        OPENSSL_free(der);
    }

    return is_same;
}

static bool are_parameters_of(OSSL_LIB_CTX *libctx, const struct km_param_set *curve,
                              const ProtobufCBinaryData *params)
{
    EC_GROUP *group = EC_GROUP_new_by_curve_name_ex(libctx, NULL, OBJ_sn2nid(curve->name));
    bool is_same = group && is_encoding_of(group, params);

    /* The seed is optional. */
    if (group && !is_same) {
        EC_GROUP_set_seed(group, NULL, 0);
        is_same = is_encoding_of(group, params);
    }

    EC_GROUP_free(group);
    ERR_clear_error();
    return is_same;
}

/* Replaces explicit parameters in place, since the OID is shorter. */
static void name_curve(OSSL_LIB_CTX *libctx, ProtobufCBinaryData *params)
{
    size_t n;
    const struct km_param_set *curves = km_param_sets(&n);

    for (size_t i = 0; i < n && params->len > 0 && params->data[0] == TAG_SEQUENCE; i++) {
        if (curves[i].key_type == CKK_EC && are_parameters_of(libctx, &curves[i], params)) {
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

void km_template_translate_curve(OSSL_LIB_CTX *libctx, Kmw__Template *template)
{
    for (size_t i = 0; i < template->n_attrs; i++)
        if (template->attrs[i]->type == CKA_EC_PARAMS)
            name_curve(libctx, &template->attrs[i]->value);

    correct_key_type(template);
}
