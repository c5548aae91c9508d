/* SPDX-License-Identifier: Apache-2.0
 *
 * The HSM back end with SoftHSMv2: generating, importing, using and changing keys, and rejecting
 * modified records.
 */
#include "common/util/hex.h"
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"
#include "server/store/store.h"

#include <stdio.h>

static struct hsm hsm;
static struct km_backend *builtin;

static void keys_are_made_in_the_hsm_and_sign(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;

    (void)state;

    make_ec(P256_OID, 10, &public, &private);
    check_signature(&public, &private, CKM_ECDSA_SHA256, 0, 0, -1);
    check_signature(&public, &private, CKM_ECDSA_SHA512, 0, 0, -1);
    object_free(&public);
    object_free(&private);
    make_ec(P521_OID, 7, &public, &private);
    check_signature(&public, &private, CKM_ECDSA_SHA512, 0, 0, -1);
    object_free(&public);
    object_free(&private);
    make_rsa(2048, &public, &private);
    check_signature(&public, &private, CKM_SHA256_RSA_PKCS, 0, 0, -1);
    check_signature(&public, &private, CKM_SHA384_RSA_PKCS, 0, 0, -1);
    check_signature(&public, &private, CKM_SHA256_RSA_PKCS_PSS, CKM_SHA256, CKG_MGF1_SHA256, 32);
    object_free(&public);
    object_free(&private);
}

/* Modifies every byte of the record while the key is cached. The cache must not hide a change. */
static void any_modified_byte_of_a_record_is_detected(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object bare = KML__OBJECT__INIT;
    Kml__Object cut;
    Kml__Metadata *metadata;
    char id[33];
    struct km_error error = {0};

    (void)state;

    make_ec(P256_OID, 10, &public, &private);
    metadata = metadata_of(&private);

    km_hex_encode(metadata->id.data, 16, id, sizeof(id));
    assert_int_equal(hsm_sign(backend, &private, CKM_ECDSA, &error), KM_BE_OK);

    for (size_t i = 0; i < private.seal.len; i++) {
        private.seal.data[i] ^= 0x10;
        enum km_backend_result result = hsm_sign(backend, &private, CKM_ECDSA, &error);

        /* A record that names another key set may be valid in another HSM. */
        assert_true(result == KM_BE_BAD_RECORD ||
                    (result == KM_BE_RETRY_OTHER && i > 32 && i < 40));
        assert_non_null(strstr(KM_ERROR_TEXT(&error), id)); /* it names the key */
        private.seal.data[i] ^= 0x10;
    }

    for (size_t i = 0; i < private.metadata.len; i++) {
        private.metadata.data[i] ^= 0x01;
        enum km_backend_result result = hsm_sign(backend, &private, CKM_ECDSA, &error);

        /* Attributes that forbid signing are refused before the tag is computed. */
        if (result == KM_BE_ARG) {
            assert_true(error.rv == CKR_KEY_TYPE_INCONSISTENT ||
                        error.rv == CKR_MECHANISM_INVALID ||
                        error.rv == CKR_KEY_FUNCTION_NOT_PERMITTED);
        } else {
            assert_int_equal(result, KM_BE_BAD_RECORD);
            assert_non_null(strstr(KM_ERROR_TEXT(&error), "the record of"));
        }
        private.metadata.data[i] ^= 0x01;
    }

    for (size_t len = 1; len < private.seal.len; len += 5) {
        cut = private;
        cut.seal.len = len;
        assert_int_equal(hsm_sign(backend, &cut, CKM_ECDSA, &error), KM_BE_BAD_RECORD);
    }

    bare.metadata = private.metadata; /* a private key must not pass for a public one */
    assert_int_not_equal(hsm_sign(backend, &bare, CKM_ECDSA, &error), KM_BE_OK);
    assert_int_equal(hsm_sign(backend, &private, CKM_ECDSA, &error), KM_BE_OK);
    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&public);
    object_free(&private);
}

/* --- the same key in the HSM and in the built-in back end --- */

#define SECRET(type, value)                                                                       \
    A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, type), A_STR(CKA_VALUE, value),     \
        A_BOOL(CKA_TOKEN, 1), A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_VERIFY, 1), A_BOOL(CKA_ENCRYPT, 1), \
        A_BOOL(CKA_DECRYPT, 1)

static void import_at(struct km_backend *at, Kmw__Template *t, Kml__Object *ret)
{
    struct km_backend *before = backend;
    CK_RV rv;

    backend = at;
    rv = import(t, ret);
    assert_int_equal(rv, CKR_OK);
    backend = before;
}

/* Checks that both back ends compute the same result. */
static void compare(const Kml__Object *here, const Kml__Object *there, struct call c)
{
    struct km_backend *before = backend;
    struct call other = c;

    assert_int_equal(use_key(there, &c), CKR_OK);
    backend = builtin;
    assert_int_equal(use_key(here, &other), CKR_OK);
    backend = before;
    assert_int_equal(c.out_len, other.out_len);
    if (c.out_len > 0)
        assert_memory_equal(c.out, other.out, c.out_len);

    free(c.out);
    free(other.out);
}

