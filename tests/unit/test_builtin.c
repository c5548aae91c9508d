/* SPDX-License-Identifier: Apache-2.0
 *
 * The built-in back end: tampering, resealing, MACs, concurrency and cost classes.
 */
#include "tests/unit/builtin_fixture.h"

#include "common/util/array.h"
#include "server/backend/builtin/builtin.h"
#include "server/backend/process/messages.h"

#include <pthread.h>
#include <stdio.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

static void any_change_to_metadata_or_seal_is_detected(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object unsealed = KML__OBJECT__INIT;
    struct call c = {
        .type = CKM_ECDSA, .op = SIGN, .data = TEXT("01234567890123456789012345678901")};
    struct km_backend *other = open_with(9);
    struct km_backend *first = backend;

    (void)state;

    make_ec(P256_OID, 10, &public, &private);
    /* This puts the key in the cache, which must not match the modified records below. */
    assert_int_equal(use_key(&private, &c), CKR_OK);
    free(c.out);

    for (size_t i = 0; i < private.seal.len; i++) {
        private.seal.data[i] ^= 0x10;
        assert_int_equal(use_key(&private, &c), CKR_DEVICE_ERROR);
        private.seal.data[i] ^= 0x10;
    }

    for (size_t i = 0; i < private.metadata.len; i++) {
        private.metadata.data[i] ^= 0x01;
        assert_int_equal(use_key(&private, &c), CKR_DEVICE_ERROR);
        private.metadata.data[i] ^= 0x01;
    }

    for (size_t len = 1; len < private.seal.len; len += 5) {
        Kml__Object truncated = private;
        truncated.seal.len = len;
        assert_int_equal(use_key(&truncated, &c), CKR_DEVICE_ERROR);
    }

    /* A private key without its seal must not pass for a public key. */
    unsealed.metadata = private.metadata;
    assert_int_equal(use_key(&unsealed, &c), CKR_DEVICE_ERROR);
    backend = other;
    assert_int_equal(use_key(&private, &c), CKR_DEVICE_ERROR);
    backend = first;
    other->ops->close(other);
    object_free(&public);
    object_free(&private);
}

