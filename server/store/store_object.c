/* SPDX-License-Identifier: Apache-2.0
 *
 * Object records, their indexes, and search by template. Records are immutable and
 * reference-counted. Metadata stays packed. It is checked on entry to be canonical (unpacking
 * and packing it yields the same bytes), so a search can scan it without unpacking it.
 *
 * Invariant: a record is in km_state.objects, in its token's tree for its class, and in the
 * token's CKA_ID, CKA_LABEL and fingerprint trees if it has these values. The links change on
 * the event loop thread under the write lock. Searches run on any thread.
 */
#include "common/wire/message.h"
#include "server/store/store_bytes.h"
#include "server/store/store_state.h"
#include "common/pkcs11/attr.h"
#include "common/util/hex.h"

#include <assert.h>
#include <endian.h>
#include <stdlib.h>
#include <string.h>

#define SECRET_ID_LEN 16
#define FIND_BATCH 64             /* candidates fetched per acquisition of the lock */
#define LABEL_CANDIDATES_MAX 2048 /* bounds the work on the event loop */

/* Bytes charged to a quota for the numeric fields, key state and framing of an object. */
#define NUMBERS_CHARGE 64

/* --- scanning packed metadata --- */

enum {
    METADATA_ATTRS = 8,
    METADATA_OWNER = 9,
    METADATA_SECRET_ID = 16,
    ATTR_TYPE = 1,
    ATTR_VALUE = 2,
    OBJECT_METADATA = 1,
    OBJECT_SEAL = 2,
    OBJECT_STATUS = 3,
    OBJECT_CHARGED_TO = 4,
    OBJECT_CREATED_INDEX = 5,
    CREATED_INDEX_LEN = 1 + 8, /* tag and value */
    TAG_MAX = 1 + 10
};

struct cursor {
    const uint8_t *at;
    const uint8_t *end;
};

/* Reads one field. `*ret_value` is the value of a varint or the length of a byte string, whose
 * content is `*ret_bytes`. Returns false at the end or on malformed input. */
static bool read_field(struct cursor *c, uint64_t *ret_number, struct cursor *ret_bytes,
                       uint64_t *ret_value)
{
    uint64_t tag;

    if (!km_varint_read(&c->at, c->end, &tag) || !km_varint_read(&c->at, c->end, ret_value))
        return false;

    *ret_number = tag >> 3;
    *ret_bytes = (struct cursor){NULL, NULL};
    if ((tag & 7) == KM_WIRE_VARINT)
        return true;
    if ((tag & 7) != KM_WIRE_BYTES || *ret_value > (uint64_t)(c->end - c->at))
        return false;

    *ret_bytes = (struct cursor){c->at, c->at + *ret_value};
    c->at += *ret_value;
    return true;
}

/* Reads the next attribute of packed metadata. Returns false at the end. */
static bool read_attr(struct cursor *metadata, uint64_t *ret_type, struct cursor *ret_value)
{
    uint64_t number;
    uint64_t value;
    struct cursor attr;
    struct cursor bytes;

    do {
        if (!read_field(metadata, &number, &attr, &value))
            return false;
    } while (number != METADATA_ATTRS);

    *ret_type = 0; /* proto3 omits zero values, and CKA_CLASS is 0 */
    *ret_value = (struct cursor){NULL, NULL};

    while (attr.at < attr.end) {
        if (!read_field(&attr, &number, &bytes, &value))
            return false;
        if (number == ATTR_TYPE)
            *ret_type = value;
        else if (number == ATTR_VALUE)
            *ret_value = bytes;
    }

    return true;
}

static struct km_fingerprint fingerprint_of(const struct cursor *bytes)
{
    uint8_t digest[KM_DIGEST_LEN];

    if (bytes->at == bytes->end)
        return (struct km_fingerprint){.len = 0};

    km_xsha256(bytes->at, (size_t)(bytes->end - bytes->at), digest);
    return km_fingerprint_from(km_bytes(digest, KM_FINGERPRINT_LEN));
}

struct km_fingerprint km_fingerprint_from(ProtobufCBinaryData field)
{
    struct km_fingerprint fingerprint = {.len = 0};

