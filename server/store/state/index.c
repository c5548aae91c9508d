/* SPDX-License-Identifier: Apache-2.0
 *
 * The indexes of objects, and search by template.
 *
 * Invariant: a record is in km_state.objects, in its token's tree for its class, and in the
 * token's CKA_ID, CKA_LABEL and fingerprint trees if it has these values. A record in the trash is
 * only in the first. The links change on the event loop thread under the write lock. Searches run
 * on any thread.
 */
#include "server/store/state/object.h"

#include "common/pkcs11/attr.h"
#include "common/util/hex.h"
#include "common/wire/message.h"

#include <assert.h>
#include <endian.h>
#include <stdlib.h>
#include <string.h>

#define SORT_BITS 16
#define FIND_BATCH 64             /* candidates fetched per acquisition of the lock */
#define LABEL_CANDIDATES_MAX 2048 /* bounds the work on the event loop */

/* --- indexes --- */

static int cmp_ids(const struct km_record *a, const struct km_record *b)
{
    /* NOLINTNEXTLINE(clang-analyzer-core.NonNullParamChecker): it misreads KM_TREE_OF */
    return memcmp(a->object.id, b->object.id, KM_ID_LEN);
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

/* False for a record of an erased token that has not been freed yet; see keys/erasure.c. */
static bool is_in_its_token(const struct km_state *state, const struct km_record *record)
{
    const struct km_token_state *token = km_token_find(state, record->object.token, KM_ID_LEN);
    const struct km_class_index *class = token ? class_find(token, record->object.class) : NULL;

    return class && km_tree_find(class->objects, &record->by_class, cmp_class);
}

struct km_record *km_record_find_any(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    struct km_record probe = {.object = {.version = 0}};

    if (id_len != KM_ID_LEN)
        return NULL;

    memcpy(probe.object.id, id, KM_ID_LEN);

    struct km_tree_node *node = km_tree_find(state->objects, &probe.by_id, km_record_cmp_id);
    return KM_TREE_OF(node, struct km_record, by_id);
}

struct km_record *km_record_find(const struct km_state *state, const uint8_t *id, size_t id_len)
{
    struct km_record *record = km_record_find_any(state, id, id_len);

    if (!record || record->is_trashed || (state->erased && !is_in_its_token(state, record)))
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

static struct km_sum record_sum(struct km_state *state, const struct km_record *record)
{
    km_hash_begin(state, 'O');
    km_hash_bytes(state, record->object.metadata, record->object.metadata_len);
    km_hash_bytes(state, record->object.seal, record->object.seal_len);
    km_hash_u64(state, record->created_index);
    if (record->charged_to.len > 0)
        km_hash_bytes(state, record->charged_to.data, record->charged_to.len);
    return km_hash_end(state);
}

void km_record_add_hash(struct km_state *state, const struct km_record *record)
{
    struct km_sum sum = record_sum(state, record);

    km_sum_add(&state->sum, &sum);
}

static void add_by_id(struct km_state *state, struct km_token_state *token,
                      struct km_record *record)
{
    km_tree_insert(&state->objects, &record->by_id, km_record_cmp_id);
    km_count_record(state, record, 1);
    state->n_objects++;
    if (record->is_trashed)
        return;

    struct km_class_index *class = class_get_or_add(token, record->object.class);

    km_tree_insert(&class->objects, &record->by_class, cmp_class);
    class->n++;
    token->token.objects++;
}

/* A counting sort by the first bits of `order`, which is a hash. That is close enough for speed. */
static void sort_roughly(struct km_addition *list, size_t n)
{
    if (n < 1 << SORT_BITS)
        return;

    size_t *starts = km_xcalloc(((1 << SORT_BITS) + 1) * sizeof(*starts));
    struct km_addition *copy =
        memcpy(km_xrealloc(NULL, n * sizeof(*list)), list, n * sizeof(*list));

    for (size_t i = 0; i < n; i++)
        starts[(copy[i].order >> (64 - SORT_BITS)) + 1]++;
    for (size_t i = 0; i < 1 << SORT_BITS; i++)
        starts[i + 1] += starts[i];
    for (size_t i = 0; i < n; i++)
        list[starts[copy[i].order >> (64 - SORT_BITS)]++] = copy[i];

    free(copy);
    free(starts);
}

/* An insertion at a random place of a large tree misses the processor's cache at most levels, so
 * fill each index in its own order. Each pass also sets the order of the next. */
void km_records_add(struct km_state *state, struct km_addition *list, size_t n)
{
    size_t n_in_tokens = 0;

    for (struct km_addition *at = list; at < list + n; at++) {
        add_by_id(state, at->token, at->record);
        memcpy(&at->order, at->record->object.fingerprint.data, sizeof(at->order));
        at->order = be64toh(at->order);
        if (!at->record->is_trashed)
            list[n_in_tokens++] = *at;
    }

    n = n_in_tokens;
    sort_roughly(list, n);
    for (struct km_addition *at = list; at < list + n; at++) {
        km_fingerprint_index_add(at->token, at->record);
        at->order = at->record->cka_id_hash;
    }

    sort_roughly(list, n);
    for (struct km_addition *at = list; at < list + n; at++) {
        if (at->record->has_cka_id)
            km_tree_insert(&at->token->by_cka_id, &at->record->by_cka_id, cmp_cka_id);
        at->order = at->record->label_hash;
    }

    sort_roughly(list, n);
    for (struct km_addition *at = list; at < list + n; at++)
        if (at->record->has_label)
            km_tree_insert(&at->token->by_label, &at->record->by_label, cmp_label);
}

void km_record_add(struct km_state *state, struct km_token_state *token, struct km_record *record)
{
    km_record_add_hash(state, record);
    km_records_add(state, &(struct km_addition){.token = token, .record = record}, 1);
}

static void remove_from_token(struct km_token_state *token, struct km_record *record)
{
    struct km_class_index *class = class_find(token, record->object.class);

    assert(class);
    km_tree_remove(&class->objects, &record->by_class, cmp_class);
    if (--class->n == 0)
        *class = token->classes[--token->n_classes];
    if (record->has_cka_id)
        km_tree_remove(&token->by_cka_id, &record->by_cka_id, cmp_cka_id);
    if (record->has_label)
        km_tree_remove(&token->by_label, &record->by_label, cmp_label);

    km_fingerprint_index_remove(token, record);
    token->token.objects--;
}

void km_record_drop(struct km_state *state, struct km_token_state *token, struct km_record *record)
{
    struct km_sum sum = record_sum(state, record);

    if (!record->is_trashed)
        remove_from_token(token, record);

    km_sum_sub(&state->sum, &sum);
    km_tree_remove(&state->objects, &record->by_id, km_record_cmp_id);
    km_count_record(state, record, -1);
    state->n_objects--;
    state->obsolete_index = state->index; /* the log or the last snapshot still has the record */
    km_record_release(state, record);
}

const struct km_object *km_store_object(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    pthread_rwlock_rdlock(&store->lock);
    const struct km_object *object = km_record_ref(km_record_find(store->state, id, KM_ID_LEN));
    pthread_rwlock_unlock(&store->lock);
    return object;
}

/* --- search --- */

/* The state of a search: the most selective index that the template allows, and the position in
 * it. */
struct search {
    const Kml__Attr *wanted[KM_ATTRS_MAX]; /* sorted by type, each type once */
    size_t n_wanted;
    bool with_private;
    enum { ALL, BY_CLASS, BY_LABEL, BY_CKA_ID, BY_ID } index; /* from least to most selective */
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
            search->at.cka_id_hash = km_name_hash(value->data, value->len);
        } else if (template[i]->type == CKA_LABEL && search->index < BY_LABEL) {
            search->index = BY_LABEL;
            search->at.label_hash = km_name_hash(value->data, value->len);
        } else if (template[i]->type == CKA_CLASS && search->index < BY_CLASS && value->len == 8) {
            search->index = BY_CLASS;
            search->class = km_attr_get_u64(value->data);
        }
    }
}

