/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes the state as "KMSNAP" followed by one packed kml.Snapshot. The state may hold hundreds
 * of thousands of objects, so it is written record by record, and objects are referenced instead
 * of copied. The output equals what protobuf-c would pack, with each list in key order, so equal
 * states yield equal bytes. Runs on the event loop thread or under the read lock.
 */
#include "common/wire/message.h"
#include "server/store/state/bytes.h"
#include "server/store/state/client.h"
#include "server/store/state/object.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

/* Field numbers from log.proto, and the longest encoding of a tag and a length. */
enum { CLIENT_RESULTS = 5, CLIENT_RESULT_RESULT = 3, TAG_MAX = 10 + 10 };

struct writer {
    uint8_t *data;
    size_t len;
    size_t cap;
    bool has_failed;
    uint32_t feature_level;
};

/* Appends `len` uninitialized bytes and returns them, or NULL if out of memory. */
static uint8_t *reserve(struct writer *w, size_t len)
{
    if (!w->has_failed && w->cap - w->len < len) {
        size_t cap = (w->len + len) * 3 / 2 + 256;
        uint8_t *data = realloc(w->data, cap);
        w->has_failed = !data;
        if (data) {
            w->data = data;
            w->cap = cap;
        }
    }

    if (w->has_failed)
        return NULL;

    w->len += len;
    return w->data + w->len - len;
}

static void put(struct writer *w, const void *data, size_t len)
{
    uint8_t *out = reserve(w, len);
    if (out && len)
        memcpy(out, data, len);
}

/* Writes the tag and length of a field whose `len` bytes the caller writes next. */
static void put_tag(struct writer *w, unsigned field, size_t len)
{
    uint8_t head[TAG_MAX];
    size_t tag_len = km_varint_write(head, KM_WIRE_TAG(field, KM_WIRE_BYTES));

    put(w, head, tag_len + km_varint_write(head + tag_len, len));
}

static void put_bytes(struct writer *w, unsigned field, const void *data, size_t len)
{
    put_tag(w, field, len);
    put(w, data, len);
}

/* Returns the size of a field of `len` bytes, with its tag and length. */
static size_t field_size(size_t len)
{
    uint8_t scratch[10];
    return 1 /* tag */ + km_varint_write(scratch, len) + len;
}

/* Writes the fields of a message, without a tag. */
static void put_fields(struct writer *w, const ProtobufCMessage *message)
{
    assert(km_message_level(message) <= w->feature_level);

    uint8_t *out = reserve(w, protobuf_c_message_get_packed_size(message));
    if (out)
        protobuf_c_message_pack(message, out);
}

struct part_list {
    struct km_snapshot_part *parts;
    size_t n;
};

/* A record already stores its bytes in snapshot format; see state/record.c. */
static void add_object(void *arg, struct km_tree_node *node)
{
    struct part_list *list = arg;
    struct km_record *record = KM_TREE_OF(node, struct km_record, by_id);
    km_record_ref(record);
    list->parts[list->n++] = (struct km_snapshot_part){record->bytes, record->len};
}

static Kml__ClientResult result_message(const struct km_client_result *result)
{
    Kml__ClientResult message = KML__CLIENT_RESULT__INIT;
    message.number = result->number;
    message.hash = km_bytes(result->hash, sizeof(result->hash));
    return message;
}

/* Returns the packed size of a ClientResult. Its Result field is present even if it is empty. */
static size_t result_size(const struct km_client_result *result)
{
    const Kml__ClientResult message = result_message(result);
    return kml__client_result__get_packed_size(&message) + field_size(result->len);
}

static void put_client(void *arg, struct km_tree_node *node)
{
    struct writer *w = arg;
    const struct km_client_session *client = KM_TREE_OF(node, struct km_client_session, by_session);
    Kml__Client message = KML__CLIENT__INIT;

    message.session = client->session;
    message.identity = client->group->identity;
    message.last_ms = client->last_ms;
    message.acked = client->floor;

    /* The results are the last field, and are packed already. */
    size_t len = kml__client__get_packed_size(&message);
    for (size_t i = 0; i < client->n; i++)
        len += field_size(result_size(client->results[i]));
    put_tag(w, KM_SNAPSHOT_CLIENTS, len);
    put_fields(w, &message.base);

    for (size_t i = 0; i < client->n; i++) {
        const Kml__ClientResult result = result_message(client->results[i]);
        put_tag(w, CLIENT_RESULTS, result_size(client->results[i]));
        put_fields(w, &result.base);
        put_bytes(w, CLIENT_RESULT_RESULT, client->results[i]->packed, client->results[i]->len);
    }
}

static void put_table_entry(void *arg, const Kml__TableEntry *entry)
{
    put_tag(arg, KM_SNAPSHOT_ENTRIES, kml__table_entry__get_packed_size(entry));
    put_fields(arg, &entry->base);
}

void km_snapshot_parts_free(struct km_snapshot_part *parts, size_t n)
{
    for (size_t i = 1; i + 1 < n; i++)
        km_object_unref(&km_record_of_part(&parts[i])->object);

    if (n > 0) {
        free(parts[0].base);
        free(parts[n - 1].base);
    }

    free(parts);
}

/* The parts are: the fields before the objects, one for each object, and the fields after them. */
enum km_err km_store_snapshot_parts(struct km_store *store, struct km_snapshot_part **ret,
                                    size_t *ret_n)
{
    const struct km_state *state = store->state;
    struct writer before = {.feature_level = state->feature_level};
    struct writer after = {.feature_level = state->feature_level};
    struct part_list list = {calloc(state->n_objects + 2, sizeof(struct km_snapshot_part)), 1};
    Kml__Snapshot first = KML__SNAPSHOT__INIT;
    uint8_t digest[KM_DIGEST_LEN];

    km_state_digest(state, digest);
    first.version = KM_SNAPSHOT_VERSION;
    first.index = state->index;
    first.time_ms = state->time_ms;
    first.feature_level = state->feature_level;
    first.next_slot = state->next_slot;
    put(&before, km_snapshot_magic, sizeof(km_snapshot_magic));
    put_fields(&before, &first.base);
    km_tables_encode(state, put_table_entry, &before);
    km_tree_each(state->clients, put_client, &after);
    put_bytes(&after, KM_SNAPSHOT_DIGEST, digest, sizeof(digest));
    if (state->cluster_packed.len > 0)
        put_bytes(&after, KM_SNAPSHOT_CLUSTER, state->cluster_packed.data,
                  state->cluster_packed.len);

    if (!list.parts || before.has_failed || after.has_failed) {
        free(list.parts);
        free(before.data);
        free(after.data);
        return KM_ERR_NOMEM;
    }

    list.parts[0] = (struct km_snapshot_part){before.data, before.len};
    km_tree_each(state->objects, add_object, &list);
    list.parts[list.n++] = (struct km_snapshot_part){after.data, after.len};
    *ret = list.parts;
    *ret_n = list.n;
    return KM_OK;
}