    if (field.len == KM_FINGERPRINT_LEN) {
        memcpy(fingerprint.data, field.data, KM_FINGERPRINT_LEN);
        fingerprint.len = KM_FINGERPRINT_LEN;
    }

    return fingerprint;
}

struct km_fingerprint km_fingerprint_of(uint64_t class, const uint8_t *metadata,
                                        size_t metadata_len)
{
    struct cursor c = {metadata, metadata + metadata_len};
    struct cursor bytes;
    uint64_t number;
    uint64_t value;

    while (class == CKO_SECRET_KEY && read_field(&c, &number, &bytes, &value))
        if (number == METADATA_SECRET_ID)
            return fingerprint_of(&bytes);

    while ((class == CKO_PUBLIC_KEY || class == CKO_PRIVATE_KEY) && read_attr(&c, &value, &bytes))
        if (value == CKA_PUBLIC_KEY_INFO)
            return fingerprint_of(&bytes);

    return (struct km_fingerprint){.len = 0};
}

struct km_fingerprint km_fingerprint_of_metadata(const Kml__Metadata *metadata)
{
    bool is_asymmetric = metadata->class_ == CKO_PUBLIC_KEY || metadata->class_ == CKO_PRIVATE_KEY;
    ProtobufCBinaryData source = {0};

    if (metadata->class_ == CKO_SECRET_KEY && metadata->secret_id.len == SECRET_ID_LEN)
        source = metadata->secret_id;
    for (size_t i = 0; is_asymmetric && i < metadata->n_attrs; i++)
        if (metadata->attrs[i]->type == CKA_PUBLIC_KEY_INFO)
            source = metadata->attrs[i]->value;

    if (source.len == 0)
        return (struct km_fingerprint){.len = 0};
    return fingerprint_of(&(struct cursor){source.data, source.data + source.len});
}

struct km_charge km_record_charge(const struct km_record *record)
{
    const struct km_object *object = &record->object;
    struct km_charge charge = {record->charged_to, object->seal_len + NUMBERS_CHARGE};
    struct cursor metadata = {object->metadata, object->metadata + object->metadata_len};
    struct cursor bytes;
    uint64_t number;
    uint64_t len;

    for (const uint8_t *start = metadata.at; read_field(&metadata, &number, &bytes, &len);
         start = metadata.at) {
        if (bytes.at)
            charge.bytes += (uint64_t)(metadata.at - start);
        if (number == METADATA_OWNER && charge.identity.len == 0)
            charge.identity = km_bytes(bytes.at, len);
    }

    return charge;
}

/* The key of the CKA_ID and CKA_LABEL indexes. A search still compares the values themselves. */
static uint64_t hash_value(const uint8_t *data, size_t len)
{
    uint8_t digest[KM_DIGEST_LEN];

    km_xsha256(data, len, digest);
    return km_attr_get_u64(digest);
}

/* --- records --- */

static bool attr_is_ulong(const Kml__Attr *attr, uint64_t value)
{
    return attr->value.len == 8 && km_attr_get_u64(attr->value.data) == value;
}

static enum km_err check_attrs(const Kml__Metadata *metadata, struct km_error *error)
{
    if (metadata->n_attrs > KM_ATTRS_MAX)
        return km_fail(error, KM_ERR_CORRUPT, "the object has too many attributes");

    for (size_t i = 0; i < metadata->n_attrs; i++) {
        const Kml__Attr *attr = metadata->attrs[i];
        if (i && metadata->attrs[i - 1]->type >= attr->type)
            return km_fail(error, KM_ERR_CORRUPT, "the object's attributes are not sorted");
        if (attr->value.len > KM_ATTR_VALUE_MAX)
            return km_fail(error, KM_ERR_CORRUPT, "an attribute of the object is too long");
        if (attr->type == CKA_CLASS && !attr_is_ulong(attr, metadata->class_))
            return km_fail(error, KM_ERR_CORRUPT, "the object's class differs from CKA_CLASS");
        if (attr->type == CKA_KEY_TYPE && !attr_is_ulong(attr, metadata->key_type))
            return km_fail(error, KM_ERR_CORRUPT,
                           "the object's key type differs from CKA_KEY_TYPE");

        if (attr->type == CKA_PRIVATE &&
            (attr->value.len != 1 || attr->value.data[0] != (metadata->is_private ? 1 : 0)))
            return km_fail(error, KM_ERR_CORRUPT,
                           "the object's is_private differs from CKA_PRIVATE");
    }

