/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes a snapshot into a new state. Objects and sessions must be in key order and are validated
 * as if they came from a command, and the resulting digest must equal the one in the snapshot.
 * Unknown fields are an error, since dropping them would make this server diverge. The live state
 * is not touched, so no lock is needed.
 */
#include "common/util/try.h"
#include "server/store/cluster/cluster.h"
#include "server/store/keys/keys.h"
#include "server/store/keys/trash.h"
#include "server/store/machine/machine.h"
#include "server/store/state/bytes.h"
#include "server/store/state/client.h"
#include "server/util/thread.h"

#include <assert.h>
#include <malloc.h>
#include <stdlib.h>
#include <string.h>

#define PARSING_THREADS 4
#define FIRST_RELEASED_VERSION 3 /* never raise it: backups contain snapshots */
#define MANY_OBJECTS 4096        /* a smaller snapshot needs no further thread */

struct reader {
    struct km_state *state;
    struct km_addition *objects; /* not yet in the state */
    size_t n_objects;
    size_t objects_max;
    uint64_t session;
    uint64_t last_field;
    uint8_t digest[KM_DIGEST_LEN];
    bool has_digest;
};

/* Unpacks one message, which the caller frees, also after a failure. Returns KM_ERR_VERSION if it
 * has unknown fields. */
static enum km_err unpack(const ProtobufCMessageDescriptor *descriptor, const uint8_t *data,
                          size_t len, void **ret)
{
    *ret = protobuf_c_message_unpack(descriptor, &km_xallocator, len, data);

    if (!*ret)
        return KM_ERR_CORRUPT;
    if (km_has_unknown_fields(*ret))
        return KM_ERR_VERSION;
    return KM_OK;
}

static void take_record(struct reader *r, struct km_record *record)
{
    if (r->n_objects == r->objects_max) {
        r->objects_max = 2 * r->objects_max + 1;
        r->objects = km_xrealloc(r->objects, r->objects_max * sizeof(*r->objects));
    }

    r->objects[r->n_objects++] = (struct km_addition){.record = record};
}

/* The objects that one thread validates or hashes. */
struct slice {
    struct km_addition *at;
    struct km_addition *end;
    pthread_t thread;
    bool has_thread;
    struct km_sum sum;
    enum km_err err;
};

static void *parse_slice(void *arg)
{
    struct slice *slice = arg;
    enum km_err err = KM_OK;

    for (struct km_addition *at = slice->at; at < slice->end && !err; at++)
        err = km_record_parse(at->record, &at->instance, NULL);

    slice->err = err;
    return NULL;
}

static void *hash_slice(void *arg)
{
    struct slice *slice = arg;
    struct km_state *scratch = km_state_new();

    if (!scratch) {
        slice->err = KM_ERR_NOMEM;
        return NULL;
    }

    for (struct km_addition *at = slice->at; at < slice->end; at++)
        km_record_add_hash(scratch, at->record);

    slice->sum = scratch->sum;
    km_state_free(scratch);
    return NULL;
}

static void start_slices(struct reader *r, struct slice *slices, size_t n, void *(*run)(void *))
{
    for (size_t i = 0; i < n; i++) {
        struct slice *slice = &slices[i];

        *slice = (struct slice){.at = r->objects + r->n_objects * i / n,
                                .end = r->objects + r->n_objects * (i + 1) / n};
        if (r->n_objects >= MANY_OBJECTS)
            slice->has_thread = km_thread_start(&slice->thread, NULL, "km-restore", run, slice);
        if (!slice->has_thread)
            run(slice);
    }
}

static enum km_err finish_slices(struct reader *r, struct slice *slices, size_t n)
{
    enum km_err err = KM_OK;

    for (size_t i = 0; i < n; i++) {
        if (slices[i].has_thread)
            pthread_join(slices[i].thread, NULL);

        km_sum_add(&r->state->sum, &slices[i].sum);
        if (!err)
            err = slices[i].err;
    }

