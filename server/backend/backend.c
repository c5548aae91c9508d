/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers that all back ends and their callers share: common requests, their cancellation, the
 * uniform errors of unwrapping, the functions that need no key, and the cost of operations. The
 * cancellation check is thread-local; there is no other state. Any thread.
 */
#include "server/backend/backend.h"

#include "common/object/metadata.h"
#include "common/object/pubkey.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <openssl/crypto.h>
#include <openssl/err.h>
#include <openssl/rand.h>
#include <stdlib.h>
#include <string.h>

/* Limits of the cost classes, in bytes. */
#define LOW_COST_DATA_MAX 65536       /* costs about as much as a private RSA operation */
#define LOW_COST_SLOW_CIPHER_MAX 4096 /* the same for CFB8 and key wrap */
#define LOW_COST_MODULUS_MAX 512      /* for a public operation */
#define MEDIUM_COST_MODULUS_MAX 256   /* for a private operation */

static _Thread_local bool (*cancel_check)(const void *arg);
static _Thread_local const void *cancel_arg;

void km_backend_set_cancel_check(bool (*is_canceled)(const void *arg), const void *arg)
{
    cancel_check = is_canceled;
    cancel_arg = arg;
}

bool km_backend_is_canceled(void)
{
    return cancel_check && cancel_check(cancel_arg);
}

bool km_key_files_hold(const struct km_key_file files[KM_KEY_FILES],
                       const uint8_t check[KM_MASTER_CHECK_LEN])
{
    for (size_t i = 0; i < KM_KEY_FILES; i++)
        if (files[i].has_key && memcmp(files[i].check, check, KM_MASTER_CHECK_LEN) == 0)
            return true;
    return false;
}

bool km_unwrap_is_malleable(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_PKCS1 || mech->scheme == KM_MS_ECB || mech->scheme == KM_MS_CBC ||
           mech->scheme == KM_MS_CBC_PAD;
}

CK_RV km_unwrap_refusal(struct km_error *error)
{
    return km_fail_rv(
        error, CKR_WRAPPED_KEY_INVALID,
        "the wrapped key does not decrypt to a key that matches the template" KM_REMEDY
        "check the unwrapping key, CKA_KEY_TYPE and CKA_VALUE_LEN");
}

enum km_backend_result km_software_random(uint8_t *ret, size_t len)
{
    if (RAND_bytes_ex(NULL, ret, len, 0 /* the default strength */) == 1)
        return KM_BE_OK;

    ERR_clear_error();
    return KM_BE_UNAVAILABLE;
}

/* The mechanism table describes the built-in back end exactly. The module computes digests. */
bool km_software_mechanism_info(struct km_backend *backend, const struct km_mech *mech,
                                CK_MECHANISM_INFO *ret)
{
    (void)backend;
    if (mech->flags & CKF_DIGEST)
        return false;

    *ret = (CK_MECHANISM_INFO){
        .ulMinKeySize = mech->min, .ulMaxKeySize = mech->max, .flags = mech->flags};
    return true;
}

enum km_backend_result km_backend_call(struct km_backend *backend, const Kmh__Request *request,
                                       Kml__Object *ret_objects, ProtobufCBinaryData *ret_data,
                                       struct km_error *error)
{
    return backend->ops->call(backend, request, ret_objects, ret_data, error);
}

enum km_backend_result km_backend_import(struct km_backend *backend, Kml__Metadata *metadata,
                                         Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__IMPORT, NULL, NULL, NULL);

    request.metadata = metadata;
    request.secrets = (Kml__Attr **)secrets;
    request.n_secrets = n;
    return km_backend_call(backend, &request, ret, NULL, error);
}

enum km_backend_result km_backend_reseal(struct km_backend *backend, const Kml__Object *old,
                                         const Kml__Metadata *metadata, Kml__Object *ret,
                                         struct km_error *error)
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__RESEAL, old, NULL, NULL);

    request.metadata = (Kml__Metadata *)metadata;
    return km_backend_call(backend, &request, ret, NULL, error);
}

static void wipe_and_free(ProtobufCBinaryData *bytes)
{
    km_wipe(bytes->data, bytes->len);
    free(bytes->data);
}