static void secret_keys_match_the_builtin_back_end(void **state)
{
    static const uint8_t iv[16] = "0123456789abcde";
    Kml__Object here = KML__OBJECT__INIT;
    Kml__Object there = KML__OBJECT__INIT;
    uint8_t last_counter[16] = {[14] = 1, [15] = 0xff};
    struct call c = {.data = TEXT("thirty-two bytes of a known text"),
                     .mechanism.iv = BYTES(iv, 16)};

    (void)state;

    import_at(builtin, TMPL(SECRET(CKK_AES, "0123456789abcdef0123456789abcdef")), &here);
    import_at(backend, TMPL(SECRET(CKK_AES, "0123456789abcdef0123456789abcdef")), &there);

    for (c.op = ENCRYPT; c.op <= DECRYPT; c.op++) {
        c.type = CKM_AES_CBC;
        c.mechanism.counter_bits = 0;
        compare(&here, &there, c);
        c.type = CKM_AES_CTR;
        c.mechanism.counter_bits = 128;
        compare(&here, &there, c);
    }

    /* The second block needs the counter to wrap around, which only decryption allows. */
    c.op = DECRYPT;
    c.mechanism.iv = BYTES(last_counter, 16);
    c.mechanism.counter_bits = 8;
    compare(&here, &there, c);
    c.mechanism.iv = BYTES(iv, 16);

    c.op = ENCRYPT;
    c.type = CKM_AES_CBC_PAD;
    c.mechanism.counter_bits = 0;
    compare(&here, &there, c);
    c.is_part = true;
    compare(&here, &there, c);
    c.is_part = false;
    c.type = CKM_AES_GCM;
    c.mechanism.iv.len = 12;
    c.mechanism.aad = TEXT("beside it");
    c.mechanism.tag_bits = 128;
    compare(&here, &there, c);
    c = (struct call){.type = CKM_AES_CMAC, .op = SIGN, .data = TEXT("message")};
    compare(&here, &there, c);
    object_free(&here);
    object_free(&there);
    import_at(backend, TMPL(SECRET(CKK_SHA256_HMAC, "a key of thirty-two bytes, secre")), &there);
    import_at(builtin, TMPL(SECRET(CKK_SHA256_HMAC, "a key of thirty-two bytes, secre")), &here);
    c.type = CKM_SHA256_HMAC;
    compare(&here, &there, c);
    object_free(&here);
    object_free(&there);
}

static void imported_keys_sign_in_the_hsm(void **state)
{
    struct km_error error = {0};
    Kml__Object object = KML__OBJECT__INIT;
    struct call c = {.type = CKM_ECDSA_SHA256, .op = SIGN, .data = TEXT("m")};
    uint8_t d[32] = {[31] = 5};

    (void)state;

    import_at(backend,
              TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC),
                   A_STR(CKA_EC_PARAMS, P256_OID), A_BYTES(CKA_VALUE, d, sizeof(d)),
                   A_BOOL(CKA_SIGN, 1)),
              &object);
    assert_int_equal(use_key(&object, &c), CKR_OK);
    assert_true(openssl_verifies(&object, "SHA256", "m", c.out, c.out_len, -1));
    assert_int_equal(km_hsm_check_key(backend, &object, &error), KM_BE_OK);
    free(c.out);
    object_free(&object);
}

/* --- changing records --- */

