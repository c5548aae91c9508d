/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes a gateway's KMIP client the caller, so that all later stages authorize, limit and audit it
 * like any other identity. Only the login stays the gateway's. Until the table of identities has
 * confirmed the client for a token in which the peer may relay, every refusal is the peer's own.
 * So nobody else can raise an alert against a client. Runs on the call's thread.
 */
#include "server/service/governance/gateway.h"

#include "server/service/call/audit.h"
#include "server/service/call/caller.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/governance/alert_rules.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"

#include <stdio.h>
#include <string.h>

enum km_flow km_gateway_parse_client(struct km_call *call, const Kmw__KmipClient *client,
                                     struct km_identity *ret)
{
    char who[KM_WHO_MAX];

    if (!client || client->key.len != KM_TLS_KEY_LEN || strlen(client->serial) >= KM_SERIAL_MAX ||
        client->serial[strspn(client->serial, "0123456789abcdef")] != '\0')
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a KMIP client needs a key and a serial number");

    snprintf(who, sizeof(who), KM_KMIP_PREFIX "%s", client->name);
    if (km_identity_parse_who(call->service->conf.cluster, who, ret) != KM_OK)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the KMIP client's name is invalid");

    memcpy(ret->tls_key, client->key.data, KM_TLS_KEY_LEN);
    strcpy(ret->serial, client->serial);
    ret->is_enrolled = true; /* it is valid only if the table lists its key */
    return KM_FLOW_CONTINUE;
}

enum km_flow km_gateway_authorize(struct km_call *call, const struct km_token *token)
{
    const struct km_policy_request request = {
        .operation = KM_OPERATION_KMIP_RELAY, .identity = call->peer, .token = token};
    struct km_decision decision = km_policy_decide(call->policy, &request, km_call_time_ms(call));

    if (decision.rv == CKR_OK)
        return KM_FLOW_CONTINUE;

    call->identity = call->peer;
    return km_call_deny(call, &decision);
}

struct admission {
    struct km_identity *client;
    const char *token;
};

/* Completes the client if its key was admitted to the token, even if it has been revoked since. */
static bool read_admission(void *arg, ProtobufCBinaryData who, const void *record)
{
    const struct admission *admission = arg;
    struct km_identity *client = admission->client;
    const Kml__IdentityKey *key = km_identity_key(record, km_credential_of(client).key);

    (void)who;
    if (key && strcmp(key->token, admission->token) == 0) {
        snprintf(client->key_namespace, sizeof(client->key_namespace), "%s", key->key_namespace);
        client->not_after = (long long)key->not_after_s;
    }

    return true;
}

/* This is no denial by the policy, because a stranger could then get the gateway blocked. */
static enum km_flow refuse_stranger(struct km_call *call, const struct km_identity *claimed)
{
    const struct km_decision denial = {
        .rv = CKR_USER_TYPE_INVALID,
        .rule = "not-admitted",
        .reason = "this certificate is not admitted to the token" KM_REMEDY
                  "an officer admits it with `keymoot identity invite`",
    };
    char *address = km_call_alloc(call, KM_ADDRESS_TEXT_MAX, 1);

    KM_CHECK_MEMORY(call, address);
    km_address_format(claimed->address, address);
    km_call_audit_text(call, "claimed", claimed->who);
    km_call_audit_text(call, "claimed_serial", claimed->serial);
    km_call_audit_text(call, "claimed_address", address);
    return km_call_deny(call, &denial);
}

enum km_flow km_gateway_assume_client(struct km_call *call)
{
    const Kmw__KmipClient *in = call->in->kmip_client;
    struct km_store *store = call->service->store;
    struct km_identity *client = km_call_alloc(call, 1, sizeof(*client));
    struct km_token token;

    KM_CHECK_MEMORY(call, client);
    KM_STEP(km_gateway_parse_client(call, in, client));
    if (in->address.len != KM_ADDRESS_LEN || !(call->row->flags & KM_ROW_KMIP))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "this operation is not for a KMIP client, or its address is missing");
    memcpy(client->address, in->address.data, KM_ADDRESS_LEN);

    /* The lease covers admissions and policies that are read after it. */
    KM_STEP(km_caller_check(call));
    KM_STEP(km_call_load_policy(call));
    KM_STEP(km_alerts_check_block(call));

    if (call->in->token.len != KM_ID_LEN || !km_store_token(store, call->in->token.data, &token))
        return km_call_rv(call, CKR_TOKEN_NOT_PRESENT, "there is no such token for this identity");
    KM_STEP(km_gateway_authorize(call, &token));

    km_store_table_peek(store, KM_TABLE_IDENTITIES, client->who, strlen(client->who),
                        read_admission, &(struct admission){client, token.label});
    if (client->key_namespace[0] == '\0')
        return refuse_stranger(call, client);

    /* A revoked key must not raise alerts, which could block its successor. */
    call->identity = client;
    call->access.has_valid_certificate = false;
    KM_STEP(km_caller_check_standing(call));
    call->access.has_valid_certificate = true;
    return KM_FLOW_CONTINUE;
}
