/* SPDX-License-Identifier: Apache-2.0
 *
 * The store's tables. An entry keeps its value both packed, for the digest and for snapshots, and
 * unpacked, for readers. See state.h for the locking rules.
 */
#include "server/store/state/object.h"

#include "common/wire/message.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

#define ENTRIES_PER_HOLD 256 /* that a reader visits before it releases the lock */

static const struct {
    uint32_t number;
    const ProtobufCMessageDescriptor *descriptor;
} tables[] = {
#define KM_TABLE(id, number, message) {number, &kml__##message##__descriptor},
#include "server/store/tables.def"
#undef KM_TABLE
};

struct entry {
    struct km_tree_node node;
    Kml__TableEntry packed; /* its key and value point into `bytes` */
    ProtobufCMessage *value;
    uint8_t bytes[];
};

static int compare_entries(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return km_bytes_cmp(KM_TREE_OF(a, struct entry, node)->packed.key,
                        KM_TREE_OF(b, struct entry, node)->packed.key);
}

static struct entry *find(const struct km_state *state, enum km_table table, const void *key,
                          size_t key_len)
{
    const struct entry probe = {.packed.key = {key_len, (uint8_t *)key}};

    return KM_TREE_OF(km_tree_find(state->tables[table].entries, &probe.node, compare_entries),
                      struct entry, node);
}

/* Returns the first entry whose key is greater than `key` (or equal, if `is_inclusive`), or NULL.
 */
static struct entry *above(const struct km_state *state, enum km_table table,
                           ProtobufCBinaryData key, bool is_inclusive)
{
    const struct entry probe = {.packed.key = key};
    struct km_tree_node *root = state->tables[table].entries;

    return KM_TREE_OF(km_tree_above(root, &probe.node, is_inclusive, compare_entries), struct entry,
                      node);
}

static ProtobufCMessage *unpack(enum km_table table, ProtobufCBinaryData value)
{
    return protobuf_c_message_unpack(tables[table].descriptor, &km_xallocator, value.len,
                                     value.data);
}

static struct km_sum entry_sum(struct km_state *state, const struct entry *entry)
{
    km_hash_begin(state, 'E');
    km_hash_u64(state, entry->packed.table);
    km_hash_bytes(state, entry->packed.key.data, entry->packed.key.len);
    km_hash_bytes(state, entry->packed.value.data, entry->packed.value.len);
    return km_hash_end(state);
}

static void free_entry(void *arg, struct km_tree_node *node)
{
    struct entry *entry = KM_TREE_OF(node, struct entry, node);

    (void)arg;
    protobuf_c_message_free_unpacked(entry->value, &km_xallocator);
    free(entry);
}

/* --- for commands --- */

const void *km_table_get(const struct km_state *state, enum km_table table, const void *key,
                         size_t key_len)
{
    const struct entry *entry = find(state, table, key, key_len);

    return entry ? entry->value : NULL;
}

/* Returns an entry without `value`. */
static struct entry *new_entry(enum km_table table, const void *key, size_t key_len,
                               const ProtobufCMessage *value)
{
    size_t value_len = protobuf_c_message_get_packed_size(value);
    struct entry *entry = km_xcalloc(sizeof(*entry) + key_len + value_len);

    assert(value->descriptor == tables[table].descriptor);
    if (key_len > 0)
        memcpy(entry->bytes, key, key_len);
    protobuf_c_message_pack(value, entry->bytes + key_len);

    kml__table_entry__init(&entry->packed);
    entry->packed.table = tables[table].number;
    entry->packed.key = km_bytes(entry->bytes, key_len);
    entry->packed.value = km_bytes(entry->bytes + key_len, value_len);
    return entry;
}

static void insert(struct km_state *state, enum km_table table, struct entry *entry)
{
    km_tree_insert(&state->tables[table].entries, &entry->node, compare_entries);
    state->tables[table].n++;
    km_count_entry(state, table, entry->packed.key, entry->value, 1);
    state->tables[table].version++;

    struct km_sum sum = entry_sum(state, entry);
    km_sum_add(&state->sum, &sum);
}

void km_table_put(struct km_state *state, enum km_table table, const void *key, size_t key_len,
                  const ProtobufCMessage *value)
{
    struct entry *entry = new_entry(table, key, key_len, value);

    assert(km_number_level(tables[table].number) <= state->feature_level);
    km_state_assert_level(state, value);

    entry->value = unpack(table, entry->packed.value);
    km_table_remove(state, table, entry->bytes, key_len);
    insert(state, table, entry);
}

void km_table_remove(struct km_state *state, enum km_table table, const void *key, size_t key_len)
{
    struct entry *entry = find(state, table, key, key_len);
    if (!entry)
        return;

    struct km_sum sum = entry_sum(state, entry);
    km_sum_sub(&state->sum, &sum);

    km_tree_remove(&state->tables[table].entries, &entry->node, compare_entries);
    state->tables[table].n--;
    km_count_entry(state, table, entry->packed.key, entry->value, -1);
    state->tables[table].version++;
    free_entry(NULL, &entry->node);
}

