/* SPDX-License-Identifier: Apache-2.0
 *
 * The PolicyChange command, and the readers of the policy's versions. The newest entry of the table
 * is the policy in force. See state/state.h for the locking rules.
 */
#include "server/store/store_policy.h"

#include "server/store/governance/governance.h"

#include <endian.h>
#include <inttypes.h>
#include <string.h>

uint64_t km_state_policy_version(const struct km_state *state)
{
    struct km_table_cursor cursor = {.table = KM_TABLE_POLICIES};
    const Kml__Policy *policy;
    uint64_t version = 0;

    while ((policy = km_table_next(state, &cursor)))
        version = policy->version;
    return version;
}

/* Makes `policy` the next version, forgets the oldest one, and ends report-only mode. */
static void add_version(struct km_state *state, Kml__Policy policy)
{
    policy.version = km_state_policy_version(state) + 1;
    policy.time_ms = state->time_ms;

    uint64_t key = htobe64(policy.version);
    km_table_put(state, KM_TABLE_POLICIES, &key, sizeof(key), &policy.base);

    key = htobe64(policy.version - KM_POLICY_HISTORY);
    km_table_remove(state, KM_TABLE_POLICIES, &key, sizeof(key));
    km_table_remove(state, KM_TABLE_REPORT_ONLY_POLICY, NULL, 0);
}

bool km_apply_policy_change(struct km_state *state, const Kml__PolicyChange *body,
                            struct km_outcome *ret)
{
    uint64_t version = km_state_policy_version(state);

    if (body->expect_version != version)
        return km_refuse(ret, CKR_ARGUMENTS_BAD,
                         "the policy has meanwhile changed to version %" PRIu64 KM_REMEDY
                         "repeat the command to see the new differences",
                         version);

    if (body->is_report_only && !body->policy) {
        km_table_remove(state, KM_TABLE_REPORT_ONLY_POLICY, NULL, 0);
        return true;
    }

    if (!body->policy || body->policy->text.len == 0 ||
        strlen(body->policy->comment) > KM_POLICY_COMMENT_MAX)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the policy is empty or its comment is too long");

    Kml__Policy policy = *body->policy;
    if (body->is_report_only) {
        policy.version = 0;
        policy.time_ms = state->time_ms;
        km_table_put(state, KM_TABLE_REPORT_ONLY_POLICY, NULL, 0, &policy.base);
    } else {
        add_version(state, policy);
    }

    return true;
}

uint64_t km_store_policy_version(struct km_store *store)
{
    pthread_rwlock_rdlock(&store->lock);
    uint64_t version = km_state_policy_version(store->state);
    pthread_rwlock_unlock(&store->lock);
    return version;
}

Kml__Policy *km_store_policy(struct km_store *store, uint64_t version)
{
    uint64_t key = htobe64(version);

    return km_store_table_get(store, KM_TABLE_POLICIES, &key, sizeof(key));
}

Kml__Policy *km_store_current_policy(struct km_store *store)
{
    /* A snapshot may replace all versions between the two reads. */
    for (;;) {
        uint64_t version = km_store_policy_version(store);
        Kml__Policy *policy = km_store_policy(store, version);

        if (policy || version == km_store_policy_version(store))
            return policy;
    }
}

Kml__Policy *km_store_report_only_policy(struct km_store *store)
{
    return km_store_table_get(store, KM_TABLE_REPORT_ONLY_POLICY, NULL, 0);
}

void km_store_replace_policy(struct km_store *store, ProtobufCBinaryData text, const char *comment)
{
    Kml__Policy policy = KML__POLICY__INIT;

    policy.text = text;
    policy.comment = (char *)comment;

    pthread_rwlock_wrlock(&store->lock);
    add_version(store->state, policy);
    pthread_rwlock_unlock(&store->lock);
}
