/* SPDX-License-Identifier: Apache-2.0
 *
 * Templates against km_template_new, _copy and _set: the resulting metadata must keep its
 * invariants. The input is the sequence of choices that the template generator makes.
 */
#include "tests/fuzz/fuzz.h"

#include "common/pkcs11/attr.h"
#include "common/object/metadata.h"
#include "server/service/objects/template.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define SEEDS 32
#define SEED_LEN 256

static const uint8_t *input;
static size_t input_len;

/* Returns the next choice, or 0 once the input is exhausted. */
static uint32_t next(uint32_t below)
{
    uint32_t value = 0;

    for (uint32_t range = below - 1; range > 0 && input_len > 0; range >>= 8, input_len--)
        value = value << 8 | *input++;
    return value % below;
}

static const uint8_t oids[3][10] = {{0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07},
                                    {0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22},
                                    {0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23}};

static size_t likely_ulong(CK_ATTRIBUTE_TYPE type, uint8_t *to)
{
    static const CK_ULONG types[] = {CKK_RSA, CKK_EC, CKK_AES, CKK_GENERIC_SECRET, 99},
                          sizes[] = {16, 32, 2048, 4096, 20};

    if (type == CKA_CLASS)
        km_attr_put_u64(to, next(6));
    else if (type == CKA_KEY_TYPE)
        km_attr_put_u64(to, types[next(5)]);
    else
        km_attr_put_u64(to, sizes[next(5)]);
    return 8;
}

/* Writes a value that is usually well-formed, so that the checks after parsing are reached.
 * Returns its length. */
static size_t value_for(CK_ATTRIBUTE_TYPE type, uint8_t *to)
{
    if (next(12) == 0) { /* arbitrary bytes */
        size_t len = next(40);
        for (size_t i = 0; i < len; i++)
            to[i] = (uint8_t)next(256);
        return len;
    }

    switch (km_attr_kind(type)) {
    case KM_ATTR_BOOL:
        to[0] = (uint8_t)next(2);
        return 1;
    case KM_ATTR_ULONG:
        return likely_ulong(type, to);
    case KM_ATTR_DATE:
        memcpy(to, next(2) ? "20261122" : "20301231", 8);
        return next(3) ? 8 : 0;
    case KM_ATTR_MECHANISMS:
        for (size_t i = 0; i < 3; i++)
            km_attr_put_u64(to + 8 * i, next(0x1100));

        return 8 * (size_t)next(4);
    case KM_ATTR_TEMPLATE:
        memcpy(to, "\x0a\x06\x08\x83\x02\x12\x01\x01", 8);
        return next(4) ? 0 : 8;
    default:
        break;
    }

    if (type == CKA_EC_PARAMS) {
        uint32_t i = next(3);
        memcpy(to, oids[i], 10);
        return i == 0 ? 10 : 7;
    }

    memset(to, (int)next(256), 300);
    switch (type) {
    case CKA_EC_POINT:
        to[0] = 4;
        return 65;
    case CKA_MODULUS:
        return 256;
    case CKA_PUBLIC_EXPONENT:
        return 3;
    default:
        return next(300);
    }
}

static CK_ATTRIBUTE_TYPE some_type(void)
{
    const struct km_attr_row *rows;
    size_t n;

    rows = km_attr_rows(&n);
    return next(50) == 0 ? next(0x700) : rows[next((uint32_t)n)].type;
}

static Kmw__Attr *attr_new(CK_ATTRIBUTE_TYPE type)
{
    uint8_t value[512];
    size_t len = value_for(type, value);
    Kmw__Attr *attr = malloc(sizeof(*attr));

    kmw__attr__init(attr);
    attr->type = type;
    attr->value.data = malloc(len + 1);
    attr->value.len = len;
    memcpy(attr->value.data, value, len);
    return attr;
}

/* Returns a template with random attributes, which often includes the required ones. */
static Kmw__Template *template_new(bool is_creation)
{
    static const CK_ATTRIBUTE_TYPE needed[] = {CKA_CLASS,     CKA_KEY_TYPE,  CKA_VALUE,
                                               CKA_EC_PARAMS, CKA_VALUE_LEN, CKA_MODULUS_BITS};
    Kmw__Template *t = malloc(sizeof(*t));
    size_t n = next(1 + next(is_creation ? 8 : 4));
    size_t n_needed = 0;

    if (is_creation)
        n_needed = 2 + next(3);
    else if (next(2))
        n_needed = 4 + next(3);

    kmw__template__init(t);
    t->attrs = calloc(n + 8, sizeof(t->attrs[0]));

    for (size_t i = is_creation ? 0 : 3; i < n_needed && i < 6; i++)
        t->attrs[t->n_attrs++] = attr_new(needed[i]);

    for (size_t i = 0; i < n; i++)
        t->attrs[t->n_attrs++] = attr_new(some_type());
    return t;
}

