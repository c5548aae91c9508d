/* SPDX-License-Identifier: Apache-2.0
 *
 * Template rules: defaults, which attributes may be specified and changed, and which operations
 * a key permits.
 */
#include "tests/unit/tmpl.h"

#include "server/policy/decision.h"

#include <string.h>

#define EC_PRIVATE                                                      \
    A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC), \
        A_STR(CKA_EC_PARAMS, P256_OID), A_STR(CKA_VALUE, "01234567890123456789012345678901")
#define AES_KEY                                                         \
    A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES), \
        A_STR(CKA_VALUE, "0123456789abcdef")
#define CERT                                                                       \
    A_ULONG(CKA_CLASS, CKO_CERTIFICATE), A_ULONG(CKA_CERTIFICATE_TYPE, CKC_X_509), \
        A_STR(CKA_SUBJECT, "s"), A_STR(CKA_VALUE, "abc")
#define DATA A_ULONG(CKA_CLASS, CKO_DATA)
#define DAY_MS UINT64_C(86400000)
#define NOV_22_2026 (UINT64_C(1795305600) * 1000)

static bool is_true(const Kml__Metadata *metadata, CK_ATTRIBUTE_TYPE type)
{
    assert_non_null(km_metadata_find(metadata, type));
    return km_metadata_bool(metadata, type, false);
}

/* The policy's decision on `metadata` for a logged-in user. `draft` and `mech` may be NULL. */
static CK_RV decide(enum km_operation_type operation, const Kml__Metadata *metadata,
                    Kml__Metadata *draft, const struct km_mech *mech, uint64_t now_ms)
{
    struct km_identity identity;
    struct km_policy *policy = NULL;
    const struct km_policy_request request = {
        .identity = &identity,
        .token = &(struct km_token){.label = "test", .owner = "spiffe://unit/client/app"},
        .operation = operation,
        .login = KM_LOGIN_USER,
        .mech = mech,
        .param = &(Kmw__Mechanism)KMW__MECHANISM__INIT,
        .key = &(struct km_policy_object){.metadata = metadata},
        .drafts = &draft,
        .n_drafts = draft != NULL,
    };

    assert_int_equal(km_identity_parse(request.token->owner, &identity), KM_OK);
    assert_int_equal(km_policy_parse(km_starter_policy, strlen(km_starter_policy), &policy, NULL),
                     KM_OK);

    struct km_decision decision = km_policy_decide(policy, &request, now_ms);
    km_policy_free(policy);

    assert_true(decision.rv == CKR_OK || (decision.rule && decision.reason));
    return decision.rv;
}

static bool is_readable(const Kml__Metadata *metadata)
{
    return decide(KM_OPERATION_OBJECT_EXPORT, metadata, NULL, NULL, 0) == CKR_OK;
}

static CK_RV set(const Kml__Metadata *metadata, Kmw__Template *t, bool is_so, Kml__Metadata **ret)
{
    Kml__Metadata *changed = NULL;
    struct km_error error = {0};
    CK_RV rv = km_template_set(metadata, t, is_so, &changed, &error);

    kmw__template__free_unpacked(t, NULL);
    assert_true((rv == CKR_OK) == (changed != NULL));
    assert_true(rv == CKR_OK || error.cause[0] != 0);
    if (rv == CKR_OK)
        rv = decide(KM_OPERATION_OBJECT_SET, metadata, changed, NULL, 0);
    if (ret != NULL)
        *ret = changed;
    else if (changed != NULL)
        kml__metadata__free_unpacked(changed, NULL);
    return rv;
}

static CK_RV copy(const Kml__Metadata *metadata, Kmw__Template *t, Kml__Metadata **ret)
{
    Kml__Metadata *copied = NULL;
    struct km_error error = {0};
    CK_RV rv = km_template_copy(metadata, t, false, &copied, &error);

    kmw__template__free_unpacked(t, NULL);
    assert_true((rv == CKR_OK) == (copied != NULL));
    assert_true(rv == CKR_OK || error.cause[0] != 0);
    if (rv == CKR_OK)
        rv = decide(KM_OPERATION_OBJECT_COPY, metadata, copied, NULL, 0);
    if (ret != NULL)
        *ret = copied;
    else if (copied != NULL)
        kml__metadata__free_unpacked(copied, NULL);
    return rv;
}

static Kml__Metadata *generated(Kmw__Template *t, CK_MECHANISM_TYPE mech, CK_OBJECT_CLASS class)
{
    Kml__Metadata *metadata = NULL;

    assert_int_equal(generate(t, mech, class, &metadata), CKR_OK);
    return metadata;
}

