/* SPDX-License-Identifier: Apache-2.0
 *
 * Key set ceremonies with two SoftHSMv2 tokens: transfer to the intended HSM only, rotation and
 * retirement.
 */
#include "server/backend/pkcs11/ceremony/signed_file.h"
#include "tests/unit/builtin_fixture.h"
#include "server/backend/process/hsm.pb-c.h"
#include "server/backend/hsm.h"
#include "tests/unit/hsm_fixture.h"
#include "tests/unit/pki.h"

#include <stdio.h>
#include <unistd.h>

static struct hsm a;
static struct hsm b;
static struct pki pki;
static struct km_hsm_credentials credentials_a;
static struct km_hsm_credentials credentials_b;
static struct km_hsm_credentials client;
static struct km_backend *builtin;
static struct km_error error = {0};

#define GOOD(call)                                 \
    do {                                           \
        if ((call) != KM_OK)                       \
            fail_msg("%s", KM_ERROR_TEXT(&error)); \
    } while (0)

static void transfer_sets(struct hsm *from, struct hsm *to, bool can_sponsor, unsigned expect)
{
    ProtobufCBinaryData request = {0, NULL};
    ProtobufCBinaryData grant = {0, NULL};
    char shown[KM_HSM_FINGERPRINT_LEN];
    struct km_hsm_request_info info;
    unsigned n = 0;

    GOOD(km_hsm_request(&to->conf, &credentials_b, &request, shown, &error));
    GOOD(km_hsm_request_read(&from->conf, &credentials_a, &request, NULL, &info, &error));
    assert_string_equal(info.server, "b");
    assert_string_equal(shown, info.fingerprint);
    GOOD(
        km_hsm_sponsor(&from->conf, &credentials_a, &request, shown, from->so_pin, &grant, &error));
    GOOD(km_hsm_join(&to->conf, &credentials_b, &grant, &(struct km_keyset_list){0}, can_sponsor,
                     &n, &error));
    assert_int_equal(n, expect);
    free(request.data);
    free(grant.data);
}

/* Transfers one set to a token that is in use. A login makes SoftHSMv2's token unreadable to other
 * processes for a while, so a copy of the token joins, and the original gets its new files. */
static void transfer_set_by_copy(struct hsm *from, const struct hsm *to)
{
    struct hsm copy;
    char command[512];

    softhsm_make(&copy);
    snprintf(command, sizeof(command), "cd %s && rm -r tokens && cp -a %s/tokens .", copy.dir,
             to->dir);
    assert_int_equal(system(command), 0);

    transfer_sets(from, &copy, false, 1);

    /* SoftHSMv2 looks for new files when the generation changes. */
    snprintf(command, sizeof(command),
             "set -e; cd %s; to=%s; "
             "for f in tokens/*/*.object; do [ -e $to/$f ] || ln $f $to/$f; done; "
             "mv tokens/*/generation $to/tokens/*/",
             copy.dir, to->dir);
    assert_int_equal(system(command), 0);
    softhsm_remove(&copy);
}

static void the_first_key_set_is_generated_once(void **state)
{
    unsigned existing = 0;

    (void)state;

    GOOD(km_hsm_init(&a.conf, &existing, &error));
    assert_int_equal(existing, 0);
    GOOD(km_hsm_init(&a.conf, &existing, &error));
    assert_int_equal(existing, 1);
}

/* An attacker who substitutes a transport key would obtain the key sets. */
static void a_swapped_transport_key_is_refused(void **state)
{
    ProtobufCBinaryData request = {0, NULL};
    ProtobufCBinaryData other = {0, NULL};
    ProtobufCBinaryData grant = {0, NULL};
    char shown[KM_HSM_FINGERPRINT_LEN];
    char others[KM_HSM_FINGERPRINT_LEN];

    (void)state;

    GOOD(km_hsm_request(&b.conf, &credentials_b, &request, shown, &error));
    GOOD(km_hsm_request(&b.conf, &credentials_b, &other, others, &error));
    assert_string_not_equal(shown, others);

    /* A validly signed request for a different key than the operator saw. */
    assert_int_equal(
        km_hsm_sponsor(&a.conf, &credentials_a, &other, shown, a.so_pin, &grant, &error),
        KM_ERR_DENIED);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "fingerprint"));
    assert_null(strstr(KM_ERROR_TEXT(&error), others)); /* the operator must not copy it */

    /* A modification of any part of the request. */
    for (size_t i = 0; i < request.len; i += 13) {
        request.data[i] ^= 1;
        assert_int_not_equal(
            km_hsm_sponsor(&a.conf, &credentials_a, &request, shown, a.so_pin, &grant, &error),
            KM_OK);
        assert_null(grant.data);
        request.data[i] ^= 1;
    }

    /* Only a server may make a request. */
    free(other.data);
    assert_int_equal(km_hsm_request(&b.conf, &client, &other, others, &error), KM_ERR_IDENTITY);
    free(request.data);
}

