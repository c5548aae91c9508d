/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes keys for sealing as a packed kmw.Template of their secret attributes, so unsealing an
 * object also reveals them. The public part comes from the metadata, which the seal authenticates.
 * PKCS#8 is avoided because OpenSSL 3.0 needs about a millisecond to decode it, on every cache
 * miss. Decoding uses locked memory, which is wiped afterwards. It checks all sizes, because a
 * former server can make seals until its master key is retired. No state; any thread.
 */
#include "common/plaintext/key_value.h"

#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <openssl/bn.h>
#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/param_build.h>

#include <string.h>

#define RSA_SECRETS 6
#define NUMBER_MAX 1024 /* bytes */
#define ALIGNMENT 16
#define ARENA_EXTRA 1024 /* bytes for the structures of an unpacked template */
#define NO_PADDING 0

static const struct {
    const char *param;
    CK_ATTRIBUTE_TYPE type;
} rsa_secrets[RSA_SECRETS] = {
    {OSSL_PKEY_PARAM_RSA_D, CKA_PRIVATE_EXPONENT},
    {OSSL_PKEY_PARAM_RSA_FACTOR1, CKA_PRIME_1},
    {OSSL_PKEY_PARAM_RSA_FACTOR2, CKA_PRIME_2},
    {OSSL_PKEY_PARAM_RSA_EXPONENT1, CKA_EXPONENT_1},
    {OSSL_PKEY_PARAM_RSA_EXPONENT2, CKA_EXPONENT_2},
    {OSSL_PKEY_PARAM_RSA_COEFFICIENT1, CKA_COEFFICIENT},
};

/* --- encoding --- */

struct encoding {
    Kmw__Attr attrs[RSA_SECRETS];
    Kmw__Attr *list[RSA_SECRETS];
    size_t n;
    struct km_secret values; /* the values of all attributes, concatenated */
    size_t used;
};

static void add_value(struct encoding *e, CK_ATTRIBUTE_TYPE type, uint8_t *value, size_t len)
{
    kmw__attr__init(&e->attrs[e->n]);
    e->attrs[e->n].type = type;
    e->attrs[e->n].value = km_bytes(value, len);
    e->list[e->n] = &e->attrs[e->n];
    e->n++;
}

/* Pads the number to `len` bytes, unless that is NO_PADDING. */
static bool add_number(struct encoding *e, const EVP_PKEY *pkey, const char *param,
                       CK_ATTRIBUTE_TYPE type, size_t len)
{
    KM_CLEANUP(km_bn_freep) BIGNUM *number = NULL;
    uint8_t *to = e->values.data + e->used;

    if (EVP_PKEY_get_bn_param(pkey, param, &number) != 1)
        return false;
    if (len == NO_PADDING)
        len = (size_t)BN_num_bytes(number);
    if (e->used + len > e->values.len || BN_bn2binpad(number, to, (int)len) < 0)
        return false;

    add_value(e, type, to, len);
    e->used += len;
    return true;
}

static CK_RV pack(const struct encoding *e, struct km_secret *ret)
{
    Kmw__Template t = KMW__TEMPLATE__INIT;

    t.attrs = (Kmw__Attr **)e->list;
    t.n_attrs = e->n;
    if (km_secret_new(ret, kmw__template__get_packed_size(&t)) != KM_OK)
        return CKR_DEVICE_MEMORY;

    kmw__template__pack(&t, ret->data);
    return CKR_OK;
}

/* Adds the seed, if the key has one, and the value. */
static bool add_raw(struct encoding *e, const EVP_PKEY *pkey, const struct km_param_set *param_set)
{
    uint8_t *to = e->values.data + e->used;
    size_t available = e->values.len - e->used;
    size_t seed_len = 0;
    size_t len = param_set->secret_len;

    if (param_set->seed_len + len > available)
        return false;
    if (param_set->seed_len > 0 &&
        EVP_PKEY_get_octet_string_param(pkey, KM_PKEY_PARAM_SEED, to, param_set->seed_len,
                                        &seed_len) == 1 &&
        seed_len == param_set->seed_len)
        add_value(e, CKA_SEED, to, seed_len);
    if (EVP_PKEY_get_raw_private_key(pkey, to + param_set->seed_len, &len) != 1)
        return false;

    add_value(e, CKA_VALUE, to + param_set->seed_len, len);
    e->used += param_set->seed_len + len;
    return true;
}

