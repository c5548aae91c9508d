/* SPDX-License-Identifier: Apache-2.0
 *
 * Derivation, wrapping, unwrapping and encapsulation in the built-in back end. Wrapping uses the
 * same cipher code as C_Encrypt. Plaintext keys are in struct km_secret, or in OpenSSL's heap
 * during a call. Any thread.
 */
#include "server/backend/builtin/builtin_private.h"

#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "server/backend/builtin/derive_wrap.h"
#include "common/object/metadata.h"

#include <assert.h>
#include <openssl/err.h>
#include <openssl/rand.h>

#include <stdlib.h>
#include <string.h>

#define BLOCK 16
#define SEMIBLOCK 8
#define WRAPPED_MAX 16384 /* bytes; an ML-DSA-87 key has about 5000 */

/* --- deriving --- */

/* Returns 0 if the template gives no length. The mechanism's default length then applies, and
 * km_secret_describe checks it against the key type. */
static size_t requested_len(const Kmh__Request *request, const Kml__Metadata *metadata)
{
    return metadata->class_ == CKO_DATA ? request->data_len
                                        : km_metadata_ulong(metadata, CKA_VALUE_LEN, 0);
}

/* Creates a secret key or a data object with this value. */
static enum km_backend_result create_from_value(struct km_backend *backend, Kml__Metadata *metadata,
                                                const struct km_secret *value, Kml__Object *ret,
                                                struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret encoded = KM_SECRET_EMPTY;
    CK_RV rv = CKR_OK;

    /* Only the value of a private token object is sealed. */
    if (metadata->class_ == CKO_DATA && (metadata->is_session || !metadata->is_private)) {
        if (km_metadata_put(metadata, CKA_VALUE, value->data, value->len) != KM_OK)
            return km_builtin_result(CKR_DEVICE_MEMORY, error);
        return km_builtin_seal_object(backend, metadata, NULL, ret, error);
    }

    if (metadata->class_ == CKO_DATA)
        km_metadata_remove(metadata, CKA_VALUE);
    else
        rv = km_secret_describe(&km_builtin_of(backend)->crypto, value, metadata, error);
    if (rv == CKR_ATTRIBUTE_VALUE_INVALID && !km_metadata_find(metadata, CKA_CHECK_VALUE))
        rv = CKR_KEY_SIZE_RANGE; /* invalid length for this key type */

    KM_TRY(km_builtin_result(rv, error));
    KM_TRY(km_builtin_result(km_value_encode(value, &encoded), error));
    return km_builtin_seal_object(backend, metadata, &encoded, ret, error);
}

/* Splits `bytes` into `n` consecutive values and creates an object from each. A single value may
 * have the length 0 (see requested_len), and then takes all bytes. */
static enum km_backend_result create_objects(struct km_backend *backend,
                                             const struct km_secret *bytes, const size_t *lens,
                                             Kml__Metadata *const *metadata, size_t n,
                                             Kml__Object *ret, struct km_error *error)
{
    enum km_backend_result result = KM_BE_OK;
    size_t at = 0;
    size_t done = 0;

    assert(bytes->data);
    for (; done < n && result == KM_BE_OK; done++) {
        size_t len = lens[done] > 0 ? lens[done] : bytes->len;
        const struct km_secret value = {.data = bytes->data + at, .len = len}; /* borrowed */

        at += len;
        kml__object__init(&ret[done]);
        result = create_from_value(backend, metadata[done], &value, &ret[done], error);
    }

    for (size_t i = 0; i < done && result != KM_BE_OK; i++)
        km_object_clear(&ret[i]);
    return result;
}

static CK_RV from_password(const Kmw__Mechanism *param, size_t len, struct km_secret *ret)
{
    if (len == 0)
        return CKR_TEMPLATE_INCOMPLETE;
    return km_secret_new(ret, len) == KM_OK ? km_kdf_pbkdf2(param, ret) : CKR_DEVICE_MEMORY;
}

enum km_backend_result km_builtin_derive(struct km_backend *backend, const Kmh__Request *request,
                                         Kml__Object *ret, ProtobufCBinaryData *,
                                         struct km_error *error)
{
    Kml__Metadata *metadata[KM_REQUEST_DRAFTS_MAX];
    size_t n = km_request_drafts(request, metadata);
    size_t lens[KM_REQUEST_DRAFTS_MAX] = {0};
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *base = NULL;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *other = NULL;
    KM_CLEANUP(km_secret_free) struct km_secret bytes = KM_SECRET_EMPTY;

    for (size_t i = 0; i < n; i++) {
        lens[i] = requested_len(request, metadata[i]);
        if (lens[i] > KM_DERIVED_MAX)
            return km_builtin_result(CKR_KEY_SIZE_RANGE, error);
        if (lens[i] == 0 && n > 1)
            return km_builtin_result(CKR_TEMPLATE_INCOMPLETE, error);
    }