static void changed_metadata_needs_a_new_tag(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object old = KML__OBJECT__INIT;
    Kml__Object new = KML__OBJECT__INIT;
    Kml__Object mixed;
    Kml__Metadata *metadata;
    Kml__Metadata *next = NULL;
    struct km_error refusal = {0};
    struct km_error error = {0};
    Kmw__Template *t = TMPL(A_STR(CKA_LABEL, "renamed"));

    (void)state;

    make_ec(P256_OID, 10, &public, &old);
    metadata = metadata_of(&old);
    assert_int_equal(km_template_set(metadata, t, false, &next, &refusal), CKR_OK);
    assert_int_equal(km_backend_reseal(backend, &old, next, &new, &error), KM_BE_OK);
    check_signature(&public, &new, CKM_ECDSA_SHA256, 0, 0, -1);
    mixed = old;
    mixed.metadata = new.metadata;
    assert_int_equal(hsm_sign(backend, &mixed, CKM_ECDSA, &error), KM_BE_BAD_RECORD);
    km_backend_evict(backend, &old);
    kmw__template__free_unpacked(t, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    kml__metadata__free_unpacked(next, NULL);
    object_free(&public);
    object_free(&old);
    object_free(&new);
}

static void equal_secrets_have_the_same_secret_id(void **state)
{
    struct km_error error = {0};
    static const char a[] = "0123456789abcdef0123456789abcdef";
    static const char b[] = "0123456789abcdef0123456789abcdeg";
    uint8_t found[3][KM_SECRET_ID_LEN];

    (void)state;

    for (int i = 0; i < 3; i++) {
        Kml__Object old = KML__OBJECT__INIT;
        Kml__Object new = KML__OBJECT__INIT;
        Kml__Metadata *metadata;

        import_at(backend, i < 2 ? TMPL(SECRET(CKK_AES, a)) : TMPL(SECRET(CKK_AES, b)), &old);
        metadata = metadata_of(&old);
        assert_int_equal(km_metadata_bytes(&metadata->secret_id, "", KM_SECRET_ID_REQUESTED),
                         KM_OK);
        assert_int_equal(km_backend_reseal(backend, &old, metadata, &new, &error), KM_BE_OK);
        struct km_fingerprint fingerprint =
            km_fingerprint_of(CKO_SECRET_KEY, new.metadata.data, new.metadata.len);
        assert_int_equal(fingerprint.len, KM_SECRET_ID_LEN);
        memcpy(found[i], fingerprint.data, KM_SECRET_ID_LEN);
        kml__metadata__free_unpacked(metadata, NULL);
        object_free(&old);
        object_free(&new);
    }

    assert_memory_equal(found[0], found[1], KM_SECRET_ID_LEN);
    assert_memory_not_equal(found[0], found[2], KM_SECRET_ID_LEN);
}

static void make_pair_for(CK_MECHANISM_TYPE type, Kmw__Template *public_template, Kmw__Template *t,
                          Kml__Object *public, Kml__Object *private)
{
    Kml__Metadata *public_metadata = NULL;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(generate(public_template, type, CKO_PUBLIC_KEY, &public_metadata), CKR_OK);
    assert_int_equal(generate(t, type, CKO_PRIVATE_KEY, &metadata), CKR_OK);
    assert_int_equal(request_generate(backend, km_mech(type), public_metadata, metadata, public,
                                      private, &error),
                     KM_BE_OK);
    kml__metadata__free_unpacked(public_metadata, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
}

/* Derives a key that the application may read, and one that stays in the HSM. */
static void compare_ecdh(CK_EC_KDF_TYPE kdf)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object peer_public = KML__OBJECT__INIT;
    Kml__Object peer = KML__OBJECT__INIT;
    Kml__Object readable = KML__OBJECT__INIT;
    Kml__Object kept = KML__OBJECT__INIT;
    Kml__Object theirs = KML__OBJECT__INIT;
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    Kmh__Request d =
        km_backend_request(KMH__REQUEST__OP__DERIVE, NULL, km_mech(CKM_ECDH1_DERIVE), &param);
    struct km_backend *hsm_backend = backend;
    Kml__Metadata *templates[3] = {NULL};
    Kml__Metadata *point;
    struct km_secret a = KM_SECRET_EMPTY;
    struct km_secret b = KM_SECRET_EMPTY;
    struct call c = {.type = CKM_AES_CMAC, .op = SIGN, .data = TEXT("m")};
    struct km_error error = {0};

    make_pair_for(CKM_EC_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, P256_OID)),
                  TMPL(A_BOOL(CKA_DERIVE, 1)), &public, &private);
    backend = builtin;
    make_pair_for(CKM_EC_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, P256_OID)),
                  TMPL(A_BOOL(CKA_DERIVE, 1)), &peer_public, &peer);
    backend = hsm_backend;
    param.kdf = kdf;

    for (int i = 0; i < 3; i++) { /* readable and sensitive in the HSM, then built-in */
        Kmw__Template *t = i == 1 ? TMPL(A_ULONG(CKA_KEY_TYPE, CKK_AES), A_ULONG(CKA_VALUE_LEN, 32),
                                         A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_TOKEN, 1),
                                         A_BOOL(CKA_SENSITIVE, 1), A_BOOL(CKA_EXTRACTABLE, 0))
                                  : TMPL(A_ULONG(CKA_KEY_TYPE, CKK_AES), A_ULONG(CKA_VALUE_LEN, 32),
                                         A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_SENSITIVE, 0),
                                         A_BOOL(CKA_EXTRACTABLE, 1));
        assert_int_equal(new_metadata(t, KM_PHASE_DERIVE, CKM_ECDH1_DERIVE, CKO_SECRET_KEY,
                                      &templates[i], NULL, NULL),
                         CKR_OK);
    }

    point = metadata_of(&peer_public);
    param.public_data = km_metadata_find(point, CKA_EC_POINT)->value;
    d.object = &private;
    assert_int_equal(request_derive(backend, &d, templates[0], &readable, &error), KM_BE_OK);
    assert_int_equal(request_derive(backend, &d, templates[1], &kept, &error), KM_BE_OK);
    kml__metadata__free_unpacked(point, NULL);
    point = metadata_of(&public);
    param.public_data = km_metadata_find(point, CKA_EC_POINT)->value;
    d.object = &peer;
    assert_int_equal(request_derive(builtin, &d, templates[2], &theirs, &error), KM_BE_OK);
    assert_string_equal(templates[0]->backend, "builtin");
    assert_string_equal(templates[1]->backend, "hsm");
    assert_int_equal(km_backend_reveal(builtin, &readable, &a, &error), KM_BE_OK);
    assert_int_equal(km_backend_reveal(builtin, &theirs, &b, &error), KM_BE_OK);
    assert_int_equal(a.len, b.len);
    assert_memory_equal(a.data, b.data, a.len);
    compare(&theirs, &kept, c);
    km_secret_free(&a);
    km_secret_free(&b);
    kml__metadata__free_unpacked(point, NULL);

    for (int i = 0; i < 3; i++)
        kml__metadata__free_unpacked(templates[i], NULL);
    object_free(&public);
    object_free(&private);
    object_free(&peer_public);
    object_free(&peer);
    object_free(&readable);
    object_free(&kept);
    object_free(&theirs);
}

