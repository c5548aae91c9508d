/* SPDX-License-Identifier: Apache-2.0
 *
 * Command handlers for the master key. Two rules keep every object readable: new objects must be
 * sealed under the current master key, and an old key is dropped only when no object needs it.
 * Event loop thread, under the store's write lock.
 */
#include "common/object/builtin_seal_format.h"
#include "server/store/cluster/cluster.h"
#include "server/store/state/object.h"

#include <inttypes.h>

#define REPORTS_MAX 64

const Kml__MasterKeyState *km_cluster_master_key(const Kml__ClusterState *cluster)
{
    static const Kml__MasterKeyState none = KML__MASTER_KEY_STATE__INIT;

    return cluster->master_key ? cluster->master_key : &none;
}

uint32_t km_mac_generation(const struct km_state *state)
{
    return km_cluster_master_key(state->cluster)->mac_generation;
}

uint32_t km_store_mac_generation(const struct km_store *store)
{
    return atomic_load(&store->mac_generation);
}

const Kml__MasterKeyReport *km_master_key_report_of(const Kml__MasterKeyState *keys,
                                                    uint64_t server)
{
    static const Kml__MasterKeyReport none = KML__MASTER_KEY_REPORT__INIT;

    for (size_t i = 0; i < keys->n_reports; i++)
        if (keys->reports[i]->server == server)
            return keys->reports[i];
    return &none;
}

const Kml__OldMasterKey *km_master_key_find_old(const Kml__MasterKeyState *keys,
                                                ProtobufCBinaryData check)
{
    for (size_t i = 0; i < keys->n_old_keys; i++)
        if (km_bytes_cmp(keys->old_keys[i]->check, check) == 0)
            return keys->old_keys[i];
    return NULL;
}

bool km_expect_master_key(const struct km_state *state, const Kml__Object *object,
                          struct km_outcome *ret)
{
    ProtobufCBinaryData current = km_cluster_master_key(state->cluster)->check;

    if (current.len > 0 && km_seal_is_outdated(object->seal.data, object->seal.len, current))
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "the object is not sealed under the current master key");
    return true;
}

bool km_expect_mac_generation(const struct km_state *state, uint32_t generation,
                              struct km_outcome *ret)
{
    if (generation != km_mac_generation(state))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the master key changed during the request");
    return true;
}

static void put_keys(struct km_state *state, Kml__MasterKeyState *keys)
{
    Kml__ClusterState cluster = *state->cluster;

    cluster.master_key = keys;
    km_cluster_put(state, &cluster);
}

void km_master_key_cancel_rotation(struct km_state *state)
{
    Kml__MasterKeyState keys = *km_cluster_master_key(state->cluster);

    keys.n_reports = 0;
    if (keys.check.len > 0)
        put_keys(state, &keys);
}

void km_backup_forget_master_key(struct km_state *state)
{
    Kml__ClusterState cluster = *state->cluster;

    cluster.key_backup = NULL;
    km_cluster_put(state, &cluster);
}

bool km_apply_master_key_report(struct km_state *state, const Kml__MasterKeyReport *body,
                                struct km_outcome *ret)
{
    Kml__MasterKeyState keys = *km_cluster_master_key(state->cluster);
    Kml__MasterKeyReport report = *body;
    Kml__MasterKeyReport *reports[REPORTS_MAX] = {&report};
    size_t n_reports = 1;
    size_t n_equal = 1;
    bool is_initial_vote = body->quorum > 0; /* a new cluster is choosing its key */

    if (body->check.len != KM_MASTER_CHECK_LEN)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the master key check value must have 16 bytes");
    if (is_initial_vote && keys.check.len > 0) /* a majority has already chosen the key */
        return true;
    if (km_master_key_find_old(&keys, body->check))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the master key changed during the request");

