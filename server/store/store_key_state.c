/* SPDX-License-Identifier: Apache-2.0
 *
 * The command that suspends, resumes and revokes keys. All checks precede the first change, so a
 * command with several keys is atomic. Event loop thread, under the store's write lock.
 */
#include "server/store/state_object.h"
#include "server/store/state_series.h"
#include "server/store/state_token.h"

#include <string.h>

/* NIST SP 800-57 part 1 rev. 5, section 7: a suspended key can be resumed, but a revoked key can
 * only move to a more restrictive state. */
static bool is_transition_allowed(Kml__KeyStatus__State now, Kml__KeyStatus__State next)
{
    return now <= KML__KEY_STATUS__STATE__SUSPENDED || next >= now;
}

/* A key's new state supersedes the state entry for its fingerprint. This is how a key that was
 * destroyed while suspended is resumed. */
static void supersede_state_entry(struct km_state *state, struct km_token_state *token,
                                  const struct km_object *key, bool is_by_client)
{
    const struct km_fingerprint name = km_state_entry_name(key->id, key->fingerprint);
    const Kml__KeyStatus status = km_object_status(key);
    const Kml__KeyStatus active = KML__KEY_STATUS__INIT;
    const Kml__KeyStatus *entry = km_state_entry_find(state, token, name);

    if (entry && is_transition_allowed(entry->state, key->state))
        km_state_entry_put(state, token, name, &active);

    /* A secret has no fingerprint for the command to list. Record its state here, so that it does
     * not return from a backup as active. A client's retirement leaves it readable anyway. */
    if (key->class == CKO_DATA && key->state != KML__KEY_STATUS__STATE__ACTIVE && !is_by_client)
        km_state_entry_put(state, token, name, &status);
}

/* True for a key without a series that is from a backup, and so may have versions in a newer one.
 */
static bool may_have_lost_versions(const struct km_state *state, const struct km_record *record)
{
    const struct km_object *key = &record->object;

    if ((key->class != CKO_SECRET_KEY && key->class != CKO_PRIVATE_KEY) ||
        km_table_get(state, KM_TABLE_VERSION_LINKS, key->id, KM_ID_LEN))
        return false;

    Kml__Metadata *metadata =
        kml__metadata__unpack(&km_xallocator, key->metadata_len, key->metadata);
    bool is_restored =
        metadata->is_restored || record->created_index <= state->cluster->restored_index;

    kml__metadata__free_unpacked(metadata, &km_xallocator);
    return is_restored;
}

/* Without the second rule, suspending or revoking could undo part of an earlier suspension. */
static bool check_transition(Kml__KeyStatus now, const Kml__KeyState *body, struct km_outcome *ret)
{
    bool is_disabled = now.state != KML__KEY_STATUS__STATE__ACTIVE && !now.may_process;

    if (!is_transition_allowed(now.state, body->status->state))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the key is revoked and cannot return to a less restrictive state");
    if (is_disabled && body->status->may_process && !body->is_resumption)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the key may not process data now; leave out --process, or first repeat "
                         "its current state with --process");
    return true;
}

static bool check_fingerprints(const struct km_state *state, const struct km_token_state *token,
                               const Kml__KeyState *body, struct km_outcome *ret)
{
    for (size_t i = 0; i < body->n_fingerprints; i++) {
        struct km_fingerprint fingerprint = km_fingerprint_from(body->fingerprints[i]);

        if (fingerprint.len == 0)
            return km_refuse(ret, CKR_ARGUMENTS_BAD, "a key fingerprint must have 16 bytes");
        if (!check_transition(km_fingerprint_status(state, token, fingerprint), body, ret))
            return false;
        if (!km_state_entry_find(state, token, fingerprint) &&
            !km_quota_allows_state_entry(state, token, fingerprint, body, ret))
            return false;
    }

    return true;
}

/* A client must neither reach another key through a copy nor make a suspension permanent. */
static bool check_client_retirement(const struct km_state *state,
                                    const struct km_token_state *token, const Kml__KeyState *body,
                                    struct km_outcome *ret)
{
    const struct km_record *key =
        body->n_ids > 0 ? km_record_find(state, body->ids[0].data, body->ids[0].len) : NULL;