CK_RV km_key_encode(const EVP_PKEY *pkey, struct km_secret *ret)
{
    const struct km_param_set *param_set = km_param_set_of_pkey(pkey);
    struct encoding e = {.n = 0};
    bool is_complete = true;

    if (km_secret_new(&e.values, RSA_SECRETS * NUMBER_MAX) != KM_OK)
        return CKR_DEVICE_MEMORY;
    if (!param_set)
        for (size_t i = 0; i < RSA_SECRETS && is_complete; i++)
            is_complete =
                add_number(&e, pkey, rsa_secrets[i].param, rsa_secrets[i].type, NO_PADDING);
    else if (param_set->key_type == CKK_EC)
        is_complete =
            add_number(&e, pkey, OSSL_PKEY_PARAM_PRIV_KEY, CKA_VALUE, param_set->secret_len);
    else
        is_complete = add_raw(&e, pkey, param_set);

    CK_RV rv = is_complete ? pack(&e, ret) : CKR_FUNCTION_FAILED;
    km_secret_free(&e.values);
    return rv;
}

CK_RV km_value_encode(const struct km_secret *value, struct km_secret *ret)
{
    struct encoding e = {.n = 0};

    add_value(&e, CKA_VALUE, value->data, value->len);
    return pack(&e, ret);
}

/* --- decoding --- */

/* The allocator for protobuf-c, so that no plaintext is left on the heap. */
struct arena {
    struct km_secret memory; /* borrowed */
    size_t used;
};

static void *arena_alloc(void *data, size_t size)
{
    struct arena *arena = data;
    size_t at = arena->used;

    size = (size + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT;
    if (size > arena->memory.len - at)
        return NULL;

    arena->used += size;
    return arena->memory.data + at;
}

static void arena_free(void *data, void *pointer)
{
    (void)data;
    (void)pointer;
}

static BIGNUM *secret_number(const Kmw__Template *t, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Attr *attr = km_attr_find(t->attrs, t->n_attrs, type);

    return attr && attr->value.len <= KM_RSA_BITS_MAX / 8 ? km_secret_bn_decode(&attr->value)
                                                          : NULL;
}

static EVP_PKEY *load_rsa(const Kml__Metadata *metadata, const Kmw__Template *t)
{
    const Kml__Attr *modulus = km_metadata_find(metadata, CKA_MODULUS);
    const Kml__Attr *exponent = km_metadata_find(metadata, CKA_PUBLIC_EXPONENT);

    if (!modulus || !exponent)
        return NULL;

    KM_CLEANUP(km_param_bld_freep) OSSL_PARAM_BLD *bld = OSSL_PARAM_BLD_new();
    KM_CLEANUP(km_bn_freep)
    BIGNUM *n = BN_bin2bn(modulus->value.data, (int)modulus->value.len, NULL);
    KM_CLEANUP(km_bn_freep)
    BIGNUM *e = BN_bin2bn(exponent->value.data, (int)exponent->value.len, NULL);
    if (!bld || !n || !e ||
        km_rsa_check_public(n, e, KM_RSA_BITS_MIN, KM_RSA_BITS_MAX, NULL) != CKR_OK ||
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_N, n) != 1 ||
        OSSL_PARAM_BLD_push_BN(bld, OSSL_PKEY_PARAM_RSA_E, e) != 1)
        return NULL;

    BIGNUM *secrets[RSA_SECRETS] = {NULL};
    bool is_complete = true;
    for (size_t i = 0; i < RSA_SECRETS && is_complete; i++) {
        secrets[i] = secret_number(t, rsa_secrets[i].type);
        is_complete =
            secrets[i] && OSSL_PARAM_BLD_push_BN(bld, rsa_secrets[i].param, secrets[i]) == 1;
    }

    EVP_PKEY *pkey = is_complete ? km_pkey_from(NULL, "RSA", EVP_PKEY_KEYPAIR, bld) : NULL;
    for (size_t i = 0; i < RSA_SECRETS; i++)
        BN_clear_free(secrets[i]);
    return pkey;
}