    /* A delayed report must not name a key that its server has discarded since. */
    if (body->public_key.len > 0 && km_bytes_cmp(body->check, keys.check) != 0 &&
        km_bytes_cmp(body->public_key, km_master_key_report_of(&keys, body->server)->public_key) !=
            0)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "another rotation began during the request");

    for (size_t i = 0; i < keys.n_reports && n_reports < REPORTS_MAX; i++) {
        if (keys.reports[i]->server == body->server)
            continue;

        reports[n_reports++] = keys.reports[i];
        n_equal += km_master_check_is(keys.reports[i]->check, body->check.data);
    }

    keys.reports = reports;
    keys.n_reports = n_reports;

    if (is_initial_vote && n_equal >= body->quorum) {
        keys.check = body->check;
        keys.n_reports = 0;
    }

    put_keys(state, &keys);
    return true;
}

static bool check_members(const Kml__MasterKeyState *keys, const Kml__MasterKeyUpdate *body,
                          struct km_outcome *ret)
{
    for (size_t i = 0; i < body->n_members; i++)
        if (!km_master_check_is(km_master_key_report_of(keys, body->members[i])->check,
                                body->state->check.data))
            return km_refuse(ret, CKR_ACTION_PROHIBITED,
                             "server %" PRIu64 " has not confirmed that it has the new master key",
                             body->members[i]);

    return true;
}

static bool holds_key(const Kml__MasterKeyState *keys, ProtobufCBinaryData check)
{
    const Kml__OldMasterKey *old = km_master_key_find_old(keys, check);

    return km_bytes_cmp(keys->check, check) == 0 || (old && old->sealed.len > 0);
}

static bool drops_a_key(const Kml__MasterKeyState *before, const Kml__MasterKeyState *after)
{
    for (size_t i = 0; i < before->n_old_keys; i++)
        if (before->old_keys[i]->sealed.len > 0 && !holds_key(after, before->old_keys[i]->check))
            return true;
    return !holds_key(after, before->check);
}

static uint64_t count_outdated(const struct km_state *state, ProtobufCBinaryData current)
{
    const struct km_token_state *at = NULL;
    uint32_t generation = km_mac_generation(state);
    uint64_t n_verifiers = 0;

    while ((at = km_token_next(state, at))) {
        n_verifiers += at->token.so_verifier.masked_in < generation;
        n_verifiers += at->token.has_user_pin && at->token.user_verifier.masked_in < generation;
    }

    return n_verifiers + km_count(state, KM_COUNT_BUILTIN_SEALS, "", 0) -
           km_count(state, KM_COUNT_MASTER_KEY_SEALS, current.data, current.len);
}

uint64_t km_store_outdated_seals(struct km_store *store, ProtobufCBinaryData current)
{
    pthread_rwlock_rdlock(&store->lock);
    uint64_t n = count_outdated(store->state, current);
    pthread_rwlock_unlock(&store->lock);
    return n;
}

bool km_apply_master_key_update(struct km_state *state, const Kml__MasterKeyUpdate *body,
                                struct km_outcome *ret)
{
    const Kml__MasterKeyState *before = km_cluster_master_key(state->cluster);

    if (!body->state || body->state->check.len != KM_MASTER_CHECK_LEN)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the master key check value must have 16 bytes");
    if (before->check.len == 0 || body->state->version != before->version)
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "the master key state was changed concurrently");

    Kml__MasterKeyState after = *body->state;
    bool is_switch = !km_master_check_is(before->check, after.check.data);
    if (is_switch && !check_members(before, body, ret))
        return false;

    bool may_have_outdated = is_switch || before->is_resealing;
    bool needs_all_resealed = !after.is_resealing || drops_a_key(before, &after);
    if (may_have_outdated && needs_all_resealed && count_outdated(state, after.check) > 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED,
                         "objects are still sealed under an old master key" KM_REMEDY
                         "see `keymoot master-key status`");

    if (ret->trial)
        return true;

    after.version++;
    after.switch_index = is_switch ? state->index : before->switch_index;
    after.reports = before->reports;
    after.n_reports = is_switch ? 0 : before->n_reports;
    if (is_switch) {
        /* Each envelope begins with the check value of the generated key. */
        after.is_generated = before->envelopes.len >= KM_MASTER_CHECK_LEN &&
                             km_master_check_is(after.check, before->envelopes.data);
        after.envelopes.len = 0;
        if (after.n_old_keys > 0)
            after.old_keys[0]->replaced_ms = state->time_ms;
    }

    put_keys(state, &after);
    return true;
}