static void new_metadata_requires_a_new_seal(void **state)
{
    struct km_error error = {0};
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object old = KML__OBJECT__INIT;
    Kml__Object new = KML__OBJECT__INIT;
    Kml__Object mixed;
    struct call c = {.type = CKM_ECDSA_SHA256, .op = SIGN, .data = TEXT("m")};
    Kmw__Template *t = TMPL(A_STR(CKA_LABEL, "renamed"));
    Kml__Metadata *metadata;
    Kml__Metadata *next = NULL;
    struct km_error refusal = {0};

    (void)state;

    make_ec(P256_OID, 10, &public, &old);
    metadata = metadata_of(&old);
    assert_int_equal(km_template_set(metadata, t, false, &next, &refusal), CKR_OK);
    assert_int_equal(next->version, 2);
    assert_int_equal(km_backend_reseal(backend, &old, next, &new, &error), KM_BE_OK);
    assert_int_equal(use_key(&new, &c), CKR_OK);
    assert_true(openssl_verifies(&public, "SHA256", "m", c.out, c.out_len, -1));
    free(c.out);
    mixed = old;
    mixed.metadata = new.metadata;
    assert_int_equal(use_key(&mixed, &c), CKR_DEVICE_ERROR);
    old.seal.data[40] ^= 1;
    object_free(&new);
    assert_int_equal(km_backend_reseal(backend, &old, next, &new, &error), KM_BE_BAD_RECORD);
    km_backend_evict(backend, &old);
    kmw__template__free_unpacked(t, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    kml__metadata__free_unpacked(next, NULL);
    object_free(&public);
    object_free(&old);
}

static void macs_depend_on_purpose_data_and_master_key(void **state)
{
    struct km_backend *same = open_with(7);
    struct km_backend *other = open_with(8);
    uint8_t a[32];
    uint8_t b[32];
    char purpose[16];

    (void)state;

    assert_int_equal(km_backend_mac(backend, "pin", KM_MAC_CURRENT, (const uint8_t *)"1234", 4, a),
                     KM_BE_OK);
    assert_int_equal(km_backend_mac(same, "pin", KM_MAC_CURRENT, (const uint8_t *)"1234", 4, b),
                     KM_BE_OK);
    assert_memory_equal(a, b, 32);
    assert_int_equal(
        km_backend_mac(backend, "ticket", KM_MAC_CURRENT, (const uint8_t *)"1234", 4, b), KM_BE_OK);
    assert_memory_not_equal(a, b, 32);
    assert_int_equal(km_backend_mac(backend, "pin", KM_MAC_CURRENT, (const uint8_t *)"1235", 4, b),
                     KM_BE_OK);
    assert_memory_not_equal(a, b, 32);

    /* A reused context retains nothing of the previous message. */
    assert_int_equal(km_backend_mac(backend, "pin", KM_MAC_CURRENT, (const uint8_t *)"1234", 4, b),
                     KM_BE_OK);
    assert_memory_equal(a, b, 32);
    assert_int_equal(km_backend_mac(other, "pin", KM_MAC_CURRENT, (const uint8_t *)"1234", 4, b),
                     KM_BE_OK);
    assert_memory_not_equal(a, b, 32);

    /* More purposes than the keyring caches. */
    for (int i = 0; i < 20; i++) {
        snprintf(purpose, sizeof(purpose), "p%d", i);
        assert_int_equal(km_backend_mac(backend, purpose, KM_MAC_CURRENT, NULL, 0, a), KM_BE_OK);
        assert_int_equal(km_backend_mac(same, purpose, KM_MAC_CURRENT, NULL, 0, b), KM_BE_OK);
        assert_memory_equal(a, b, 32);
    }

    assert_int_equal(km_software_random(a, 32), KM_BE_OK);
    assert_int_equal(km_software_random(b, 32), KM_BE_OK);
    assert_memory_not_equal(a, b, 32);
    assert_int_equal(km_backend_probe(backend), KM_BE_OK);
    same->ops->close(same);
    other->ops->close(other);
}

#define THREADS 4

static void *sign_many(void *arg)
{
    const Kml__Object *object = arg;

    for (int i = 0; i < 200; i++) {
        struct call c = {.type = CKM_ECDSA_SHA256, .op = SIGN, .data = TEXT("m")};
        assert_int_equal(use_key(object, &c), CKR_OK);
        free(c.out);
        if (i % 50 == 0)
            km_backend_evict(backend, object);
    }

    return NULL;
}

static void one_key_signs_on_many_threads(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    pthread_t threads[THREADS];

    (void)state;

    make_ec(P256_OID, 10, &public, &private);
    for (int i = 0; i < THREADS; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, sign_many, &private), 0);

    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    object_free(&public);
    object_free(&private);
}

static enum km_cost_class cost_of(CK_MECHANISM_TYPE type, const Kml__Metadata *metadata,
                                  Kmw__CryptoRequest__Operation operation, size_t data_len,
                                  size_t aad_len)
{
    Kmw__Mechanism param = {.aad.len = aad_len};
    Kmw__CryptoRequest use = {.operation = operation, .mechanism = &param, .data.len = data_len};

    return km_mech_cost_class(km_mech(type), metadata, &use);
}