    if (request->object)
        KM_TRY(km_builtin_load(backend, request->object, &base, error));
    if (request->other)
        KM_TRY(km_builtin_load(backend, request->other, &other, error));

    CK_RV rv;

    if (base)
        rv = km_derive(&km_builtin_of(backend)->crypto, base, other, km_mech(request->mechanism),
                       request->param, lens, n, &bytes);
    else
        rv = from_password(request->param, lens[0], &bytes);
    KM_TRY(km_builtin_result(rv, error));

    return create_objects(backend, &bytes, lens, metadata, n, ret, error);
}

/* --- wrapping --- */

/* Translates an error of C_Encrypt or C_Decrypt to that of C_WrapKey or C_UnwrapKey. All RSA
 * decryption failures remain indistinguishable (Manger, CRYPTO 2001). */
static CK_RV to_wrapping_rv(CK_RV rv)
{
    switch (rv) {
    case CKR_DATA_LEN_RANGE:
        return CKR_KEY_SIZE_RANGE;
    case CKR_ENCRYPTED_DATA_LEN_RANGE:
        return CKR_WRAPPED_KEY_LEN_RANGE;
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_AEAD_DECRYPT_FAILED:
        return CKR_WRAPPED_KEY_INVALID;
    default:
        return rv;
    }
}

static bool pads_with_zeros(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_CBC || mech->scheme == KM_MS_ECB;
}

/* Returns the multiple to which a key is padded with zeros. */
static size_t padding_unit(const struct km_mech *mech)
{
    if (pads_with_zeros(mech))
        return BLOCK;
    return mech->scheme == KM_MS_KW ? SEMIBLOCK : 1;
}

static CK_RV run_cipher(struct km_backend *backend, struct km_loaded_key *key,
                        const struct km_mech *mech, const Kmw__Mechanism *param,
                        Kmw__CryptoRequest__Operation operation, const uint8_t *data, size_t len,
                        uint8_t **ret, size_t *ret_len)
{
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    Kmw__Mechanism adjusted = *param;

    /* The application cannot know the encoded length of a private key, so data_len is ignored. */
    if (mech->scheme == KM_MS_CCM) {
        size_t tag_len = param->tag_bits / 8;
        bool has_tag = operation == KMW__CRYPTO_REQUEST__OPERATION__DECRYPT && len >= tag_len;

        adjusted.data_len = has_tag ? len - tag_len : len;
    }

    use.operation = operation;
    use.mechanism = &adjusted;
    use.data = km_bytes(data, len);
    return to_wrapping_rv(km_builtin_use_loaded(backend, key, mech, &use, ret, ret_len));
}

/* CKM_RSA_AES_KEY_WRAP wraps a temporary AES key with OAEP, and the target key with that AES key
 * (PKCS#11 v3.2 6.1.23). */
static CK_RV wrap_rsa_aes(struct km_backend *backend, struct km_loaded_key *with,
                          const Kmw__Mechanism *param, const struct km_secret *bytes, uint8_t **ret,
                          size_t *ret_len)
{
    static const Kmw__Mechanism none = KMW__MECHANISM__INIT;
    KM_CLEANUP(km_loaded_key_releasep)
    struct km_loaded_key *temporary = km_loaded_key_new(CKO_SECRET_KEY, CKK_AES);
    KM_CLEANUP(km_freep) uint8_t *head = NULL;
    KM_CLEANUP(km_freep) uint8_t *tail = NULL;
    size_t head_len = 0;
    size_t tail_len = 0;

    if (!temporary || km_secret_new(&temporary->raw, param->bits / 8) != KM_OK ||
        RAND_priv_bytes(temporary->raw.data, (int)temporary->raw.len) != 1)
        return CKR_DEVICE_MEMORY;
    temporary->len = temporary->raw.len;

    KM_TRY(run_cipher(backend, with, km_mech(CKM_RSA_PKCS_OAEP), param,
                      KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, temporary->raw.data, temporary->len,
                      &head, &head_len));
    KM_TRY(run_cipher(backend, temporary, km_mech(CKM_AES_KEY_WRAP_KWP), &none,
                      KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, bytes->data, bytes->len, &tail,
                      &tail_len));

    uint8_t *both = malloc(head_len + tail_len);
    if (!both)
        return CKR_HOST_MEMORY;

    memcpy(both, head, head_len);
    memcpy(both + head_len, tail, tail_len);
    *ret = both;
    *ret_len = head_len + tail_len;
    return CKR_OK;
}