    return KM_OK;
}

static enum km_err check_metadata(const Kml__Metadata *metadata, const ProtobufCBinaryData *packed,
                                  struct km_error *error)
{
    if (metadata->id.len != KM_ID_LEN || metadata->token.len != KM_ID_LEN)
        return km_fail(error, KM_ERR_CORRUPT, "the object has an invalid id or token id");
    if (metadata->version == 0)
        return km_fail(error, KM_ERR_CORRUPT, "the object has no version");
    if (metadata->is_session)
        return km_fail(error, KM_ERR_CORRUPT, "session objects cannot be stored");
    if (metadata->secret_id.len != 0 && metadata->secret_id.len != SECRET_ID_LEN)
        return km_fail(error, KM_ERR_CORRUPT, "the object's fingerprint has the wrong length");

    enum km_err err = check_attrs(metadata, error);
    if (err)
        return err;

    if (kml__metadata__get_packed_size(metadata) != packed->len)
        return km_fail(error, KM_ERR_CORRUPT, "object metadata is not in canonical form");

    uint8_t *again = km_xcalloc(packed->len);
    kml__metadata__pack(metadata, again);

    bool is_equal = memcmp(again, packed->data, packed->len) == 0;
    free(again);
    if (!is_equal)
        return km_fail(error, KM_ERR_CORRUPT, "object metadata is not in canonical form");

    return KM_OK;
}

static void index_attr(struct km_record *record, const Kml__Attr *attr)
{
    if (attr->type == CKA_ID) {
        record->has_cka_id = true;
        record->cka_id_hash = hash_value(attr->value.data, attr->value.len);
    } else if (attr->type == CKA_LABEL) {
        record->has_label = true;
        record->label_hash = hash_value(attr->value.data, attr->value.len);
    }
}

/* Writes the tag and length of a field of `len` bytes. Returns the number of bytes written. */
static size_t put_field(uint8_t out[TAG_MAX], unsigned field, size_t len)
{
    size_t n = km_varint_write(out, field << 3 | KM_WIRE_BYTES);
    return n + km_varint_write(out + n, len);
}

/* Allocates a record and serializes the object into it in snapshot format. A NULL `status` means
 * active. The caller sets the remaining fields. */
static struct km_record *new_record(const uint8_t *metadata, size_t metadata_len,
                                    const uint8_t *seal, size_t seal_len,
                                    const Kml__KeyStatus *status, ProtobufCBinaryData charged_to)
{
    uint8_t charged_tag[TAG_MAX];
    uint8_t before[TAG_MAX];
    uint8_t inner[TAG_MAX];
    uint8_t between[TAG_MAX];
    uint8_t last[TAG_MAX];
    size_t status_len = status ? kml__key_status__get_packed_size(status) : 0;
    size_t metadata_at = put_field(inner, OBJECT_METADATA, metadata_len);
    size_t seal_at = seal_len ? put_field(between, OBJECT_SEAL, seal_len) : 0;
    size_t status_at = status ? put_field(last, OBJECT_STATUS, status_len) : 0;
    size_t charged_at =
        charged_to.len ? put_field(charged_tag, OBJECT_CHARGED_TO, charged_to.len) : 0;
    size_t len = metadata_at + metadata_len + seal_at + seal_len + status_at + status_len +
                 charged_at + charged_to.len + CREATED_INDEX_LEN;
    size_t at = put_field(before, KM_SNAPSHOT_OBJECTS, len);
    struct km_record *record = km_xcalloc(sizeof(*record) + at + len);

    record->len = at + len;
    memcpy(record->bytes, before, at);
    memcpy(record->bytes + at, inner, metadata_at);
    record->object.metadata = memcpy(record->bytes + at + metadata_at, metadata, metadata_len);
    record->object.metadata_len = metadata_len;
    at += metadata_at + metadata_len;
    record->object.seal = record->bytes + at + seal_at;
    record->object.seal_len = seal_len;
    if (seal_len) {
        memcpy(record->bytes + at, between, seal_at);
        memcpy(record->bytes + at + seal_at, seal, seal_len);
    }

    at += seal_at + seal_len;
    if (status) {
        memcpy(record->bytes + at, last, status_at);
        kml__key_status__pack(status, record->bytes + at + status_at);
        record->object.state = status->state;
        record->object.may_process = status->may_process;
        record->object.is_processing_suspended = status->is_processing_suspended;
        record->object.state_ms = status->since_ms;
    }

    at += status_at + status_len;
    if (charged_to.len) {
        memcpy(record->bytes + at, charged_tag, charged_at);
        record->charged_to.data =
            memcpy(record->bytes + at + charged_at, charged_to.data, charged_to.len);
        record->charged_to.len = charged_to.len;
    }

    atomic_init(&record->refs, 1);
    atomic_init(&record->is_removed, false);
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

    field += km_varint_write(field, OBJECT_CREATED_INDEX << 3 | KM_WIRE_FIXED64);
    assert(field + sizeof(value) == record->bytes + record->len);
    memcpy(field, &value, sizeof(value));
    record->created_index = index;
}