static Kml__Metadata *created(Kmw__Template *t)
{
    Kml__Metadata *metadata = NULL;

    assert_int_equal(create(t, &metadata), CKR_OK);
    return metadata;
}

static void a_generated_private_key_is_sensitive_by_default(void **state)
{
    Kml__Metadata *metadata =
        generated(TMPL(A_BOOL(CKA_TOKEN, 1)), CKM_EC_KEY_PAIR_GEN, CKO_PRIVATE_KEY);

    (void)state;

    assert_true(metadata->is_private && !metadata->is_session && metadata->version == 1 &&
                metadata->id.len == 16);
    assert_true(is_true(metadata, CKA_SENSITIVE) && is_true(metadata, CKA_ALWAYS_SENSITIVE) &&
                is_true(metadata, CKA_NEVER_EXTRACTABLE));
    assert_true(!is_true(metadata, CKA_EXTRACTABLE) && is_true(metadata, CKA_LOCAL) &&
                is_true(metadata, CKA_SIGN) && !is_true(metadata, CKA_DECRYPT));
    assert_true(!is_true(metadata, CKA_UNWRAP) && !is_true(metadata, CKA_DERIVE));
    assert_int_equal(km_metadata_ulong(metadata, CKA_KEY_GEN_MECHANISM, 0), CKM_EC_KEY_PAIR_GEN);
    assert_int_equal(km_metadata_ulong(metadata, CKA_CLASS, 0), CKO_PRIVATE_KEY);
    assert_int_equal(km_metadata_ulong(metadata, CKA_KEY_TYPE, 0), CKK_EC);
    assert_int_equal(km_metadata_find(metadata, CKA_UNIQUE_ID)->value.len, 32);
    assert_false(is_readable(metadata));

    for (size_t i = 1; i < metadata->n_attrs; i++)
        assert_true(metadata->attrs[i - 1]->type < metadata->attrs[i]->type);
    kml__metadata__free_unpacked(metadata, NULL);
}

static void secret_keys_are_readable_by_default_in_sessions_only(void **state)
{
    Kml__Metadata *session =
        generated(TMPL(A_ULONG(CKA_VALUE_LEN, 32)), CKM_AES_KEY_GEN, CKO_SECRET_KEY);
    Kml__Metadata *token = generated(TMPL(A_ULONG(CKA_VALUE_LEN, 32), A_BOOL(CKA_TOKEN, 1)),
                                     CKM_AES_KEY_GEN, CKO_SECRET_KEY);

    (void)state;

    assert_true(!is_true(session, CKA_SENSITIVE) && is_true(session, CKA_EXTRACTABLE) &&
                !is_true(session, CKA_ALWAYS_SENSITIVE));
    assert_true(is_readable(session) && session->is_session);
    assert_true(is_true(token, CKA_SENSITIVE) && !is_true(token, CKA_EXTRACTABLE) &&
                is_true(token, CKA_ALWAYS_SENSITIVE));
    assert_false(is_readable(token));
    assert_true(is_true(token, CKA_ENCRYPT) && is_true(token, CKA_DECRYPT) &&
                !is_true(token, CKA_SIGN) && !is_true(token, CKA_WRAP));
    kml__metadata__free_unpacked(session, NULL);
    kml__metadata__free_unpacked(token, NULL);
}

static void an_imported_key_was_never_always_sensitive(void **state)
{
    Kml__Metadata *metadata = NULL;
    Kml__Attr **secrets = NULL;
    size_t n = 0;

    (void)state;

    assert_int_equal(new_metadata(TMPL(EC_PRIVATE, A_BOOL(CKA_TOKEN, 1)), KM_PHASE_CREATE, 0, 0,
                                  &metadata, &secrets, &n),
                     CKR_OK);
    assert_int_equal(n, 1);
    assert_int_equal(secrets[0]->type, CKA_VALUE);
    assert_int_equal(secrets[0]->value.len, 32);
    assert_null(km_metadata_find(metadata, CKA_VALUE));
    assert_true(is_true(metadata, CKA_SENSITIVE) && !is_true(metadata, CKA_ALWAYS_SENSITIVE) &&
                !is_true(metadata, CKA_NEVER_EXTRACTABLE) && !is_true(metadata, CKA_LOCAL));
    assert_true(km_metadata_ulong(metadata, CKA_KEY_GEN_MECHANISM, 0) ==
                CK_UNAVAILABLE_INFORMATION);
    km_secret_attrs_free(secrets, n);
    kml__metadata__free_unpacked(metadata, NULL);
}

