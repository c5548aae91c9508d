/* SPDX-License-Identifier: Apache-2.0
 *
 * Repeats revocations with the requests that officers send, so the new audit log records them in
 * the same way. None of them lifts a restriction. Main thread.
 */
#include "cli/review/review.h"

#include "common/audit/fields.h"
#include "common/pkcs11/attr.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"

#include <string.h>

#define ID_LEN 16 /* of tokens, of objects, and of the fingerprints of keys in tokens */
#define LOST_STATES_PER_REQUEST 4096

/* One client session numbers all changes. */
static Kmw__Change session;

static enum cli_exit send_change(Kmw__Request *request, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (session.session == 0)
        KM_TRY(cli_status_of(cluster_try_register(cluster_connect(), &session, error)));

    request->change = &session;
    enum cli_exit code = cli_status_of(cluster_try_call(cluster_connect(), request, &reply, error));

    session.acked = session.number++;
    return code;
}

/* Decodes the member `name` of `object` to the `len` bytes of `buffer`. The result is empty if the
 * member is missing or has another length. */
static ProtobufCBinaryData read_hex(const json_t *object, const char *name, uint8_t *buffer,
                                    size_t len)
{
    const char *text = km_json_text(object, name);
    bool is_valid = strlen(text) == 2 * len && km_hex_decode(text, buffer, len);

    return km_bytes(buffer, is_valid ? len : 0);
}

/* --- identities --- */

static enum cli_exit send_revocation(Kmw__IdentityRevoke__Kind kind, const char *who,
                                     ProtobufCBinaryData key, const char *reason,
                                     struct km_error *error)
{
    Kmw__IdentityRevoke body = KMW__IDENTITY_REVOKE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.kind = kind;
    body.who = (char *)who;
    body.key = key;
    body.reason = (char *)reason;
    body.allows_lockout = true; /* the restored policy may rely on an officer who was revoked */
    return send_change(&request, error);
}

enum cli_exit review_revoke(const char *who)
{
    struct km_error error = {0};
    enum cli_exit code = send_revocation(KMW__IDENTITY_REVOKE__KIND__REVOKE, who, km_bytes(NULL, 0),
                                         "revoked in the review after a restore", &error);

    return code == CLI_OK ? CLI_OK : cli_fail_in(code, &error, "cannot revoke %s", who);
}

static enum cli_exit repeat_identity(const struct review_change *change, struct km_error *error)
{
    char who[KM_AUDIT_FIELD_MAX];
    char reason[KM_AUDIT_FIELD_MAX];
    uint8_t key[KM_TLS_KEY_LEN];

    return send_revocation(
        change->kind, review_identity(change, who),
        read_hex(review_args(change), "fingerprint", key, sizeof(key)),
        km_audit_field_text(review_args(change), "reason", reason, sizeof(reason)), error);
}

static enum cli_exit revoke_other_keys(const struct review_change *change, struct km_error *error)
{
    Kmw__IdentityList body = KMW__IDENTITY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    char who[KM_AUDIT_FIELD_MAX];
    uint8_t key[KM_TLS_KEY_LEN];
    const ProtobufCBinaryData kept = read_hex(review_args(change), "fingerprint", key, sizeof(key));

    body.only = (char *)review_identity(change, who);
    KM_TRY(cli_status_of(cluster_try_call(cluster_connect(), &request, &reply, error)));

    /* If the cluster has the new key, it has this change too, and any other key is a later one. */
    for (size_t i = 0; i < reply->identity_list->n_entries; i++)
        if (km_bytes_equal(reply->identity_list->entries[i]->key, kept))
            return CLI_OK;

    for (size_t i = 0; i < reply->identity_list->n_entries; i++) {
        const Kmw__IdentityInfo *entry = reply->identity_list->entries[i];

        if (entry->key.len > 0)
            KM_TRY(send_revocation(KMW__IDENTITY_REVOKE__KIND__REVOKE, who, entry->key,
                                   "replaced by another key", error));
    }

    return CLI_OK;
}

/* --- keys --- */

/* The operations that do not record it keep old data readable. */
static bool may_process(const struct review_change *change)
{
    const json_t *value = json_object_get(review_args(change), "may_process");

    return !value || json_integer_value(value) != 0;
}

/* Returns CLI_NOT_FOUND if the token, the key or the version is newer than the restored state. */
static enum cli_exit set_state(const struct review_change *change, Kmw__KeySetState body,
                               struct km_error *error)
{
    Kmw__Request request = km_request_of(&body.base);
    uint8_t token[ID_LEN];

    body.may_process = may_process(change);
    body.state = change->state;
    request.token = read_hex(change->record, "token", token, sizeof(token));

    enum cli_exit code = send_change(&request, error);

    /* The key may not process data now, and keeps that restriction. */
    if (code != CLI_OK && error->rv == CKR_ACTION_PROHIBITED && body.may_process) {
        body.may_process = false;
        code = send_change(&request, error);
    }

    if (code == CLI_OK)
        return CLI_OK;
    if (error->rv == CKR_TOKEN_NOT_PRESENT || error->rv == CKR_OBJECT_HANDLE_INVALID)
        return CLI_NOT_FOUND;

    /* The key is more restricted already, so that the request amounts to a resumption. */
    bool is_resumption = strcmp(error->request.rule, "role") == 0;
    return error->rv == CKR_ACTION_PROHIBITED || is_resumption ? CLI_OK : code;
}