static struct km_record *copy_record(const struct km_record *old, const Kml__KeyStatus *status,
                                     ProtobufCBinaryData charged_to)
{
    const struct km_object *from = &old->object;
    bool is_active = status->state == KML__KEY_STATUS__STATE__ACTIVE;
    struct km_record *record = new_record(from->metadata, from->metadata_len, from->seal,
                                          from->seal_len, is_active ? NULL : status, charged_to);
    struct km_object *object = &record->object;

    memcpy(object->id, from->id, KM_ID_LEN);
    memcpy(object->token, from->token, KM_ID_LEN);
    object->version = from->version;
    object->class = from->class;
    object->key_type = from->key_type;
    object->is_private = from->is_private;
    object->fingerprint = km_fingerprint_of(object->class, object->metadata, object->metadata_len);
    record->has_cka_id = old->has_cka_id;
    record->has_label = old->has_label;
    record->cka_id_hash = old->cka_id_hash;
    record->label_hash = old->label_hash;
    km_record_set_created(record, old->created_index);
    return record;
}

struct km_record *km_record_with_status(const struct km_record *record,
                                        const Kml__KeyStatus *status)
{
    return copy_record(record, status, record->charged_to);
}

Kml__KeyStatus km_object_status(const struct km_object *object)
{
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    status.state = object->state;
    status.may_process = object->may_process;
    status.is_processing_suspended = object->is_processing_suspended;
    status.since_ms = object->state_ms;
    return status;
}

struct km_record *km_record_charged_to(const struct km_record *record, ProtobufCBinaryData identity)
{
    const Kml__KeyStatus status = km_object_status(&record->object);

    return copy_record(record, &status, identity);
}

bool km_status_is_valid(const Kml__KeyStatus *status)
{
    return !status || (status->state > KML__KEY_STATUS__STATE__ACTIVE &&
                       status->state <= KML__KEY_STATUS__STATE__COMPROMISED);
}

enum km_err km_record_new(const Kml__Object *from, struct km_record **ret, uint64_t *ret_instance,
                          struct km_error *error)
{
    const ProtobufCBinaryData *packed = &from->metadata;
    const ProtobufCBinaryData *seal = &from->seal;
    enum km_err err = KM_OK;
    struct km_record *record;
    Kml__Metadata *metadata = kml__metadata__unpack(&km_xallocator, packed->len, packed->data);

    if (!metadata)
        return km_fail(error, KM_ERR_CORRUPT, "object metadata cannot be decoded");

    if (km_has_unknown_fields(&metadata->base))
        err = km_fail(error, KM_ERR_VERSION, "object metadata has an unknown field");
    else if (!km_status_is_valid(from->status))
        err = km_fail(error, KM_ERR_CORRUPT, "object has an invalid key state");
    else
        err = check_metadata(metadata, packed, error);
    if (err)
        goto out;

