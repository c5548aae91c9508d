/* SPDX-License-Identifier: Apache-2.0
 *
 * Admits a KMIP client, and tells a gateway the namespace of one that has connected. The handlers
 * run on a thread that may block.
 */
#include "common/util/sanitize.h"
#include "server/service/governance/gateway.h"
#include "server/service/ops/operations.h"
#include "server/store/store_table.h"

#include <stdio.h>
#include <string.h>

#define DAY_S (24 * 3600)

static enum km_flow reply_namespace(struct km_call *call, const struct km_identity *client)
{
    Kmw__KmipNamespace out = KMW__KMIP_NAMESPACE__INIT;

    out.key_namespace = (char *)client->key_namespace;
    out.feature_level = km_store_feature_level(call->service->store);
    return km_call_reply(call, &out.base);
}

/* --- admission --- */

static enum km_flow parse_admit(struct km_call *call)
{
    const Kmw__KmipAdmit *in = call->in->kmip_admit;
    struct km_identity *client = km_call_alloc(call, 1, sizeof(*client));

    KM_CHECK_MEMORY(call, client);
    KM_STEP(km_gateway_parse_client(call, in->client, client));
    if (!km_is_name(in->token) || (in->key_namespace[0] != '\0' && !km_is_name(in->key_namespace)))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a KMIP client's token and namespace have " KM_NAME_SYNTAX);
    if (in->not_after_s <= km_call_time_ms(call) / 1000 || in->not_after_s > INT64_MAX / 1000)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the certificate has expired" KM_REMEDY
                          "get another from `keymoot kmip issue`");
    if (in->not_before_s > km_call_time_ms(call) / 1000)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the certificate is not valid yet" KM_REMEDY
                          "check the clock of the CA's machine");

    call->prepared.extra = client;
    km_call_audit_text(call, "target", client->who);
    km_call_audit_text(call, "target_token", in->token);
    km_call_audit_text(call, "new_serial", client->serial);
    km_call_audit_number(call, "days", (in->not_after_s - in->not_before_s) / DAY_S);
    km_call_audit_number(call, "replace", in->replaces);
    return km_call_audit_hex(call, "fingerprint", in->client->key);
}

/* Gives the client the namespace of its valid keys, which all have the same, or else of the key
 * that was revoked last. */
static bool keep_namespace(void *arg, ProtobufCBinaryData who, const void *value)
{
    const Kml__Identity *record = value;
    struct km_identity *client = arg;
    uint64_t latest_ms = 0;

    (void)who;
    for (size_t i = 0; i < record->n_keys; i++) {
        const Kml__IdentityKey *key = record->keys[i];
        const uint64_t end_ms = key->revocation ? key->revocation->time_ms : UINT64_MAX;

        /* A key that was revoked by its fingerprint, but never admitted, has no namespace. */
        if (key->key_namespace[0] == '\0' || end_ms < latest_ms)
            continue;

        snprintf(client->key_namespace, sizeof(client->key_namespace), "%s", key->key_namespace);
        latest_ms = end_ms;
    }

    return true;
}

/* Sets the namespace of the client that is to be admitted, and returns the client. */
static const struct km_identity *choose_namespace(struct km_call *call)
{
    const Kmw__KmipAdmit *in = call->in->kmip_admit;
    const bool is_given = in->key_namespace[0] != '\0';
    struct km_identity *client = call->prepared.extra;

    snprintf(client->key_namespace, sizeof(client->key_namespace), "%s",
             is_given ? in->key_namespace : in->client->name);
    if (!is_given)
        km_store_table_peek(call->service->store, KM_TABLE_IDENTITIES, client->who,
                            strlen(client->who), keep_namespace, client);
    return client;
}

/* An approval covers the audit arguments, so it holds only for this namespace. */
static enum km_flow prepare_admit(struct km_call *call)
{
    km_call_audit_text(call, "namespace", choose_namespace(call)->key_namespace);
    return KM_FLOW_CONTINUE;
}

static Kml__KmipAdmit admission_of(const struct km_call *call)
{
    const Kmw__KmipAdmit *in = call->in->kmip_admit;
    struct km_identity *client = call->prepared.extra;
    Kml__KmipAdmit body = KML__KMIP_ADMIT__INIT;

    body.who = client->who;
    body.key = in->client->key;
    body.serial = client->serial;
    body.not_before_s = in->not_before_s;
    body.not_after_s = in->not_after_s;
    body.token = in->token;
    body.key_namespace = client->key_namespace;
    body.replaces = in->replaces;
    return body;
}

/* Reports a refusal before officers are asked to approve the request. */
static enum km_flow check_admit(struct km_call *call)
{
    Kml__KmipAdmit body = admission_of(call);
    const Kml__Command command = km_command_of(&body.base);

    return km_call_try(call, &command, &(struct km_trial){0});
}

static enum km_flow execute_admit(struct km_call *call)
{
    Kml__KmipAdmit body = admission_of(call);

    return km_change_commit(call, &body.base);
}

/* A retry is answered before prepare_admit runs, so look the namespace up again. */
static enum km_flow reply_admit(struct km_call *call, const Kml__Result *result)
{
    (void)result;
    return reply_namespace(call, choose_namespace(call));
}

KM_DEFINE_OP(km_op_kmip_admit, km_effects_of_operation, .parse = parse_admit,
             .prepare = prepare_admit, .check = check_admit, .execute = execute_admit,
             .reply = reply_admit);

/* --- a new connection --- */

static enum km_flow execute_connect(struct km_call *call)
{
    if (!km_call_gateway(call))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names no KMIP client");
    return reply_namespace(call, call->identity);
}

KM_DEFINE_OP(km_op_kmip_connect, km_effects_of_operation, .execute = execute_connect);