static void operations_are_classified_by_cost(void **state)
{
    static const struct {
        CK_MECHANISM_TYPE generator;
        CK_MECHANISM_TYPE use;
        const char *oid;
        size_t oid_len;
        enum km_cost_class cost;
    } rows[] = {
        {CKM_EC_KEY_PAIR_GEN, CKM_ECDSA, P256_OID, 10, KM_COST_LOW},
        {CKM_EC_KEY_PAIR_GEN, CKM_ECDSA, P384_OID, 7, KM_COST_HIGH},
        {CKM_EC_KEY_PAIR_GEN, CKM_ECDSA, P521_OID, 7, KM_COST_HIGH},
        {CKM_EC_KEY_PAIR_GEN, CKM_ECDSA, K256_OID, 7, KM_COST_HIGH},
        {CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_EDDSA, ED25519_OID, 5, KM_COST_LOW},
        {CKM_EC_EDWARDS_KEY_PAIR_GEN, CKM_EDDSA, ED448_OID, 5, KM_COST_HIGH},
    };

    static uint8_t modulus[512];
    Kml__Attr attr = KML__ATTR__INIT;
    Kml__Attr *attrs[] = {&attr};
    Kml__Metadata rsa = KML__METADATA__INIT;
    Kml__Metadata *metadata = NULL;

    (void)state;

    for (size_t i = 0; i < sizeof(rows) / sizeof(rows[0]); i++) {
        assert_int_equal(generate(TMPL(A_BYTES(CKA_EC_PARAMS, rows[i].oid, rows[i].oid_len)),
                                  rows[i].generator, CKO_PUBLIC_KEY, &metadata),
                         CKR_OK);
        assert_int_equal(cost_of(rows[i].use, metadata, SIGN, 32, 0), rows[i].cost);
        kml__metadata__free_unpacked(metadata, NULL);
    }

    attr.type = CKA_MODULUS;
    attr.value = (ProtobufCBinaryData){256, modulus};
    rsa.backend = "builtin";
    rsa.attrs = attrs;
    rsa.n_attrs = 1;
    assert_int_equal(cost_of(CKM_RSA_PKCS, &rsa, DECRYPT, 256, 0), KM_COST_MEDIUM);
    assert_int_equal(cost_of(CKM_RSA_PKCS, &rsa, VERIFY, 32, 0), KM_COST_LOW);
    attr.value.len = 512;
    assert_int_equal(cost_of(CKM_RSA_PKCS, &rsa, SIGN, 32, 0), KM_COST_HIGH);
    assert_int_equal(cost_of(CKM_SHA256_HMAC, &rsa, SIGN, 1 << 20, 0), KM_COST_HIGH);
    assert_int_equal(cost_of(CKM_AES_GCM, &rsa, ENCRYPT, 16384, 16), KM_COST_LOW);
    assert_int_equal(cost_of(CKM_AES_GCM, &rsa, ENCRYPT, 16, 1 << 20), KM_COST_HIGH);
    assert_int_equal(cost_of(CKM_AES_CFB8, &rsa, ENCRYPT, 16384, 0), KM_COST_HIGH);
}

static double us_per_use(const Kml__Object *object, CK_MECHANISM_TYPE type, int rounds)
{
    struct timespec a;
    struct timespec b;

    clock_gettime(CLOCK_MONOTONIC, &a);
    for (int i = 0; i < rounds; i++) {
        struct call c = {
            .type = type, .op = SIGN, .data = TEXT("01234567890123456789012345678901")};
        c.data_is_digest = km_mech(type)->md != NULL;
        assert_int_equal(use_key(object, &c), CKR_OK);
        free(c.out);
    }

    clock_gettime(CLOCK_MONOTONIC, &b);
    return ((double)(b.tv_sec - a.tv_sec) * 1e9 + (double)(b.tv_nsec - a.tv_nsec)) / 1e3 / rounds;
}

/* Asserts nothing about speed. The output can be compared with `openssl speed`. */
static void print_signature_timings(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;

    (void)state;

    make_ec(P256_OID, 10, &public, &private);
    print_message("P-256 sign: %.1f us\n", us_per_use(&private, CKM_ECDSA, 2000));
    object_free(&public);
    object_free(&private);
    make_pair(CKM_EC_EDWARDS_KEY_PAIR_GEN, TMPL(A_STR(CKA_EC_PARAMS, ED25519_OID)), &public,
              &private);
    print_message("Ed25519 sign: %.1f us\n", us_per_use(&private, CKM_EDDSA, 1000));
    object_free(&public);
    object_free(&private);
    make_rsa(2048, &public, &private);
    print_message("RSA-2048 sign: %.1f us\n", us_per_use(&private, CKM_SHA256_RSA_PKCS, 200));
    object_free(&public);
    object_free(&private);
}

