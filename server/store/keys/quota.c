/* SPDX-License-Identifier: Apache-2.0
 *
 * Quotas on tokens, objects and bytes. Each command carries the limits (kml.Quota), which are
 * checked when it is applied, so they are exact even with concurrent requests on several
 * servers. Event loop thread, under the store's write lock.
 */
#include "server/store/keys/keys.h"

#include <inttypes.h>
#include <string.h>

#define TOKENS_PER_OFFICER (KM_TOKENS_MAX / 4)
#define MIB (1024 * 1024)

static bool is_within(uint64_t used, uint32_t limit, const char *name, struct km_outcome *ret)
{
    if (limit == 0 || used <= limit)
        return true;

    return km_refuse(ret, CKR_DEVICE_MEMORY,
                     "quota exceeded: %s = %" PRIu32 KM_REMEDY "raise it in the policy's quotas",
                     name, limit);
}

bool km_quota_allows_token(const struct km_state *state, const char *owner, const char *officer,
                           struct km_outcome *ret)
{
    const Kml__Quota *quota = state->command->quota;
    const struct km_token_state *token = NULL;
    uint64_t owned = 0;
    uint64_t created = 0;

    if (!quota)
        return true;

    while ((token = km_token_next(state, token))) {
        owned += strcmp(token->token.owner, owner) == 0;
        created += strcmp(token->token.officer, officer) == 0;
    }

    /* An officer can invent owners, so their quotas do not limit the officer. */
    if (officer[0] != '\0' && created >= TOKENS_PER_OFFICER)
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "this officer has created %d tokens" KM_REMEDY
                         "delete some, or ask another officer",
                         TOKENS_PER_OFFICER);

    return is_within(owned + 1, quota->tokens_per_identity, "tokens_per_identity", ret);
}

bool km_quota_allows_state_entry(const struct km_state *state, const struct km_token_state *token,
                                 struct km_state_name name, const Kml__KeyState *body,
                                 struct km_outcome *ret)
{
    const Kml__Quota *quota = state->command->quota;
    const struct km_token_state *other = NULL;
    uint64_t n = 0;

    if (!quota || quota->objects_per_identity == 0 ||
        body->status->state == KML__KEY_STATUS__STATE__ACTIVE)
        return true;

    /* A full quota must not keep an administrator from disabling a key. */
    if (!body->is_by_client && (name.kind == KM_STATE_OF_OBJECT ||
                                km_fingerprint_next(token, km_state_name_fingerprint(name), NULL)))
        return true;

    /* An officer can invent owners, so a suspension also counts that officer's other tokens. */
    bool is_suspension = body->status->state == KML__KEY_STATUS__STATE__SUSPENDED;
    bool counts_officer = is_suspension && token->token.officer[0] != '\0';

    while ((other = km_token_next(state, other)))
        if (strcmp(other->token.owner, token->token.owner) == 0 ||
            (counts_officer && strcmp(other->token.officer, token->token.officer) == 0))
            n += km_state_entries_count(state, other->entry_set);

    if (body->is_by_client)
        return is_within(n + 1, quota->objects_per_identity,
                         "the revoked keys of the token's owner have reached objects_per_identity",
                         ret);

    /* Fingerprints can be invented. Suspensions need no votes, so they must leave room for the
     * owner, who in turn must leave room for an officer's revocations. */
    uint64_t limit = 2 * (uint64_t)quota->objects_per_identity;
    if (is_suspension)
        limit = quota->objects_per_identity / 2;
    if (n >= limit)
        return km_refuse(ret, CKR_DEVICE_MEMORY,
                         "the token has no key with this fingerprint, and %" PRIu64
                         " are disabled already" KM_REMEDY
                         "raise objects_per_identity in the policy's quotas",
                         n);
    return true;
}

static uint64_t round_up_to_mib(uint64_t bytes)
{
    return (bytes + MIB - 1) / MIB;
}

/* Destroying objects frees no bytes while they are in the trash, so the remedy says that. */
static bool is_size_within(const struct km_state *state, uint64_t bytes, uint32_t limit_mib,
                           const char *name, struct km_outcome *ret)
{
    if (is_within(round_up_to_mib(bytes), limit_mib, name, ret))
        return true;
    if (state->tables[KM_TABLE_TRASH].n == 0)
        return false;

    return km_refuse(ret, CKR_DEVICE_MEMORY,
                     "quota exceeded: %s = %" PRIu32 KM_REMEDY
                     "raise it in the policy's quotas, or have an officer erase objects from "
                     "`keymoot key list --destroyed`",
                     name, limit_mib);
}

/* Checks the usage that `identity` would have after the change. */
static bool is_usage_within(const struct km_state *state, ProtobufCBinaryData identity,
                            struct km_record *const *records, size_t n, const struct km_record *old,
                            struct km_outcome *ret)
{
    const Kml__Quota *quota = state->command->quota;
    uint64_t objects = km_count(state, KM_COUNT_OBJECTS, identity.data, identity.len);
    uint64_t bytes = km_count(state, KM_COUNT_OBJECT_BYTES, identity.data, identity.len);
    uint64_t total_bytes = state->object_bytes;

    for (size_t i = 0; i < n; i++) {
        const struct km_charge charge = km_record_charge(records[i]);

        total_bytes += charge.bytes;
        if (km_bytes_cmp(charge.identity, identity) == 0) {
            objects++;
            bytes += charge.bytes;
        }
    }

    if (old) {
        const struct km_charge charge = km_record_charge(old);

        total_bytes -= charge.bytes;
        if (km_bytes_cmp(charge.identity, identity) == 0) {
            objects--;
            bytes -= charge.bytes;
        }
    }

    return is_within(objects, quota->objects_per_identity, "objects_per_identity", ret) &&
           is_size_within(state, bytes, quota->mib_per_identity, "mib_per_identity", ret) &&
           is_size_within(state, total_bytes, quota->mib_total, "mib_total", ret);
}

bool km_quota_allows_objects(const struct km_state *state, struct km_record *const *records,
                             size_t n, const struct km_record *old, struct km_outcome *ret)
{
    for (size_t i = 0; i < n && state->command->quota; i++)
        if (!is_usage_within(state, km_record_charge(records[i]).identity, records, n, old, ret))
            return false;

    return true;
}
