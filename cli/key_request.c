/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the requests about one key or secret, and checks their replies. No state; any thread.
 */
#include "cli/key_request.h"

#include "common/pkcs11/cryptoki.h"

#define GCM_TAG_BITS 128

/* Frees `reply`. */
static enum cli_exit reject_reply(Kmw__Reply *reply, struct km_error *error)
{
    kmw__reply__free_unpacked(reply, NULL);
    km_error_set(error, "the server's reply is malformed; check its version");
    return CLI_FAILED;
}

Kmw__Key key_reference(ProtobufCBinaryData id, uint32_t version)
{
    Kmw__Key key = KMW__KEY__INIT;

    key.id = id;
    key.version = version;
    return key;
}

enum cli_exit key_request_show(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                               struct km_error *error)
{
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    body.key = &key;
    request.op_case = KMW__REQUEST__OP_KEY_SHOW;
    request.key_show = &body;

    enum cli_exit code = login_try_call(login, &request, false /* is_change */, &reply, error);
    if (code != CLI_OK)
        return code;

    if (reply->result_case != KMW__REPLY__RESULT_KEY_SHOW || !reply->key_show->key ||
        reply->key_show->n_versions == 0)
        return reject_reply(reply, error);

    *ret = reply;
    return CLI_OK;
}

const Kmw__KeyInfo *key_find_version(const Kmw__KeyShowReply *show, uint32_t number)
{
    for (size_t i = 0; i < show->n_versions; i++)
        if (show->versions[i]->key_version == number &&
            show->versions[i]->state != KMW__KEY_STATE__KEY_DESTROYED)
            return show->versions[i];

    return NULL;
}

enum cli_exit key_request_destroy(struct login *login, Kmw__Key key, bool cancels,
                                  uint64_t *ret_erase_ms, struct km_error *error)
{
    Kmw__KeyDestroy body = KMW__KEY_DESTROY__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    body.key = &key;
    body.cancels = cancels;
    request.op_case = KMW__REQUEST__OP_KEY_DESTROY;
    request.key_destroy = &body;

    enum cli_exit code = login_try_call(login, &request, true /* is_change */, &reply, error);
    if (code != CLI_OK)
        return code;

    *ret_erase_ms = 0;
    if (reply->result_case == KMW__REPLY__RESULT_KEY_LIST)
        for (size_t i = 0; i < reply->key_list->n_keys; i++)
            if (reply->key_list->keys[i]->erase_ms > *ret_erase_ms)
                *ret_erase_ms = reply->key_list->keys[i]->erase_ms;

    kmw__reply__free_unpacked(reply, NULL);
    return CLI_OK;
}

enum cli_exit key_request_get(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                              struct km_error *error)
{
    Kmw__ObjectGet body = KMW__OBJECT_GET__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    body.key = &key;
    request.op_case = KMW__REQUEST__OP_OBJECT_GET;
    request.object_get = &body;

    enum cli_exit code = login_try_call(login, &request, false /* is_change */, &reply, error);
    if (code != CLI_OK)
        return code;
    if (reply->result_case != KMW__REPLY__RESULT_OBJECTS || reply->objects->n_objects != 1)
        return reject_reply(reply, error);

    *ret = reply;
    return CLI_OK;
}

static enum cli_exit request_use(struct login *login, Kmw__CryptoRequest *body, bool needs_hsm,
                                 Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Reply *reply = NULL;

    request.op_case = KMW__REQUEST__OP_USE;
    request.use = body;
    request.needs_hsm = needs_hsm;

    enum cli_exit code = login_try_call(login, &request, false /* is_change */, &reply, error);
    if (code != CLI_OK)
        return code;
    if (reply->result_case != KMW__REPLY__RESULT_USE)
        return reject_reply(reply, error);

    *ret = reply;
    return CLI_OK;
}

enum cli_exit key_request_sign(struct login *login, const Kmw__Object *key, uint64_t mechanism,
                               ProtobufCBinaryData data, Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Key reference = key_reference(key->id, 0 /* version */);
    Kmw__Mechanism parameter = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest body = KMW__CRYPTO_REQUEST__INIT;

    parameter.type = mechanism;
    body.operation = KMW__CRYPTO_REQUEST__OPERATION__SIGN;
    body.key = &reference;
    body.mechanism = &parameter;
    body.data = data;

    return request_use(login, &body, key->needs_hsm, ret, error);
}

enum cli_exit key_request_gcm(struct login *login, struct key_gcm gcm, Kmw__Reply **ret,
                              struct km_error *error)
{
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest body = KMW__CRYPTO_REQUEST__INIT;

    mechanism.type = CKM_AES_GCM;
    mechanism.iv = gcm.iv;
    mechanism.generate_iv = gcm.operation == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT;
    mechanism.aad = gcm.aad;
    mechanism.tag_bits = GCM_TAG_BITS;

    body.operation = gcm.operation;
    body.key = &gcm.key;
    body.mechanism = &mechanism;
    body.data = gcm.data;

    return request_use(login, &body, gcm.needs_hsm, ret, error);
}
