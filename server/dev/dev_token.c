/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates the token of `keymootd --dev` as an ordinary client: register, initialize the token, log
 * in as SO, set the user PIN. Runs on a libuv worker thread. It shares no memory with the server,
 * which frees itself after a fatal error without waiting for this thread.
 */
#include "server/dev/dev.h"

#include "common/client/client.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/try.h"
#include "common/wire/message.h"

KM_DEFINE_CLEANUP(client_freep, struct km_client, km_client_free)

struct local_client {
    struct km_client *connection;
    uint64_t session;
    uint64_t number;            /* of the last change */
    ProtobufCBinaryData token;  /* borrowed */
    ProtobufCBinaryData ticket; /* borrowed */
    struct km_error *error;
};

/* Sends the operation `op`, and retries while the server is not ready. Returns NULL and sets the
 * error if the request fails. */
static Kmw__Reply *call(struct local_client *client, ProtobufCMessage *op, bool is_change)
{
    Kmw__Request sent = km_request_of(op);
    Kmw__Change change = KMW__CHANGE__INIT;
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    sent.token = client->token;
    sent.ticket = client->ticket;
    if (is_change) {
        change.session = client->session;
        change.number = ++client->number;
        change.acked = change.number - 1;
        sent.change = &change;
    }

    km_error_set(client->error, "no answer from the server");
    if (km_client_try_call(client->connection, &sent, true /* is_retryable */, &reply,
                           client->error) != KM_OK)
        return NULL;
    if (reply->rv == CKR_OK)
        return KM_TAKE(reply);

    km_error_set(client->error, "%s", reply->reason);
    return NULL;
}

static bool create_token(struct local_client *client, const char *so_pin, const char *pin)
{
    Kmw__ClientRegister registration = KMW__CLIENT_REGISTER__INIT;
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__TokenInit token_init = KMW__TOKEN_INIT__INIT;
    Kmw__Login login = KMW__LOGIN__INIT;
    Kmw__PinInit pin_init = KMW__PIN_INIT__INIT;

    KM_CLEANUP(km_message_freep)
    Kmw__Reply *registered = call(client, &registration.base, false /* is_change */);
    if (!registered)
        return false;

    client->session = registered->client_register->session;
    KM_CLEANUP(km_message_freep)
    Kmw__Reply *listed = call(client, &list.base, false /* is_change */);
    if (!listed)
        return false;

    token_init.slot = listed->token_list->free_slot;
    token_init.so_pin = km_text_bytes(so_pin);
    token_init.label = (char *)"dev";
    KM_CLEANUP(km_message_freep)
    Kmw__Reply *created = call(client, &token_init.base, true /* is_change */);
    if (!created)
        return false;

    client->token = created->token_init->token->id;
    login.user_type = CKU_SO;
    login.pin = km_text_bytes(so_pin);
    KM_CLEANUP(km_message_freep)
    Kmw__Reply *logged_in = call(client, &login.base, false /* is_change */);
    if (!logged_in)
        return false;

    client->ticket = logged_in->login->ticket;
    pin_init.pin = km_text_bytes(pin);
    KM_CLEANUP(km_message_freep)
    Kmw__Reply *done = call(client, &pin_init.base, true /* is_change */);
    return done != NULL;
}

enum km_err km_dev_create_token(const char *config, const char *so_pin, const char *pin,
                                struct km_error *error)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    KM_CLEANUP(client_freep) struct km_client *connection = NULL;

    KM_TRY(km_client_conf_read(config, &conf, error));
    KM_TRY(km_client_new(&conf, NULL /* previous */, &connection, error));

    struct local_client client = {.connection = connection, .error = error};
    return create_token(&client, so_pin, pin) ? KM_OK : KM_ERR_DENIED;
}