void km_table_clear(struct km_state *state, enum km_table table)
{
    const struct entry *entry;

    while ((entry = KM_TREE_OF(state->tables[table].entries, struct entry, node)))
        km_table_remove(state, table, entry->packed.key.data, entry->packed.key.len);
    assert(state->tables[table].n == 0);
}

const void *km_table_seek(const struct km_state *state, enum km_table table, void *key,
                          size_t key_len, size_t prefix_len, bool is_inclusive)
{
    const struct entry *entry = above(state, table, km_bytes(key, key_len), is_inclusive);

    assert(prefix_len <= key_len);
    if (!entry || entry->packed.key.len != key_len || memcmp(entry->bytes, key, prefix_len) != 0)
        return NULL;

    memcpy(key, entry->bytes, key_len);
    return entry->value;
}

const void *km_table_next(const struct km_state *state, struct km_table_cursor *cursor)
{
    const struct entry *entry = cursor->following;

    if (!cursor->is_started)
        entry = above(state, cursor->table, cursor->key, true /* is_inclusive */);
    if (!entry)
        return NULL;

    cursor->is_started = true;
    cursor->key = entry->packed.key;
    cursor->following = above(state, cursor->table, cursor->key, false /* is_inclusive */);
    return entry->value;
}

/* --- snapshots --- */

struct encoder {
    void (*put)(void *arg, const Kml__TableEntry *entry);
    void *arg;
};

static void encode_entry(void *arg, struct km_tree_node *node)
{
    const struct encoder *encoder = arg;

    encoder->put(encoder->arg, &KM_TREE_OF(node, struct entry, node)->packed);
}

void km_tables_encode(const struct km_state *state,
                      void (*put)(void *arg, const Kml__TableEntry *entry), void *arg)
{
    for (enum km_table table = 0; table < KM_N_TABLES; table++)
        km_tree_each(state->tables[table].entries, encode_entry, &(struct encoder){put, arg});
}

enum km_err km_tables_restore(struct km_state *state, const Kml__TableEntry *entry,
                              enum km_table *ret_table, const void **ret_value)
{
    enum km_table table = 0;

    while (table < KM_N_TABLES && tables[table].number != entry->table)
        table++;
    if (table == KM_N_TABLES)
        return KM_ERR_VERSION;
    if (find(state, table, entry->key.data, entry->key.len))
        return KM_ERR_CORRUPT;

    ProtobufCMessage *value = unpack(table, entry->value);
    if (!value)
        return KM_ERR_CORRUPT;

    struct entry *stored = new_entry(table, entry->key.data, entry->key.len, value);
    stored->value = value;

    /* The digest covers the value as it is packed again, in which a damaged boolean is 1 too. */
    enum km_err err = KM_OK;
    if (km_has_unknown_fields(value))
        err = KM_ERR_VERSION;
    else if (km_bytes_cmp(stored->packed.value, entry->value) != 0)
        err = KM_ERR_CORRUPT;

    if (err) {
        free_entry(NULL, &stored->node);
        return err;
    }

    insert(state, table, stored);
    *ret_table = table;
    *ret_value = value;
    return KM_OK;
}

void km_tables_free(struct km_state *state)
{
    for (enum km_table table = 0; table < KM_N_TABLES; table++)
        km_tree_drain(&state->tables[table].entries, free_entry, NULL);
}

/* --- for readers --- */

void *km_store_table_get(struct km_store *store, enum km_table table, const void *key,
                         size_t key_len)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct entry *entry = find(store->state, table, key, key_len);
    void *value = entry ? unpack(table, entry->packed.value) : NULL;
    pthread_rwlock_unlock(&store->lock);
    return value;
}

bool km_store_table_peek(struct km_store *store, enum km_table table, const void *key,
                         size_t key_len, km_table_visit_fn *visit, void *arg)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct entry *entry = find(store->state, table, key, key_len);
    bool result = entry && visit(arg, entry->packed.key, entry->value);
    pthread_rwlock_unlock(&store->lock);
    return result;
}

void km_store_table_each(struct km_store *store, enum km_table table, km_table_visit_fn *visit,
                         void *arg)
{
    pthread_rwlock_rdlock(&store->lock);
    const struct entry *entry =
        above(store->state, table, (ProtobufCBinaryData){0}, true /* is_inclusive */);

    for (size_t n = 1; entry && visit(arg, entry->packed.key, entry->value); n++) {
        ProtobufCBinaryData key = entry->packed.key;
        uint8_t *copy = NULL;

        /* Let the event loop write. It may free the entry, so continue from a copy of the key. */
        if (n % ENTRIES_PER_HOLD == 0) {
            copy = km_xcalloc(key.len + 1);
            key.data = memcpy(copy, key.data, key.len);
            pthread_rwlock_unlock(&store->lock);
            pthread_rwlock_rdlock(&store->lock);
        }

        entry = above(store->state, table, key, false /* is_inclusive */);
        free(copy);
    }

    pthread_rwlock_unlock(&store->lock);
}

uint64_t km_store_table_version(const struct km_store *store, enum km_table table)
{
    return atomic_load(&store->table_versions[table]);
}