static void data_and_certificates_have_their_defaults(void **state)
{
    Kml__Metadata *data = created(TMPL(DATA));
    Kml__Metadata *cert = created(TMPL(CERT, A_BOOL(CKA_TOKEN, 1)));
    static const uint8_t kcv[] = {0xa9, 0x99, 0x3e}; /* SHA-1 of abc */

    (void)state;

    assert_true(data->is_private && data->is_session && is_true(data, CKA_MODIFIABLE) &&
                is_true(data, CKA_COPYABLE) && is_true(data, CKA_DESTROYABLE));
    assert_int_equal(km_metadata_find(data, CKA_LABEL)->value.len, 0);
    assert_true(!cert->is_private && !cert->is_session && !is_true(cert, CKA_TRUSTED));
    assert_memory_equal(km_metadata_find(cert, CKA_CHECK_VALUE)->value.data, kcv, 3);
    kml__metadata__free_unpacked(data, NULL);
    kml__metadata__free_unpacked(cert, NULL);
}

static void three_certificate_types_are_supported(void **state)
{
    Kml__Metadata *metadata = created(TMPL(
        A_ULONG(CKA_CLASS, CKO_CERTIFICATE), A_ULONG(CKA_CERTIFICATE_TYPE, CKC_X_509_ATTR_CERT),
        A_STR(CKA_OWNER, "o"), A_STR(CKA_AC_ISSUER, "i"), A_STR(CKA_VALUE, "abc")));

    (void)state;

    assert_int_equal(metadata->key_type, CKC_X_509_ATTR_CERT);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_ATTR_TYPES, "t")), false, NULL), CKR_OK);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_SUBJECT, "t")), false, NULL),
                     CKR_ATTRIBUTE_TYPE_INVALID);
    kml__metadata__free_unpacked(metadata, NULL);
    assert_int_equal(create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE),
                                 A_ULONG(CKA_CERTIFICATE_TYPE, CKC_X_509_ATTR_CERT),
                                 A_STR(CKA_SUBJECT, "s"), A_STR(CKA_VALUE, "abc")),
                            NULL),
                     CKR_ATTRIBUTE_TYPE_INVALID);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE), A_ULONG(CKA_CERTIFICATE_TYPE, CKC_WTLS),
                    A_STR(CKA_SUBJECT, "s"), A_STR(CKA_VALUE, "abc")),
               NULL),
        CKR_OK);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE), A_ULONG(CKA_CERTIFICATE_TYPE, 3)), NULL),
        CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE), A_STR(CKA_SUBJECT, "s")), NULL),
        CKR_TEMPLATE_INCOMPLETE);

    /* A URL and two hashes may replace the value. */
    assert_int_equal(create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE),
                                 A_ULONG(CKA_CERTIFICATE_TYPE, CKC_X_509), A_STR(CKA_SUBJECT, "s")),
                            NULL),
                     CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE), A_ULONG(CKA_CERTIFICATE_TYPE, CKC_X_509),
                    A_STR(CKA_SUBJECT, "s"), A_STR(CKA_URL, "u")),
               NULL),
        CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(create(TMPL(A_ULONG(CKA_CLASS, CKO_CERTIFICATE),
                                 A_ULONG(CKA_CERTIFICATE_TYPE, CKC_X_509), A_STR(CKA_SUBJECT, "s"),
                                 A_STR(CKA_URL, "u"), A_STR(CKA_HASH_OF_SUBJECT_PUBLIC_KEY, "a"),
                                 A_STR(CKA_HASH_OF_ISSUER_PUBLIC_KEY, "b")),
                            NULL),
                     CKR_OK);
}

