/* SPDX-License-Identifier: Apache-2.0
 *
 * Kubernetes' KMS calls. The API server stores a key id with each ciphertext, and replaces its seed
 * when Status reports another id. docs/formats/ciphertexts.md has the formats. No
 * state, so the agents of all API servers agree; any thread.
 */
#include "agent/kms/kms.h"

#include "agent/core/cipher.h"
#include "agent/kms/kms.pb-c.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/hex.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "libclient/key_name.h"
#include "libclient/key_request.h"

#include <byteswap.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define FORMAT AGENT_FORMAT_KUBERNETES
#define PLAINTEXT_MAX 512 /* a seed has 32 bytes, and Kubernetes accepts ciphertexts of 1024 */
#define SERIES_LEN ((size_t)16)
#define KEY_ID_SIZE 64

/* --- key ids --- */

/* A restore can make an earlier version current again, and Kubernetes forbids the return of an
 * earlier id. So the id includes the history, which a restore changes. */
static void encode_key_id(ProtobufCBinaryData series, uint32_t version, uint64_t history,
                          char ret[KEY_ID_SIZE])
{
    char hex[KM_HEX_SIZE(SERIES_LEN)];

    snprintf(ret, KEY_ID_SIZE, "%s:v%" PRIu32 ":%016" PRIx64,
             km_hex_encode(series.data, series.len, hex, sizeof(hex)), version, bswap_64(history));
}

static bool decode_key_id(const char *id, uint8_t ret_series[SERIES_LEN], uint32_t *ret_version)
{
    char *end = NULL;

    if (!km_hex_decode(id, ret_series, SERIES_LEN) || strncmp(id + 2 * SERIES_LEN, ":v", 2) != 0)
        return false;

    unsigned long long version = strtoull(id + 2 * SERIES_LEN + 2, &end, 10);
    if (version == 0 || version > UINT32_MAX || *end != ':')
        return false;

    *ret_version = (uint32_t)version;
    return true;
}

/* --- seeds --- */

/* The API server moves its data to the version that it is told. So keep to the newest one that is
 * backed up, or else the first. If that can no longer encrypt, go forward, because a key id must
 * never return. */
static uint32_t choose_version(const Kmw__KeyShowReply *show)
{
    const Kmw__KeyInfo *current = show->key;

    if (current->is_backed_up || show->mode == KMW__ROTATION_MODE__ROTATION_TRANSPARENT)
        return current->key_version;

    for (size_t i = show->n_versions; i-- > 0;) {
        const Kmw__KeyInfo *version = show->versions[i];
        bool may_have_been_used =
            i == 0 || version->is_backed_up || version->state == KMW__KEY_STATE__KEY_DESTROYED;

        if (version->key_version >= current->key_version || !may_have_been_used)
            continue;
        if (version->state == KMW__KEY_STATE__KEY_ACTIVE)
            return version->key_version;
        break;
    }

    return current->key_version;
}

static enum km_err encrypt_seed(const struct kms *kms, ProtobufCBinaryData seed,
                                ProtobufCBinaryData *ret, char ret_key_id[KEY_ID_SIZE],
                                struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *shown = NULL;
    Kmw__Object *key = NULL;

    if (seed.len > PLAINTEXT_MAX)
        return km_fail(error, KM_ERR_TOO_LARGE, "the plaintext exceeds %d bytes", PLAINTEXT_MAX);
    KM_TRY(key_resolve_object(kms->login, (struct key_selector){.label = kms->key},
                              &(uint64_t){CKO_SECRET_KEY}, 1, &reply, &key, error));
    KM_TRY(key_request_show(kms->login, key_reference(key->id, 0 /* version */), &shown, error));

    struct agent_cipher cipher = {.login = kms->login,
                                  .key = key,
                                  .format = FORMAT,
                                  .version = choose_version(shown->key_show)};
    enum km_err err = agent_encrypt(&cipher, seed, ret, error);
    if (err)
        return km_fail_amended(error, err, "cannot encrypt with key '%s': %s", kms->key,
                               error->cause);

    encode_key_id(key->series, cipher.version, reply->history, ret_key_id);
    return KM_OK;
}