static void ecdh_matches_the_builtin_back_end(void **state)
{
    (void)state;

    compare_ecdh(CKD_SHA256_KDF);
    compare_ecdh(CKD_SHA256_KDF_SP800);
}

/* The built-in back end wraps a key, and the HSM unwraps it as a readable and as a sensitive
 * key. */
static void the_hsm_unwraps_keys_of_the_builtin_back_end(void **state)
{
    static const char kek[] = "0123456789abcdef0123456789abcdef";
    Kml__Object here = KML__OBJECT__INIT;
    Kml__Object there = KML__OBJECT__INIT;
    Kml__Object key = KML__OBJECT__INIT;
    Kml__Object kept = KML__OBJECT__INIT;
    Kml__Object readable = KML__OBJECT__INIT;
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object rsa = KML__OBJECT__INIT;
    Kml__Object taken = KML__OBJECT__INIT;
    Kmw__Mechanism none = KMW__MECHANISM__INIT;
    const struct km_mech *mech = km_mech(CKM_AES_KEY_WRAP_KWP);
    struct km_backend *hsm_backend = backend;
    struct call c = {.type = CKM_AES_CMAC, .op = SIGN, .data = TEXT("m")};
    struct km_secret value = KM_SECRET_EMPTY;
    ProtobufCBinaryData wrapped = {0, NULL};
    Kml__Metadata *templates[3] = {NULL};
    struct km_error error = {0};

    (void)state;

    import_at(builtin,
              TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                   A_BYTES(CKA_VALUE, kek, 32), A_BOOL(CKA_WRAP, 1)),
              &here);
    import_at(backend,
              TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                   A_BYTES(CKA_VALUE, kek, 32), A_BOOL(CKA_UNWRAP, 1), A_BOOL(CKA_TOKEN, 1)),
              &there);
    import_at(builtin, TMPL(SECRET(CKK_AES, "fedcba9876543210fedcba98")), &key);
    assert_int_equal(request_wrap(builtin, &here, &key, mech, &none, &wrapped, &error), KM_BE_OK);

    for (int i = 0; i < 2; i++) {
        Kmw__Template *t = TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                                A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_TOKEN, i == 0),
                                A_BOOL(CKA_SENSITIVE, i == 0), A_BOOL(CKA_EXTRACTABLE, i == 1));
        assert_int_equal(new_metadata(t, KM_PHASE_UNWRAP, 0, 0, &templates[i], NULL, NULL), CKR_OK);
    }

    assert_int_equal(
        request_unwrap(backend, &there, mech, &none, &wrapped, templates[0], &kept, &error),
        KM_BE_OK);
    assert_int_equal(km_metadata_ulong(templates[0], CKA_VALUE_LEN, 0), 24);
    compare(&key, &kept, c);
    assert_int_equal(
        request_unwrap(backend, &there, mech, &none, &wrapped, templates[1], &readable, &error),
        KM_BE_OK);
    assert_string_equal(templates[1]->backend, "builtin");
    assert_int_equal(km_backend_reveal(builtin, &readable, &value, &error), KM_BE_OK);
    km_secret_free(&value);
    wrapped.data[9] ^= 1;
    assert_int_equal(km_metadata_set_random_id(templates[0]), KM_OK);
    assert_int_equal(
        request_unwrap(backend, &there, mech, &none, &wrapped, templates[0], &taken, &error),
        KM_BE_ARG);
    assert_int_equal(error.rv, CKR_WRAPPED_KEY_INVALID);
    free(wrapped.data);

    backend = builtin;
    make_rsa(2048, &public, &rsa);
    backend = hsm_backend;
    assert_int_equal(request_wrap(builtin, &here, &rsa, mech, &none, &wrapped, &error), KM_BE_OK);
    assert_int_equal(
        new_metadata(TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_ULONG(CKA_KEY_TYPE, CKK_RSA),
                          A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_TOKEN, 1), A_BOOL(CKA_EXTRACTABLE, 0)),
                     KM_PHASE_UNWRAP, 0, 0, &templates[2], NULL, NULL),
        CKR_OK);
    assert_int_equal(
        request_unwrap(backend, &there, mech, &none, &wrapped, templates[2], &taken, &error),
        KM_BE_OK);
    check_signature(&public, &taken, CKM_SHA256_RSA_PKCS, 0, 0, -1);
    free(wrapped.data);

    for (int i = 0; i < 3; i++)
        kml__metadata__free_unpacked(templates[i], NULL);
    object_free(&here);
    object_free(&there);
    object_free(&key);
    object_free(&kept);
    object_free(&readable);
    object_free(&public);
    object_free(&rsa);
    object_free(&taken);
}

/* --- wrapping extractable keys --- */

static void new_kek(struct km_backend *at, CK_ATTRIBUTE_TYPE role, Kml__Object *ret)
{
    static const char kek[] = "a key of thirty-two bytes, secre";

    import_at(at,
              TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                   A_BYTES(CKA_VALUE, kek, 32), A_BOOL(role, 1), A_BOOL(CKA_TOKEN, 1)),
              ret);
}