    record = new_record(packed->data, packed->len, seal->data, seal->len, from->status,
                        from->charged_to);
    km_record_set_created(record, from->created_index);
    memcpy(record->object.id, metadata->id.data, KM_ID_LEN);
    memcpy(record->object.token, metadata->token.data, KM_ID_LEN);
    record->object.version = metadata->version;
    record->object.class = metadata->class_;
    record->object.key_type = metadata->key_type;
    record->object.is_private = metadata->is_private;
    record->object.fingerprint =
        km_fingerprint_of(metadata->class_, record->object.metadata, record->object.metadata_len);

    for (size_t i = 0; i < metadata->n_attrs; i++)
        index_attr(record, metadata->attrs[i]);
    *ret_instance = metadata->token_instance;
    *ret = record;

out:
    kml__metadata__free_unpacked(metadata, &km_xallocator);
    return err;
}

static struct km_record *record_of(const struct km_object *object)
{
    return (struct km_record *)((char *)(size_t)object - offsetof(struct km_record, object));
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

/* --- indexes --- */

static int cmp_ids(const struct km_record *a, const struct km_record *b)
{
    /* NOLINTNEXTLINE(clang-analyzer-core.NonNullParamChecker): it misreads KM_TREE_OF */
    return memcmp(a->object.id, b->object.id, KM_ID_LEN);
}

int km_record_cmp_id(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return cmp_ids(KM_TREE_OF(a, struct km_record, by_id), KM_TREE_OF(b, struct km_record, by_id));
}

static int cmp_class(const struct km_tree_node *a, const struct km_tree_node *b)
{
    return cmp_ids(KM_TREE_OF(a, struct km_record, by_class),
                   KM_TREE_OF(b, struct km_record, by_class));
}

static int cmp_cka_id(const struct km_tree_node *a, const struct km_tree_node *b)
{
    const struct km_record *left = KM_TREE_OF(a, struct km_record, by_cka_id);
    const struct km_record *right = KM_TREE_OF(b, struct km_record, by_cka_id);

    if (left->cka_id_hash != right->cka_id_hash)
        return left->cka_id_hash < right->cka_id_hash ? -1 : 1;
    return cmp_ids(left, right);
}

static int cmp_label(const struct km_tree_node *a, const struct km_tree_node *b)
{
    const struct km_record *left = KM_TREE_OF(a, struct km_record, by_label);
    const struct km_record *right = KM_TREE_OF(b, struct km_record, by_label);

    if (left->label_hash != right->label_hash)
        return left->label_hash < right->label_hash ? -1 : 1;
    return cmp_ids(left, right);
}

static struct km_class_index *class_find(const struct km_token_state *token, uint64_t class)
{
    for (size_t i = 0; i < token->n_classes; i++)
        if (token->classes[i].class == class)
            return &token->classes[i];
    return NULL;
}

/* False for a record of an erased token that has not been freed yet; see store_erasure.c. */
static bool is_in_its_token(const struct km_state *state, const struct km_record *record)
{
    const struct km_token_state *token = km_token_find(state, record->object.token, KM_ID_LEN);
    const struct km_class_index *class = token ? class_find(token, record->object.class) : NULL;

    return class && km_tree_find(class->objects, &record->by_class, cmp_class);
}

struct km_record *km_record_find(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    struct km_record probe = {.object = {.version = 0}};

    if (id_len != KM_ID_LEN)
        return NULL;

    memcpy(probe.object.id, id, KM_ID_LEN);

    struct km_tree_node *node = km_tree_find(state->objects, &probe.by_id, km_record_cmp_id);
    struct km_record *record = KM_TREE_OF(node, struct km_record, by_id);
    if (record && state->erased && !is_in_its_token(state, record))
        return NULL;

    return record;
}

static struct km_class_index *class_get_or_add(struct km_token_state *token, uint64_t class)
{
    struct km_class_index *found = class_find(token, class);
    if (found)
        return found;

