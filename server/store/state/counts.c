/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts of objects and table entries, so that no command has to visit them all. The counts are
 * derived, and are therefore in neither the snapshot nor the digest. See state.h for the
 * locking rules.
 */
#include "common/wire/message.h"
#include "common/object/builtin_seal_format.h"
#include "common/object/hsm_seal_format.h"
#include "server/store/state/object.h"

#include <assert.h>
#include <endian.h>
#include <stdlib.h>
#include <string.h>

#define RECOUNT_STEPS 2048
#define TRASH_ENTRY_BYTES 256 /* about the size of a kml.TrashEntry */

/* HSMs have room for few keys, so each counts as this much. */
#define NATIVE_KEY_BYTES (256 * 1024)

/* --- the keys that are not backed up --- */

static uint64_t last_backup_index(const struct km_state *state)
{
    return state->cluster->last_backup ? state->cluster->last_backup->index : 0;
}

/* Level 1 assumes that the vendor's backup has every key. */
static uint64_t vendor_backup_index(const struct km_state *state)
{
    return state->feature_level < 2 ? UINT64_MAX : state->cluster->vendor_backup_index;
}

bool km_backup_covers(const struct km_state *state, uint64_t created_index)
{
    const uint64_t key = htobe64(created_index);

    return created_index <= last_backup_index(state) &&
           (created_index <= vendor_backup_index(state) ||
            km_count(state, KM_COUNT_HSM_ONLY_CREATED, &key, sizeof(key)) == 0);
}

bool km_store_is_backed_up(struct km_store *store, const struct km_object *object)
{
    pthread_rwlock_rdlock(&store->lock);
    bool is_covered = km_backup_covers(store->state, km_object_created_index(object));
    pthread_rwlock_unlock(&store->lock);
    return is_covered;
}

static bool is_hsm_only(const struct km_object *object)
{
    Kmh__Seal *seal = km_hsm_seal_decode(object->seal, object->seal_len, &km_xallocator);
    bool is_reference = seal && seal->form != KMH__SEAL__FORM__RFC5649;

    kmh__seal__free_unpacked(seal, NULL);
    return is_reference;
}

/* Looks at no other record, so that a record is counted and uncounted alike. */
static bool needs_backup(const struct km_state *state, const struct km_record *record)
{
    bool is_key = record->object.class == CKO_PRIVATE_KEY || record->object.class == CKO_SECRET_KEY;
    bool is_sealed_data = record->object.class == CKO_DATA && record->object.seal_len > 0;

    if ((!is_key && !is_sealed_data) || record->is_trashed)
        return false;
    return record->created_index > last_backup_index(state) ||
           (record->created_index > vendor_backup_index(state) && is_hsm_only(&record->object));
}

/* Adds `delta` (1 or -1) to keys_since_backup if `record` has a secret that is not backed up. */
static void count_for_backup(struct km_state *state, const struct km_record *record, int delta)
{
    struct km_recount *recount = &state->recount;

    if (!needs_backup(state, record))
        return;

    state->keys_since_backup += (uint64_t)delta;
    if (recount->is_running && memcmp(record->object.id, recount->next, KM_ID_LEN) < 0)
        recount->n += (uint64_t)delta;
}

static void continue_recount(struct km_state *state)
{
    struct km_recount *recount = &state->recount;
    struct km_record probe = {.object = {.version = 0}};

    memcpy(probe.object.id, recount->next, KM_ID_LEN);
    struct km_tree_node *node =
        km_tree_above(state->objects, &probe.by_id, true /* is_inclusive */, km_record_cmp_id);

    for (size_t i = 0; node && i < RECOUNT_STEPS; i++) {
        recount->n += needs_backup(state, KM_TREE_OF(node, struct km_record, by_id));
        node = km_tree_above(state->objects, node, false /* is_inclusive */, km_record_cmp_id);
    }

    const struct km_record *next = KM_TREE_OF(node, struct km_record, by_id);

    recount->is_running = next != NULL;
    if (next)
        memcpy(recount->next, next->object.id, KM_ID_LEN);
    else
        state->keys_since_backup = recount->n;
}

void km_backup_begin_recount(struct km_state *state)
{
    state->recount = (struct km_recount){0};
    continue_recount(state);
}

bool km_store_continue_recount(struct km_store *store)
{
    /* Look first, because a waiting writer would hold up all readers. */
    pthread_rwlock_rdlock(&store->lock);
    bool is_running = store->state->recount.is_running;
    pthread_rwlock_unlock(&store->lock);
    if (!is_running)
        return false;

    pthread_rwlock_wrlock(&store->lock);
    if (store->state->recount.is_running)
        continue_recount(store->state);
    pthread_rwlock_unlock(&store->lock);
    return true;
}

/* --- the other counts --- */

/* Exists while `n` is not 0. */
struct count {
    struct km_tree_node node;
    enum km_count kind;
    ProtobufCBinaryData key; /* points to `bytes` */
    int64_t n;
    uint8_t bytes[];
};

static int cmp_count(const struct km_tree_node *a, const struct km_tree_node *b)
{
    const struct count *left = KM_TREE_OF(a, struct count, node);
    const struct count *right = KM_TREE_OF(b, struct count, node);

    if (left->kind != right->kind)
        return (int)left->kind - (int)right->kind;
    return km_bytes_cmp(left->key, right->key);
}

static struct count *find(const struct km_state *state, enum km_count kind, const void *key,
                          size_t key_len)
{
    const struct count probe = {.kind = kind, .key = {key_len, (uint8_t *)key}};

    return KM_TREE_OF(km_tree_find(state->counts, &probe.node, cmp_count), struct count, node);
}

uint64_t km_count(const struct km_state *state, enum km_count kind, const void *key, size_t key_len)
{
    const struct count *count = find(state, kind, key, key_len);

    return count ? (uint64_t)count->n : 0;
}