static CK_RV wrap(struct km_backend *backend, struct km_loaded_key *with, struct km_loaded_key *key,
                  const struct km_mech *mech, const Kmw__Mechanism *param, uint8_t **ret,
                  size_t *ret_len)
{
    KM_CLEANUP(km_secret_free) struct km_secret bytes = KM_SECRET_EMPTY;
    struct km_secret padded = KM_SECRET_EMPTY;
    size_t unit = padding_unit(mech);

    KM_TRY(km_key_export(key, &bytes));

    if (bytes.len % unit != 0) {
        if (km_secret_new(&padded, bytes.len + unit - bytes.len % unit) != KM_OK)
            return CKR_DEVICE_MEMORY;

        memcpy(padded.data, bytes.data, bytes.len);
        km_secret_free(&bytes);
        bytes = km_secret_take(&padded);
    }

    if (mech->scheme == KM_MS_RSA_AES_WRAP)
        return wrap_rsa_aes(backend, with, param, &bytes, ret, ret_len);
    return run_cipher(backend, with, mech, param, KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT,
                      bytes.data, bytes.len, ret, ret_len);
}

enum km_backend_result km_builtin_wrap(struct km_backend *backend, const Kmh__Request *request,
                                       Kml__Object *, ProtobufCBinaryData *ret,
                                       struct km_error *error)
{
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *wrapping = NULL;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *target = NULL;

    if (!request->other) /* only an HSM wraps a key that has no record */
        return KM_BE_ARG;

    KM_TRY(km_builtin_load(backend, request->object, &wrapping, error));
    KM_TRY(km_builtin_load(backend, request->other, &target, error));

    CK_RV rv = wrap(backend, wrapping, target, km_mech(request->mechanism), request->param,
                    &ret->data, &ret->len);
    return km_builtin_result(rv, error);
}

/* --- unwrapping --- */

static CK_RV decrypt(struct km_backend *backend, struct km_loaded_key *with,
                     const struct km_mech *mech, const Kmw__Mechanism *param, const uint8_t *data,
                     size_t len, struct km_secret *ret)
{
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t text_len = 0;

    KM_TRY(run_cipher(backend, with, mech, param, KMW__CRYPTO_REQUEST__OPERATION__DECRYPT, data,
                      len, &text, &text_len));
    if (text_len == 0)
        return CKR_WRAPPED_KEY_INVALID;

    bool has_memory = km_secret_new_from(ret, text, text_len) == KM_OK;
    km_wipe(text, text_len);
    return has_memory ? CKR_OK : CKR_DEVICE_MEMORY;
}

static CK_RV unwrap_rsa_aes(struct km_backend *backend, struct km_loaded_key *with,
                            const Kmw__Mechanism *param, const ProtobufCBinaryData *wrapped,
                            struct km_secret *ret)
{
    static const Kmw__Mechanism none = KMW__MECHANISM__INIT;

    if (wrapped->len <= with->len)
        return CKR_WRAPPED_KEY_LEN_RANGE;

    KM_CLEANUP(km_loaded_key_releasep)
    struct km_loaded_key *temporary = km_loaded_key_new(CKO_SECRET_KEY, CKK_AES);
    if (!temporary)
        return CKR_HOST_MEMORY;

    KM_TRY(decrypt(backend, with, km_mech(CKM_RSA_PKCS_OAEP), param, wrapped->data, with->len,
                   &temporary->raw));

    /* The parameter's key size applies only to wrapping (PKCS#11 v3.2 6.1.23). */
    temporary->len = temporary->raw.len;
    if (!km_secret_len_is_valid(CKK_AES, temporary->len))
        return CKR_WRAPPED_KEY_INVALID;

    return decrypt(backend, temporary, km_mech(CKM_AES_KEY_WRAP_KWP), &none,
                   wrapped->data + with->len, wrapped->len - with->len, ret);
}

/* Removes the zeros that CKM_AES_KEY_WRAP has added to a secret key of CKA_VALUE_LEN bytes. Other
 * bytes stay, and the template is refused: keys of several lengths could reveal them one by one. */
static void remove_semiblock_padding(const Kml__Metadata *metadata, struct km_secret *bytes)
{
    CK_ULONG len = km_metadata_ulong(metadata, CKA_VALUE_LEN, bytes->len);

    if (len < bytes->len && km_is_semiblock_padding(bytes->data + len, bytes->data + bytes->len))
        km_secret_shrink(bytes, len);
}