    return err;
}

/* Moves all records to the state, or none. */
static enum km_err add_objects(struct reader *r)
{
    struct slice slices[PARSING_THREADS];
    size_t n_trashed = 0;

    start_slices(r, slices, PARSING_THREADS, parse_slice);
    KM_TRY(finish_slices(r, slices, PARSING_THREADS));

    for (struct km_addition *at = r->objects; at < r->objects + r->n_objects; at++) {
        const struct km_object *object = &at->record->object;

        at->token = km_token_find(r->state, object->token, KM_ID_LEN);
        if (at->token && at->token->token.instance < at->instance)
            return KM_ERR_CORRUPT;
        if (at > r->objects && memcmp(object->id, at[-1].record->object.id, KM_ID_LEN) <= 0)
            return KM_ERR_CORRUPT;

        const Kml__TrashEntry *trash =
            km_table_get(r->state, KM_TABLE_TRASH, object->id, KM_ID_LEN);

        n_trashed += trash != NULL;
        if (trash)
            km_trash_mark_record(at->record, trash);
        if (!trash && (!at->token || at->token->token.instance != at->instance))
            at->token = km_erasure_get_or_add(r->state, object->token, at->instance);
    }

    if (n_trashed != r->state->tables[KM_TABLE_TRASH].n)
        return KM_ERR_CORRUPT;

    /* Hashing takes about as long as indexing, which reorders its list. */
    size_t size = r->n_objects * sizeof(*r->objects);
    struct km_addition *copy = memcpy(km_xrealloc(NULL, size), r->objects, size);

    start_slices(r, slices, 1, hash_slice);
    km_records_add(r->state, copy, r->n_objects);
    free(copy);
    return finish_slices(r, slices, 1);
}

static enum km_err restore_client(struct reader *r, const Kml__Client *from)
{
    if (from->session <= r->session || !km_client_restore(r->state, from))
        return KM_ERR_CORRUPT;

    r->session = from->session;
    return KM_OK;
}

static enum km_err restore_cluster(struct reader *r, const Kml__ClusterState *cluster)
{
    if (cluster->settings && km_settings_problem(cluster->settings))
        return KM_ERR_CORRUPT;

    km_cluster_put(r->state, cluster);
    return KM_OK;
}

/* Checks a new entry of a table whose readers rely on its form, and indexes a token. */
static bool accept_entry(struct km_state *state, enum km_table table, ProtobufCBinaryData key,
                         const void *value)
{
    switch (table) {
    case KM_TABLE_TOKENS:
        return km_token_restore(state, key, value);
    case KM_TABLE_PIN_ATTEMPTS:
        return km_pin_attempts_are_valid(key, value);
    case KM_TABLE_STATE_ENTRIES:
        return key.len == sizeof(struct km_state_entry_key) && key.data[KM_ENTRY_SET_LEN] != 0 &&
               km_status_is_valid(value);
    case KM_TABLE_TRASH:
        return key.len == KM_ID_LEN && km_trash_entry_is_valid(value);
    case KM_TABLE_ABSENT_STATES:
        return km_absent_state_is_valid(key, value);
    case KM_TABLE_ERASURES:
        return !((const Kml__Token *)value)->trash ||
               ((const Kml__Token *)value)->trash->description;
    case KM_TABLE_AUDIT_HEADS:
        return ((const Kml__AuditHead *)value)->hash.len == KM_DIGEST_LEN &&
               state->tables[table].n <= KM_AUDIT_HEADS_MAX;
    default:
        return true;
    }
}

static enum km_err restore_table_entry(struct reader *r, const Kml__TableEntry *entry)
{
    enum km_table table;
    const void *value;

    KM_TRY(km_tables_restore(r->state, entry, &table, &value));
    if (!accept_entry(r->state, table, entry->key, value))
        return KM_ERR_CORRUPT;
    return KM_OK;
}