static struct km_record *next_of_class(const struct search *search,
                                       const struct km_class_index *class)
{
    if (!class)
        return NULL;

    struct km_tree_node *node =
        km_tree_above(class->objects, &search->at.by_class, !search->is_started, cmp_class);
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
static bool match_attr(struct km_packed *metadata, const Kml__Attr *wanted)
{
    ProtobufCBinaryData value;
    uint64_t type;

    while (km_packed_read_attr(metadata, &type, &value) && type <= wanted->type)
        if (type == wanted->type)
            return km_bytes_equal(value, wanted->value);

    return false;
}

/* Scans the metadata at most once, regardless of the template. */
static bool matches(const struct search *search, const struct km_object *object)
{
    struct km_packed metadata = {object->metadata, object->metadata + object->metadata_len};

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
                            bool only_private, struct km_record *const *pending, size_t n_pending)
{
    const struct km_object *object = &record->object;
    struct km_packed metadata = {object->metadata, object->metadata + object->metadata_len};
    Kml__Attr name = KML__ATTR__INIT;
    struct search search;

    while (name.type != type)
        if (!km_packed_read_attr(&metadata, &name.type, &name.value))
            return false;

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
        if (only_private && !other->object.is_private)
            continue;
        if (is_another_key(object, &other->object) && matches(&search, &other->object))
            return true;
    }

    return true; /* too many candidates to check */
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

        ret[n++] = km_record_ref(record);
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
