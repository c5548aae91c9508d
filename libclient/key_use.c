/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the requests that use a key, and checks their replies. No state; any thread.
 */
#include "libclient/key_use.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <assert.h>
#include <sodium.h>
#include <string.h>

#define GCM_IV_LEN 12

/* --- preparing --- */

void key_use_init(struct key_use *use, struct login *login, Kmw__Key key, bool needs_hsm)
{
    *use = (struct key_use){
        .login = login,
        .body = KMW__CRYPTO_REQUEST__INIT,
        .key = key,
        .mechanism = KMW__MECHANISM__INIT,
    };

    use->body.key = &use->key;
    use->body.mechanism = &use->mechanism;
    use->request = km_request_of(&use->body.base);
    use->request.needs_hsm = needs_hsm;
}

void key_use_init_gcm(struct key_use *use, struct login *login, const struct wrapping_key *wrapping,
                      const ProtobufCBinaryData *iv, ProtobufCBinaryData data)
{
    static const uint8_t zeros[GCM_IV_LEN]; /* gives the length of the IV to generate */

    key_use_init(use, login, wrapping->key, wrapping->needs_hsm);

    use->mechanism.type = CKM_AES_GCM;
    use->mechanism.iv = iv ? *iv : km_bytes(zeros, sizeof(zeros));
    use->mechanism.generate_iv = !iv;
    use->mechanism.aad = wrapping->aad;
    use->mechanism.tag_bits = 8 * WRAPPED_KEY_TAG_LEN;

    use->body.operation =
        iv ? KMW__CRYPTO_REQUEST__OPERATION__DECRYPT : KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    use->body.data = data;
    use->body.rewrap = wrapping->rewrap;
}

enum km_err key_use_init_unwrap(struct key_use *use, struct login *login,
                                const struct wrapping_key *wrapping,
                                const struct wrapped_key *wrapped, struct km_error *error)
{
    ProtobufCBinaryData iv = km_bytes(wrapped->iv, wrapped->iv_len);
    ProtobufCBinaryData data = km_bytes(wrapped->ciphertext, sizeof(wrapped->ciphertext));

    /* The tag does not cover the padding. */
    if ((iv.len != GCM_IV_LEN && iv.len != sizeof(wrapped->iv)) ||
        !sodium_is_zero(iv.data + iv.len, sizeof(wrapped->iv) - iv.len)) {
        km_fail_rv(error, CKR_ENCRYPTED_DATA_INVALID,
                   "the ciphertext is damaged, or is from another version of keymoot");
        return KM_ERR_CORRUPT;
    }

    key_use_init_gcm(use, login, wrapping, &iv, data);
    return KM_OK;
}

/* --- sending and finishing --- */

void key_use_send_all(struct key_use *const *uses, size_t n)
{
    Kmw__Request *requests[KM_LONG_BATCH_MAX];
    Kmw__Reply *replies[KM_LONG_BATCH_MAX] = {};

    assert(n <= KM_LONG_BATCH_MAX);
    if (n < 2)
        return;

    for (size_t i = 0; i < n; i++)
        requests[i] = &uses[i]->request;

    login_send_batch(uses[0]->login, requests, n, replies);

    for (size_t i = 0; i < n; i++)
        uses[i]->reply = replies[i];
}

void key_use_abandon(struct key_use *use)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = KM_TAKE(use->reply);

    if (reply && reply->result_case == KMW__REPLY__RESULT_USE)
        km_wipe(reply->use->data.data, reply->use->data.len);
}

enum km_err key_use_finish(struct key_use *use, Kmw__Reply **ret, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    error->rv = CKR_OK;

    enum km_err err =
        use->reply
            ? cluster_accept_reply(&use->request, KM_TAKE(use->reply), &reply, error)
            : login_try_call(use->login, &use->request, false /* is_change */, &reply, error);

    /* A server of an earlier release cannot compare the version. */
    use->is_outdated = err ? use->body.token_version != 0 && error->rv == CKR_FUNCTION_NOT_SUPPORTED
                           : reply->use->is_outdated;
    if (err)
        return err;
    if (use->is_outdated)
        return km_fail(error, KM_ERR_PROTO, "the token has changed since the key was found");

    if (use->key.version == 0)
        use->key.version = reply->use->key_version;
    *ret = KM_TAKE(reply);
    return KM_OK;
}

enum km_err key_use_finish_wrap(struct key_use *use, struct wrapped_key *ret,
                                struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_use_finish(use, &reply, error));

    ProtobufCBinaryData result = reply->use->data;
    size_t iv_len = result.len - sizeof(ret->ciphertext);
    if ((iv_len != GCM_IV_LEN && iv_len != sizeof(ret->iv)) ||
        reply->use->key_version != use->key.version)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    *ret = (struct wrapped_key){.iv_len = (uint8_t)iv_len};
    memcpy(ret->iv, result.data, iv_len);
    memcpy(ret->ciphertext, result.data + iv_len, sizeof(ret->ciphertext));
    return KM_OK;
}

enum km_err key_use_finish_unwrap(struct key_use *use, struct km_secret *data_key,
                                  struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    KM_TRY(key_use_finish(use, &reply, error));

    ProtobufCBinaryData result = reply->use->data;
    bool is_valid = result.len == data_key->len && reply->use->key_version == use->key.version;
    if (is_valid)
        memcpy(data_key->data, result.data, result.len);
    km_wipe(result.data, result.len);
    if (!is_valid)
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    return KM_OK;
}