static void unwrap_at(struct km_backend *at, const Kml__Object *with, CK_MECHANISM_TYPE type,
                      const Kmw__Mechanism *param, const ProtobufCBinaryData *wrapped,
                      Kmw__Template *t, Kml__Object *ret)
{
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(new_metadata(t, KM_PHASE_UNWRAP, 0, 0, &metadata, NULL, NULL), CKR_OK);
    if (request_unwrap(at, with, km_mech(type), param, wrapped, metadata, ret, &error) != KM_BE_OK)
        fail_msg("0x%lx: %s", error.rv, KM_ERROR_TEXT(&error));
    kml__metadata__free_unpacked(metadata, NULL);
}

#define TAKEN_EC                                                                                  \
    TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC), A_BOOL(CKA_SIGN, 1), \
         A_BOOL(CKA_TOKEN, 1))

static void an_extractable_key_leaves_the_hsm_wrapped_and_comes_back(void **state)
{
    static const struct {
        const char *oid;
        size_t len;
    } curves[] = {{P256_OID, 10}, {P521_OID, 7}};

    Kml__Object wraps = KML__OBJECT__INIT;
    Kml__Object unwraps = KML__OBJECT__INIT;
    Kml__Object unwraps_there = KML__OBJECT__INIT;
    Kmw__Mechanism none = KMW__MECHANISM__INIT;
    (void)state;

    new_kek(backend, CKA_WRAP, &wraps);
    new_kek(backend, CKA_UNWRAP, &unwraps);
    new_kek(builtin, CKA_UNWRAP, &unwraps_there);

    for (size_t i = 0; i < 2; i++) {
        Kml__Object public = KML__OBJECT__INIT;
        Kml__Object private = KML__OBJECT__INIT;
        Kml__Object back = KML__OBJECT__INIT;
        Kml__Object there = KML__OBJECT__INIT;
        struct km_backend *hsm_backend = backend;
        ProtobufCBinaryData wrapped = {0, NULL};
        struct km_error error = {0};
        make_pair_for(CKM_EC_KEY_PAIR_GEN,
                      TMPL(A_BYTES(CKA_EC_PARAMS, curves[i].oid, curves[i].len)),
                      TMPL(A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_EXTRACTABLE, 1), A_BOOL(CKA_TOKEN, 1)),
                      &public, &private);
        check_signature(&public, &private, CKM_ECDSA_SHA256, 0, 0, -1);
        if (request_wrap(backend, &wraps, &private, km_mech(CKM_AES_KEY_WRAP_KWP), &none, &wrapped,
                         &error) != KM_BE_OK)
            fail_msg("0x%lx: %s", error.rv, KM_ERROR_TEXT(&error));

        unwrap_at(backend, &unwraps, CKM_AES_KEY_WRAP_KWP, &none, &wrapped, TAKEN_EC, &back);
        /* The public key of `back` was recovered from signatures. */
        check_signature(&public, &back, CKM_ECDSA_SHA256, 0, 0, -1);
        unwrap_at(builtin, &unwraps_there, CKM_AES_KEY_WRAP_KWP, &none, &wrapped, TAKEN_EC, &there);
        backend = builtin;
        check_signature(&public, &there, CKM_ECDSA_SHA256, 0, 0, -1);
        backend = hsm_backend;
        free(wrapped.data);
        object_free(&public);
        object_free(&private);
        object_free(&back);
        object_free(&there);
    }

    object_free(&wraps);
    object_free(&unwraps);
    object_free(&unwraps_there);
}

static void an_unwrapped_key_that_may_not_sign_has_its_public_key(void **state)
{
    Kml__Object wraps = KML__OBJECT__INIT;
    Kml__Object unwraps = KML__OBJECT__INIT;
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object back = KML__OBJECT__INIT;
    Kmw__Mechanism none = KMW__MECHANISM__INIT;
    ProtobufCBinaryData wrapped = {0, NULL};
    struct km_error error = {0};

    (void)state;

    new_kek(backend, CKA_WRAP, &wraps);
    new_kek(backend, CKA_UNWRAP, &unwraps);
    make_pair_for(CKM_EC_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, P256_OID)),
                  TMPL(A_BOOL(CKA_EXTRACTABLE, 1), A_BOOL(CKA_TOKEN, 1)), &public, &private);
    assert_int_equal(request_wrap(backend, &wraps, &private, km_mech(CKM_AES_KEY_WRAP_KWP), &none,
                                  &wrapped, &error),
                     KM_BE_OK);
    unwrap_at(backend, &unwraps, CKM_AES_KEY_WRAP_KWP, &none, &wrapped,
              TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC),
                   A_BOOL(CKA_SIGN, 0), A_BOOL(CKA_DERIVE, 1), A_BOOL(CKA_TOKEN, 1)),
              &back);

    Kml__Metadata *before = metadata_of(&private);
    Kml__Metadata *after = metadata_of(&back);
    const Kml__Attr *info = km_metadata_find(before, CKA_PUBLIC_KEY_INFO);

    assert_true(info->value.len > 0);
    assert_memory_equal(info->value.data, km_metadata_find(after, CKA_PUBLIC_KEY_INFO)->value.data,
                        info->value.len);
    assert_int_equal(km_hsm_check_key(backend, &back, &error), KM_BE_OK);
    assert_int_not_equal(hsm_sign(backend, &back, CKM_ECDSA, &error), KM_BE_OK);
    kml__metadata__free_unpacked(before, NULL);
    kml__metadata__free_unpacked(after, NULL);
    free(wrapped.data);
    object_free(&wraps);
    object_free(&unwraps);
    object_free(&public);
    object_free(&private);
    object_free(&back);
}