static void private_data_values_are_sealed(void **state)
{
    Kml__Metadata *metadata = NULL;
    Kml__Metadata *changed = NULL;
    Kml__Attr **secrets = NULL;
    size_t n = 0;

    (void)state;

    assert_int_equal(new_metadata(TMPL(A_STR(CKA_VALUE, "secret"), DATA, A_BOOL(CKA_PRIVATE, 1)),
                                  KM_PHASE_CREATE, 0, 0, &metadata, &secrets, &n),
                     CKR_OK);
    assert_int_equal(n, 1);
    assert_memory_equal(secrets[0]->value.data, "secret", 6);
    assert_null(km_metadata_find(metadata, CKA_VALUE));
    assert_true(is_readable(metadata));
    km_secret_attrs_free(secrets, n);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_VALUE, "another")), false, &changed), CKR_OK);
    assert_int_equal(km_template_take_secrets(changed, &secrets, &n), CKR_OK);
    assert_int_equal(n, 1);
    assert_null(km_metadata_find(changed, CKA_VALUE));
    km_secret_attrs_free(secrets, n);
    kml__metadata__free_unpacked(changed, NULL);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_LABEL, "l")), false, &changed), CKR_OK);
    assert_int_equal(km_template_take_secrets(changed, &secrets, &n), CKR_OK);
    assert_int_equal(n, 0);
    kml__metadata__free_unpacked(changed, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    metadata = created(TMPL(DATA, A_BOOL(CKA_PRIVATE, 0), A_STR(CKA_VALUE, "open")));
    assert_int_equal(copy(metadata, TMPL(A_BOOL(CKA_PRIVATE, 1)), &changed), CKR_OK);
    assert_int_equal(km_template_take_secrets(changed, &secrets, &n), CKR_OK);
    assert_int_equal(n, 1);
    km_secret_attrs_free(secrets, n);
    kml__metadata__free_unpacked(changed, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
}

static void a_public_key_is_completed_and_checked(void **state)
{
    /* The generator of P-256 */
    static const uint8_t g[] = {0x04, 0x6b, 0x17, 0xd1, 0xf2, 0xe1, 0x2c, 0x42, 0x47, 0xf8, 0xbc,
                                0xe6, 0xe5, 0x63, 0xa4, 0x40, 0xf2, 0x77, 0x03, 0x7d, 0x81, 0x2d,
                                0xeb, 0x33, 0xa0, 0xf4, 0xa1, 0x39, 0x45, 0xd8, 0x98, 0xc2, 0x96,
                                0x4f, 0xe3, 0x42, 0xe2, 0xfe, 0x1a, 0x7f, 0x9b, 0x8e, 0xe7, 0xeb,
                                0x4a, 0x7c, 0x0f, 0x9e, 0x16, 0x2b, 0xce, 0x33, 0x57, 0x6b, 0x31,
                                0x5e, 0xce, 0xcb, 0xb6, 0x40, 0x68, 0x37, 0xbf, 0x51, 0xf5};
    uint8_t der[67] = {0x04, 65};
    uint8_t off[65];
    Kml__Metadata *wrapped;
    Kml__Metadata *bare;

    (void)state;

    memcpy(der + 2, g, 65);
    memcpy(off, g, 65);
    off[64] ^= 1;
    wrapped =
        created(TMPL(A_ULONG(CKA_CLASS, CKO_PUBLIC_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC),
                     A_BOOL(CKA_DERIVE, 1), A_BOOL(CKA_VERIFY, 1), A_STR(CKA_EC_PARAMS, P256_OID),
                     A_BYTES(CKA_EC_POINT, der, 67), A_BOOL(CKA_TOKEN, 0)));
    bare = created(TMPL(A_ULONG(CKA_CLASS, CKO_PUBLIC_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC),
                        A_STR(CKA_EC_PARAMS, P256_OID), A_BYTES(CKA_EC_POINT, g, 65)));
    assert_int_equal(km_metadata_find(wrapped, CKA_EC_POINT)->value.len, 67);
    assert_int_equal(km_metadata_find(bare, CKA_EC_POINT)->value.len, 67);
    assert_memory_equal(km_metadata_find(bare, CKA_EC_POINT)->value.data, der, 67);
    assert_true(km_metadata_find(bare, CKA_PUBLIC_KEY_INFO)->value.len > 67);
    kml__metadata__free_unpacked(wrapped, NULL);
    kml__metadata__free_unpacked(bare, NULL);
    assert_int_equal(create(TMPL(A_ULONG(CKA_CLASS, CKO_PUBLIC_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC),
                                 A_STR(CKA_EC_PARAMS, P256_OID), A_BYTES(CKA_EC_POINT, off, 65)),
                            NULL),
                     CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_PUBLIC_KEY), A_ULONG(CKA_KEY_TYPE, CKK_EC),
                    A_STR(CKA_EC_PARAMS, "\x06\x01\x01"), A_BYTES(CKA_EC_POINT, g, 65)),
               NULL),
        CKR_CURVE_NOT_SUPPORTED);
}

