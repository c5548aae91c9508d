/* SPDX-License-Identifier: Apache-2.0
 *
 * The fixture for tests of a back end; see builtin_fixture.h.
 */
#include "tests/unit/builtin_fixture.h"

#include "common/crypto/mech_param.h"
#include "common/util/hex.h"
#include "common/util/try.h"
#include "server/backend/builtin/builtin.h"
#include "common/wire/message.h"

#include <openssl/bn.h>
#include <openssl/ec.h>
#include <openssl/rsa.h>
#include <openssl/x509.h>

struct km_backend *backend;

struct km_backend *open_with(uint8_t byte)
{
    struct km_secret master = KM_SECRET_EMPTY;
    struct km_backend *b = NULL;

    assert_int_equal(km_secret_new(&master, 32), KM_OK);
    memset(master.data, byte, 32);
    assert_int_equal(km_builtin_open(&master, &b), KM_OK);
    assert_null(master.data);
    return b;
}

void object_free(Kml__Object *object)
{
    free(object->metadata.data);
    free(object->seal.data);
    kml__object__init(object);
}

Kml__Metadata *metadata_of(const Kml__Object *object)
{
    Kml__Metadata *metadata =
        kml__metadata__unpack(NULL, object->metadata.len, object->metadata.data);

    assert_non_null(metadata);
    return metadata;
}

enum km_backend_result request_generate(struct km_backend *at, const struct km_mech *mech,
                                        Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                        Kml__Object *ret_public, Kml__Object *ret,
                                        struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__GENERATE, NULL, mech, NULL);
    Kml__Object made[2];

    request.metadata = metadata;
    request.public_metadata = public_metadata;
    KM_TRY(km_backend_call(at, &request, made, NULL, error));

    *ret = made[0];
    if (public_metadata)
        *ret_public = made[1];
    return KM_BE_OK;
}

enum km_backend_result request_use(struct km_backend *at, const Kml__Object *key,
                                   const struct km_mech *mech, Kmw__CryptoRequest *use,
                                   ProtobufCBinaryData *ret, struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__USE, key, mech, NULL);

    request.use = use;
    return km_backend_call(at, &request, NULL, ret, error);
}

enum km_backend_result request_derive(struct km_backend *at, const Kmh__Request *derivation,
                                      Kml__Metadata *metadata, Kml__Object *ret,
                                      struct km_error *error)
{
    Kmh__Request request = *derivation;

    request.metadata = metadata;
    return km_backend_call(at, &request, ret, NULL, error);
}

enum km_backend_result request_wrap(struct km_backend *at, const Kml__Object *with,
                                    const Kml__Object *key, const struct km_mech *mech,
                                    const Kmw__Mechanism *param, ProtobufCBinaryData *ret,
                                    struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__WRAP, with, mech, param);

    request.other = (Kml__Object *)key;
    return km_backend_call(at, &request, NULL, ret, error);
}

enum km_backend_result request_unwrap(struct km_backend *at, const Kml__Object *with,
                                      const struct km_mech *mech, const Kmw__Mechanism *param,
                                      const ProtobufCBinaryData *wrapped, Kml__Metadata *metadata,
                                      Kml__Object *ret, struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__UNWRAP, with, mech, param);

    request.data = *wrapped;
    request.metadata = metadata;
    return km_backend_call(at, &request, ret, NULL, error);
}