    if (!key)
        return km_refuse(ret, CKR_OBJECT_HANDLE_INVALID, "no such key");
    if (km_fingerprint_has_copy(token, &key->object))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the version was copied meanwhile; ask an officer");

    Kml__KeyStatus now = km_fingerprint_status(state, token, key->object.fingerprint);
    if (key->object.state > now.state)
        now = km_object_status(&key->object);

    if (now.state != KML__KEY_STATUS__STATE__ACTIVE &&
        !(now.state == KML__KEY_STATUS__STATE__DEACTIVATED && now.may_process))
        return km_refuse(ret, CKR_ACTION_PROHIBITED, "the version is not active; ask an officer");
    return true;
}

/* Withdrawing may_process begins a new period too. An approval for lifting the earlier restriction
 * then does not match this one. */
static Kml__KeyStatus next_status(const struct km_state *state, Kml__KeyStatus now,
                                  Kml__KeyStatus next)
{
    bool is_new = next.state != now.state || (now.may_process && !next.may_process);

    next.since_ms = is_new ? state->time_ms : now.since_ms;
    return next;
}

/* Records the state in state entries, so that it applies to any object with these fingerprints. */
static void change_fingerprints(struct km_state *state, struct km_token_state *token,
                                const Kml__KeyState *body)
{
    for (size_t i = 0; i < body->n_fingerprints; i++) {
        struct km_fingerprint fingerprint = km_fingerprint_from(body->fingerprints[i]);
        Kml__KeyStatus before = km_fingerprint_status(state, token, fingerprint);
        Kml__KeyStatus status = next_status(state, before, *body->status);

        km_state_entry_put(state, token, fingerprint, &status);
    }
}

bool km_apply_key_state(struct km_state *state, const Kml__KeyState *body, struct km_outcome *ret)
{
    struct km_token_state *token = km_token_find(state, body->token.data, body->token.len);
    struct km_record *records[KM_OBJECTS_PER_COMMAND];

    if (!token)
        return km_refuse(ret, CKR_TOKEN_NOT_PRESENT, "no such token");
    if (!body->status || (unsigned)body->status->state > KML__KEY_STATUS__STATE__COMPROMISED)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "invalid key state");

    if (body->series.len > 0) {
        km_series_set_status(state, token, body->series, *body->status, state->time_ms);
        return true;
    }

    if (body->n_ids + body->n_fingerprints == 0 || body->n_ids > KM_OBJECTS_PER_COMMAND)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command has no keys, or too many");
    if (body->is_by_client && !check_client_retirement(state, token, body, ret))
        return false;
    if (!check_fingerprints(state, token, body, ret))
        return false;

    for (size_t i = 0; i < body->n_ids; i++) {
        records[i] = km_record_find(state, body->ids[i].data, body->ids[i].len);
        if (!records[i] && body->n_fingerprints > 0)
            continue;
        if (!records[i] || memcmp(records[i]->object.token, token->token.id, KM_ID_LEN) != 0)
            return km_refuse(ret, CKR_OBJECT_HANDLE_INVALID, "no such key");
        if (!check_transition(km_object_status(&records[i]->object), body, ret))
            return false;
        if (body->spares_current && km_series_is_current(state, records[i]->object.id))
            return km_refuse(ret, CKR_ACTION_PROHIBITED,
                             "the version, or a copy of it, is the current version of its key");

        for (size_t j = 0; j < i; j++)
            if (records[j] == records[i])
                return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command lists a key twice");
    }

    for (size_t i = 0; i < body->n_ids; i++) {
        if (!records[i])
            continue;

        Kml__KeyStatus before = km_object_status(&records[i]->object);
        Kml__KeyStatus status = next_status(state, before, *body->status);
        struct km_record *record = km_record_with_status(records[i], &status);
        supersede_state_entry(state, token, &record->object, body->is_by_client);

        /* The request may mean the whole key or only this version, so merely suspend the others. */
        if (may_have_lost_versions(state, records[i]))
            km_series_set_status(state, token, body->ids[i], status, 0 /* since_ms */);

        km_record_drop(state, token, records[i]);
        km_record_add(state, token, record);
        km_token_note_change(state, token);
        km_outcome_add_id(ret, record->object.id);
    }

    change_fingerprints(state, token, body);
    return true;
}
