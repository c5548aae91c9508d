/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates the token of `keymootd --dev` with the requests that a client would send: register,
 * initialize the token, log in as SO, set the user PIN. Runs on a libuv worker thread.
 */
#include "server/tools/dev.h"

#include "common/client/client.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/service/service.h"

#include <time.h>

#define ATTEMPTS_MAX 100
#define RETRY_DELAY_NS (20 * 1000 * 1000)

struct local_client {
    struct km_service *service;
    struct km_identity identity;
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

    sent.token = client->token;
    sent.ticket = client->ticket;
    sent.program = (char *)"keymootd --dev";
    if (is_change) {
        change.session = client->session;
        change.number = ++client->number;
        change.acked = change.number - 1;
        sent.change = &change;
    }

    for (unsigned i = 0; i < ATTEMPTS_MAX; i++) {
        KM_CLEANUP(km_message_freep)
        Kmw__Reply *reply = km_service_call_as(client->service, &client->identity, &sent);
        if (!reply) {
            km_error_set(client->error, "no answer from the server");
            return NULL;
        }

        bool is_answer = reply->verdict == KMW__REPLY__VERDICT__ANSWER;
        if (is_answer && reply->rv == CKR_OK)
            return KM_TAKE(reply);

        km_error_set(client->error, "%s", reply->reason);
        if (is_answer)
            return NULL;

        nanosleep(&(struct timespec){.tv_nsec = RETRY_DELAY_NS}, NULL);
    }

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

enum km_err km_dev_create_token(struct km_service *service, const char *so_pin, const char *pin,
                                struct km_error *error)
{
    struct local_client client = {.service = service, .error = error};

    if (km_identity_parse("spiffe://" KM_DEV_CLUSTER "/client/app", &client.identity) != KM_OK)
        return km_fail(error, KM_ERR_DENIED, "the client's identity is invalid");

    return create_token(&client, so_pin, pin) ? KM_OK : KM_ERR_DENIED;
}