void make_pair(CK_MECHANISM_TYPE type, Kmw__Template *public_template, Kml__Object *public,
               Kml__Object *private)
{
    Kml__Metadata *public_metadata = NULL;
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert_int_equal(generate(public_template, type, CKO_PUBLIC_KEY, &public_metadata), CKR_OK);
    assert_int_equal(generate(TMPL(A_STR(CKA_LABEL, "key"), A_BOOL(CKA_TOKEN, 1)), type,
                              CKO_PRIVATE_KEY, &metadata),
                     CKR_OK);
    assert_int_equal(request_generate(backend, km_mech(type), public_metadata, metadata, public,
                                      private, &error),
                     KM_BE_OK);
    kml__metadata__free_unpacked(public_metadata, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
    assert_int_equal(public->seal.len, 0);
    assert_true(private->seal.len > 49);
}

void make_ec(const char *oid, size_t len, Kml__Object *public, Kml__Object *private)
{
    make_pair(CKM_EC_KEY_PAIR_GEN, TMPL(A_BYTES(CKA_EC_PARAMS, oid, len)), public, private);
}

void make_rsa(CK_ULONG bits, Kml__Object *public, Kml__Object *private)
{
    make_pair(CKM_RSA_PKCS_KEY_PAIR_GEN, TMPL(A_ULONG(CKA_MODULUS_BITS, bits)), public, private);
}

CK_RV import(Kmw__Template *t, Kml__Object *ret)
{
    struct km_error error = {0};
    Kml__Metadata *metadata = NULL;
    Kml__Attr **secrets = NULL;
    size_t n = 0;
    CK_RV rv = new_metadata(t, KM_PHASE_CREATE, 0, 0, &metadata, &secrets, &n);
    enum km_backend_result result;

    if (rv != CKR_OK)
        return rv;

    result = km_backend_import(backend, metadata, secrets, n, ret, &error);
    rv = error.rv;
    assert_true(result == (rv == CKR_OK ? KM_BE_OK : KM_BE_ARG));
    km_secret_attrs_free(secrets, n);
    kml__metadata__free_unpacked(metadata, NULL);
    return rv;
}

CK_RV use_key(const Kml__Object *object, struct call *c)
{
    struct km_error error = {0};
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    ProtobufCBinaryData out = {0, NULL};
    enum km_backend_result result;
    CK_RV rv;

    c->mechanism.base.descriptor = &kmw__mechanism__descriptor;
    c->mechanism.type = c->type;
    use.operation = c->op;
    use.mechanism = &c->mechanism;
    use.data = c->data;
    if (c->op == VERIFY)
        use.signature = c->signature;

    use.data_is_digest = c->data_is_digest;
    use.is_part = c->is_part;
    c->out = NULL;
    c->out_len = 0;

    rv = km_mech_check_param(km_mech(c->type), km_mech_use_function(c->op), &c->mechanism, NULL);
    if (rv == CKR_OK)
        rv = km_mech_check_use(km_mech(c->type), &use, NULL);
    if (rv != CKR_OK)
        return rv;

    result = request_use(backend, object, km_mech(c->type), &use, &out, &error);
    c->out = out.data;
    c->out_len = out.len;
    rv = error.rv;
    if (result == KM_BE_BAD_RECORD)
        return CKR_DEVICE_ERROR;

    assert_true(result == (rv == CKR_OK ? KM_BE_OK : KM_BE_ARG));
    return rv;
}

EVP_PKEY *public_of(const Kml__Object *object)
{
    Kml__Metadata *metadata = metadata_of(object);
    const Kml__Attr *info = km_metadata_find(metadata, CKA_PUBLIC_KEY_INFO);
    const unsigned char *p;
    EVP_PKEY *pkey;

    assert_non_null(info);
    p = info->value.data;
    pkey = d2i_PUBKEY(NULL, &p, (long)info->value.len);
    assert_non_null(pkey);
    kml__metadata__free_unpacked(metadata, NULL);
    return pkey;
}

bool openssl_verifies(const Kml__Object *object, const char *md, const char *message,
                      const uint8_t *sig, size_t len, int pss_salt)
{
    EVP_PKEY *pkey = public_of(object);
    EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    EVP_PKEY_CTX *pctx = NULL;
    unsigned char *der = NULL;
    bool is_valid;

    assert_int_equal(EVP_DigestVerifyInit_ex(ctx, &pctx, md, NULL, NULL, pkey, NULL), 1);
    if (pss_salt >= 0) {
        EVP_PKEY_CTX_set_rsa_padding(pctx, RSA_PKCS1_PSS_PADDING);
        EVP_PKEY_CTX_set_rsa_pss_saltlen(pctx, pss_salt);
    }

    if (EVP_PKEY_is_a(pkey, "EC")) {
        ECDSA_SIG *parsed = ECDSA_SIG_new();
        ECDSA_SIG_set0(parsed, BN_bin2bn(sig, (int)len / 2, NULL),
                       BN_bin2bn(sig + len / 2, (int)len / 2, NULL));
        len = (size_t)i2d_ECDSA_SIG(parsed, &der);
        sig = der;
        ECDSA_SIG_free(parsed);
    }

    is_valid =
        EVP_DigestVerify(ctx, sig, len, (const unsigned char *)message, strlen(message)) == 1;
    OPENSSL_free(der);
    EVP_MD_CTX_free(ctx);
    EVP_PKEY_free(pkey);
    return is_valid;
}

void check_signature(const Kml__Object *public, const Kml__Object *private, CK_MECHANISM_TYPE type,
                     CK_MECHANISM_TYPE hash, CK_ULONG mgf, int salt)
{
    struct call c = {.type = type, .op = SIGN, .data = TEXT("attack at dawn")};
    struct call v;
    uint8_t digest[64];
    size_t len = 0;

    c.mechanism.hash = hash;
    c.mechanism.mgf = mgf;
    c.mechanism.salt_len = salt > 0 ? (unsigned)salt : 0;
    assert_int_equal(use_key(private, &c), CKR_OK);
    assert_true(
        openssl_verifies(public, km_mech(type)->md, "attack at dawn", c.out, c.out_len, salt));
    v = c;
    v.op = VERIFY;
    v.signature = BYTES(c.out, c.out_len);
    assert_int_equal(use_key(public, &v), CKR_OK);
    v.data = TEXT("attack at noon");
    assert_int_equal(use_key(public, &v), CKR_SIGNATURE_INVALID);
    v.signature.len--;
    assert_int_equal(use_key(public, &v), CKR_SIGNATURE_LEN_RANGE);
    v.signature.len++;

    /* Verify again with a hash that the client computed. */
    assert_int_equal(
        EVP_Q_digest(NULL, km_mech(type)->md, NULL, "attack at dawn", 14, digest, &len), 1);
    v.data = BYTES(digest, len);
    v.data_is_digest = true;
    assert_int_equal(use_key(public, &v), CKR_OK);
    v.data.len--;
    assert_int_equal(use_key(public, &v), CKR_DATA_LEN_RANGE);
    free(c.out);
}

CK_RV create_public_key(Kmw__Template *t, Kml__Object *ret)
{
    Kml__Metadata *metadata = NULL;
    CK_RV rv = create(t, &metadata);

    if (rv != CKR_OK)
        return rv;

    assert_int_equal(km_message_pack(&metadata->base, &ret->metadata), KM_OK);
    kml__metadata__free_unpacked(metadata, NULL);
    return CKR_OK;
}

size_t unhex(const char *hex, uint8_t *to)
{
    size_t n = strlen(hex) / 2;

    assert_true(km_hex_decode(hex, to, n));
    return n;
}

int builtin_set_up(void **state)
{
    (void)state;
    backend = open_with(7);
    return 0;
}

int builtin_tear_down(void **state)
{
    (void)state;
    backend->ops->close(backend);
    return 0;
}