uint64_t km_backup_first_hsm_only(const struct km_state *state)
{
    uint64_t key = htobe64(vendor_backup_index(state));
    const struct count probe = {.kind = KM_COUNT_HSM_ONLY_CREATED,
                                .key = km_bytes(&key, sizeof(key))};
    struct km_tree_node *node =
        km_tree_above(state->counts, &probe.node, false /* is_inclusive */, cmp_count);
    const struct count *next = KM_TREE_OF(node, struct count, node);

    if (!next || next->kind != probe.kind)
        return 0;

    memcpy(&key, next->bytes, sizeof(key));
    return be64toh(key);
}

static void add(struct km_state *state, enum km_count kind, const void *key, size_t key_len,
                int64_t delta)
{
    struct count *count = find(state, kind, key, key_len);

    if (!count) {
        count = km_xcalloc(sizeof(*count) + key_len);
        count->kind = kind;
        count->key = km_bytes(count->bytes, key_len);
        if (key_len > 0)
            memcpy(count->bytes, key, key_len);
        km_tree_insert(&state->counts, &count->node, cmp_count);
    }

    count->n += delta;
    assert(count->n >= 0);

    if (count->n == 0) {
        km_tree_remove(&state->counts, &count->node, cmp_count);
        free(count);
    }
}

struct km_trash_budget km_trash_budget(bool is_used)
{
    if (is_used)
        return (struct km_trash_budget){KM_COUNT_USED, KM_COUNT_USED_TOTAL};
    return (struct km_trash_budget){KM_COUNT_SHORT_LIVED, KM_COUNT_SHORT_LIVED_TOTAL};
}

uint64_t km_record_trash_cost(const struct km_record *record)
{
    const struct km_object *object = &record->object;
    Kmh__Seal *seal = km_hsm_seal_decode(object->seal, object->seal_len, &km_xallocator);
    bool is_native = seal && seal->form == KMH__SEAL__FORM__NATIVE;

    kmh__seal__free_unpacked(seal, NULL);
    return is_native ? NATIVE_KEY_BYTES : km_record_charge(record).bytes + TRASH_ENTRY_BYTES;
}

/* In the trash, a record counts against the quotas on bytes or, if it is short-lived, against the
 * budget for those. */
static void count_for_quotas(struct km_state *state, const struct km_record *record, int delta)
{
    const struct km_charge charge = km_record_charge(record);
    const ProtobufCBinaryData identity = charge.identity;

    if (record->is_short_lived) {
        const struct km_trash_budget budget = km_trash_budget(record->is_used);
        int64_t cost = delta * (int64_t)km_record_trash_cost(record);

        add(state, budget.of_identity, identity.data, identity.len, cost);
        add(state, budget.total, "", 0, cost);
        return;
    }

    int64_t bytes = delta * (int64_t)(charge.bytes + (record->is_trashed ? TRASH_ENTRY_BYTES : 0));

    if (!record->is_trashed)
        add(state, KM_COUNT_OBJECTS, identity.data, identity.len, delta);
    add(state, KM_COUNT_OBJECT_BYTES, identity.data, identity.len, bytes);
    state->object_bytes += (uint64_t)bytes;
}

void km_count_record(struct km_state *state, const struct km_record *record, int delta)
{
    const struct km_object *object = &record->object;

    count_for_quotas(state, record, delta);
    count_for_backup(state, record, delta);

    const uint8_t *check = km_seal_master_check(object->seal, object->seal_len);
    if (check) {
        add(state, KM_COUNT_BUILTIN_SEALS, "", 0, delta);
        add(state, KM_COUNT_MASTER_KEY_SEALS, check, KM_MASTER_CHECK_LEN, delta);
    }

    Kmh__Seal *seal = km_hsm_seal_decode(object->seal, object->seal_len, &km_xallocator);
    if (seal) {
        add(state, KM_COUNT_KEY_SET_SEALS, &(uint32_t){seal->set}, sizeof(uint32_t), delta);
        if (seal->form != KMH__SEAL__FORM__RFC5649 && !record->is_trashed) {
            const uint64_t created = htobe64(record->created_index);

            add(state, KM_COUNT_HSM_ONLY_KEYS, "", 0, delta);
            add(state, KM_COUNT_HSM_ONLY_CREATED, &created, sizeof(created), delta);
        }
        kmh__seal__free_unpacked(seal, NULL);
    }
}

static const char *revoker_of(const Kml__Identity *record)
{
    const Kml__IdentityRevocation *revocation = record->revocation;

    for (size_t i = 0; i < record->n_keys && !revocation; i++)
        revocation = record->keys[i]->revocation;
    if (!revocation)
        revocation = record->suspension;
    if (!revocation)
        revocation = record->jwt_revocation;
    return revocation ? revocation->by : "";
}

void km_count_entry(struct km_state *state, enum km_table table, ProtobufCBinaryData key,
                    const void *value, int delta)
{
    if (table == KM_TABLE_IDENTITIES) {
        const char *revoker = revoker_of(value);

        add(state, KM_COUNT_IDENTITIES, revoker, strlen(revoker), delta);
    } else if (table == KM_TABLE_STATE_ENTRIES && key.len >= KM_ENTRY_SET_LEN) {
        /* A damaged snapshot can have a shorter key. It is refused after the entry is added. */
        add(state, KM_COUNT_STATE_ENTRIES, key.data, KM_ENTRY_SET_LEN, delta);
    }
}

static void free_count(void *arg, struct km_tree_node *node)
{
    (void)arg;
    free(KM_TREE_OF(node, struct count, node));
}

void km_counts_free(struct km_state *state)
{
    km_tree_drain(&state->counts, free_count, NULL);
}