static enum km_err restore_digest(struct reader *r, const uint8_t *data, size_t len)
{
    if (len != KM_DIGEST_LEN)
        return KM_ERR_CORRUPT;

    memcpy(r->digest, data, len);
    r->has_digest = true;
    return KM_OK;
}

static enum km_err restore_scalar(struct reader *r, uint64_t field, uint64_t value)
{
    switch ((enum km_snapshot_field)field) {
    case KM_SNAPSHOT_VERSION_FIELD:
        if (value < FIRST_RELEASED_VERSION)
            return KM_ERR_TOO_OLD;
        return value <= KM_SNAPSHOT_VERSION ? KM_OK : KM_ERR_VERSION;
    case KM_SNAPSHOT_INDEX:
        r->state->index = value;
        return KM_OK;
    case KM_SNAPSHOT_TIME_MS:
        r->state->time_ms = value;
        return KM_OK;
    case KM_SNAPSHOT_FEATURE:
        r->state->feature_level = (uint32_t)value;
        return value <= KM_FEATURE_LEVEL ? KM_OK : KM_ERR_VERSION;
    case KM_SNAPSHOT_NEXT_SLOT:
        r->state->next_slot = value;
        return KM_OK;
    default:
        return KM_ERR_CORRUPT;
    }
}

static enum km_err restore_record(struct reader *r, uint64_t field, const uint8_t *data, size_t len)
{
    KM_CLEANUP(km_message_freep) void *message = NULL;

    switch ((enum km_snapshot_field)field) {
    case KM_SNAPSHOT_OBJECTS:
        KM_TRY(unpack(&kml__object__descriptor, data, len, &message));
        take_record(r, km_record_alloc(message));
        return KM_OK;
    case KM_SNAPSHOT_CLIENTS:
        KM_TRY(unpack(&kml__client__descriptor, data, len, &message));
        return restore_client(r, message);
    case KM_SNAPSHOT_DIGEST:
        return restore_digest(r, data, len);
    case KM_SNAPSHOT_CLUSTER:
        KM_TRY(unpack(&kml__cluster_state__descriptor, data, len, &message));
        return restore_cluster(r, message);
    case KM_SNAPSHOT_ENTRIES:
        KM_TRY(unpack(&kml__table_entry__descriptor, data, len, &message));
        return restore_table_entry(r, message);
    case KM_SNAPSHOT_BACKUP_OBJECTS: /* they are no part of the state */
        return KM_OK;
    default:
        return KM_ERR_CORRUPT;
    }
}

/* Fields must be in ascending order, starting with the version. Only repeated fields may occur
 * more than once. */
static enum km_err read_fields(struct reader *r, const uint8_t *at, const uint8_t *end)
{
    while (at < end) {
        uint64_t tag;
        uint64_t value;

        if (!km_varint_read(&at, end, &tag) || !km_varint_read(&at, end, &value))
            return KM_ERR_CORRUPT;

        uint64_t field = KM_WIRE_FIELD_OF(tag);
        if (field > KM_SNAPSHOT_BACKUP_OBJECTS)
            return KM_ERR_VERSION;

        bool is_list = (field >= KM_SNAPSHOT_ENTRIES && field <= KM_SNAPSHOT_CLIENTS) ||
                       field == KM_SNAPSHOT_BACKUP_OBJECTS;
        bool is_in_order = field > r->last_field || (field == r->last_field && is_list);
        if (!is_in_order || (r->last_field == 0 && field != KM_SNAPSHOT_VERSION_FIELD))
            return KM_ERR_CORRUPT;

        r->last_field = field;
        if (KM_WIRE_TYPE_OF(tag) == KM_WIRE_VARINT) {
            KM_TRY(restore_scalar(r, field, value));
        } else {
            if (KM_WIRE_TYPE_OF(tag) != KM_WIRE_BYTES || value > (uint64_t)(end - at))
                return KM_ERR_CORRUPT;

            KM_TRY(restore_record(r, field, at, (size_t)value));
            at += value;
        }
    }