    token->classes = km_xrealloc(token->classes, (token->n_classes + 1) * sizeof(*token->classes));
    token->classes[token->n_classes] = (struct km_class_index){.class = class};
    return &token->classes[token->n_classes++];
}

static void class_remove(struct km_token_state *token, struct km_class_index *class)
{
    *class = token->classes[--token->n_classes];
}

static struct km_sum record_sum(struct km_state *state, const struct km_record *record)
{
    km_hash_begin(state, 'O');
    km_hash_bytes(state, record->object.metadata, record->object.metadata_len);
    km_hash_bytes(state, record->object.seal, record->object.seal_len);
    km_hash_u64(state, record->created_index);
    if (record->object.state != KML__KEY_STATUS__STATE__ACTIVE) {
        km_hash_u64(state, record->object.state);
        km_hash_u64(state, record->object.may_process);
        km_hash_u64(state, record->object.state_ms);
    }

    if (record->object.is_processing_suspended)
        km_hash_u64(state, 1);
    if (record->charged_to.len > 0)
        km_hash_bytes(state, record->charged_to.data, record->charged_to.len);
    return km_hash_end(state);
}

void km_record_add(struct km_state *state, struct km_token_state *token, struct km_record *record)
{
    struct km_class_index *class = class_get_or_add(token, record->object.class);
    struct km_sum sum = record_sum(state, record);

    km_sum_add(&state->sum, &sum);
    km_tree_insert(&state->objects, &record->by_id, km_record_cmp_id);
    km_tree_insert(&class->objects, &record->by_class, cmp_class);
    class->n++;
    if (record->has_cka_id)
        km_tree_insert(&token->by_cka_id, &record->by_cka_id, cmp_cka_id);
    if (record->has_label)
        km_tree_insert(&token->by_label, &record->by_label, cmp_label);

    km_fingerprint_index_add(token, record);
    km_usage_add(state, record);
    km_count_record(state, record, 1);
    state->n_objects++;
    token->token.objects++;
}

void km_record_drop(struct km_state *state, struct km_token_state *token, struct km_record *record)
{
    struct km_class_index *class = class_find(token, record->object.class);
    struct km_sum sum = record_sum(state, record);

    assert(class);
    km_sum_sub(&state->sum, &sum);
    km_tree_remove(&state->objects, &record->by_id, km_record_cmp_id);
    km_tree_remove(&class->objects, &record->by_class, cmp_class);
    if (--class->n == 0)
        class_remove(token, class);
    if (record->has_cka_id)
        km_tree_remove(&token->by_cka_id, &record->by_cka_id, cmp_cka_id);
    if (record->has_label)
        km_tree_remove(&token->by_label, &record->by_label, cmp_label);

    km_fingerprint_index_remove(token, record);
    km_usage_remove(state, record);
    km_count_record(state, record, -1);
    state->n_objects--;
    token->token.objects--;
    km_record_release(state, record);
}

const struct km_object *km_store_object(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    pthread_rwlock_rdlock(&store->lock);
    struct km_record *record = km_record_find(store->state, id, KM_ID_LEN);
    if (record)
        atomic_fetch_add_explicit(&record->refs, 1, memory_order_relaxed);

    pthread_rwlock_unlock(&store->lock);
    return record ? &record->object : NULL;
}

/* --- search --- */

/* The state of a search: the most selective index that the template allows, and the position in
 * it. */
struct search {
    const Kml__Attr *wanted[KM_ATTRS_MAX]; /* sorted by type, each type once */
    size_t n_wanted;
    bool with_private;
    enum { ALL, BY_CLASS, BY_LABEL, BY_CKA_ID, BY_ID } index;
    uint64_t class;
    uint8_t unique[KM_ID_LEN];
    struct km_record at; /* id and hash of the last candidate; only these are set */
    bool is_started;
};

/* CKA_UNIQUE_ID is an object's id in hexadecimal. */
static bool parse_unique_id(const ProtobufCBinaryData *value, uint8_t ret[KM_ID_LEN])
{
    return value->len == 2 * KM_ID_LEN && km_hex_decode((const char *)value->data, ret, KM_ID_LEN);
}

static void search_init(struct search *search, Kml__Attr *const *template, size_t n,
                        bool with_private, const uint8_t *after)
{
    memset(search, 0, sizeof(*search));
    search->with_private = with_private;
    if (after) {
        memcpy(search->at.object.id, after, KM_ID_LEN);
        search->is_started = true;
    }

    for (size_t i = 0; i < n; i++) {
        const ProtobufCBinaryData *value = &template[i]->value;
        if (template[i]->type == CKA_UNIQUE_ID && parse_unique_id(value, search->unique)) {
            search->index = BY_ID;
        } else if (template[i]->type == CKA_ID && search->index < BY_CKA_ID) {
            search->index = BY_CKA_ID;
            search->at.cka_id_hash = hash_value(value->data, value->len);
        } else if (template[i]->type == CKA_LABEL && search->index < BY_LABEL) {
            search->index = BY_LABEL;
            search->at.label_hash = hash_value(value->data, value->len);
        } else if (template[i]->type == CKA_CLASS && search->index < BY_CLASS && value->len == 8) {
            search->index = BY_CLASS;
            search->class = km_attr_get_u64(value->data);
        }
    }
}

static struct km_record *next_of_class(const struct search *search,
                                       const struct km_class_index *class)
{
    struct km_tree_node *node =
        class ? km_tree_above(class->objects, &search->at.by_class, !search->is_started, cmp_class)
              : NULL;
    return KM_TREE_OF(node, struct km_record, by_class);
}

/* Merges the class indexes, which together contain every object, by returning the lowest id. */
static struct km_record *next_of_all(const struct search *search,
                                     const struct km_token_state *token)
{
    struct km_record *best = NULL;

    for (size_t i = 0; i < token->n_classes; i++) {
        struct km_record *record = next_of_class(search, &token->classes[i]);
        if (record && (!best || cmp_ids(record, best) < 0))
            best = record;
    }

    return best;
}

/* Returns the only object that can match a CKA_UNIQUE_ID, once. */
static struct km_record *next_by_id(const struct search *search, const struct km_state *state,
                                    const struct km_token_state *token)
{
    struct km_record *record =
        search->is_started ? NULL : km_record_find(state, search->unique, KM_ID_LEN);
    return record && !memcmp(record->object.token, token->token.id, KM_ID_LEN) ? record : NULL;
}

static struct km_record *next_candidate(struct search *search, const struct km_state *state,
                                        const struct km_token_state *token)
{
    struct km_record *record = NULL;
    struct km_tree_node *node;

    switch (search->index) {
    case ALL:
        record = next_of_all(search, token);
        break;
    case BY_ID:
        record = next_by_id(search, state, token);
        break;
    case BY_CLASS:
        record = next_of_class(search, class_find(token, search->class));
        break;
    case BY_CKA_ID:
        node =
            km_tree_above(token->by_cka_id, &search->at.by_cka_id, !search->is_started, cmp_cka_id);
        record = KM_TREE_OF(node, struct km_record, by_cka_id);
        if (record && record->cka_id_hash != search->at.cka_id_hash)
            record = NULL;
        break;
    case BY_LABEL:
        node = km_tree_above(token->by_label, &search->at.by_label, !search->is_started, cmp_label);
        record = KM_TREE_OF(node, struct km_record, by_label);
        if (record && record->label_hash != search->at.label_hash)
            record = NULL;
        break;
    }

    if (record) {
        memcpy(search->at.object.id, record->object.id, KM_ID_LEN);
        search->is_started = true;
    }

    return record;
}

/* Adds a condition to the search. Returns false if no object can meet all conditions. */
static bool add_wanted(struct search *search, const Kml__Attr *attr)
{
    size_t at = 0;

    while (at < search->n_wanted && search->wanted[at]->type < attr->type)
        at++;
    if (at < search->n_wanted && search->wanted[at]->type == attr->type)
        return km_bytes_cmp(search->wanted[at]->value, attr->value) == 0;
    if (search->n_wanted == KM_ATTRS_MAX)
        return false;

    for (size_t i = search->n_wanted++; i > at; i--)
        search->wanted[i] = search->wanted[i - 1];
    search->wanted[at] = attr;
    return true;
}

/* Advances `metadata`, whose attributes are sorted, past the wanted type. True if the value is
 * equal. */
static bool match_attr(struct cursor *metadata, const Kml__Attr *wanted)
{
    struct cursor value;
    uint64_t type;

    while (read_attr(metadata, &type, &value) && type <= wanted->type) {
        if (type == wanted->type)
            return (size_t)(value.end - value.at) == wanted->value.len &&
                   (wanted->value.len == 0 ||
                    memcmp(value.at, wanted->value.data, wanted->value.len) == 0);
    }

    return false;
}

/* Scans the metadata at most once, regardless of the template. */
static bool matches(const struct search *search, const struct km_object *object)
{
    struct cursor metadata = {object->metadata, object->metadata + object->metadata_len};

    if (object->is_private && !search->with_private)
        return false;

    for (size_t i = 0; i < search->n_wanted; i++)
        if (!match_attr(&metadata, search->wanted[i]))
            return false;

    return true;
}

/* True if `other` is a key, and not the other half of the pair to which `key` belongs. */
static bool is_another_key(const struct km_object *key, const struct km_object *other)
{
    if (other->class == CKO_DATA || other->class == CKO_CERTIFICATE)
        return false;

    return other->class == key->class || key->fingerprint.len == 0 ||
           memcmp(key->fingerprint.data, other->fingerprint.data, KM_FINGERPRINT_LEN) != 0;
}

bool km_record_name_is_used(const struct km_state *state, const struct km_token_state *token,
                            const struct km_record *record, CK_ATTRIBUTE_TYPE type,
                            struct km_record *const *pending, size_t n_pending)
{
    const struct km_object *object = &record->object;
    struct cursor metadata = {object->metadata, object->metadata + object->metadata_len};
    Kml__Attr name = KML__ATTR__INIT;
    struct cursor value = {NULL, NULL};
    struct search search;