/* An officer's change also covers copies of the key, and its later import or restore. */
static enum cli_exit set_state_by_fingerprint(const struct review_change *change,
                                              struct km_error *error)
{
    const json_t *object = json_array_get(json_object_get(change->record, "objects"), 0);
    Kmw__KeySetState body = KMW__KEY_SET_STATE__INIT;
    uint8_t fingerprint[ID_LEN];

    body.fingerprint = read_hex(review_args(change), "fingerprint", fingerprint, ID_LEN);
    if (body.fingerprint.len == 0)
        body.fingerprint = read_hex(object, "fingerprint", fingerprint, ID_LEN);
    if (body.fingerprint.len == 0 || !json_object_get(review_args(change), "may_process"))
        return CLI_NOT_FOUND;
    return set_state(change, body, error);
}

static enum cli_exit repeat_key_state(const struct review_change *change, struct km_error *error)
{
    const json_t *objects = json_object_get(change->record, "objects");
    bool is_found = false;
    bool has_newest = false;

    /* Any version that the restored state has leads to the others. */
    for (size_t i = 0; i < json_array_size(objects); i++) {
        const json_t *object = json_array_get(objects, i);
        const char *role = km_json_text(object, "role");
        Kmw__KeySetState body = KMW__KEY_SET_STATE__INIT;
        uint8_t buffer[ID_LEN];
        ProtobufCBinaryData id = read_hex(object, "id", buffer, sizeof(buffer));

        if (strcmp(role, "copy") == 0 || (is_found && strcmp(role, "key") != 0))
            continue;

        body.ids = &id;
        body.n_ids = 1;
        body.version = review_version(change);

        enum cli_exit code = set_state(change, body, error);
        if (code != CLI_OK && code != CLI_NOT_FOUND)
            return code;
        is_found |= code == CLI_OK;
        has_newest |= code == CLI_OK && i == 0;
    }

    /* A native version that the restored state lacks is still in the HSM, and could be adopted. */
    enum cli_exit code = has_newest ? CLI_OK : set_state_by_fingerprint(change, error);
    return code == CLI_NOT_FOUND ? CLI_OK : code;
}

/* --- all changes --- */

static enum cli_exit repeat(const struct review_change *change, struct km_error *error)
{
    switch (change->method) {
    case REVIEW_IDENTITY:
        return repeat_identity(change, error);
    case REVIEW_OTHER_KEYS:
        return revoke_other_keys(change, error);
    case REVIEW_KEY_STATE:
        return repeat_key_state(change, error);
    default:
        return CLI_OK;
    }
}

enum cli_exit review_repeat(const struct review_changes *changes)
{
    for (size_t i = 0; i < changes->n; i++) {
        const struct review_change *change = &changes->list[i];
        struct km_error error = {0};
        struct km_error target = {0};

        enum cli_exit code = repeat(change, &error);
        if (code == CLI_OK)
            continue;

        review_describe_target(change, &target);
        km_error_sanitize(&target);
        return cli_fail_in(code, &error, "cannot repeat %s of %s",
                           km_json_text(change->record, "op"), KM_ERROR_TEXT(&target));
    }

    return CLI_OK;
}

/* --- keys that return later --- */

struct lost_states {
    Kmw__ObjectState states[LOST_STATES_PER_REQUEST];
    Kmw__ObjectState *pointers[LOST_STATES_PER_REQUEST];
    uint8_t ids[LOST_STATES_PER_REQUEST][ID_LEN];
    size_t n;
};

static enum cli_exit send_finish(struct lost_states *lost, bool opens)
{
    Kmw__ReviewFinish body = KMW__REVIEW_FINISH__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    body.is_for_administrators = !opens;
    body.lost_states = lost->pointers;
    body.n_lost_states = lost->n;
    lost->n = 0;
    return CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply);
}

static bool has_role(const json_t *object, const char *role)
{
    return strcmp(km_json_text(object, "role"), role) == 0;
}

/* The record of a replacement names the model of the new version, then the revoked version unless
 * that is the same, and then the new one. */
static bool is_changed_by(const struct review_change *change, const json_t *objects, size_t at)
{
    const json_t *object = json_array_get(objects, at);

    if (!json_object_get(review_args(change), "compromised_version"))
        return true;
    if (has_role(object, "key"))
        return !has_role(json_array_get(objects, at + 1), "other");
    return has_role(object, "other");
}

static enum cli_exit add_lost_states(const struct review_change *change, struct lost_states *lost)
{
    const json_t *objects = json_object_get(change->record, "objects");

    for (size_t i = 0; i < json_array_size(objects); i++) {
        if (lost->n == LOST_STATES_PER_REQUEST)
            KM_TRY(send_finish(lost, false /* opens */));

        Kmw__ObjectState *next = lost->pointers[lost->n] = &lost->states[lost->n];

        kmw__object_state__init(next);
        next->id = read_hex(json_array_get(objects, i), "id", lost->ids[lost->n], ID_LEN);
        next->state = change->state;
        next->may_process = may_process(change);
        lost->n += next->id.len > 0 && is_changed_by(change, objects, i);
    }

    return CLI_OK;
}

enum cli_exit review_finish(const struct review_export *export, bool opens)
{
    const struct review_changes *changes = &export->changes;
    KM_CLEANUP(km_freep) struct lost_states *lost = km_calloc(1, sizeof(*lost));

    for (size_t i = 0; i < changes->n && export->review->keeps_lost_states; i++)
        if (changes->list[i].method == REVIEW_KEY_STATE)
            KM_TRY(add_lost_states(&changes->list[i], lost));

    return send_finish(lost, opens);
}