/* SoftHSMv2 supports only the two parts of CKM_RSA_AES_KEY_WRAP. */
static void hsm_keys_are_wrapped_with_rsa_aes_key_wrap(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object to = KML__OBJECT__INIT;
    Kml__Object at = KML__OBJECT__INIT;
    Kml__Object there = KML__OBJECT__INIT;
    Kml__Object back = KML__OBJECT__INIT;
    struct km_backend *hsm_backend = backend;
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    ProtobufCBinaryData wrapped = {0, NULL};
    struct km_error error = {0};

    (void)state;

    param.hash = CKM_SHA_1; /* the only hash that SoftHSMv2 supports */
    param.mgf = CKG_MGF1_SHA1;
    param.bits = 256;
    make_pair_for(CKM_EC_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, P256_OID)),
                  TMPL(A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_EXTRACTABLE, 1), A_BOOL(CKA_TOKEN, 1)),
                  &public, &private);

    for (int i = 0; i < 2; i++) { /* to the built-in back end, and to an HSM */
        backend = i == 0 ? builtin : hsm_backend;
        make_pair_for(CKM_RSA_PKCS_KEY_PAIR_GEN,
                      TMPL(A_ULONG(CKA_MODULUS_BITS, 2048), A_BOOL(CKA_WRAP, 1)),
                      TMPL(A_BOOL(CKA_UNWRAP, 1), A_BOOL(CKA_TOKEN, 1)), &to, &at);
        backend = hsm_backend;
        if (request_wrap(backend, &to, &private, km_mech(CKM_RSA_AES_KEY_WRAP), &param, &wrapped,
                         &error) != KM_BE_OK)
            fail_msg("0x%lx: %s", error.rv, KM_ERROR_TEXT(&error));

        unwrap_at(i == 0 ? builtin : backend, &at, CKM_RSA_AES_KEY_WRAP, &param, &wrapped, TAKEN_EC,
                  i == 0 ? &there : &back);
        free(wrapped.data);
        object_free(&to);
        object_free(&at);
    }

    check_signature(&public, &back, CKM_ECDSA_SHA256, 0, 0, -1);
    backend = builtin;
    check_signature(&public, &there, CKM_ECDSA_SHA256, 0, 0, -1);
    backend = hsm_backend;
    object_free(&public);
    object_free(&private);
    object_free(&there);
    object_free(&back);
}

/* A data key of the built-in back end can be wrapped under a KEK in the HSM. */
static void an_hsm_key_wraps_builtin_keys(void **state)
{
    Kml__Object wraps = KML__OBJECT__INIT;
    Kml__Object unwraps = KML__OBJECT__INIT;
    Kml__Object key = KML__OBJECT__INIT;
    Kml__Object back = KML__OBJECT__INIT;
    Kmw__Mechanism none = KMW__MECHANISM__INIT;
    ProtobufCBinaryData wrapped = {0, NULL};
    struct call c = {.type = CKM_AES_CMAC, .op = SIGN, .data = TEXT("m")};
    struct km_error error = {0};

    (void)state;

    new_kek(backend, CKA_WRAP, &wraps);
    new_kek(backend, CKA_UNWRAP, &unwraps);
    import_at(builtin, TMPL(SECRET(CKK_AES, "fedcba9876543210fedcba98")), &key);
    assert_int_equal(
        request_wrap(backend, &wraps, &key, km_mech(CKM_AES_KEY_WRAP), &none, &wrapped, &error),
        KM_BE_OK);
    unwrap_at(backend, &unwraps, CKM_AES_KEY_WRAP, &none, &wrapped,
              TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                   A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_TOKEN, 1)),
              &back);
    compare(&key, &back, c);
    free(wrapped.data);
    object_free(&wraps);
    object_free(&unwraps);
    object_free(&key);
    object_free(&back);
}

static void an_hsm_key_derives_keys_by_encrypting_data(void **state)
{
    static const char value[] = "0123456789abcdef0123456789abcdef";
    static const char text[] = "thirty-two bytes of a known text";
    static const uint8_t iv[16] = "0123456789abcde";
    struct call c = {.type = CKM_AES_CMAC, .op = SIGN, .data = TEXT("m")};
    struct km_backend *at[2] = {builtin, backend};

    (void)state;

    for (int cbc = 0; cbc < 2; cbc++) {
        Kml__Object made[2] = {KML__OBJECT__INIT, KML__OBJECT__INIT};
        CK_MECHANISM_TYPE type = cbc ? CKM_AES_CBC_ENCRYPT_DATA : CKM_AES_ECB_ENCRYPT_DATA;
        Kmw__Mechanism param = KMW__MECHANISM__INIT;
        param.shared_data = BYTES(text, 32);
        if (cbc)
            param.iv = BYTES(iv, 16);

        for (int i = 0; i < 2; i++) {
            Kml__Object base = KML__OBJECT__INIT;
            Kmh__Request d =
                km_backend_request(KMH__REQUEST__OP__DERIVE, &base, km_mech(type), &param);
            Kml__Metadata *metadata = NULL;
            struct km_error error = {0};
            import_at(at[i],
                      TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES),
                           A_BYTES(CKA_VALUE, value, 32), A_BOOL(CKA_DERIVE, 1),
                           A_BOOL(CKA_TOKEN, 1)),
                      &base);
            assert_int_equal(
                new_metadata(TMPL(A_ULONG(CKA_KEY_TYPE, CKK_AES), A_ULONG(CKA_VALUE_LEN, 16),
                                  A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_TOKEN, 1)),
                             KM_PHASE_DERIVE, type, CKO_SECRET_KEY, &metadata, NULL, NULL),
                CKR_OK);
            if (request_derive(at[i], &d, metadata, &made[i], &error) != KM_BE_OK)
                fail_msg("0x%lx: %s", error.rv, KM_ERROR_TEXT(&error));

            kml__metadata__free_unpacked(metadata, NULL);
            object_free(&base);
        }

        compare(&made[0], &made[1], c);
        object_free(&made[0]);
        object_free(&made[1]);
    }
}