/* The id selects the key, so old data stays readable after a rename or a change of --kms-key. */
static enum km_err decrypt_seed(const struct kms *kms, const char *key_id,
                                ProtobufCBinaryData ciphertext, ProtobufCBinaryData *ret,
                                struct km_error *error)
{
    uint8_t series[SERIES_LEN];
    const Kmw__Object key = {.id = {sizeof(series), series}, .series = {sizeof(series), series}};
    struct agent_cipher cipher = {.login = kms->login, .key = &key, .format = FORMAT};

    if (!decode_key_id(key_id, series, &cipher.version))
        return km_fail(error, KM_ERR_ARG,
                       "the key id is not from keymoot" KM_REMEDY
                       "give each KMS provider its own name");

    enum km_err err = agent_decrypt(&cipher, ciphertext, ret, error);
    if (err == KM_ERR_NOT_FOUND)
        km_error_set(error,
                     "it was destroyed or lost in a restore, or the policy hides it" KM_REMEDY
                     "see `keymoot key list`");
    if (err)
        return km_fail_amended(error, err,
                               "cannot decrypt with version %" PRIu32 " of key %.32s: %s",
                               cipher.version, key_id, error->cause);
    return KM_OK;
}

/* --- methods --- */

/* An API server decrypts only after a restart, when it is too late to find that it cannot. So
 * report health only after a round trip, which involves the policy, the key's state and the HSM. */
static enum km_err execute_status(void *kms, const void *message, struct grpc_call *call,
                                  struct km_error *error)
{
    Kms__StatusResponse response = KMS__STATUS_RESPONSE__INIT;
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData ciphertext = {0};
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData plaintext = {0};
    char key_id[KEY_ID_SIZE] = "";

    (void)message;
    KM_TRY(encrypt_seed(kms, km_bytes("", 0), &ciphertext, key_id, error));
    KM_TRY(decrypt_seed(kms, key_id, ciphertext, &plaintext, error));

    response.version = (char *)"v2";
    response.healthz = (char *)"ok";
    response.key_id = key_id;
    grpc_respond(call, &response.base);
    return KM_OK;
}

static enum km_err execute_encrypt(void *kms, const void *message, struct grpc_call *call,
                                   struct km_error *error)
{
    const Kms__EncryptRequest *request = message;
    Kms__EncryptResponse response = KMS__ENCRYPT_RESPONSE__INIT;
    char key_id[KEY_ID_SIZE] = "";

    KM_TRY(encrypt_seed(kms, request->plaintext, &response.ciphertext, key_id, error));

    response.key_id = key_id;
    grpc_respond(call, &response.base);
    agent_bytes_free(&response.ciphertext);
    return KM_OK;
}

static enum km_err execute_decrypt(void *kms, const void *message, struct grpc_call *call,
                                   struct km_error *error)
{
    const Kms__DecryptRequest *request = message;
    Kms__DecryptResponse response = KMS__DECRYPT_RESPONSE__INIT;

    KM_TRY(decrypt_seed(kms, request->key_id, request->ciphertext, &response.plaintext, error));

    grpc_respond(call, &response.base);
    agent_bytes_free(&response.plaintext);
    return KM_OK;
}

struct grpc_service kms_service(struct kms *kms)
{
    static const struct grpc_method methods[] = {
        {"/v2.KeyManagementService/Status", &kms__status_request__descriptor, execute_status},
        {"/v2.KeyManagementService/Encrypt", &kms__encrypt_request__descriptor, execute_encrypt},
        {"/v2.KeyManagementService/Decrypt", &kms__decrypt_request__descriptor, execute_decrypt},
        {0},
    };

    return (struct grpc_service){methods, kms};
}
