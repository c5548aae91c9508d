/* SPDX-License-Identifier: Apache-2.0
 *
 * A key's record with any one byte changed is refused, and the server goes on. It speaks the module's protocol itself,
 * since the module would not send such a thing: makes a session key, whose record the client holds, and signs with it
 * and with every damaged copy of it. tamper LABEL PIN     with KEYMOOT_CONF; prints how many bytes were tried
 */
#include "../../common/client.h"
#include "../../common/cryptoki.h"
#include "../../common/log.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static struct km_client *client;
static ProtobufCBinaryData token, ticket;

static void need(bool is_good, const char *what)
{
    if (is_good)
        return;
    fprintf(stderr, "tamper: %s\n", what);
    exit(1);
}

/* The answer, or NULL if no server gave one in time. */
static Kmw__Reply *ask(Kmw__Request *request)
{
    Kmw__Reply *reply = NULL;
    request->token = token;
    request->ticket = ticket;
    return km_client_call(client, request, true /* retryable */, &reply) == KM_OK ? reply : NULL;
}

static void find_token(const char *label)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__TokenList list = KMW__TOKEN_LIST__INIT;
    request.op_case = KMW__REQUEST__OP_TOKEN_LIST;
    request.token_list = &list;
    Kmw__Reply *reply = ask(&request);
    need(reply && reply->rv == CKR_OK, "no list of tokens");
    for (size_t i = 0; i < reply->token_list->n_tokens; i++)
        if (strcmp(reply->token_list->tokens[i]->label, label) == 0)
            token = reply->token_list->tokens[i]->id; /* `reply` stays */
    need(token.len > 0, "no such token");
}

static void log_in(char *pin)
{
    static uint8_t attempt[16] = "tamper";
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Login login = KMW__LOGIN__INIT;
    login.user_type = CKU_USER;
    login.pin = (ProtobufCBinaryData){strlen(pin), (uint8_t *)pin};
    login.attempt = (ProtobufCBinaryData){sizeof(attempt), attempt};
    request.op_case = KMW__REQUEST__OP_LOGIN;
    request.login = &login;
    Kmw__Reply *reply = ask(&request);
    need(reply && reply->rv == CKR_OK, "no login");
    ticket = reply->login->ticket;
}

static const ProtobufCBinaryData *make_key(void)
{
    static uint8_t p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07}, yes[] = {1}, no[] = {0};
    Kmw__Attr params = KMW__ATTR__INIT, sign = KMW__ATTR__INIT, session = KMW__ATTR__INIT,
              *public[] = {&params, &session}, *private[] = {&sign, &session};
    Kmw__Template public_template = KMW__TEMPLATE__INIT, private_template = KMW__TEMPLATE__INIT;
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__KeyPairGenerate generate = KMW__KEY_PAIR_GENERATE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    params.type = CKA_EC_PARAMS;
    params.value = (ProtobufCBinaryData){sizeof(p256), p256};
    sign.type = CKA_SIGN;
    sign.value = (ProtobufCBinaryData){1, yes};
    session.type = CKA_TOKEN;
    session.value = (ProtobufCBinaryData){1, no};
    public_template.attrs = public;
    private_template.attrs = private;
    public_template.n_attrs = private_template.n_attrs = 2;
    mechanism.type = CKM_EC_KEY_PAIR_GEN;
    generate.mechanism = &mechanism;
    generate.public_template = &public_template;
    generate.private_template = &private_template;
    request.op_case = KMW__REQUEST__OP_KEY_PAIR_GENERATE;
    request.key_pair_generate = &generate;
    Kmw__Reply *reply = ask(&request);
    need(reply != NULL, "no server made a key");
    need(reply->rv == CKR_OK && reply->objects->n_objects == 2, reply->reason);
    need(reply->objects->objects[1]->needs_hsm, "the key is not an HSM's");
    return &reply->objects->objects[1]->sealed;
}

static bool signs_with(const ProtobufCBinaryData *sealed)
{
    static uint8_t digest[32] = {1};
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__Mechanism mechanism = KMW__MECHANISM__INIT;
    Kmw__Use use = KMW__USE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    key.sealed = *sealed;
    mechanism.type = CKM_ECDSA;
    use.operation = KMW__USE__OPERATION__SIGN;
    use.key = &key;
    use.mechanism = &mechanism;
    use.data = (ProtobufCBinaryData){sizeof(digest), digest};
    request.needs_hsm = true;
    request.op_case = KMW__REQUEST__OP_USE;
    request.use = &use;
    Kmw__Reply *reply = ask(&request);
    bool is_signed = reply && reply->rv == CKR_OK;
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
    return is_signed;
}

/* A damaged key set number makes the client try other servers until its timeout expires. */
enum { SHORT_TIMEOUT_MS = 500, LONG_TIMEOUT_MS = 60000 };

static void reconnect(unsigned timeout_ms)
{
    struct km_client_conf conf;
    char message[512];

    need(km_client_conf_read(getenv("KEYMOOT_CONF"), &conf, message, sizeof(message)) == KM_OK, message);
    conf.deadline_ms = timeout_ms;

    km_client_free(client);
    need(km_client_new(&conf, &client, message, sizeof(message)) == KM_OK, message);
}

int main(int argc, char **argv)
{
    char message[512];
    need(argc == 3 && getenv("KEYMOOT_CONF"), "usage: KEYMOOT_CONF=FILE tamper LABEL PIN");
    /* hundreds of refusals are what is wanted */
    need(km_log_open("tamper", "none", KM_LOG_ERROR) == KM_OK, "out of memory");
    reconnect(LONG_TIMEOUT_MS);
    find_token(argv[1]);
    log_in(argv[2]);
    const ProtobufCBinaryData *sealed = make_key();
    need(signs_with(sealed), "the untouched key does not sign");

    reconnect(SHORT_TIMEOUT_MS);
    for (size_t i = 0; i < sealed->len; i++) {
        sealed->data[i] ^= (uint8_t)(1u << i % 8);
        snprintf(message, sizeof(message), "byte %zu of %zu can be changed and the key still signs", i, sealed->len);
        need(!signs_with(sealed), message);
        sealed->data[i] ^= (uint8_t)(1u << i % 8);
    }

    reconnect(LONG_TIMEOUT_MS);
    need(signs_with(sealed), "the untouched key no longer signs");
    printf("%zu bytes\n", sealed->len);
    km_client_free(client);
    return 0;
}