/* Extractable keys have their own KEK. A key that becomes unextractable is rewrapped under the
 * stricter one. */
static void a_key_made_unextractable_cannot_be_wrapped(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object old = KML__OBJECT__INIT;
    Kml__Object new = KML__OBJECT__INIT;
    Kml__Object wraps = KML__OBJECT__INIT;
    Kmw__Mechanism none = KMW__MECHANISM__INIT;
    Kml__Metadata *metadata;
    Kml__Metadata *next = NULL;
    Kmw__Template *t = TMPL(A_BOOL(CKA_EXTRACTABLE, 0));
    struct km_error refusal = {0};
    ProtobufCBinaryData out = {0, NULL};
    struct km_error error = {0};

    (void)state;

    make_pair_for(CKM_EC_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, P256_OID)),
                  TMPL(A_BOOL(CKA_SIGN, 1), A_BOOL(CKA_EXTRACTABLE, 1), A_BOOL(CKA_TOKEN, 1)),
                  &public, &old);
    metadata = metadata_of(&old);
    assert_int_equal(km_template_set(metadata, t, false, &next, &refusal), CKR_OK);
    assert_int_equal(km_backend_reseal(backend, &old, next, &new, &error), KM_BE_OK);
    check_signature(&public, &new, CKM_ECDSA_SHA256, 0, 0, -1);
    new_kek(backend, CKA_WRAP, &wraps);

    /* The seal ends with the wrapped key, which has moved to the KEK for unextractable keys. */
    assert_memory_not_equal(old.seal.data + old.seal.len - 32, new.seal.data + new.seal.len - 32,
                            16);
    assert_int_equal(
        request_wrap(backend, &wraps, &new, km_mech(CKM_AES_KEY_WRAP_KWP), &none, &out, &error),
        KM_BE_ARG);
    assert_int_equal(error.rv, CKR_KEY_UNEXTRACTABLE);
    kmw__template__free_unpacked(t, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    kml__metadata__free_unpacked(next, NULL);
    object_free(&public);
    object_free(&old);
    object_free(&new);
    object_free(&wraps);
}

/* --- unsupported keys --- */

static void refuse(CK_MECHANISM_TYPE type, Kmw__Template *public_template, Kmw__Template *t,
                   const char *expected)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Metadata *public_metadata = NULL;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    if (public_template != NULL)
        assert_int_equal(generate(public_template, type, CKO_PUBLIC_KEY, &public_metadata), CKR_OK);
    assert_int_equal(
        generate(t, type, public_metadata != NULL ? CKO_PRIVATE_KEY : CKO_SECRET_KEY, &metadata),
        CKR_OK);
    assert_int_equal(request_generate(backend, km_mech(type), public_metadata, metadata, &public,
                                      &private, &error),
                     KM_BE_UNSUPPORTED);
    if (strstr(KM_ERROR_TEXT(&error), expected) == NULL)
        fail_msg("\"%s\" does not contain \"%s\"", KM_ERROR_TEXT(&error), expected);
    if (public_metadata != NULL)
        kml__metadata__free_unpacked(public_metadata, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
}

static void unsupported_keys_are_refused_with_a_reason(void **state)
{
    CK_MECHANISM_INFO info;

    (void)state;

    refuse(CKM_EC_EDWARDS_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, ED25519_OID)),
           TMPL(A_BOOL(CKA_TOKEN, 1)), "cannot wrap keys of this type");
    refuse(CKM_AES_KEY_GEN, NULL,
           TMPL(A_ULONG(CKA_VALUE_LEN, 32), A_BOOL(CKA_SENSITIVE, 0), A_BOOL(CKA_EXTRACTABLE, 1),
                A_BOOL(CKA_TOKEN, 1)),
           "may read");
    refuse(CKM_GENERIC_SECRET_KEY_GEN, NULL, TMPL(A_ULONG(CKA_VALUE_LEN, 65), A_BOOL(CKA_TOKEN, 1)),
           "multiple of 8");

    /* The mechanism list reflects this. */
    assert_true(
        backend->ops->mechanism_info(backend, km_mech(CKM_EDDSA), &info)); /* for adopted keys */
    assert_false(
        backend->ops->mechanism_info(backend, km_mech(CKM_EC_EDWARDS_KEY_PAIR_GEN), &info));
    assert_true(backend->ops->mechanism_info(backend, km_mech(CKM_ECDSA_SHA256), &info));
    assert_int_equal(info.flags & (CKF_SIGN | CKF_VERIFY), CKF_SIGN | CKF_VERIFY);
    assert_true(backend->ops->mechanism_info(backend, km_mech(CKM_SHA512_RSA_PKCS), &info));
    assert_true(backend->ops->mechanism_info(backend, km_mech(CKM_AES_KEY_GEN), &info));
}