static void invalid_creation_templates_get_specific_errors(void **state)
{
    (void)state;
    assert_int_equal(create(TMPL(A_STR(CKA_LABEL, "x")), NULL), CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(create(TMPL(A_ULONG(CKA_CLASS, CKO_MECHANISM)), NULL),
                     CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(create(TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY)), NULL),
                     CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES)), NULL),
        CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(
        create(TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY), A_ULONG(CKA_KEY_TYPE, CKK_AES)), NULL),
        CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(create(TMPL(AES_KEY, A_BOOL(CKA_LOCAL, 1)), NULL), CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(create(TMPL(AES_KEY, A_STR(CKA_UNIQUE_ID, "x")), NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(create(TMPL(AES_KEY, A_STR(CKA_MODULUS, "x")), NULL),
                     CKR_ATTRIBUTE_TYPE_INVALID);
    assert_int_equal(create(TMPL(AES_KEY, A_STR(CKA_VENDOR_DEFINED | 1, "x")), NULL),
                     CKR_ATTRIBUTE_TYPE_INVALID);
    assert_int_equal(create(TMPL(AES_KEY, A_BOOL(CKA_TRUSTED, 1)), NULL), CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(create(TMPL(AES_KEY, A_BOOL(CKA_TRUSTED, 0)), NULL), CKR_OK);
    assert_int_equal(create(TMPL(AES_KEY, A_STR(CKA_LABEL, "a"), A_STR(CKA_LABEL, "b")), NULL),
                     CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(create(TMPL(AES_KEY, A_STR(CKA_LABEL, "a"), A_STR(CKA_LABEL, "a")), NULL),
                     CKR_OK);
    assert_int_equal(create(TMPL(AES_KEY, A_STR(CKA_VALUE, "0123456789abcdeF")), NULL),
                     CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(
        create(TMPL(AES_KEY, A_STR(CKA_START_DATE, "20270101"), A_STR(CKA_END_DATE, "20261231")),
               NULL),
        CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(
        create(TMPL(EC_PRIVATE, A_BOOL(CKA_PRIVATE, 0), A_BOOL(CKA_ALWAYS_AUTHENTICATE, 1)), NULL),
        CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(create(TMPL(CERT, A_STR(CKA_CHECK_VALUE, "xyz")), NULL),
                     CKR_ATTRIBUTE_VALUE_INVALID);
}

static void invalid_generation_templates_get_specific_errors(void **state)
{
    (void)state;
    assert_int_equal(
        generate(TMPL(A_STR(CKA_LABEL, "x")), CKM_EC_KEY_PAIR_GEN, CKO_PUBLIC_KEY, NULL),
        CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(generate(TMPL(A_STR(CKA_EC_PARAMS, "\x06\x01\x01")), CKM_EC_KEY_PAIR_GEN,
                              CKO_PUBLIC_KEY, NULL),
                     CKR_CURVE_NOT_SUPPORTED);
    assert_int_equal(
        generate(TMPL(A_STR(CKA_LABEL, "x")), CKM_RSA_PKCS_KEY_PAIR_GEN, CKO_PUBLIC_KEY, NULL),
        CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(generate(TMPL(A_ULONG(CKA_MODULUS_BITS, 1022)), CKM_RSA_PKCS_KEY_PAIR_GEN,
                              CKO_PUBLIC_KEY, NULL),
                     CKR_KEY_SIZE_RANGE);
    assert_int_equal(
        generate(TMPL(A_ULONG(CKA_MODULUS_BITS, 2048), A_STR(CKA_PUBLIC_EXPONENT, "\x03")),
                 CKM_RSA_PKCS_KEY_PAIR_GEN, CKO_PUBLIC_KEY, NULL),
        CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(
        generate(TMPL(A_ULONG(CKA_MODULUS_BITS, 2048), A_STR(CKA_PUBLIC_EXPONENT, "\x01\x00\x01")),
                 CKM_RSA_PKCS_KEY_PAIR_GEN, CKO_PUBLIC_KEY, NULL),
        CKR_OK);
    assert_int_equal(generate(TMPL(A_STR(CKA_LABEL, "x")), CKM_AES_KEY_GEN, CKO_SECRET_KEY, NULL),
                     CKR_TEMPLATE_INCOMPLETE);
    assert_int_equal(
        generate(TMPL(A_ULONG(CKA_VALUE_LEN, 20)), CKM_AES_KEY_GEN, CKO_SECRET_KEY, NULL),
        CKR_KEY_SIZE_RANGE);
    assert_int_equal(generate(TMPL(A_ULONG(CKA_VALUE_LEN, 20)), CKM_GENERIC_SECRET_KEY_GEN,
                              CKO_SECRET_KEY, NULL),
                     CKR_OK);
    assert_int_equal(generate(TMPL(A_ULONG(CKA_VALUE_LEN, 513)), CKM_GENERIC_SECRET_KEY_GEN,
                              CKO_SECRET_KEY, NULL),
                     CKR_KEY_SIZE_RANGE);
    assert_int_equal(
        generate(TMPL(A_STR(CKA_VALUE, "0123456789abcdef")), CKM_AES_KEY_GEN, CKO_SECRET_KEY, NULL),
        CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(generate(TMPL(A_ULONG(CKA_CLASS, CKO_DATA), A_ULONG(CKA_VALUE_LEN, 32)),
                              CKM_AES_KEY_GEN, CKO_SECRET_KEY, NULL),
                     CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(
        generate(TMPL(A_ULONG(CKA_KEY_TYPE, CKK_GENERIC_SECRET), A_ULONG(CKA_VALUE_LEN, 32)),
                 CKM_AES_KEY_GEN, CKO_SECRET_KEY, NULL),
        CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(generate(TMPL(A_ULONG(CKA_VALUE_LEN, 32)), CKM_ECDSA, CKO_SECRET_KEY, NULL),
                     CKR_MECHANISM_INVALID);
}

static void attributes_can_only_become_more_restrictive(void **state)
{
    Kml__Metadata *metadata =
        created(TMPL(AES_KEY, A_BOOL(CKA_SENSITIVE, 0), A_BOOL(CKA_EXTRACTABLE, 1)));
    Kml__Metadata *restricted = NULL;

    (void)state;

    assert_int_equal(set(metadata,
                         TMPL(A_BOOL(CKA_SENSITIVE, 1), A_BOOL(CKA_EXTRACTABLE, 0),
                              A_BOOL(CKA_DECRYPT, 0), A_STR(CKA_LABEL, "n")),
                         false, &restricted),
                     CKR_OK);
    assert_int_equal(restricted->version, 2);
    assert_memory_equal(restricted->id.data, metadata->id.data, 16);
    assert_true(!is_true(restricted, CKA_ALWAYS_SENSITIVE));
    assert_int_equal(set(restricted, TMPL(A_BOOL(CKA_SENSITIVE, 0)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(restricted, TMPL(A_BOOL(CKA_EXTRACTABLE, 1)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(restricted, TMPL(A_BOOL(CKA_DECRYPT, 1)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(restricted, TMPL(A_BOOL(CKA_WRAP, 1)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(copy(restricted, TMPL(A_BOOL(CKA_SENSITIVE, 0)), NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(copy(restricted, TMPL(A_BOOL(CKA_EXTRACTABLE, 1)), NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(copy(restricted, TMPL(A_BOOL(CKA_PRIVATE, 0)), NULL), CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(restricted, TMPL(A_BOOL(CKA_TRUSTED, 1)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(restricted, TMPL(A_BOOL(CKA_TRUSTED, 1)), true, NULL), CKR_OK);
    kml__metadata__free_unpacked(metadata, NULL);
    kml__metadata__free_unpacked(restricted, NULL);
}

static void read_only_attributes_cannot_be_changed(void **state)
{
    Kml__Metadata *metadata = created(TMPL(AES_KEY));
    Kml__Metadata *fixed = created(
        TMPL(DATA, A_BOOL(CKA_MODIFIABLE, 0), A_BOOL(CKA_COPYABLE, 0), A_BOOL(CKA_DESTROYABLE, 0)));

    (void)state;

    assert_int_equal(set(metadata, TMPL(A_BOOL(CKA_TOKEN, 1)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_VALUE, "0123456789abcdef")), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(metadata, TMPL(A_ULONG(CKA_CLASS, CKO_SECRET_KEY)), false, NULL),
                     CKR_ATTRIBUTE_READ_ONLY);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_MODULUS, "x")), false, NULL),
                     CKR_ATTRIBUTE_TYPE_INVALID);
    assert_int_equal(set(metadata, TMPL(A_STR(CKA_LABEL, "a"), A_STR(CKA_LABEL, "b")), false, NULL),
                     CKR_TEMPLATE_INCONSISTENT);
    assert_int_equal(set(fixed, TMPL(A_STR(CKA_LABEL, "x")), false, NULL), CKR_ACTION_PROHIBITED);
    assert_int_equal(copy(fixed, TMPL(A_STR(CKA_LABEL, "x")), NULL), CKR_ACTION_PROHIBITED);
    assert_int_equal(decide(KM_OPERATION_OBJECT_DESTROY, fixed, NULL, NULL, 0),
                     CKR_ACTION_PROHIBITED);
    assert_int_equal(decide(KM_OPERATION_OBJECT_DESTROY, metadata, NULL, NULL, 0), CKR_OK);
    kml__metadata__free_unpacked(metadata, NULL);
    kml__metadata__free_unpacked(fixed, NULL);
}

static void copies_are_new_objects(void **state)
{
    Kml__Metadata *session = created(TMPL(EC_PRIVATE));
    Kml__Metadata *token = NULL;
    Kml__Metadata *again = NULL;
    Kmw__Template empty = KMW__TEMPLATE__INIT;
    struct km_error error = {0};

    (void)state;

    session->login_epoch = 5;
    assert_int_equal(copy(session, TMPL(A_BOOL(CKA_TOKEN, 1), A_STR(CKA_ID, "1")), &token),
                     CKR_OK); /* as Java's keytool does */
    assert_true(!token->is_session && token->login_epoch == 0 && token->version == 1);
    assert_memory_not_equal(token->id.data, session->id.data, 16);
    assert_memory_not_equal(km_metadata_find(token, CKA_UNIQUE_ID)->value.data,
                            km_metadata_find(session, CKA_UNIQUE_ID)->value.data, 32);
    assert_int_equal(km_template_copy(token, &empty, false, &again, &error), CKR_OK);
    assert_true(!again->is_session);
    kml__metadata__free_unpacked(again, NULL);

    /* OpenSSL's PKCS#11 provider tries this to cache keys. */
    assert_int_equal(copy(token, TMPL(A_BOOL(CKA_TOKEN, 0)), NULL), CKR_ACTION_PROHIBITED);
    assert_int_equal(copy(session, TMPL(A_BOOL(CKA_TOKEN, 0)), NULL), CKR_OK);
    assert_int_equal(copy(session, TMPL(A_ULONG(CKA_CLASS, CKO_PRIVATE_KEY)), NULL), CKR_OK);
    kml__metadata__free_unpacked(session, NULL);
    kml__metadata__free_unpacked(token, NULL);
    token = created(
        TMPL(AES_KEY, A_BOOL(CKA_TOKEN, 1), A_BOOL(CKA_SENSITIVE, 0), A_BOOL(CKA_EXTRACTABLE, 1)));
    assert_int_equal(copy(token, TMPL(A_BOOL(CKA_TOKEN, 0)), NULL), CKR_OK);
    kml__metadata__free_unpacked(token, NULL);
    token = created(
        TMPL(AES_KEY, A_BOOL(CKA_TOKEN, 1), A_BOOL(CKA_SENSITIVE, 0), A_BOOL(CKA_EXTRACTABLE, 0)));
    assert_int_equal(copy(token, TMPL(A_BOOL(CKA_TOKEN, 0)), NULL), CKR_ACTION_PROHIBITED);
    kml__metadata__free_unpacked(token, NULL);
    token = created(TMPL(CERT, A_BOOL(CKA_TOKEN, 1)));
    assert_int_equal(copy(token, TMPL(A_BOOL(CKA_TOKEN, 0)), NULL), CKR_OK);
    kml__metadata__free_unpacked(token, NULL);
}

static CK_RV decide_use(const Kml__Metadata *metadata, CK_MECHANISM_TYPE type,
                        enum km_operation_type operation, uint64_t now)
{
    if (!(km_mech(type)->flags & km_operation_function(operation)))
        return CKR_MECHANISM_INVALID;
    return decide(operation, metadata, NULL, km_mech(type), now);
}

static void a_key_permits_only_its_mechanisms_and_operations(void **state)
{
    CK_ULONG allowed[] = {CKM_ECDSA, CKM_ECDSA_SHA256};
    Kml__Metadata *ec =
        created(TMPL(EC_PRIVATE, A_BYTES(CKA_ALLOWED_MECHANISMS, allowed, sizeof(allowed))));
    Kml__Metadata *aes = created(TMPL(AES_KEY, A_BOOL(CKA_DECRYPT, 0)));
    Kml__Metadata *rsa = NULL;
    uint64_t now = NOV_22_2026;

    (void)state;

    rsa =
        generated(TMPL(A_ULONG(CKA_MODULUS_BITS, 2048)), CKM_RSA_PKCS_KEY_PAIR_GEN, CKO_PUBLIC_KEY);
    assert_int_equal(decide_use(ec, CKM_ECDSA, KM_OPERATION_SIGN, now), CKR_OK);
    assert_int_equal(decide_use(ec, CKM_ECDSA_SHA384, KM_OPERATION_SIGN, now),
                     CKR_MECHANISM_INVALID);
    assert_int_equal(decide_use(ec, CKM_ECDSA, KM_OPERATION_VERIFY, now),
                     CKR_KEY_TYPE_INCONSISTENT);
    assert_int_equal(decide_use(ec, CKM_ECDSA, KM_OPERATION_ENCRYPT, now), CKR_MECHANISM_INVALID);
    assert_int_equal(decide_use(ec, CKM_RSA_PKCS, KM_OPERATION_SIGN, now),
                     CKR_KEY_TYPE_INCONSISTENT);
    assert_int_equal(decide_use(ec, CKM_ECDSA_SHA1, KM_OPERATION_SIGN, now), CKR_MECHANISM_INVALID);
    assert_int_equal(decide_use(aes, CKM_AES_GCM, KM_OPERATION_ENCRYPT, now), CKR_OK);
    assert_int_equal(decide_use(aes, CKM_AES_GCM, KM_OPERATION_DECRYPT, now),
                     CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert_int_equal(decide_use(rsa, CKM_RSA_PKCS, KM_OPERATION_ENCRYPT, now), CKR_OK);
    assert_int_equal(decide_use(rsa, CKM_RSA_PKCS, KM_OPERATION_SIGN, now),
                     CKR_KEY_TYPE_INCONSISTENT);
    kml__metadata__free_unpacked(ec, NULL);
    kml__metadata__free_unpacked(aes, NULL);
    kml__metadata__free_unpacked(rsa, NULL);
}

static void validity_dates_limit_encryption_but_not_decryption(void **state)
{
    Kml__Metadata *aes =
        created(TMPL(AES_KEY, A_STR(CKA_START_DATE, "20261122"), A_STR(CKA_END_DATE, "20261123")));

    (void)state;

    assert_int_equal(decide_use(aes, CKM_AES_GCM, KM_OPERATION_ENCRYPT, NOV_22_2026 - 1),
                     CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert_int_equal(decide_use(aes, CKM_AES_GCM, KM_OPERATION_ENCRYPT, NOV_22_2026), CKR_OK);
    assert_int_equal(
        decide_use(aes, CKM_AES_GCM, KM_OPERATION_ENCRYPT, NOV_22_2026 + 2 * DAY_MS - 1), CKR_OK);
    assert_int_equal(decide_use(aes, CKM_AES_GCM, KM_OPERATION_ENCRYPT, NOV_22_2026 + 2 * DAY_MS),
                     CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert_int_equal(decide_use(aes, CKM_AES_GCM, KM_OPERATION_DECRYPT, NOV_22_2026 + 2 * DAY_MS),
                     CKR_OK);
    kml__metadata__free_unpacked(aes, NULL);
}

static void reasons_name_the_attribute(void **state)
{
    Kmw__Template *t = TMPL(AES_KEY, A_BOOL(CKA_LOCAL, 1));
    Kml__Metadata *metadata = NULL;
    Kml__Attr **secrets = NULL;
    struct km_error error = {0};
    size_t n = 0;

    (void)state;

    assert_int_equal(
        km_template_new(t, KM_PHASE_CREATE, NULL, 0, false, &metadata, &secrets, &n, &error),
        CKR_ATTRIBUTE_READ_ONLY);
    assert_string_equal(error.cause, "CKA_LOCAL cannot be specified for this operation");
    assert_string_equal(error.remedy, "remove it from the template");
    kmw__template__free_unpacked(t, NULL);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_generated_private_key_is_sensitive_by_default),
        cmocka_unit_test(secret_keys_are_readable_by_default_in_sessions_only),
        cmocka_unit_test(an_imported_key_was_never_always_sensitive),
        cmocka_unit_test(data_and_certificates_have_their_defaults),
        cmocka_unit_test(three_certificate_types_are_supported),
        cmocka_unit_test(private_data_values_are_sealed),
        cmocka_unit_test(a_public_key_is_completed_and_checked),
        cmocka_unit_test(invalid_creation_templates_get_specific_errors),
        cmocka_unit_test(invalid_generation_templates_get_specific_errors),
        cmocka_unit_test(attributes_can_only_become_more_restrictive),
        cmocka_unit_test(read_only_attributes_cannot_be_changed),
        cmocka_unit_test(copies_are_new_objects),
        cmocka_unit_test(a_key_permits_only_its_mechanisms_and_operations),
        cmocka_unit_test(validity_dates_limit_encryption_but_not_decryption),
        cmocka_unit_test(reasons_name_the_attribute),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