/* With the exponent 1, anyone could read the wrapped keys, and the fingerprint of the modulus
 * would still match. */
static void a_swapped_exponent_is_refused(void **state)
{
    static const char purpose[] = "keymoot hsm request v1";
    ProtobufCBinaryData request = {0, NULL};
    ProtobufCBinaryData body = {0, NULL};
    ProtobufCBinaryData forged = {0, NULL};
    ProtobufCBinaryData grant = {0, NULL};
    char shown[KM_HSM_FINGERPRINT_LEN];
    struct km_tls *attacker = NULL;
    struct km_identity signer;
    Kmh__TransportKey *key;

    (void)state;

    GOOD(km_hsm_request(&b.conf, &credentials_b, &request, shown, &error));
    GOOD(km_signed_load_credentials(&b.conf, &credentials_b, &attacker, &error));
    GOOD(km_signed_read(attacker, purpose, &request, &signer, &body, &error));
    key = kmh__transport_key__unpack(NULL, body.len, body.data);
    key->exponent.data[0] = 0; /* of 01 00 01 */
    GOOD(km_signed_make(attacker, purpose, &key->base, &forged, &error));
    assert_int_equal(
        km_hsm_sponsor(&a.conf, &credentials_a, &forged, shown, a.so_pin, &grant, &error),
        KM_ERR_CORRUPT);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "exponent"));
    kmh__transport_key__free_unpacked(key, NULL);
    km_tls_unref(attacker);
    free(request.data);
    free(body.data);
    free(forged.data);
}

static void check_signs(struct km_backend *at, const Kml__Object *public,
                        const Kml__Object *private)
{
    backend = at;
    check_signature(public, private, CKM_ECDSA_SHA256, 0, 0, -1);
}

static void a_key_made_in_one_hsm_works_in_the_other(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct km_backend *at_a;
    struct km_backend *at_b;

    (void)state;

    transfer_sets(&a, &b, true, 1);
    at_a = backend = hsm_open(&a, builtin);
    at_b = hsm_open(&b, builtin);
    make_ec(P256_OID, 10, &public, &private);
    assert_int_equal(km_hsm_check_key(at_b, &private, &error), KM_BE_OK);
    check_signs(at_b, &public, &private);
    check_signs(at_a, &public, &private);
    at_a->ops->close(at_a);
    at_b->ops->close(at_b);
    object_free(&public);
    object_free(&private);
}

static void records_are_rewrapped_and_the_old_set_is_retired(void **state)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    Kml__Object moved = KML__OBJECT__INIT;
    Kml__Object next_public = KML__OBJECT__INIT;
    Kml__Object next = KML__OBJECT__INIT;
    struct km_backend *at_a;
    struct km_backend *at_b;
    struct km_hsm_status status;
    Kml__Metadata *metadata;
    struct km_keyset_list listed;

    (void)state;

    at_a = backend = hsm_open(&a, builtin);
    make_ec(P256_OID, 10, &public, &private);
    assert_int_equal(km_hsm_set_of(&private), 1);
    at_a->ops->close(at_a);
    GOOD(km_hsm_rotate(&a.conf, a.so_pin, 2, &error));

    at_a = hsm_open(&a, builtin);
    at_b = hsm_open(&b, builtin);
    metadata = metadata_of(&private);
    metadata->version++;
    assert_int_equal(km_hsm_rewrap(at_a, &private, metadata, &moved, &error), KM_BE_OK);
    assert_int_equal(km_hsm_set_of(&moved), 2);
    check_signs(at_a, &public, &moved);
    assert_int_equal(km_hsm_check_key(at_b, &moved, &error),
                     KM_BE_RETRY_OTHER); /* b lacks the set */
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "no key set 2"));

    at_a->ops->close(at_a); /* the sponsor logs in to this token */
    transfer_set_by_copy(&a, &b);
    WAIT_UNTIL(km_hsm_check_key(at_b, &moved, &error) == KM_BE_OK);
    check_signs(at_b, &public, &moved);

    at_a = hsm_open(&a, builtin);
    km_hsm_status(at_a, &status);
    listed = status.sets;
    assert_int_equal(km_hsm_retire(at_a, &listed, &error), KM_BE_OK); /* nothing is retired */
    listed.sets[0].is_retired = true;
    listed.sets[1].checks[KM_KR_SECRET][0] ^= 1;
    assert_int_equal(km_hsm_retire(at_a, &listed, &error), KM_BE_ARG); /* set 2 differs */
    assert_int_equal(km_hsm_check_key(at_a, &private, &error), KM_BE_OK);
    listed.sets[1].checks[KM_KR_SECRET][0] ^= 1;
    assert_int_equal(km_hsm_retire(at_a, &listed, &error), KM_BE_OK);

    backend = at_a;
    make_ec(P256_OID, 10, &next_public, &next);
    assert_int_equal(km_hsm_set_of(&next), 2);
    object_free(&next_public);
    object_free(&next);
    at_a->ops->close(at_a);
    at_b->ops->close(at_b);

    at_a = backend = hsm_open(&a, builtin);
    km_hsm_status(at_a, &status);
    assert_int_equal(km_keyset_list_newest(&status.sets), 2);
    assert_int_equal(status.sets.n, 1);
    check_signs(at_a, &public, &moved);
    assert_int_equal(km_hsm_check_key(at_a, &private, &error), KM_BE_RETRY_OTHER);
    at_a->ops->close(at_a);
    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&public);
    object_free(&private);
    object_free(&moved);
}