static void check_invariants(const Kml__Metadata *metadata)
{
    bool has_secret = metadata->class_ == CKO_PRIVATE_KEY || metadata->class_ == CKO_SECRET_KEY;

    assert(metadata->id.len == KM_OBJECT_ID_LEN);
    assert(km_metadata_ulong(metadata, CKA_CLASS, 99) == metadata->class_);
    assert(metadata->is_session == !km_metadata_bool(metadata, CKA_TOKEN, true));
    assert(metadata->is_private == km_metadata_bool(metadata, CKA_PRIVATE, !metadata->is_private));

    for (size_t i = 0; i < metadata->n_attrs; i++) {
        const Kml__Attr *attr = metadata->attrs[i];
        const struct km_attr_row *row =
            km_attr_row(attr->type, metadata->class_, metadata->key_type);
        assert(i == 0 || metadata->attrs[i - 1]->type < attr->type);
        assert(row != NULL && (row->flags & KM_AF_SECRET) == 0);
        assert(km_attr_is_valid(attr->type, attr->value.data, attr->value.len));
    }

    if (has_secret) {
        assert(km_metadata_find(metadata, CKA_SENSITIVE) != NULL &&
               km_metadata_find(metadata, CKA_EXTRACTABLE) != NULL);
        assert(!km_metadata_bool(metadata, CKA_ALWAYS_SENSITIVE, true) ||
               km_metadata_bool(metadata, CKA_SENSITIVE, false));
        assert(!km_metadata_bool(metadata, CKA_NEVER_EXTRACTABLE, true) ||
               !km_metadata_bool(metadata, CKA_EXTRACTABLE, true));
    }

    assert(!km_metadata_bool(metadata, CKA_TRUSTED, false));
}

/* Checks that no sticky or read-only attribute changed in a forbidden direction. */
static void check_narrower(const Kml__Metadata *old, const Kml__Metadata *new)
{
    for (size_t i = 0; i < old->n_attrs; i++) {
        CK_ATTRIBUTE_TYPE type = old->attrs[i]->type;
        const struct km_attr_row *row = km_attr_row(type, old->class_, old->key_type);
        bool was = km_metadata_bool(old, type, false);
        bool is = km_metadata_bool(new, type, false);
        assert((row->flags & KM_AF_STICKY_TRUE) == 0 || !was || is);
        assert((row->flags & KM_AF_STICKY_FALSE) == 0 || was || !is);
        assert((row->flags & (KM_AF_SET | KM_AF_COPY)) != 0 || type == CKA_UNIQUE_ID || was == is);
    }
}

static void change(const Kml__Metadata *metadata, bool is_copy)
{
    Kmw__Template *t = template_new(false);
    Kml__Metadata *changed = NULL;
    struct km_error error = {0};
    CK_RV rv = is_copy ? km_template_copy(metadata, t, false, &changed, &error)
                       : km_template_set(metadata, t, false, &changed, &error);

    if (rv == CKR_OK) {
        check_invariants(changed);
        check_narrower(metadata, changed);
        kml__metadata__free_unpacked(changed, NULL);
    } else {
        assert(changed == NULL && error.cause[0] != 0);
    }

    kmw__template__free_unpacked(t, NULL);
}

static bool one_round(void)
{
    static const CK_MECHANISM_TYPE mechs[] = {CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_EC_KEY_PAIR_GEN,
                                              CKM_AES_KEY_GEN, CKM_GENERIC_SECRET_KEY_GEN};
    bool is_creation = next(2);
    const struct km_mech *mech = km_mech(mechs[next(4)]);
    Kmw__Template *t = template_new(is_creation);
    Kml__Metadata *metadata = NULL;
    Kml__Attr **secrets = NULL;
    struct km_error error = {0};
    size_t n = 0;
    CK_RV rv = km_template_new(t, is_creation ? KM_PHASE_CREATE : KM_PHASE_GENERATE, mech,
                               CKO_PUBLIC_KEY + next(3), false, &metadata, &secrets, &n, &error);

    kmw__template__free_unpacked(t, NULL);
    if (rv != CKR_OK) {
        assert(metadata == NULL && secrets == NULL && error.cause[0] != 0);
        return false;
    }

    check_invariants(metadata);
    assert(n == 0 || metadata->class_ == CKO_PRIVATE_KEY || metadata->class_ == CKO_SECRET_KEY);

    for (int i = 0; i < 4; i++)
        change(metadata, i % 2);
    km_secret_attrs_free(secrets, n);
    kml__metadata__free_unpacked(metadata, NULL);
    return true;
}

static bool makes_object(const uint8_t *data, size_t len)
{
    input = data;
    input_len = len;
    return one_round();
}

int fuzz_input(const uint8_t *data, size_t len)
{
    makes_object(data, len);
    return 0;
}

/* The seeds are the first inputs of a fixed sequence that yield a valid object. */
void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    uint64_t state = 1;
    unsigned found = 0;

    for (unsigned tries = 0; found < SEEDS; tries++) {
        uint8_t seed[SEED_LEN];

        assert(tries < 1000 * SEEDS);
        for (size_t i = 0; i < sizeof(seed); i++)
            seed[i] = (uint8_t)fuzz_random(&state);

        if (makes_object(seed, sizeof(seed))) {
            add(seed, sizeof(seed));
            found++;
        }
    }

    fuzz_limit_time(250 /* ms */);
}