/* Loads `n` keys with locked memory for fewer. Returns an exit status. */
static int load_with_little_memory(const Kml__Object *keys, size_t n)
{
    const rlim_t len = n / 2 * (rlim_t)sysconf(_SC_PAGESIZE);

    /* The limit does not apply to root. */
    if (setrlimit(RLIMIT_MEMLOCK, &(struct rlimit){len, len}) != 0 ||
        (geteuid() == 0 && setuid(65534) != 0))
        return 0;

    for (size_t i = 0; i < n; i++) {
        struct km_error error = {0};

        if (km_builtin_check_key(backend, &keys[i], &error) != KM_BE_OK)
            return 1;
    }

    return 0;
}

static void cached_keys_give_up_their_locked_memory(void **state)
{
    Kml__Object keys[32];
    int status;

    (void)state;

    for (size_t i = 0; i < 32; i++)
        assert_int_equal(import(TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY),
                                     A_ULONG(CKA_KEY_TYPE, CKK_GENERIC_SECRET), A_BOOL(CKA_SIGN, 1),
                                     A_STR(CKA_VALUE, "01234567890123456789012345678901")),
                                &keys[i]),
                         CKR_OK);

    pid_t pid = fork();
    if (pid == 0)
        _exit(load_with_little_memory(keys, 32));
    assert_int_equal(waitpid(pid, &status, 0), pid);
    assert_int_equal(status, 0);

    for (size_t i = 0; i < 32; i++)
        object_free(&keys[i]);
}

static void a_child_must_reply_with_the_requested_records(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object garbage = {.metadata = TEXT("\xff")};
    Kml__Object taken[2];
    struct {
        Kml__Object *objects[3];
        size_t n;
        bool is_accepted;
    } replies[] = {
        {{NULL}, 0, false},
        {{&private}, 1, false},
        {{&public, &private}, 2, false},
        {{&private, &garbage}, 2, false},
        {{&private, &public, &public}, 3, false},
        {{&private, &public}, 2, true},
    };
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__GENERATE, NULL, NULL, NULL);
    Kmh__Reply reply = KMH__REPLY__INIT;

    (void)state;
    make_ec(P256_OID, 10, &public, &private);
    request.metadata = metadata_of(&private);
    request.public_metadata = metadata_of(&public);

    for (size_t i = 0; i < KM_COUNT(replies); i++) {
        reply.objects = replies[i].objects;
        reply.n_objects = replies[i].n;
        assert_int_equal(km_child_reply_take_objects(&reply, &request, taken),
                         replies[i].is_accepted);
    }

    assert_null(private.seal.data);
    assert_true(taken[0].seal.len > 0 && taken[1].seal.len == 0);
    object_free(&taken[0]);
    object_free(&taken[1]);
    kml__metadata__free_unpacked(request.metadata, NULL);
    kml__metadata__free_unpacked(request.public_metadata, NULL);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(any_change_to_metadata_or_seal_is_detected),
        cmocka_unit_test(new_metadata_requires_a_new_seal),
        cmocka_unit_test(a_child_must_reply_with_the_requested_records),
        cmocka_unit_test(macs_depend_on_purpose_data_and_master_key),
        cmocka_unit_test(cached_keys_give_up_their_locked_memory),
        cmocka_unit_test(one_key_signs_on_many_threads),
        cmocka_unit_test(operations_are_classified_by_cost),
        cmocka_unit_test(print_signature_timings),
    };

    return cmocka_run_group_tests(tests, builtin_set_up, builtin_tear_down);
}