/* --- native mode --- */

/* SoftHSMv2 does not clone, so the test copies the token's directory. */
static void a_native_key_works_where_the_hsms_cloned_it(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct km_backend *wrapping = backend;
    struct km_backend *other;
    struct km_error error = {0};
    char command[256];
    struct hsm first;
    struct hsm second;

    (void)state;

    softhsm_make(&first);
    softhsm_make(&second);
    first.conf.quirks.mode = second.conf.quirks.mode = KM_HSM_NATIVE;
    hsm_init(&first);
    snprintf(command, sizeof(command), "rm -r %s/tokens && cp -r %s/tokens %s/", second.dir,
             first.dir, second.dir);
    assert_int_equal(system(command), 0);
    backend = hsm_open(&first, builtin);
    other = hsm_open(&second, builtin);
    make_ec(P256_OID, 10, &public, &private);
    check_signature(&public, &private, CKM_ECDSA_SHA256, 0, 0, -1);
    assert_int_equal(km_hsm_check_key(other, &private, &error),
                     KM_BE_RETRY_OTHER); /* not cloned yet */

    /* A health check may read the token meanwhile, so add only complete files. The generation
     * comes last, because SoftHSMv2 looks for new objects only when that changes. */
    snprintf(command, sizeof(command),
             "cd %s && cp -r %s/tokens new && rm new/*/token.* && "
             "mv new/*/*.lock new/*/*.object new/*/generation tokens/*/",
             second.dir, first.dir);
    assert_int_equal(system(command), 0);
    assert_int_equal(km_hsm_check_key(other, &private, &error), KM_BE_OK);
    assert_int_equal(km_hsm_destroy(other, &private, &error), KM_BE_OK);
    assert_int_equal(km_hsm_check_key(other, &private, &error), KM_BE_RETRY_OTHER);
    assert_int_equal(km_hsm_destroy(other, &private, &error), KM_BE_OK); /* nothing to do */
    backend->ops->close(backend);
    other->ops->close(other);
    backend = wrapping;
    object_free(&public);
    object_free(&private);
    softhsm_remove(&first);
    softhsm_remove(&second);
}

static int open_in(enum km_hsm_mode mode)
{

    softhsm_make(&hsm);
    hsm.conf.quirks.mode = mode;
    hsm_init(&hsm);

    backend = hsm_open(&hsm, builtin);
    return 0;
}

static int open_wrapping(void **state)
{
    (void)state;
    return open_in(KM_HSM_WRAP);
}

static int open_native(void **state)
{
    (void)state;
    return open_in(KM_HSM_NATIVE);
}

static int close_hsm(void **state)
{
    (void)state;
    backend->ops->close(backend);
    softhsm_remove(&hsm);
    return 0;
}

int main(int argc, char **argv)
{
    const struct CMUnitTest of_both_modes[] = {
        cmocka_unit_test(secret_keys_match_the_builtin_back_end),
        cmocka_unit_test(the_hsm_unwraps_keys_of_the_builtin_back_end),
        cmocka_unit_test(an_extractable_key_leaves_the_hsm_wrapped_and_comes_back),
        cmocka_unit_test(an_unwrapped_key_that_may_not_sign_has_its_public_key),
        cmocka_unit_test(hsm_keys_are_wrapped_with_rsa_aes_key_wrap),
        cmocka_unit_test(an_hsm_key_wraps_builtin_keys),
    };
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(keys_are_made_in_the_hsm_and_sign),
        cmocka_unit_test(any_modified_byte_of_a_record_is_detected),
        cmocka_unit_test(imported_keys_sign_in_the_hsm),
        cmocka_unit_test(changed_metadata_needs_a_new_tag),
        cmocka_unit_test(equal_secrets_have_the_same_secret_id),
        cmocka_unit_test(ecdh_matches_the_builtin_back_end),
        cmocka_unit_test(an_hsm_key_derives_keys_by_encrypting_data),
        cmocka_unit_test(a_key_made_unextractable_cannot_be_wrapped),
        cmocka_unit_test(unsupported_keys_are_refused_with_a_reason),
        cmocka_unit_test(a_native_key_works_where_the_hsms_cloned_it),
    };
    int code = hsm_begin(argv);
    int failed;

    (void)argc;
    if (code >= 0)
        return code;

    builtin = open_with(7);
    failed = cmocka_run_group_tests(tests, open_wrapping, close_hsm);
    failed += cmocka_run_group_tests(of_both_modes, open_wrapping, close_hsm);
    failed += cmocka_run_group_tests(of_both_modes, open_native, close_hsm);
    builtin->ops->close(builtin);
    return failed;
}
