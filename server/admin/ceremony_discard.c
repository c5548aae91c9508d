/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot hsm discard` destroys the keys of this HSM's key sets that conflict with the cluster's.
 * It needs evidence that a key is the wrong one. Absence from the log is no evidence: after a
 * restore, an HSM may have sets that only newer backups need. The last copy of a key that the log
 * lists is never selected. One thread.
 */
#include "server/admin/ceremony_cluster.h"

#include "common/util/result.h"
#include "common/util/try.h"
#include "server/backend/pkcs11/ceremony/ceremony_private.h"

#include <stdio.h>
#include <string.h>

struct plan {
    struct km_cluster_keysets cluster;
    struct km_keysets sets;
    const char *reasons[KM_KEYSET_KEYS_MAX]; /* for each of sets.keys; NULL: it is kept */
    size_t n_selected;
};

/* True if one of the first `n` keys in this HSM has this set number, role and check value. */
static bool has_key(const struct plan *plan, size_t n, unsigned number, enum km_keyset_role role,
                    const uint8_t check[KM_KEYSET_CHECK_LEN])
{
    for (const struct km_keyset_key *key = plan->sets.keys; key < plan->sets.keys + n; key++)
        if (key->number == number && key->role == role && key->has_check &&
            memcmp(key->check, check, KM_KEYSET_CHECK_LEN) == 0)
            return true;
    return false;
}

static bool is_on_peer(const struct plan *plan, const struct km_keyset_info *set)
{
    for (size_t i = 0; i < plan->cluster.n_peers; i++)
        if (km_keyset_list_has(&plan->cluster.peers[i].sets, set))
            return true;
    return false;
}

/* Returns why `key` is discarded, or NULL if it is kept. `listed` is its set in the log. */
static const char *reason_if_listed(const struct plan *plan, const struct km_keyset_key *key,
                                    const struct km_keyset_info *listed)
{
    const char *reason = key->has_check ? "differs from the cluster's" : "unusable";
    size_t n = plan->sets.n_keys;

    if (km_keyset_has_key(listed, key->role, key->check))
        return NULL;

    /* Nothing is lost if the right key is in this HSM too, or in another server's. */
    if (has_key(plan, n, key->number, key->role, listed->checks[key->role]))
        return reason;
    if (is_on_peer(plan, listed))
        return reason;

    /* This may be the last copy. A failing HSM gives no check value even for the right key. */
    if (!key->has_check)
        return NULL;

    /* Beside the right MAC key, a KEK may differ only because wrap_mechanism is wrong. */
    if (has_key(plan, n, key->number, KM_KR_MAC, listed->checks[KM_KR_MAC]))
        return NULL;

    return reason;
}

/* Likewise, for a key of a set that is not in the log. */
static const char *reason_if_unlisted(const struct plan *plan, const struct km_keyset_key *key)
{
    const struct km_keyset_info *own = km_keyset_list_find(&plan->sets.list, key->number);

    for (size_t i = 0; i < plan->cluster.n_peers && key->has_check; i++) {
        const struct km_peer_hsm *peer = &plan->cluster.peers[i];
        const struct km_keyset_info *other = km_keyset_list_find(&peer->sets, key->number);

        if (strcmp(peer->state, km_hsm_state_name(KM_HSM_UP)) == 0 &&
            km_keyset_is_complete(other, peer->sets.mode) &&
            !km_keyset_has_key(other, key->role, key->check))
            return "not in the log, and differs from another server's";
    }

    /* The MAC key is created last, so an interrupted ceremony leaves a set without one. */
    if (!key->has_check && !km_keyset_has_role(own, KM_KR_MAC))
        return "unusable, in a set that was never finished";

    /* Two ceremonies ran concurrently. Either key may be kept, because a damaged set cannot
     * enter the log. */
    bool is_known = false;
    for (size_t i = 0; i < plan->cluster.n_peers; i++)
        is_known |= km_keyset_has_key(
            km_keyset_list_find(&plan->cluster.peers[i].sets, key->number), key->role, key->check);
    if (!is_known && km_keyset_has_role(own, key->role) &&
        !km_keyset_has_key(own, key->role, key->check))
        return "not in the log, and has a duplicate label";

    return NULL;
}

/* A twin has no check value, so it is discarded with its original. keymoot hsm rotate can
 * recreate it. */
static const char *reason_if_twin(const struct plan *plan, const struct km_keyset_key *twin)
{
    for (size_t i = 0; i < plan->sets.n_keys; i++) {
        const struct km_keyset_key *key = &plan->sets.keys[i];

        if (plan->reasons[i] && key->number == twin->number &&
            key->role == km_keyset_original_role(twin->role))
            return "copy of a discarded key";
    }

    return NULL;
}

static void select_keys(struct plan *plan)
{
    memset(plan->reasons, 0, sizeof(plan->reasons));
    plan->n_selected = 0;

    for (size_t i = plan->sets.n_keys; i-- > 0;) { /* originals before twins */
        const struct km_keyset_key *key = &plan->sets.keys[i];
        const struct km_keyset_info *listed =
            km_keyset_list_find(&plan->cluster.listed, key->number);

        if (key->role >= KM_KR_OF_SET)
            plan->reasons[i] = reason_if_twin(plan, key);
        else if (has_key(plan, i, key->number, key->role, key->check))
            plan->reasons[i] = "second copy of the same key";
        else if (listed)
            plan->reasons[i] = reason_if_listed(plan, key, listed);
        else
            plan->reasons[i] = reason_if_unlisted(plan, key);
        plan->n_selected += plan->reasons[i] != NULL;
    }
}

/* True if `own` is a complete set that shares no key with `listed`. */
static bool is_unrelated(const struct km_keyset_info *own, const struct km_keyset_info *listed,
                         int mode)
{
    for (int role = 0; role < KM_KR_OF_SET; role++)
        if (km_keyset_has_key(own, role, listed->checks[role]))
            return false;
    return km_keyset_is_complete(own, mode);
}

/* Unless another HSM agrees with the log, the log may be what is wrong, as after a restore of the
 * wrong backup. */
static enum km_err check_log_is_confirmed(const struct plan *plan, struct km_error *error)
{
    const struct km_keyset_list *listed = &plan->cluster.listed;

    if (is_on_peer(plan, km_keyset_list_find(listed, km_keyset_list_newest(listed))))
        return KM_OK;

    for (const struct km_keyset_info *set = listed->sets; set < listed->sets + listed->n; set++) {
        if (is_unrelated(km_keyset_list_find(&plan->sets.list, set->number), set, listed->mode))
            return km_fail(
                error, KM_ERR_DENIED,
                "key set %u is kept: no other server's HSM has the cluster's, and another backup "
                "may need this one. "
                "Start a server that has it, restore the matching backup, or see keymoot hsm reset",
                set->number);
    }

    return KM_OK;
}

static enum km_err make_plan(const struct km_server_conf *conf, struct plan *plan,
                             struct km_error *error)
{
    if (!km_cluster_keysets_read(conf, true /* with_peers */, &plan->cluster))
        return km_fail(error, KM_ERR_NET,
                       "cannot read the cluster's key sets: server %s must be a member of a "
                       "running cluster. For a spare HSM, keep this token and join with a new one",
                       conf->name);
    if (km_keyset_mode_conflicts(plan->sets.list.mode, &plan->cluster.listed, error))
        return KM_ERR_CONF;

    select_keys(plan);
    return check_log_is_confirmed(plan, error);
}

static void print_plan(const struct km_server_conf *conf, const struct plan *plan)
{
    const struct km_keyset_list *listed = &plan->cluster.listed;

    printf("Keys to destroy in the token %s:\n", conf->hsm.token);
    for (size_t i = 0; i < plan->sets.n_keys; i++)
        if (plan->reasons[i])
            printf("    keymoot %s %u %s: %s\n", conf->cluster, plan->sets.keys[i].number,
                   km_keyset_role_name(plan->sets.keys[i].role), plan->reasons[i]);

    printf(
        "No key of the running cluster needs them. If it was restored, a different backup may.\n");
    if (!is_on_peer(plan, km_keyset_list_find(listed, km_keyset_list_newest(listed))))
        printf("Warning: no other server's HSM confirms the cluster's key set. Check that this is "
               "the right cluster.\n");
}

static enum km_err destroy_keys(const struct km_server_conf *conf, struct km_library *library,
                                struct plan *plan, struct km_error *error)
{
    const char *confirmed[KM_KEYSET_KEYS_MAX];

    /* A set may have entered the log while the operator was reading. */
    memcpy(confirmed, plan->reasons, sizeof(confirmed));

    KM_TRY(make_plan(conf, plan, error));
    if (memcmp(confirmed, plan->reasons, sizeof(confirmed)) != 0)
        return km_fail(error, KM_ERR_BUSY,
                       "the cluster's key sets have changed" KM_REMEDY "run the command again");

    for (size_t i = 0; i < plan->sets.n_keys; i++)
        if (plan->reasons[i])
            KM_TRY(km_ceremony_rv(km_object_destroy(library, plan->sets.keys[i].handle),
                                  "destroying a key", error));

    printf("Destroyed %zu keys. Run keymoot hsm join to get any that are missing.\n",
           plan->n_selected);
    return KM_OK;
}

enum km_err km_ceremony_discard(const struct km_server_conf *conf,
                                const struct km_confirm_options *options, bool *ret_is_declined,
                                struct km_error *error)
{
    KM_CLEANUP(km_ceremony_close) struct km_library library = {0};
    struct plan plan;

    *ret_is_declined = false;
    KM_TRY(km_ceremony_open(&conf->hsm.conf, &library, &plan.sets, error));
    KM_TRY(make_plan(conf, &plan, error));

    km_result_set("token=%s conflicting_keys=%zu", conf->hsm.token, plan.n_selected);
    if (plan.n_selected == 0) {
        printf("No key in the token %s is known to conflict with the cluster's key sets.\n",
               conf->hsm.token);
        return KM_OK;
    }

    print_plan(conf, &plan);
    enum km_confirmation answer = km_confirm(options, "Destroy these keys?");
    *ret_is_declined = answer == KM_DECLINED;
    if (answer != KM_CONFIRMED)
        return KM_OK;

    return destroy_keys(conf, &library, &plan, error);
}