enum km_backend_result km_builtin_unwrap(struct km_backend *backend, const Kmh__Request *request,
                                         Kml__Object *ret, ProtobufCBinaryData *,
                                         struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);
    const ProtobufCBinaryData *wrapped = &request->data;
    Kml__Metadata *metadata = request->metadata;
    KM_CLEANUP(km_secret_free) struct km_secret bytes = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret sealed = KM_SECRET_EMPTY;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *key = NULL;
    CK_RV rv;

    if (wrapped->len == 0 || wrapped->len > WRAPPED_MAX) {
        km_error_set(error, "a wrapped key must be 1 to %d bytes", WRAPPED_MAX);
        return km_builtin_result(CKR_WRAPPED_KEY_LEN_RANGE, error);
    }

    KM_TRY(km_builtin_load(backend, request->object, &key, error));
    if (mech->scheme == KM_MS_RSA_AES_WRAP)
        rv = unwrap_rsa_aes(backend, key, request->param, wrapped, &bytes);
    else
        rv = decrypt(backend, key, mech, request->param, wrapped->data, wrapped->len, &bytes);

    bool was_decrypted = rv != CKR_WRAPPED_KEY_LEN_RANGE; /* the ciphertext's length is public */
    if (rv == CKR_OK && mech->scheme == KM_MS_KW && metadata->class_ == CKO_SECRET_KEY)
        remove_semiblock_padding(metadata, &bytes);
    if (rv == CKR_OK)
        rv = km_key_import_unwrapped(&km_builtin_of(backend)->crypto, metadata, &bytes,
                                     pads_with_zeros(mech), &sealed, error);
    if (rv != CKR_OK && was_decrypted && km_unwrap_is_malleable(mech))
        rv = km_unwrap_refusal(error);

    KM_TRY(km_builtin_result(rv, error));
    return km_builtin_seal_object(backend, metadata, &sealed, ret, error);
}

/* --- encapsulating --- */

/* Creates a key from the first CKA_VALUE_LEN bytes of the shared secret. */
static enum km_backend_result create_shared_key(struct km_backend *backend,
                                                struct km_secret *secret, Kml__Metadata *metadata,
                                                Kml__Object *ret, struct km_error *error)
{
    CK_ULONG len = km_metadata_ulong(metadata, CKA_VALUE_LEN, secret->len);

    if (len == 0 || len > secret->len)
        return km_builtin_result(CKR_KEY_SIZE_RANGE, error);

    km_secret_shrink(secret, len);
    return create_from_value(backend, metadata, secret, ret, error);
}

static enum km_backend_result openssl_failed(CK_RV rv, struct km_error *error)
{
    ERR_clear_error();
    return km_builtin_result(rv, error);
}

enum km_backend_result km_builtin_encapsulate(struct km_backend *backend,
                                              const Kmh__Request *request, Kml__Object *ret,
                                              ProtobufCBinaryData *ret_ciphertext,
                                              struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *key = NULL;
    size_t len = 0;
    size_t secret_len = 0;

    KM_TRY(km_builtin_load(backend, request->object, &key, error));

    KM_CLEANUP(km_pkey_ctx_freep)
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(NULL, key->pkey, NULL);
    if (!ctx || EVP_PKEY_encapsulate_init(ctx, NULL) != 1 ||
        EVP_PKEY_encapsulate(ctx, NULL, &len, NULL, &secret_len) != 1)
        return openssl_failed(CKR_FUNCTION_FAILED, error);

    KM_CLEANUP(km_freep) uint8_t *ciphertext = malloc(len);
    if (!ciphertext || km_secret_new(&secret, secret_len) != KM_OK ||
        EVP_PKEY_encapsulate(ctx, ciphertext, &len, secret.data, &secret_len) != 1)
        return openssl_failed(CKR_FUNCTION_FAILED, error);

    KM_TRY(create_shared_key(backend, &secret, request->metadata, ret, error));
    *ret_ciphertext = km_bytes(KM_TAKE(ciphertext), len);
    return KM_BE_OK;
}

enum km_backend_result km_builtin_decapsulate(struct km_backend *backend,
                                              const Kmh__Request *request, Kml__Object *ret,
                                              ProtobufCBinaryData *, struct km_error *error)
{
    const ProtobufCBinaryData *ciphertext = &request->data;
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *key = NULL;
    size_t len = 0;

    KM_TRY(km_builtin_load(backend, request->object, &key, error));

    KM_CLEANUP(km_pkey_ctx_freep)
    EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_pkey(NULL, key->pkey, NULL);
    if (!ctx || EVP_PKEY_decapsulate_init(ctx, NULL) != 1 ||
        EVP_PKEY_decapsulate(ctx, NULL, &len, ciphertext->data, ciphertext->len) != 1 ||
        km_secret_new(&secret, len) != KM_OK ||
        EVP_PKEY_decapsulate(ctx, secret.data, &len, ciphertext->data, ciphertext->len) != 1)
        return openssl_failed(CKR_WRAPPED_KEY_INVALID, error);

    return create_shared_key(backend, &secret, request->metadata, ret, error);
}
