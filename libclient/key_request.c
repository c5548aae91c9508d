/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the requests about one key or secret, and checks their replies. No state; any thread.
 */
#include "libclient/key_request.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <sodium.h>
#include <string.h>

#define GCM_IV_LEN 12

Kmw__Key key_reference(ProtobufCBinaryData id, uint32_t version)
{
    Kmw__Key key = KMW__KEY__INIT;

    key.id = id;
    key.version = version;
    return key;
}

static enum km_err show(struct login *login, Kmw__Key key, uint64_t min_index, Kmw__Reply **ret,
                        struct km_error *error)
{
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.key = &key;
    request.min_index = min_index;

    KM_TRY(login_try_call(login, &request, false /* is_change */, &reply, error));

    if (!reply->key_show->key || reply->key_show->n_versions == 0)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    *ret = KM_TAKE(reply);
    return KM_OK;
}

enum km_err key_request_show(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                             struct km_error *error)
{
    return show(login, key, 0 /* min_index */, ret, error);
}

enum km_err key_request_show_confirmed(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                                       struct km_error *error)
{
    return show(login, key, UINT64_MAX /* min_index: catch up with the leader */, ret, error);
}

const Kmw__KeyInfo *key_find_version(const Kmw__KeyShowReply *show, uint32_t number)
{
    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->key_version == number &&
            show->versions[i]->state != KMW__KEY_STATE__KEY_DESTROYED)
            return show->versions[i];

    return NULL;
}

enum km_err key_request_destroy(struct login *login, Kmw__Key key, bool cancels,
                                uint64_t *ret_erase_ms, struct km_error *error)
{
    Kmw__KeyDestroy body = KMW__KEY_DESTROY__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.key = &key;
    body.cancels = cancels;

    KM_TRY(login_try_call(login, &request, true /* is_change */, &reply, error));

    *ret_erase_ms = 0;
    if (reply->result_case == KMW__REPLY__RESULT_KEY_LIST)
        for (size_t i = 0; i < reply->key_list->n_keys; i++)
            if (reply->key_list->keys[i]->erase_ms > *ret_erase_ms)
                *ret_erase_ms = reply->key_list->keys[i]->erase_ms;

    return KM_OK;
}

enum km_err key_request_get(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                            struct km_error *error)
{
    Kmw__ObjectGet body = KMW__OBJECT_GET__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.key = &key;

    KM_TRY(login_try_call(login, &request, false /* is_change */, &reply, error));
    if (reply->objects->n_objects != 1)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    *ret = KM_TAKE(reply);
    return KM_OK;
}

enum km_err key_request_use(struct login *login, Kmw__CryptoRequest *body, bool needs_hsm,
                            Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Request request = km_request_of(&body->base);

    /* SLH-DSA takes seconds, so give one server all the time instead of retrying on another. */
    if (body->mechanism->type == CKM_SLH_DSA)
        request.timeout_ms = UINT32_MAX;

    request.needs_hsm = needs_hsm;
    return login_try_call(login, &request, false /* is_change */, ret, error);
}

enum km_err key_request_gcm(struct login *login, struct wrapping_key *wrapping,
                            const ProtobufCBinaryData *iv, ProtobufCBinaryData data,
                            Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest body = KMW__CRYPTO_REQUEST__INIT;
    uint8_t zeros[GCM_IV_LEN] = {0}; /* gives the length of the IV to generate */

    mechanism.type = CKM_AES_GCM;
    mechanism.iv = iv ? *iv : km_bytes(zeros, sizeof(zeros));
    mechanism.generate_iv = !iv;
    mechanism.aad = wrapping->aad;
    mechanism.tag_bits = 8 * WRAPPED_KEY_TAG_LEN;

    body.operation =
        iv ? KMW__CRYPTO_REQUEST__OPERATION__DECRYPT : KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    body.key = &wrapping->key;
    body.mechanism = &mechanism;
    body.data = data;
    body.rewrap = wrapping->rewrap;

    KM_TRY(key_request_use(login, &body, wrapping->needs_hsm, ret, error));
    if (wrapping->key.version == 0)
        wrapping->key.version = (*ret)->use->key_version;
    return KM_OK;
}

enum km_err key_request_wrap(struct login *login, struct wrapping_key *wrapping,
                             const struct km_secret *data_key, struct wrapped_key *ret,
                             struct km_error *error)
{
    ProtobufCBinaryData data = km_bytes(data_key->data, data_key->len);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_request_gcm(login, wrapping, NULL /* iv */, data, &reply, error));

    ProtobufCBinaryData result = reply->use->data;
    size_t iv_len = result.len - sizeof(ret->ciphertext);
    if ((iv_len != GCM_IV_LEN && iv_len != sizeof(ret->iv)) ||
        reply->use->key_version != wrapping->key.version)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    *ret = (struct wrapped_key){.iv_len = (uint8_t)iv_len};
    memcpy(ret->iv, result.data, iv_len);
    memcpy(ret->ciphertext, result.data + iv_len, sizeof(ret->ciphertext));
    return KM_OK;
}

enum km_err key_request_unwrap(struct login *login, struct wrapping_key *wrapping,
                               const struct wrapped_key *wrapped, struct km_secret *data_key,
                               struct km_error *error)
{
    ProtobufCBinaryData iv = km_bytes(wrapped->iv, wrapped->iv_len);
    ProtobufCBinaryData data = km_bytes(wrapped->ciphertext, sizeof(wrapped->ciphertext));
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    /* The tag does not cover the padding. */
    if ((iv.len != GCM_IV_LEN && iv.len != sizeof(wrapped->iv)) ||
        !sodium_is_zero(iv.data + iv.len, sizeof(wrapped->iv) - iv.len)) {
        km_fail_rv(error, CKR_ENCRYPTED_DATA_INVALID,
                   "the ciphertext is damaged, or is from another version of keymoot");
        return KM_ERR_CORRUPT;
    }

    KM_TRY(key_request_gcm(login, wrapping, &iv, data, &reply, error));

    ProtobufCBinaryData result = reply->use->data;
    bool is_valid = result.len == data_key->len && reply->use->key_version == wrapping->key.version;
    if (is_valid)
        memcpy(data_key->data, result.data, result.len);
    km_wipe(result.data, result.len);
    if (!is_valid)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    return KM_OK;
}
