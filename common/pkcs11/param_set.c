/* SPDX-License-Identifier: Apache-2.0
 *
 * Looks up curves and parameter sets in param_set.def. The module and the server share the table,
 * so a curve is added in one place. Constant; any thread.
 */
#include "common/pkcs11/param_set.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"

#include <openssl/core_names.h>
#include <openssl/evp.h>
#include <string.h>

#define TAG_OID 0x06
#define TAG_PRINTABLE 0x13
#define HEADER_LEN 2 /* of DER: a tag, and a length below 0x80 */

static const struct km_param_set table[] = {
#define KM_PARAM_SET(type, name, ckp, bits, secret, public, signature, seed, oid, alias, names) \
    {type,                                                                                      \
     name,                                                                                      \
     ckp,                                                                                       \
     bits,                                                                                      \
     secret,                                                                                    \
     public,                                                                                    \
     signature,                                                                                 \
     seed,                                                                                      \
     (const uint8_t *)(oid),                                                                    \
     sizeof(oid) - 1,                                                                           \
     (const uint8_t *)(alias),                                                                  \
     sizeof(alias) - 1,                                                                         \
     names},
#include "common/pkcs11/param_set.def"
#undef KM_PARAM_SET
};
#define N_PARAM_SETS KM_COUNT(table)

bool km_key_type_is_asymmetric(CK_KEY_TYPE key_type)
{
    for (size_t i = 0; i < N_PARAM_SETS; i++)
        if (table[i].key_type == key_type)
            return true;
    return key_type == CKK_RSA;
}

bool km_key_type_is_curve(CK_KEY_TYPE key_type)
{
    return key_type == CKK_EC || key_type == CKK_EC_EDWARDS || key_type == CKK_EC_MONTGOMERY;
}

CK_ATTRIBUTE_TYPE km_param_set_attr(CK_KEY_TYPE key_type)
{
    if (key_type == CKK_RSA)
        return CK_UNAVAILABLE_INFORMATION;
    return km_key_type_is_curve(key_type) ? CKA_EC_PARAMS : CKA_PARAMETER_SET;
}

CK_ATTRIBUTE_TYPE km_public_attr(CK_KEY_TYPE key_type)
{
    if (key_type == CKK_RSA)
        return CKA_MODULUS;
    return km_key_type_is_curve(key_type) ? CKA_EC_POINT : CKA_VALUE;
}

bool km_param_set_is_named(const uint8_t *value, size_t len)
{
    return len > HEADER_LEN && (value[0] == TAG_OID || value[0] == TAG_PRINTABLE) &&
           value[1] < 0x80 && len - HEADER_LEN == value[1];
}

/* True if `value` is a PrintableString that equals one of the words in `names`. */
static bool has_name(const char *names, const uint8_t *value, size_t len)
{
    if (!km_param_set_is_named(value, len) || value[0] != TAG_PRINTABLE)
        return false;

    for (const char *at = names; *at != '\0';) {
        size_t n = strcspn(at, " ");
        if (n == len - HEADER_LEN && memcmp(at, value + HEADER_LEN, n) == 0)
            return true;
        at += n + strspn(at + n, " ");
    }

    return false;
}

static bool is_same(const uint8_t *oid, size_t oid_len, const uint8_t *value, size_t len)
{
    return len > 0 && oid_len == len && memcmp(oid, value, len) == 0;
}

static bool is_selected_by(const struct km_param_set *row, const uint8_t *value, size_t len)
{
    if (!km_key_type_is_curve(row->key_type))
        return km_attr_get_u64(value) == row->ckp;

    return is_same(row->oid, row->oid_len, value, len) ||
           is_same(row->alias, row->alias_len, value, len) ||
           has_name(row->curve_names, value, len);
}

const struct km_param_set *km_param_set_find(CK_KEY_TYPE key_type, const uint8_t *value, size_t len)
{
    if (!km_key_type_is_curve(key_type) && len != sizeof(uint64_t))
        return NULL;

    for (size_t i = 0; i < N_PARAM_SETS; i++) {
        if (table[i].key_type == key_type && is_selected_by(&table[i], value, len))
            return &table[i];
    }

    return NULL;
}

const struct km_param_set *km_param_set_of_object(CK_KEY_TYPE key_type,
                                                  const struct km_attr_source *from)
{
    const ProtobufCBinaryData *value =
        key_type == CKK_RSA ? NULL : from->get(from->object, km_param_set_attr(key_type));

    return value ? km_param_set_find(key_type, value->data, value->len) : NULL;
}

const struct km_param_set *km_param_sets(size_t *ret_n)
{
    *ret_n = N_PARAM_SETS;
    return table;
}

CK_RV km_param_set_refuse_curve(struct km_error *error, CK_RV rv, CK_KEY_TYPE key_type)
{
    struct km_error curves = {0};

    for (size_t i = 0; i < N_PARAM_SETS; i++)
        if (table[i].key_type == key_type)
            km_error_set(&curves, "%s %s", curves.cause, table[i].name);

    return km_fail_rv(error, rv,
                      "CKA_EC_PARAMS is not a supported curve of this CKA_KEY_TYPE" KM_REMEDY
                      "use the DER-encoded OID of one of:%s",
                      curves.cause);
}

CK_RV km_param_set_check(CK_KEY_TYPE key_type, const uint8_t *value, size_t len,
                         struct km_error *error)
{
    if (km_param_set_find(key_type, value, len))
        return CKR_OK;
    if (!km_key_type_is_curve(key_type) && len != sizeof(uint64_t))
        return km_attr_refuse(error, CKR_ATTRIBUTE_VALUE_INVALID, CKA_PARAMETER_SET,
                              KM_ATTR_IS_MALFORMED);
    if (!km_key_type_is_curve(key_type))
        return km_attr_refuse(error, CKR_PARAMETER_SET_NOT_SUPPORTED, CKA_PARAMETER_SET,
                              "is unknown" KM_REMEDY "use a CKP_* value of this CKA_KEY_TYPE");

    CK_RV rv =
        km_param_set_is_named(value, len) ? CKR_CURVE_NOT_SUPPORTED : CKR_DOMAIN_PARAMS_INVALID;
    return km_param_set_refuse_curve(error, rv, key_type);
}

const struct km_param_set *km_param_set_of_pkey(const EVP_PKEY *pkey)
{
    char group[64] = "";
    size_t len;
    bool is_ec = EVP_PKEY_is_a(pkey, "EC");

    if (is_ec && EVP_PKEY_get_utf8_string_param(pkey, OSSL_PKEY_PARAM_GROUP_NAME, group,
                                                sizeof(group), &len) != 1)
        return NULL;

    for (size_t i = 0; i < N_PARAM_SETS; i++) {
        const struct km_param_set *row = &table[i];
        if (is_ec ? row->key_type == CKK_EC && strcmp(row->name, group) == 0
                  : row->key_type != CKK_EC && EVP_PKEY_is_a(pkey, row->name))
            return row;
    }

    return NULL;
}
