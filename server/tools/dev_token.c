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

#include <stdlib.h>
#include <string.h>
#include <time.h>

#define ATTEMPTS_MAX 100
#define RETRY_DELAY_NS (20 * 1000 * 1000)

struct local_client {
    struct km_service *service;
    struct km_identity identity;
    uint64_t session;
    uint64_t number; /* of the last change */
    uint8_t token[16];
    struct km_error *error;
};

/* Sends `request`, and retries while the server is not ready. Returns NULL and sets the error if
 * the request fails. */
static Kmw__Reply *call(struct local_client *client, const Kmw__Request *request, bool is_change)
{
    Kmw__Request sent = *request;
    Kmw__Change change = KMW__CHANGE__INIT;

    sent.version = KM_WIRE_VERSION;
    sent.program = (char *)"keymootd --dev";
    if (is_change) {
        change.session = client->session;
        change.number = ++client->number;
        change.acked = change.number - 1;
        sent.change = &change;
    }

    size_t len = kmw__request__get_packed_size(&sent);
    size_t reply_len;
    uint8_t *packed = malloc(len);
    uint8_t *reply_packed;
    Kmw__Reply *reply = NULL;

    if (!packed)
        return NULL;

    kmw__request__pack(&sent, packed);
    for (unsigned i = 0; i < ATTEMPTS_MAX; i++) {
        km_service_call(client->service, &client->identity, packed, len, &reply_packed, &reply_len);
        reply = reply_packed ? kmw__reply__unpack(NULL, reply_len, reply_packed) : NULL;
        free(reply_packed);
        if (!reply || reply->verdict == KMW__REPLY__VERDICT__ANSWER)
            break;

        km_error_set(client->error, "%s", reply->reason);
        kmw__reply__free_unpacked(reply, NULL);
        reply = NULL;
        nanosleep(&(struct timespec){.tv_nsec = RETRY_DELAY_NS}, NULL);
    }

    km_wipe(packed, len);
    free(packed);
    if (reply && reply->rv == CKR_OK)
        return reply;
    if (reply) {
        km_error_set(client->error, "%s", reply->reason);
        kmw__reply__free_unpacked(reply, NULL);
    }

    return NULL;
}

static bool register_client(struct local_client *client)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__ClientRegister body = KMW__CLIENT_REGISTER__INIT;

    request.op_case = KMW__REQUEST__OP_CLIENT_REGISTER;
    request.client_register = &body;

    Kmw__Reply *reply = call(client, &request, false /* is_change */);
    if (!reply)
        return false;

    client->session = reply->client_register->session;
    kmw__reply__free_unpacked(reply, NULL);
    return true;
}

static bool init_token(struct local_client *client, const char *so_pin)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    Kmw__TokenInit body = KMW__TOKEN_INIT__INIT;

    request.op_case = KMW__REQUEST__OP_TOKEN_LIST;
    request.token_list = &list;

    Kmw__Reply *reply = call(client, &request, false /* is_change */);
    if (!reply)
        return false;

    body.slot = reply->token_list->free_slot;
    kmw__reply__free_unpacked(reply, NULL);
    body.so_pin = km_text_bytes(so_pin);
    body.label = (char *)"dev";
    request.op_case = KMW__REQUEST__OP_TOKEN_INIT;
    request.token_init = &body;
    reply = call(client, &request, true /* is_change */);
    if (!reply)
        return false;

    memcpy(client->token, reply->token_init->token->id.data, sizeof(client->token));
    kmw__reply__free_unpacked(reply, NULL);
    return true;
}

static bool init_pin(struct local_client *client, const char *so_pin, const char *pin)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Login login = KMW__LOGIN__INIT;
    Kmw__PinInit body = KMW__PIN_INIT__INIT;

    request.token = km_bytes(client->token, sizeof(client->token));
    login.user_type = CKU_SO;
    login.pin = km_text_bytes(so_pin);
    request.op_case = KMW__REQUEST__OP_LOGIN;
    request.login = &login;

    Kmw__Reply *logged_in = call(client, &request, false /* is_change */);
    if (!logged_in)
        return false;

    request.ticket = logged_in->login->ticket;
    body.pin = km_text_bytes(pin);
    request.op_case = KMW__REQUEST__OP_PIN_INIT;
    request.pin_init = &body;

    Kmw__Reply *reply = call(client, &request, true /* is_change */);
    bool is_ok = reply != NULL;

    kmw__reply__free_unpacked(reply, NULL);
    kmw__reply__free_unpacked(logged_in, NULL);
    return is_ok;
}

enum km_err km_dev_create_token(struct km_service *service, const char *so_pin, const char *pin,
                                struct km_error *error)
{
    struct local_client client = {.service = service, .error = error};

    km_error_set(error, "no answer from the server");
    KM_TRY(km_identity_parse("spiffe://" KM_DEV_CLUSTER "/client/app", &client.identity));

    return register_client(&client) && init_token(&client, so_pin) && init_pin(&client, so_pin, pin)
               ? KM_OK
               : KM_ERR_DENIED;
}
