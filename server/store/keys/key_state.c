/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the command that suspends, resumes and revokes keys. States are ordered from the least to
 * the most restrictive, and those above SUSPENDED are revocations, which are permanent. All checks
 * precede the first change, so a command is atomic. See state/state.h for the locking rules.
 */
#include "common/object/usability.h"
#include "server/store/keys/keys.h"
#include "server/store/store_series.h"

#include <sys/param.h>

#define ACTIVE KML__KEY_STATUS__STATE__ACTIVE
#define SUSPENDED KML__KEY_STATUS__STATE__SUSPENDED

/* --- transitions --- */

Kml__KeyStatus km_status_of_version(Kml__KeyStatus now, Kml__KeyStatus wanted, bool is_resumption)
{
    bool could_process = now.may_process || now.is_processing_suspended;
    Kml__KeyStatus next = wanted;

    if (is_resumption && now.state < wanted.state)
        return now;
    if (!is_resumption && now.state != ACTIVE && !now.may_process)
        next.may_process = false;
    if (now.state <= SUSPENDED || now.state <= wanted.state)
        return next;

    /* The version stays revoked. */
    next.state = now.state;
    if (is_resumption)
        next.may_process = could_process;

    next.is_processing_suspended = wanted.state == SUSPENDED && could_process && !next.may_process;
    return next;
}

bool km_status_is_same(Kml__KeyStatus a, Kml__KeyStatus b)
{
    return a.state == b.state && (bool)a.may_process == (bool)b.may_process &&
           (bool)a.is_processing_suspended == (bool)b.is_processing_suspended;
}

static bool check_transition(const struct km_state *state, const struct km_token_state *token,
                             struct km_state_name name, const Kml__KeyState *body,
                             struct km_outcome *ret)
{
    const Kml__KeyStatus now = km_state_entry_get(state, token, name);

    if (now.state == ACTIVE)
        return km_quota_allows_state_entry(state, token, name, body, ret);

    /* NIST SP 800-57 part 1 rev. 5, section 7. */
    if (now.state > SUSPENDED && body->status->state < now.state)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the key is revoked and cannot return to a less restrictive state");

    /* Otherwise suspending or revoking could undo part of an earlier suspension. */
    if (!now.may_process && body->status->may_process && !body->is_resumption)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the key may not process data now" KM_REMEDY
                         "leave out --process, or first repeat its current state with --process");
    return true;
}

/* A client must neither reach another key through a copy nor make a suspension permanent. */
static bool check_client_retirement(const struct km_state *state,
                                    const struct km_token_state *token, const Kml__KeyState *body,
                                    struct km_outcome *ret)
{
    const struct km_record *key =
        km_record_find(state, body->retired_id.data, body->retired_id.len);

    if (!key)
        return km_refuse(ret, CKR_OBJECT_HANDLE_INVALID, "no such key");
    if (km_fingerprint_has_copy(token, &key->object))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the version was copied meanwhile" KM_REMEDY "ask an officer");

    const Kml__KeyStatus now = km_key_state(state, &key->object).stored;
    if (now.state != ACTIVE &&
        !(now.state == KML__KEY_STATUS__STATE__DEACTIVATED && now.may_process))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the version is not active" KM_REMEDY "ask an officer");
    return true;
}

/* Clients control the number of copies, so this looks only at the first ones. */
static bool retires_current(const struct km_state *state, const struct km_token_state *token,
                            const Kml__KeyState *body)
{
    const struct km_state_name name = km_state_name_from(body->names[0]);
    const struct km_record *copy = NULL;

    for (size_t i = 0; i < KM_OBJECTS_PER_COMMAND; i++) {
        copy = km_fingerprint_next(token, km_state_name_fingerprint(name), copy);
        if (!copy)
            break;
        if (km_series_is_current(state, copy->object.id))
            return true;
    }

    return km_series_is_current(state, body->retired_id.data);
}

/* --- whole keys --- */

static bool is_stricter(const Kml__KeyStatus *a, const Kml__KeyStatus *b)
{
    if (a->state != b->state)
        return a->state > b->state;
    return !a->may_process && b->may_process;
}

/* Records the state of a whole key. A recorded revocation is never replaced by a less strict state,
 * whereas a recorded suspension is replaced by any state. */
static void update_state_entry(struct km_state *state, struct km_token_state *token,
                               struct km_state_name name, Kml__KeyStatus status)
{
    const Kml__KeyStatus old = km_state_entry_get(state, token, name);

    if (old.state > SUSPENDED && is_stricter(&old, &status)) {
        /* Treat the right to process as for existing versions: a suspension withholds it until the
         * key is resumed, and a revocation withdraws it. */
        bool had_right = old.may_process || old.is_processing_suspended;
        bool may_process = status.state == ACTIVE || status.may_process;
        bool is_suspension = status.state == SUSPENDED;

        status = old;
        status.may_process = had_right && may_process;
        status.is_processing_suspended = had_right && !may_process && is_suspension;
    } else if (old.state > SUSPENDED) {
        status.since_ms = MAX(status.since_ms, old.since_ms);
    }

    km_state_entry_put(state, token, name, &status);
}

/* Records a change of a whole key's state: in is_suspended, and in a state entry of `token`. A
 * version that is restored later gets `status` if it was made before now, and is suspended
 * otherwise. */