static size_t count_transport_keys(const struct hsm *hsm)
{
    struct km_backend *opened = hsm_open(hsm, NULL);
    Kmh__Request list = km_backend_request(KMH__REQUEST__OP__LIST, NULL, NULL, NULL);
    Kmw__HsmObject cursor = KMW__HSM_OBJECT__INIT;
    ProtobufCBinaryData packed = {0, NULL};
    size_t n = 0;

    list.token_object = &cursor;
    assert_int_equal(km_backend_call(opened, &list, NULL, &packed, &error), KM_BE_OK);

    Kmw__HsmListReply *page = kmw__hsm_list_reply__unpack(NULL, packed.len, packed.data);
    assert_non_null(page);
    free(packed.data);
    for (size_t i = 0; i < page->n_objects; i++)
        n += km_creator_of(hsm->conf.cluster, page->objects[i], NULL) == KM_CREATOR_TRANSPORT;

    kmw__hsm_list_reply__free_unpacked(page, NULL);
    opened->ops->close(opened);
    return n;
}

static void transport_keys_of_unfinished_joins_are_recognized(void **state)
{
    (void)state;

    assert_true(count_transport_keys(&b) > 0); /* left by the earlier tests */
    assert_int_equal(count_transport_keys(&a), 0);
}

static void a_rotation_without_the_so_pin_leaves_no_transport_key(void **state)
{
    (void)state;

    assert_int_equal(km_hsm_rotate(&a.conf, NULL, 3, &error), KM_ERR_CONF);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "--so-pin"));
    assert_int_equal(km_hsm_rotate(&a.conf, a.pin, 3, &error), KM_ERR_DENIED); /* the user's PIN */
    assert_int_equal(count_transport_keys(&a), 0);
}

static struct km_hsm_credentials issue(const char *name, const char *uri)
{
    static char paths[6][160];
    static int n;
    struct km_hsm_credentials credentials = {paths[n], paths[n + 1], pki.ca_path};

    pki_issue(&pki, name, uri, 30);
    pki_path(&pki, name, "crt", paths[n]);
    pki_path(&pki, name, "key", paths[n + 1]);
    n += 2;
    return credentials;
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_first_key_set_is_generated_once),
        cmocka_unit_test(a_swapped_transport_key_is_refused),
        cmocka_unit_test(a_swapped_exponent_is_refused),
        cmocka_unit_test(a_key_made_in_one_hsm_works_in_the_other),
        cmocka_unit_test(records_are_rewrapped_and_the_old_set_is_retired),
        cmocka_unit_test(transport_keys_of_unfinished_joins_are_recognized),
        cmocka_unit_test(a_rotation_without_the_so_pin_leaves_no_transport_key),
    };
    int code = hsm_begin(argv);
    int failed;

    (void)argc;
    if (code >= 0)
        return code;

    pki_init(&pki);
    credentials_a = issue("a", "spiffe://test/server/a");
    credentials_b = issue("b", "spiffe://test/server/b");
    client = issue("app", "spiffe://test/client/app");
    softhsm_make(&a);
    softhsm_make(&b);
    builtin = open_with(7);
    failed = cmocka_run_group_tests(tests, NULL, NULL);
    builtin->ops->close(builtin);
    softhsm_remove(&a);
    softhsm_remove(&b);
    pki_fini(&pki);
    return failed;
}
