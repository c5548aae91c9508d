/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists identities with their keys and invitations, in pages. Runs on a thread that may block.
 */
#include "common/policy/workload.h"
#include "common/wire/message.h"
#include "server/service/ops/operations.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"

#include <assert.h>
#include <string.h>

#define PAGE_ENTRIES 128 /* a page ends with the identity that reaches this number */
#define OTHER_ENTRIES_MAX                                                  \
    4 /* of one identity: revocation, suspension, revoked JWTs, invitation \
       */
#define ENTRIES_MAX (PAGE_ENTRIES + KM_IDENTITY_KEYS_MAX + OTHER_ENTRIES_MAX)

/* The names on a page. They are collected under the store's lock, and looked up afterwards. */
struct page {
    const Kmw__IdentityList *in;
    char who[PAGE_ENTRIES][KM_WHO_MAX];
    size_t n;
};

/* True if `name` follows `cursor` in the table, which is ordered by length and then by content. */
static bool follows(ProtobufCBinaryData name, const char *cursor)
{
    if (name.len != strlen(cursor))
        return name.len > strlen(cursor);
    return memcmp(name.data, cursor, name.len) > 0;
}

static bool collect_name(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct page *page = arg;

    (void)value;
    if (follows(key, page->in->after) && key.len < KM_WHO_MAX)
        memcpy(page->who[page->n++], key.data, key.len);
    return page->n < PAGE_ENTRIES;
}

/* `cause` is the revocation or suspension that has led to `state`, or NULL. */
static Kmw__IdentityInfo *add_entry(Kmw__IdentityListReply *out, char *who, const char *state,
                                    const Kml__IdentityRevocation *cause)
{
    assert(out->n_entries < ENTRIES_MAX);
    Kmw__IdentityInfo *info = out->entries[out->n_entries++];

    info->who = who;
    info->state = (char *)state;
    if (cause) {
        info->revoked_by = cause->by;
        info->revoked_s = cause->time_ms / 1000;
        info->reason = cause->reason;
    }

    return info;
}

static void add_key(Kmw__IdentityListReply *out, const Kml__Identity *record,
                    const Kml__IdentityKey *key, uint64_t now_ms)
{
    bool is_expired = key->not_after_s < now_ms / 1000;
    Kmw__IdentityInfo *info;

    if (key->revocation)
        info = add_entry(out, record->who, "revoked", key->revocation);
    else if (record->suspension)
        info = add_entry(out, record->who, "suspended", record->suspension);
    else
        info = add_entry(out, record->who, is_expired ? "expired" : "active", NULL);

    info->is_enrolled = key->is_enrolled;
    info->key = key->key;
    info->serial = key->serial;
    info->expires_s = key->not_after_s;
    info->invited_by = key->invited_by;
    info->certificate = key->certificate;
    info->token = key->token;
    info->key_namespace = key->key_namespace;
    if (record->invitation && km_bytes_equal(record->invitation->used_by, key->key))
        info->invitation = record->invitation->key;
}

/* Returns the state of the record's unused invitation. */
static const char *invitation_state(struct km_call *call, const Kml__Identity *record,
                                    uint64_t now_ms)
{
    Kml__Credential holder = KML__CREDENTIAL__INIT;

    if (record->suspension)
        return "suspended";
    if (record->invitation->used_by.len > 0) /* its holder has a key that outlasts it */
        return "active";
    if (record->invitation->expires_ms <= now_ms)
        return "expired";

    holder.who = record->who;
    holder.key = record->invitation->key;
    holder.is_enrolled = true;
    return km_store_standing(call->service->store, &holder) == KM_STANDING_INVITED ? "invited"
                                                                                   : "expired";
}

/* Every record has at least one entry, so that a client can continue after it. */
static void add_record(struct km_call *call, Kmw__IdentityListReply *out,
                       const Kml__Identity *record)
{
    const Kml__Invitation *invitation = record->invitation;
    uint64_t now_ms = km_call_time_ms(call);

    if (record->revocation)
        add_entry(out, record->who, "revoked", record->revocation);
    if (record->suspension)
        add_entry(out, record->who, "suspended", record->suspension);
    if (record->jwt_revocation && !record->revocation)
        add_entry(out, record->who, "jwts-revoked", record->jwt_revocation)->is_enrolled = true;

    for (size_t i = 0; i < record->n_keys && i < KM_IDENTITY_KEYS_MAX; i++)
        add_key(out, record, record->keys[i], now_ms);

    /* An operator's or auditor's key is listed only from its first use on. */
    bool is_key_unseen = km_identity_is_certified_by_ca(record->who) && record->n_keys == 0;

    if (invitation && (invitation->used_by.len == 0 || is_key_unseen) && invitation->inviter) {
        const char *state = invitation_state(call, record, now_ms);
        Kmw__IdentityInfo *info = add_entry(out, record->who, state, record->suspension);

        info->is_enrolled = true;
        info->expires_s = invitation->used_by.len > 0 ? 0 : invitation->expires_ms / 1000;
        info->invited_by = invitation->inviter->who;
        info->invitation = invitation->key;
    }
}

static enum km_flow execute_list(struct km_call *call)
{
    const Kmw__IdentityList *in = call->in->identity_list;
    struct page *page = km_call_alloc(call, 1, sizeof(*page));
    Kmw__IdentityListReply out = KMW__IDENTITY_LIST_REPLY__INIT;
    size_t n_done = 0;

    if (strlen(in->after) >= KM_WHO_MAX || strlen(in->only) >= KM_WHO_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an identity has the form ROLE/NAME");
    out.entries = km_call_alloc_messages(call, &kmw__identity_info__descriptor, ENTRIES_MAX);
    KM_CHECK_MEMORY(call, page && out.entries);

    page->in = in;
    if (in->only[0] != '\0')
        km_store_table_peek(call->service->store, KM_TABLE_IDENTITIES, in->only, strlen(in->only),
                            collect_name, page);
    else
        km_store_table_each(call->service->store, KM_TABLE_IDENTITIES, collect_name, page);

    while (n_done < page->n && out.n_entries < PAGE_ENTRIES) {
        const char *who = page->who[n_done++];
        Kml__Identity *record =
            km_store_table_get(call->service->store, KM_TABLE_IDENTITIES, who, strlen(who));
        if (!record)
            continue;

        KM_CHECK_MEMORY(call, km_call_own_message(call, &record->base));
        add_record(call, &out, record);
    }

    /* The table lacks workloads, but an officer must be able to tell them from a misspelling. */
    if (km_policy_has_workloads(call->policy, in->only) &&
        !km_store_is_revoked(call->service->store, in->only, NULL))
        add_entry(&out, in->only, "workload", NULL)->is_enrolled = true;

    out.has_more = n_done < page->n || page->n == PAGE_ENTRIES;
    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_identity_list, km_effects_of_operation, .execute = execute_list);
