/* SPDX-License-Identifier: Apache-2.0
 *
 * Asks the cluster about the names in a search. The log can be read without a leader and without
 * the right to inspect keys, so a search goes on when these requests fail. Main thread.
 */
#include "cli/audit/audit.h"

#include "common/util/hex.h"

#define LOOKUP_TIMEOUT_MS 5000
#define DENIALS_MAX 3 /* each has a record, and many could raise an alert */

static unsigned n_denials;
static bool has_timed_out;

bool audit_lookups_have_stopped(void)
{
    return has_timed_out || n_denials >= DENIALS_MAX;
}

enum km_err audit_look_up(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                          struct km_error *error)
{
    if (audit_lookups_have_stopped())
        return KM_ERR_NET;

    request->timeout_ms = LOOKUP_TIMEOUT_MS;

    enum km_err err = cluster_try_call(client, request, ret, error);
    n_denials += cli_status_of(err) == CLI_DENIED;
    has_timed_out = err && !cluster_is_refusal(err);
    return err;
}

Kmw__Reply *audit_look_up_body(ProtobufCMessage *body)
{
    Kmw__Request request = km_request_of(body);
    Kmw__Reply *reply = NULL;

    audit_look_up(cluster_connect(), &request, &reply, &(struct km_error){0});
    return reply;
}

Kmw__Reply *audit_look_up_key(const char *token, const char *id)
{
    Kmw__Reply *reply = NULL;
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__KeyShow body = KMW__KEY_SHOW__INIT;
    Kmw__Request request = km_request_of(&body.base);
    uint8_t token_bytes[AUDIT_ID_LEN];
    uint8_t id_bytes[AUDIT_ID_LEN];

    if (!km_hex_decode(token, token_bytes, AUDIT_ID_LEN) ||
        !km_hex_decode(id, id_bytes, AUDIT_ID_LEN))
        return NULL;

    key.id = km_bytes(id_bytes, AUDIT_ID_LEN);
    body.key = &key;
    request.token = km_bytes(token_bytes, AUDIT_ID_LEN);

    audit_look_up(cluster_connect(), &request, &reply, &(struct km_error){0});
    if (reply && !reply->key_show->key)
        cluster_free_reply(&reply);
    return reply;
}

const char *audit_id_text(ProtobufCBinaryData id, char ret[AUDIT_ID_SIZE])
{
    return km_hex_encode(id.data, id.len == AUDIT_ID_LEN ? id.len : 0, ret, AUDIT_ID_SIZE);
}