    while (name.type != type)
        if (!read_attr(&metadata, &name.type, &value))
            return false;

    name.value = km_bytes(value.at, (size_t)(value.end - value.at));
    if (type == CKA_ID && name.value.len == 0)
        return false;

    search_init(&search, (Kml__Attr *[]){&name}, 1, true /* with_private */, NULL);
    add_wanted(&search, &name);

    for (size_t i = 0; i < n_pending; i++)
        if (is_another_key(object, &pending[i]->object) && matches(&search, &pending[i]->object))
            return true;

    for (size_t i = 0; i < LABEL_CANDIDATES_MAX; i++) {
        const struct km_record *other = next_candidate(&search, state, token);

        if (!other)
            return false;
        if (is_another_key(object, &other->object) && matches(&search, &other->object))
            return true;
    }

    return true;
}

/* Takes references to the next candidates. The event loop waits for this lock, so attributes are
 * compared later. */
static size_t fetch_candidates(struct km_store *store, const uint8_t token_id[KM_ID_LEN],
                               struct search *search, const struct km_object *ret[FIND_BATCH])
{
    size_t n = 0;

    pthread_rwlock_rdlock(&store->lock);
    const struct km_token_state *token = km_token_find(store->state, token_id, KM_ID_LEN);
    while (token && n < FIND_BATCH) {
        struct km_record *record = next_candidate(search, store->state, token);
        if (!record)
            break;

        atomic_fetch_add_explicit(&record->refs, 1, memory_order_relaxed);
        ret[n++] = &record->object;
    }

    pthread_rwlock_unlock(&store->lock);
    return n;
}

size_t km_store_find(struct km_store *store, const uint8_t token_id[KM_ID_LEN],
                     Kml__Attr *const *template, size_t n, bool with_private, const uint8_t *after,
                     const struct km_object **ret, size_t max, bool *ret_more)
{
    const struct km_object *candidates[FIND_BATCH];
    struct search search;
    size_t n_candidates;
    size_t found = 0;

    *ret_more = false;
    search_init(&search, template, n, with_private, after);

    for (size_t i = 0; i < n; i++)
        if (!add_wanted(&search, template[i]))
            return 0;

    do {
        n_candidates = fetch_candidates(store, token_id, &search, candidates);
        for (size_t i = 0; i < n_candidates; i++) {
            bool is_match = !*ret_more && matches(&search, candidates[i]);

            if (is_match && found < max) {
                ret[found++] = candidates[i];
            } else {
                *ret_more |= is_match;
                km_object_unref(candidates[i]);
            }
        }
    } while (n_candidates == FIND_BATCH && !*ret_more);

    return found;
}