static EVP_PKEY *load_ec(const struct km_param_set *param_set, const Kml__Metadata *metadata,
                         const Kmw__Template *t)
{
    const Kml__Attr *point = km_metadata_find(metadata, CKA_EC_POINT);
    const uint8_t *bare =
        point ? km_public_value(param_set, point->value.data, point->value.len) : NULL;
    KM_CLEANUP(km_bn_freep) BIGNUM *d = secret_number(t, CKA_VALUE);

    return d && bare ? km_ec_from_parts(param_set, d, bare) : NULL;
}

static EVP_PKEY *load_raw(const struct km_param_set *param_set, const Kmw__Template *t)
{
    const Kmw__Attr *value = km_attr_find(t->attrs, t->n_attrs, CKA_VALUE);

    if (!value)
        return NULL;
    return EVP_PKEY_new_raw_private_key_ex(NULL, param_set->name, NULL, value->value.data,
                                           value->value.len);
}

static bool load_private_key(const Kml__Metadata *metadata, const Kmw__Template *t,
                             struct km_loaded_key *key)
{
    key->param_set = km_metadata_param_set(metadata);
    if (metadata->key_type == CKK_RSA) {
        key->pkey = load_rsa(metadata, t);
        key->len = key->pkey ? (size_t)EVP_PKEY_get_size(key->pkey) : 0;
    } else if (key->param_set) {
        if (metadata->key_type == CKK_EC)
            key->pkey = load_ec(key->param_set, metadata, t);
        else
            key->pkey = load_raw(key->param_set, t);
        key->len = key->param_set->secret_len;
    }

    ERR_clear_error();
    return key->pkey != NULL;
}

static enum km_err load_key(const Kml__Metadata *metadata, const Kmw__Template *t,
                            struct km_loaded_key *key)
{
    const Kmw__Attr *value = km_attr_find(t->attrs, t->n_attrs, CKA_VALUE);

    if (metadata->class_ == CKO_PRIVATE_KEY)
        return load_private_key(metadata, t, key) ? KM_OK : KM_ERR_CRYPTO;
    if (metadata->class_ != CKO_SECRET_KEY || !value ||
        !km_secret_len_is_valid(metadata->key_type, value->value.len))
        return KM_ERR_CRYPTO;

    KM_TRY(km_secret_new_from(&key->raw, value->value.data, value->value.len));
    key->len = value->value.len;
    return KM_OK;
}

enum km_err km_key_load(const Kml__Metadata *metadata, const struct km_secret *encoded,
                        struct km_loaded_key **ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret memory = KM_SECRET_EMPTY;

    KM_TRY(km_secret_new(&memory, 2 * encoded->len + ARENA_EXTRA));

    ProtobufCAllocator allocator = {arena_alloc, arena_free, &(struct arena){.memory = memory}};
    Kmw__Template *t = kmw__template__unpack(&allocator, encoded->len, encoded->data);
    KM_CLEANUP(km_loaded_key_releasep)
    struct km_loaded_key *key = km_loaded_key_new(metadata->class_, metadata->key_type);
    if (!t || !key)
        return KM_ERR_NOMEM;

    KM_TRY(load_key(metadata, t, key));
    *ret = KM_TAKE(key);
    return KM_OK;
}

enum km_err km_public_key_load(const Kml__Metadata *metadata, struct km_loaded_key **ret)
{
    KM_CLEANUP(km_loaded_key_releasep)
    struct km_loaded_key *key = km_loaded_key_new(CKO_PUBLIC_KEY, metadata->key_type);

    if (!key)
        return KM_ERR_NOMEM;
    if (km_pubkey_load(metadata, &key->pkey, NULL) != CKR_OK)
        return KM_ERR_CORRUPT;

    key->param_set = km_metadata_param_set(metadata);
    key->len = key->param_set ? key->param_set->secret_len : (size_t)EVP_PKEY_get_size(key->pkey);
    *ret = KM_TAKE(key);
    return KM_OK;
}