    return KM_OK;
}

static enum km_err read_parts(struct reader *r, const struct km_snapshot_part *parts, size_t n)
{
    const uint8_t *first = parts[0].base;
    const uint8_t *last = parts[n - 1].base;

    KM_TRY(read_fields(r, first + sizeof(km_snapshot_magic), first + parts[0].len));
    for (size_t i = 1; i + 1 < n; i++)
        take_record(r, km_record_borrow(km_record_of_part(&parts[i])));
    if (n > 1)
        KM_TRY(read_fields(r, last, last + parts[n - 1].len));

    if (!r->has_digest)
        return KM_ERR_CORRUPT;
    return KM_OK;
}

/* Builds before the first release gave their snapshots the same version, but no release can check
 * their PIN verifiers. Unlike them, every release stores the index of each reported backup. */
static bool predates_first_release(const Kml__ClusterState *cluster)
{
    return cluster->last_backup && cluster->reported_backup_index == 0;
}

static enum km_err read_state(struct reader *r, const struct km_snapshot_part *parts, size_t n)
{
    uint8_t digest[KM_DIGEST_LEN];

    r->state->next_slot = 0; /* the protobuf default, if the field is absent */
    r->state->feature_level = 0;
    KM_TRY(read_parts(r, parts, n));

    /* Add the objects last, because counting them needs the record of the last backup. */
    if (r->n_objects > 0)
        KM_TRY(add_objects(r));
    if (r->n_objects < r->state->tables[KM_TABLE_TRASH].n)
        return KM_ERR_CORRUPT;
    if (r->state->feature_level < KM_FEATURE_LEVEL_MIN)
        return KM_ERR_VERSION;

    km_state_digest(r->state, digest);
    if (memcmp(digest, r->digest, sizeof(digest)) != 0 || r->state->next_slot == 0)
        return KM_ERR_CORRUPT;
    return predates_first_release(r->state->cluster) ? KM_ERR_TOO_OLD : KM_OK;
}

enum km_err km_snapshot_decode(const struct km_snapshot_part *parts, size_t n,
                               struct km_state **ret)
{
    struct reader r = {.state = NULL};

    if (parts[0].len < sizeof(km_snapshot_magic) ||
        memcmp(parts[0].base, km_snapshot_magic, sizeof(km_snapshot_magic)) != 0)
        return KM_ERR_CORRUPT;

    r.state = km_state_new();
    if (!r.state)
        return KM_ERR_NOMEM;

    enum km_err err = read_state(&r, parts, n);

    /* Free the records unless the state has taken them. */
    for (size_t i = r.state->n_objects; i < r.n_objects; i++)
        km_object_unref(&r.objects[i].record->object);

    free(r.objects);
    if (r.n_objects >= MANY_OBJECTS)
        malloc_trim(0); /* or the heap would keep the memory for sorting */

    if (err)
        km_state_free(r.state);
    else
        *ret = r.state;
    return err;
}

bool km_snapshot_next_backup_object(ProtobufCBinaryData snapshot, ProtobufCBinaryData *object)
{
    const uint8_t *at = snapshot.data + sizeof(km_snapshot_magic);
    const uint8_t *end = snapshot.data + snapshot.len;
    uint64_t tag;
    uint64_t value;

    if (object->data)
        at = object->data + object->len;

    while (km_varint_read(&at, end, &tag) && km_varint_read(&at, end, &value)) {
        if (KM_WIRE_TYPE_OF(tag) == KM_WIRE_VARINT)
            continue;

        assert(value <= (uint64_t)(end - at));
        if (KM_WIRE_FIELD_OF(tag) == KM_SNAPSHOT_BACKUP_OBJECTS) {
            *object = (ProtobufCBinaryData){value, (uint8_t *)at};
            return true;
        }
        at += value;
    }

    return false;
}
