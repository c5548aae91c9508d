/* SPDX-License-Identifier: Apache-2.0
 *
 * Records of objects, which are immutable and reference-counted, and the queue of removed records.
 * A record holds its object in snapshot format, so that a snapshot need not copy it. See
 * state.h for the locking rules.
 */
#include "common/pkcs11/secret_object.h"
#include "common/util/bytes.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/state/bytes.h"
#include "server/store/state/object.h"

#include <assert.h>
#include <endian.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* Field numbers from object.proto, and the length of the last field */
enum {
    OBJECT_METADATA = 1,
    OBJECT_SEAL = 2,
    OBJECT_CHARGED_TO = 4,
    OBJECT_CREATED_INDEX = 5,
    CREATED_INDEX_LEN = 1 + 8, /* tag and value */
};

uint64_t km_name_hash(const uint8_t *data, size_t len)
{
    uint8_t digest[KM_DIGEST_LEN];

    km_sha256(data, len, digest);
    return km_attr_get_u64(digest);
}

static void index_attr(struct km_record *record, const struct km_stored_attr *attr)
{
    if (attr->type == CKA_ID) {
        record->has_cka_id = true;
        record->cka_id_hash = km_name_hash(attr->value.data, attr->value.len);
    } else if (attr->type == CKA_KEYMOOT_DELETED_MS && attr->value.len == sizeof(uint64_t)) {
        record->is_deleted = km_attr_get_u64(attr->value.data) != 0;
    } else if (attr->type == CKA_LABEL) {
        record->has_label = true;
        record->label_hash = km_name_hash(attr->value.data, attr->value.len);
    } else if (attr->type == CKA_KEYMOOT_KMIP) {
        record->is_kmip = true;
    } else if (attr->type == CKA_KEYMOOT_REVOCATION && attr->value.len > 0) {
        record->revocation = MIN(attr->value.data[0], KML__KEY_STATUS__STATE__COMPROMISED);
    }
}

/* Writes the tag and length of a field whose `len` bytes the caller writes next. */
static void put_tag(struct km_writer *w, unsigned field, size_t len)
{
    uint8_t varint[10];

    km_put(w, varint, km_varint_write(varint, KM_WIRE_TAG(field, KM_WIRE_BYTES)));
    km_put(w, varint, km_varint_write(varint, len));
}

/* Writes a field, unless it is empty. Returns the offset of its content. */
static size_t put_field(struct km_writer *w, unsigned field, ProtobufCBinaryData content)
{
    if (content.len > 0)
        put_tag(w, field, content.len);
    km_put(w, content.data, content.len);
    return w->len - content.len;
}

struct km_record *km_record_alloc(const Kml__Object *from)
{
    struct km_writer size = {NULL, CREATED_INDEX_LEN};

    put_field(&size, OBJECT_METADATA, from->metadata);
    put_field(&size, OBJECT_SEAL, from->seal);
    put_field(&size, OBJECT_CHARGED_TO, from->charged_to);

    size_t object_len = size.len;
    put_tag(&size, KM_SNAPSHOT_OBJECTS, object_len);

    struct km_record *record = km_xcalloc(sizeof(*record) + size.len);
    struct km_writer w = {record->bytes, 0};

    put_tag(&w, KM_SNAPSHOT_OBJECTS, object_len);
    record->object.metadata = record->bytes + put_field(&w, OBJECT_METADATA, from->metadata);
    record->object.metadata_len = from->metadata.len;
    record->object.seal = record->bytes + put_field(&w, OBJECT_SEAL, from->seal);
    record->object.seal_len = from->seal.len;
    record->charged_to.data = record->bytes + put_field(&w, OBJECT_CHARGED_TO, from->charged_to);
    record->charged_to.len = from->charged_to.len;
    record->len = size.len;
    km_record_set_created(record, from->created_index);

    atomic_init(&record->refs, 1);
    atomic_init(&record->is_removed, false);
    return record;
}

Kml__Object km_object_record(const struct km_object *object)
{
    Kml__Object record = KML__OBJECT__INIT;

    record.metadata = km_bytes(object->metadata, object->metadata_len);
    record.seal = km_bytes(object->seal, object->seal_len);
    return record;
}

uint64_t km_object_created_index(const struct km_object *object)
{
    return ((const struct km_record *)object)->created_index;
}

void km_record_set_created(struct km_record *record, uint64_t index)
{
    uint8_t *field = record->bytes + record->len - CREATED_INDEX_LEN;
    uint64_t value = htole64(index);

    field += km_varint_write(field, KM_WIRE_TAG(OBJECT_CREATED_INDEX, KM_WIRE_FIXED64));
    assert(field + sizeof(value) == record->bytes + record->len);
    memcpy(field, &value, sizeof(value));
    record->created_index = index;
}

struct km_record *km_record_charged_to(const struct km_record *old, ProtobufCBinaryData identity)
{
    Kml__Object from = km_object_record(&old->object);
    uint64_t instance;