enum km_backend_result km_backend_reveal(struct km_backend *backend, const Kml__Object *object,
                                         struct km_secret *ret, struct km_error *error)
{
    const Kmh__Request request = km_backend_request(KMH__REQUEST__OP__REVEAL, object, NULL, NULL);
    KM_CLEANUP(wipe_and_free) ProtobufCBinaryData value = {0, NULL};

    KM_TRY(km_backend_call(backend, &request, NULL, &value, error));
    return km_secret_new_from(ret, value.data, value.len) == KM_OK ? KM_BE_OK : KM_BE_NO_MEMORY;
}

void km_backend_evict(struct km_backend *backend, const Kml__Object *object)
{
    const Kmh__Request request = km_backend_request(KMH__REQUEST__OP__FORGET, object, NULL, NULL);

    km_backend_call(backend, &request, NULL, NULL, &(struct km_error){0});
}

enum km_backend_result km_backend_mac(struct km_backend *backend, const char *purpose,
                                      uint32_t generation, const uint8_t *data, size_t len,
                                      uint8_t ret[KM_BACKEND_MAC_LEN])
{
    Kmh__Request request = km_backend_request(KMH__REQUEST__OP__MAC, NULL, NULL, NULL);
    KM_CLEANUP(wipe_and_free) ProtobufCBinaryData mac = {0, NULL};

    request.purpose = (char *)purpose;
    request.number = generation;
    request.data = km_bytes(data, len);
    KM_TRY(km_backend_call(backend, &request, NULL, &mac, &(struct km_error){0}));
    if (mac.len != KM_BACKEND_MAC_LEN)
        return KM_BE_UNAVAILABLE;

    memcpy(ret, mac.data, mac.len);
    return KM_BE_OK;
}

enum km_backend_result km_backend_probe(struct km_backend *backend)
{
    const Kmh__Request request = km_backend_request(KMH__REQUEST__OP__STATUS, NULL, NULL, NULL);

    return km_backend_call(backend, &request, NULL, NULL, &(struct km_error){0});
}

enum km_err km_backend_verify_mac(struct km_backend *backend, uint32_t *generation,
                                  const uint8_t *data, size_t len, const uint8_t mac[32])
{
    const uint32_t newest = *generation;
    uint8_t expected[32];

    for (uint32_t age = 0; age <= newest; age++) {
        *generation = newest - age;

        enum km_backend_result result =
            km_backend_mac(backend, "session", *generation, data, len, expected);

        if (result == KM_BE_BAD_RECORD)
            break;
        if (result != KM_BE_OK)
            return KM_ERR_CLOSED;
        if (CRYPTO_memcmp(expected, mac, sizeof(expected)) == 0)
            return KM_OK;
    }

    return KM_ERR_DENIED;
}

/* OpenSSL has optimized code for P-256 and Ed25519. Other curves are slower than RSA-2048. */
enum km_cost_class km_mech_cost_class(const struct km_mech *mech, const Kml__Metadata *metadata,
                                      const Kmw__CryptoRequest *use)
{
    bool is_private = use->operation != KMW__CRYPTO_REQUEST__OPERATION__VERIFY &&
                      use->operation != KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    const struct km_param_set *param_set =
        km_key_type_is_asymmetric(mech->key_type) ? km_metadata_param_set(metadata) : NULL;
    size_t len = use->data.len + use->mechanism->aad.len + use->mechanism->label.len;

    if (len > (km_mech_is_slow_cipher(mech) ? LOW_COST_SLOW_CIPHER_MAX : LOW_COST_DATA_MAX))
        return KM_COST_HIGH;
    if (mech->key_type == CKK_RSA) {
        const Kml__Attr *modulus = km_metadata_find(metadata, CKA_MODULUS);

        if (!modulus ||
            modulus->value.len > (is_private ? MEDIUM_COST_MODULUS_MAX : LOW_COST_MODULUS_MAX))
            return KM_COST_HIGH;
        return is_private ? KM_COST_MEDIUM : KM_COST_LOW;
    }

    if (param_set && strcmp(param_set->name, "prime256v1") != 0 &&
        strcmp(param_set->name, "ED25519") != 0)
        return KM_COST_HIGH;
    return KM_COST_LOW;
}
