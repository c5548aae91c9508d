/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the requests about one key or secret, and checks their replies. No state; any thread.
 */
#include "libclient/key_request.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"
#include "common/wire/message.h"

Kmw__Key key_reference(ProtobufCBinaryData id, uint32_t version)
{
    Kmw__Key key = KMW__KEY__INIT;

    key.id = id;
    key.version = version;
    return key;
}

bool key_show_is_complete(const Kmw__KeyShowReply *show)
{
    return show && show->key && show->n_versions > 0;
}

enum km_err key_request_show_as(struct login *login, Kmw__KeyShow body, bool is_confirmed,
                                Kmw__Reply **ret, struct km_error *error)
{
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    request.min_index = is_confirmed ? UINT64_MAX : 0;

    KM_TRY(login_try_call(login, &request, false /* is_change */, &reply, error));

    if (!key_show_is_complete(reply->key_show))
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    *ret = KM_TAKE(reply);
    return KM_OK;
}

enum km_err key_request_show(struct login *login, Kmw__Key key, Kmw__Reply **ret,
                             struct km_error *error)
{
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;

    body.key = &key;
    return key_request_show_as(login, body, false /* is_confirmed */, ret, error);
}

Kmw__KeyShow key_show_for_signing(Kmw__Key *key)
{
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;

    body.key = key;
    body.with_objects = true;
    return body;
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

    request.needs_hsm = needs_hsm;
    return login_try_call(login, &request, false /* is_change */, ret, error);
}

enum km_err key_request_gcm(struct login *login, struct wrapping_key *wrapping,
                            const ProtobufCBinaryData *iv, ProtobufCBinaryData data,
                            Kmw__Reply **ret, struct km_error *error)
{
    struct key_use use;

    key_use_init_gcm(&use, login, wrapping, iv, data);
    KM_TRY(key_use_finish(&use, ret, error));

    wrapping->key.version = use.key.version;
    return KM_OK;
}

enum km_err key_request_wrap(struct login *login, struct wrapping_key *wrapping,
                             const struct km_secret *data_key, struct wrapped_key *ret,
                             struct km_error *error)
{
    struct key_use use;

    key_use_init_gcm(&use, login, wrapping, NULL /* iv */, km_bytes(data_key->data, data_key->len));
    KM_TRY(key_use_finish_wrap(&use, ret, error));

    wrapping->key.version = use.key.version;
    return KM_OK;
}

enum km_err key_request_unwrap(struct login *login, const struct wrapping_key *wrapping,
                               const struct wrapped_key *wrapped, struct km_secret *data_key,
                               struct km_error *error)
{
    struct key_use use;

    KM_TRY(key_use_init_unwrap(&use, login, wrapping, wrapped, error));

    return key_use_finish_unwrap(&use, data_key, error);
}