    from.charged_to = identity;
    from.created_index = old->created_index;

    struct km_record *record = km_record_alloc(&from);
    enum km_err err = km_record_parse(record, &instance, NULL);

    assert(!err); /* `old` has the same metadata */
    return record;
}

struct km_record *km_record_borrow(const struct km_record *old)
{
    struct km_record *record = km_xcalloc(sizeof(*record));

    record->object = old->object;
    record->created_index = old->created_index;
    record->charged_to = old->charged_to;
    atomic_init(&record->refs, 1);
    return record;
}

const struct km_record *km_record_of_part(const struct km_snapshot_part *part)
{
    return (struct km_record *)((char *)part->base - offsetof(struct km_record, bytes));
}

static void free_fields(struct km_stored_metadata *stored)
{
    kml__metadata__free_unpacked(stored->fields, &km_xallocator);
}

enum km_err km_record_parse(struct km_record *record, uint64_t *ret_instance,
                            struct km_error *error)
{
    KM_CLEANUP(free_fields) struct km_stored_metadata stored;

    stored.fields = NULL; /* an initializer would also clear the large array */
    KM_TRY(km_metadata_read_stored(km_object_record(&record->object).metadata, &stored, error));

    const Kml__Metadata *metadata = stored.fields;
    if (metadata->is_session)
        return km_fail(error, KM_ERR_CORRUPT, "session objects cannot be stored");

    memcpy(record->object.id, metadata->id.data, KM_ID_LEN);
    memcpy(record->object.token, metadata->token.data, KM_ID_LEN);
    record->object.version = metadata->version;
    record->object.class = metadata->class_;
    record->object.key_type = metadata->key_type;
    record->object.is_private = metadata->is_private;
    record->object.namespace_tag = metadata->namespace_tag;
    record->object.fingerprint =
        km_fingerprint_of(metadata->class_, record->object.metadata, record->object.metadata_len);
    record->object.state_name = km_state_name_of(record->object.fingerprint, record->object.id);

    for (size_t i = 0; i < stored.n_attrs; i++)
        index_attr(record, &stored.attrs[i]);
    *ret_instance = metadata->token_instance;
    return KM_OK;
}

static struct km_record *record_of(const struct km_object *object)
{
    return (struct km_record *)((char *)(size_t)object - offsetof(struct km_record, object));
}

const struct km_object *km_record_ref(const struct km_record *record)
{
    if (!record)
        return NULL;

    atomic_fetch_add_explicit(&record_of(&record->object)->refs, 1, memory_order_relaxed);
    return &record->object;
}

void km_object_unref(const struct km_object *object)
{
    if (!object)
        return;

    struct km_record *record = record_of(object);
    if (atomic_fetch_sub_explicit(&record->refs, 1, memory_order_acq_rel) == 1)
        free(record);
}

bool km_object_is_removed(const struct km_object *object)
{
    return atomic_load(&record_of(object)->is_removed);
}

int km_record_cmp_id(const struct km_tree_node *a, const struct km_tree_node *b)
{
    /* NOLINTNEXTLINE(clang-analyzer-core.NonNullParamChecker): it misreads KM_TREE_OF */
    return memcmp(KM_TREE_OF(a, struct km_record, by_id)->object.id,
                  KM_TREE_OF(b, struct km_record, by_id)->object.id, KM_ID_LEN);
}

/* Several versions of one object can wait in the queue. */
static int cmp_removed(const struct km_tree_node *a, const struct km_tree_node *b)
{
    int order = km_record_cmp_id(a, b);
    if (order)
        return order;

    return ((uintptr_t)a > (uintptr_t)b) - ((uintptr_t)a < (uintptr_t)b);
}

void km_record_release(struct km_state *state, struct km_record *record)
{
    atomic_store(&record->is_removed, true);
    if (!state->tracks_removed || record->object.seal_len == 0) {
        km_object_unref(&record->object);
        return;
    }

    km_tree_insert(&state->removed, &record->by_id, cmp_removed);
}

size_t km_store_take_removed(struct km_store *store, const struct km_object **ret, size_t max)
{
    size_t n = 0;

    pthread_rwlock_wrlock(&store->lock);
    for (; n < max && store->state->removed; n++) {
        struct km_tree_node *node = km_tree_first(store->state->removed);

        km_tree_remove(&store->state->removed, node, cmp_removed);
        ret[n] = &KM_TREE_OF(node, struct km_record, by_id)->object;
    }

    pthread_rwlock_unlock(&store->lock);
    return n;
}

void km_record_cancel_removal(struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    struct km_record probe = {.object = {.version = 0}};
    struct km_tree_node *node;

    memcpy(probe.object.id, id, KM_ID_LEN);
    while ((node = km_tree_find(state->removed, &probe.by_id, km_record_cmp_id))) {
        km_tree_remove(&state->removed, node, cmp_removed);
        km_object_unref(&KM_TREE_OF(node, struct km_record, by_id)->object);
    }
}
