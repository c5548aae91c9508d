/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the presets for HSMs that are not available here. SoftHSMv2 runs behind the fake HSM
 * library, which enforces the family's template rules, and must generate a key set, generate keys
 * and sign.
 */
#include "tests/unit/builtin_fixture.h"
#include "tests/unit/hsm_fixture.h"

static struct km_backend *builtin;

static void make_and_sign(CK_MECHANISM_TYPE type)
{
    Kml__Object public = KML__OBJECT__INIT;
    Kml__Object private = KML__OBJECT__INIT;
    struct km_error error = {0};

    if (type == CKM_ECDSA_SHA256)
        make_ec(P256_OID, 10, &public, &private);
    else
        make_rsa(2048, &public, &private);

    check_signature(&public, &private, type, 0, 0, -1);
    private.seal.data[1] ^= 1; /* the tag */
    assert_int_equal(hsm_sign(backend, &private, type, &error), KM_BE_BAD_RECORD);
    private.seal.data[1] ^= 1;
    assert_int_equal(km_hsm_destroy(backend, &private, &error), KM_BE_OK);
    object_free(&public);
    object_free(&private);
}

static void make_aes(void)
{
    Kml__Object object = KML__OBJECT__INIT;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(
        generate(TMPL(A_ULONG(CKA_VALUE_LEN, 32), A_BOOL(CKA_TOKEN, 1), A_BOOL(CKA_ENCRYPT, 1)),
                 CKM_AES_KEY_GEN, CKO_SECRET_KEY, &metadata),
        CKR_OK);
    assert_int_equal(
        request_generate(backend, km_mech(CKM_AES_KEY_GEN), NULL, metadata, NULL, &object, &error),
        KM_BE_OK);
    kml__metadata__free_unpacked(metadata, NULL);
    object_free(&object);
}

static void serve(const char *family, bool has_aes)
{
    struct hsm hsm;

    softhsm_make(&hsm);
    assert_int_equal(km_hsm_preset(family, &hsm.conf.quirks), KM_OK);
    assert_int_equal(hsm.conf.quirks.mode, KM_HSM_NATIVE);
    fake_hsm_install(&hsm);
    fake_hsm_set(&hsm, "profile", family);
    hsm_init(&hsm);

    backend = hsm_open(&hsm, builtin);
    make_and_sign(CKM_ECDSA_SHA256);
    make_and_sign(CKM_SHA256_RSA_PKCS);
    if (has_aes)
        make_aes();

    backend->ops->close(backend);
    softhsm_remove(&hsm);
}

static void a_yubihsm_2_makes_keys_from_our_templates(void **state)
{
    (void)state;
    serve("yubihsm2", true);
}

static void a_nethsm_works_without_hmac(void **state)
{
    (void)state;
    serve("nethsm", false);
}

static void a_cloudhsm_makes_keys_from_our_templates(void **state)
{
    (void)state;
    serve("cloudhsm", true);
}

int main(int argc, char **argv)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_yubihsm_2_makes_keys_from_our_templates),
        cmocka_unit_test(a_nethsm_works_without_hmac),
        cmocka_unit_test(a_cloudhsm_makes_keys_from_our_templates),
    };
    int code = hsm_begin(argv);
    int failed;

    (void)argc;
    if (code >= 0)
        return code;

    builtin = open_with(7);
    failed = cmocka_run_group_tests(tests, NULL, NULL);
    builtin->ops->close(builtin);
    return failed;
}
