/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes a snapshot into a new state. Objects and sessions must be in key order and are validated
 * as if they came from a command, and the resulting digest must equal the one in the snapshot.
 * Unknown fields are an error, since dropping them would make this server diverge. The live state
 * is not touched, so no lock is needed.
 */
#include "server/store/store_bytes.h"
#include "server/store/state_client.h"
#include "server/store/state_cluster.h"
#include "server/store/state_object.h"
#include "server/store/state_token.h"

#include <stdlib.h>
#include <string.h>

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

/* Unpacks one message. Returns KM_ERR_VERSION if it has unknown fields. */
static enum km_err unpack(const ProtobufCMessageDescriptor *descriptor, const uint8_t *data,
                          size_t len, ProtobufCMessage **ret)
{
    ProtobufCMessage *message = protobuf_c_message_unpack(descriptor, &km_xallocator, len, data);

    if (!message)
        return KM_ERR_CORRUPT;
    if (km_has_unknown_fields(message)) {
        protobuf_c_message_free_unpacked(message, &km_xallocator);
        return KM_ERR_VERSION;
    }

    *ret = message;
    return KM_OK;
}

static enum km_err take_record(struct reader *r, struct km_record *record, uint64_t instance)
{
    struct km_token_state *token = km_token_find(r->state, record->object.token, KM_ID_LEN);
    bool is_next =
        r->n_objects == 0 ||
        km_record_cmp_id(&record->by_id, &r->objects[r->n_objects - 1].record->by_id) > 0;
    if ((token && token->token.instance < instance) || !is_next) {
        km_object_unref(&record->object);
        return KM_ERR_CORRUPT;
    }

    if (!token || token->token.instance != instance)
        token = km_erasure_get_or_add(r->state, record->object.token, instance);

    if (r->n_objects == r->objects_max) {
        r->objects_max = 2 * r->objects_max + 1;
        r->objects = km_xrealloc(r->objects, r->objects_max * sizeof(*r->objects));
    }

    r->objects[r->n_objects++] = (struct km_addition){.token = token, .record = record};
    return KM_OK;
}

static enum km_err restore_object(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    struct km_record *record = NULL;
    uint64_t instance = 0;
    enum km_err err = unpack(&kml__object__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__Object *from = (const Kml__Object *)message;
    err = km_record_new(from, &record, &instance, NULL);
    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err ? err : take_record(r, record, instance);
}

static enum km_err restore_client(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    enum km_err err = unpack(&kml__client__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__Client *from = (const Kml__Client *)message;
    err = KM_ERR_CORRUPT;
    if (from->session > r->session && km_client_restore(r->state, from)) {
        r->session = from->session;
        err = KM_OK;
    }

    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_cluster(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;

    enum km_err err = unpack(&kml__cluster_state__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__ClusterState *cluster = (const Kml__ClusterState *)message;
    if (cluster->settings && km_settings_problem(cluster->settings))
        err = KM_ERR_CORRUPT;
    else
        km_cluster_put(r->state, cluster);

    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_table_entry(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    enum km_err err = unpack(&kml__table_entry__descriptor, data, len, &message);

    if (err)
        return err;

    err = km_tables_restore(r->state, (const Kml__TableEntry *)message);
    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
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
        return value == KM_SNAPSHOT_VERSION ? KM_OK : KM_ERR_VERSION;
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
    switch ((enum km_snapshot_field)field) {
    case KM_SNAPSHOT_OBJECTS:
        return restore_object(r, data, len);
    case KM_SNAPSHOT_CLIENTS:
        return restore_client(r, data, len);
    case KM_SNAPSHOT_DIGEST:
        return restore_digest(r, data, len);
    case KM_SNAPSHOT_CLUSTER:
        return restore_cluster(r, data, len);
    case KM_SNAPSHOT_ENTRIES:
        return restore_table_entry(r, data, len);
    case KM_SNAPSHOT_BACKUP_TAGS: /* they are no part of the state */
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
        enum km_err err;
        if (!km_varint_read(&at, end, &tag) || !km_varint_read(&at, end, &value))
            return KM_ERR_CORRUPT;

        uint64_t field = tag >> 3;
        if (field > KM_SNAPSHOT_BACKUP_TAGS)
            return KM_ERR_VERSION;

        bool is_list = field >= KM_SNAPSHOT_ENTRIES && field <= KM_SNAPSHOT_CLIENTS;
        if ((r->last_field == 0) != (field == KM_SNAPSHOT_VERSION_FIELD) || field < r->last_field ||
            (field == r->last_field && !is_list))
            return KM_ERR_CORRUPT;

        r->last_field = field;
        if ((tag & 7) == KM_WIRE_VARINT) {
            err = restore_scalar(r, field, value);
        } else {
            if ((tag & 7) != KM_WIRE_BYTES || value > (uint64_t)(end - at))
                return KM_ERR_CORRUPT;

            err = restore_record(r, field, at, (size_t)value);
            at += value;
        }

        if (err)
            return err;
    }

    return KM_OK;
}

static enum km_err read_parts(struct reader *r, const struct km_snapshot_part *parts, size_t n)
{
    const uint8_t *first = parts[0].base;
    const uint8_t *last = parts[n - 1].base;

    enum km_err err = read_fields(r, first + sizeof(km_snapshot_magic), first + parts[0].len);
    for (size_t i = 1; i + 1 < n && !err; i++) {
        struct km_record *record = km_record_borrow(km_record_of_part(&parts[i]));

        err = take_record(r, record, km_record_token_instance(record));
    }

    if (!err && n > 1)
        err = read_fields(r, last, last + parts[n - 1].len);
    if (!err && !r->has_digest)
        return KM_ERR_CORRUPT;
    return err;
}

enum km_err km_snapshot_decode(const struct km_snapshot_part *parts, size_t n,
                               struct km_state **ret)
{
    struct reader r = {.state = NULL};
    uint8_t digest[KM_DIGEST_LEN];
    enum km_err err = KM_ERR_CORRUPT;

    if (parts[0].len < sizeof(km_snapshot_magic) ||
        memcmp(parts[0].base, km_snapshot_magic, sizeof(km_snapshot_magic)) != 0)
        return KM_ERR_CORRUPT;

    r.state = km_state_new();
    if (!r.state)
        return KM_ERR_NOMEM;

    r.state->next_slot = 0; /* the protobuf default, if the field is absent */
    r.state->feature_level = 0;
    err = read_parts(&r, parts, n);

    /* Add the objects last, because counting them needs the record of the last backup. After an
     * error, they are freed with the state. */
    if (r.objects)
        km_records_add(r.state, r.objects, r.n_objects);
    free(r.objects);

    if (!err && r.state->feature_level < KM_FEATURE_LEVEL_MIN)
        err = KM_ERR_VERSION;
    if (err)
        goto out;

    km_state_digest(r.state, digest);
    err = KM_ERR_CORRUPT;
    if (memcmp(digest, r.digest, sizeof(digest)) != 0 || r.state->next_slot == 0)
        goto out;

    *ret = r.state;
    r.state = NULL;
    err = KM_OK;

out:
    km_state_free(r.state);
    return err;
}