static void change_whole_key(struct km_state *state, struct km_token_state *token,
                             ProtobufCBinaryData id, Kml__KeyStatus status)
{
    const Kml__Series *old = km_series_find(state, id.data, id.len);
    const Kml__SeriesVersion *last = old ? km_series_last(old) : NULL;
    const struct km_record *record =
        last ? km_record_find(state, last->ids[0].data, last->ids[0].len) : NULL;

    status.since_ms = state->time_ms;
    update_state_entry(state, token, km_whole_key_state_name(token, id, record), status);
    if (!old)
        return;

    Kml__Series *series = km_xmessage_dup(&old->base);

    series->is_suspended = status.state == SUSPENDED;
    km_series_put(state, series);
}

/* --- the command --- */

static bool is_well_formed(const Kml__KeyState *body)
{
    if (!body->status || (unsigned)body->status->state > KML__KEY_STATUS__STATE__COMPROMISED)
        return false;
    if (body->n_names == 0 || body->n_names > KM_OBJECTS_PER_COMMAND)
        return false;

    for (size_t i = 0; i < body->n_names; i++) {
        uint8_t kind = km_state_name_from(body->names[i]).kind;

        if (kind != KM_STATE_OF_FINGERPRINT && kind != KM_STATE_OF_OBJECT)
            return false;
    }

    return (body->series.len == 0 || body->series.len == KM_ID_LEN) &&
           (body->retired_id.len == 0 || body->retired_id.len == KM_ID_LEN);
}

/* A command can reach one name several times. Only the first has an effect. */
static void change_entry(struct km_state *state, struct km_token_state *token,
                         struct km_state_name name, const Kml__KeyState *body)
{
    const Kml__KeyStatus now = km_state_entry_get(state, token, name);
    Kml__KeyStatus next = *body->status;

    if (body->series.len > 0)
        next = km_status_of_version(now, next, body->is_resumption);

    /* Withdrawing may_process begins a new period too. An approval for lifting the earlier
     * restriction then does not match this one. */
    bool is_new = next.state != now.state || (now.may_process && !next.may_process);
    next.since_ms = is_new ? state->time_ms : now.since_ms;

    /* Only a resumption ends the restriction of a whole key. */
    if (next.state != ACTIVE)
        next.is_whole_key |= now.is_whole_key;

    if (!km_status_is_same(now, next) || next.is_whole_key != now.is_whole_key)
        km_state_entry_put(state, token, name, &next);
}

static void change_version(struct km_state *state, struct km_token_state *token,
                           const Kml__Series *series, const Kml__SeriesVersion *version,
                           const Kml__KeyState *body)
{
    const struct km_record *copy =
        version->n_ids == 0 ? km_series_holder(state, series, version) : NULL;

    if (copy)
        change_entry(state, token, copy->object.state_name, body);

    for (size_t i = 0; i < version->n_ids; i++) {
        const struct km_record *record =
            km_record_find(state, version->ids[i].data, version->ids[i].len);

        if (record)
            change_entry(state, token, record->object.state_name, body);
    }
}

/* Clients control the number of copies, so this looks only at the first ones. */
static void release_successors(struct km_state *state, const struct km_token_state *token,
                               struct km_state_name name)
{
    const struct km_record *copy = NULL;

    if (name.kind == KM_STATE_OF_OBJECT)
        km_series_release_successors(state, name.id);

    for (size_t i = 0; i < KM_OBJECTS_PER_COMMAND; i++) {
        copy = km_fingerprint_next(token, km_state_name_fingerprint(name), copy);
        if (!copy)
            break;
        km_series_release_successors(state, copy->object.id);
    }
}

bool km_apply_key_state(struct km_state *state, const Kml__KeyState *body, struct km_outcome *ret)
{
    struct km_token_state *token = km_token_find(state, body->token.data, body->token.len);
    const Kml__Series *series = km_series_find(state, body->series.data, body->series.len);

    if (!token)
        return km_refuse(ret, CKR_TOKEN_NOT_PRESENT, "no such token");
    if (!is_well_formed(body))
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command's keys or state are malformed");
    if (series && km_bytes_cmp(series->token, body->token) != 0)
        return km_refuse(ret, CKR_OBJECT_HANDLE_INVALID, "no such key");
    if (body->is_by_client && !check_client_retirement(state, token, body, ret))
        return false;
    if (body->retired_id.len > 0 && retires_current(state, token, body))
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "the version, or a copy of it, is the current version of its key");

    /* No version can prevent the change of a whole key: each gets a state that it may have. */
    for (size_t i = 0; i < body->n_names && body->series.len == 0; i++)
        if (!check_transition(state, token, km_state_name_from(body->names[i]), body, ret))
            return false;
    if (ret->trial)
        return true;

    for (size_t i = 0; i < body->n_names; i++)
        change_entry(state, token, km_state_name_from(body->names[i]), body);
    for (size_t i = 0; series && i < series->n_versions; i++)
        change_version(state, token, series, series->versions[i], body);
    if (body->series.len > 0)
        change_whole_key(state, token, body->series, *body->status);

    for (size_t i = 0; i < body->n_names; i++)
        release_successors(state, token, km_state_name_from(body->names[i]));

    km_token_note_change(state, token);
    return true;
}
