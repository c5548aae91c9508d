/* SPDX-License-Identifier: Apache-2.0
 *
 * Searches a token. The store matches plain attributes; this file applies the policy and bounds the
 * size of a page. A sealed value never matches, because that would confirm a guess without the
 * approvals, limits and audit record of an export. Runs on a thread that may block.
 */
#include "server/service/objects/search.h"

#include "common/pkcs11/secret_object.h"
#include "common/util/clock.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"
#include "server/store/store_certificate.h"

#include <string.h>

struct query {
    Kml__Attr storage[KM_ATTRS_MAX];
    Kml__Attr *attrs[KM_ATTRS_MAX]; /* what the store matches */
    size_t n_attrs;
    size_t max;
    uint64_t as_of; /* as in KeyList */
    bool has_only_keys;
    bool names_object; /* the template has an attribute that differs between versions */
    bool has_label;
    const char *key_namespace; /* of ObjectFind, or NULL */
    const Kmw__KeyList *list;  /* the request, if it is one */
};

enum km_flow km_page_add(struct km_call *call, struct km_page *page, size_t max,
                         const struct km_object *object)
{
    if (page->n_objects == max || page->bytes >= KM_PAGE_BYTES) {
        page->has_more = true;
        km_object_unref(object);
        return KM_FLOW_CONTINUE;
    }

    KM_STEP(km_resolve_stored(call, object, &page->objects[page->n_objects]));
    page->n_objects++;
    page->bytes += object->metadata_len;
    return KM_FLOW_CONTINUE;
}

static void build_query(const Kmw__Template *template, struct query *query)
{
    for (size_t i = 0; i < template->n_attrs; i++) {
        const Kmw__Attr *wanted = template->attrs[i];
        Kml__Attr *attr = &query->storage[i];

        query->names_object |= wanted->type == CKA_ID || wanted->type == CKA_UNIQUE_ID;
        query->has_label |= wanted->type == CKA_LABEL;

        kml__attr__init(attr);
        attr->type = wanted->type;
        attr->value = wanted->value;
        query->attrs[query->n_attrs++] = attr;
    }
}

/* False if the object that applications find in place of `object` has been destroyed. */
static bool has_representative(struct km_service *service, const struct km_object *object,
                               const struct km_version *version)
{
    if (version->mode == KML__SERIES__MODE__TRANSPARENT)
        return km_service_has_object(service, version->series);

    KM_CLEANUP(km_object_unrefp)
    const struct km_object *current =
        km_store_version_object(service->store, object->id, version->current);
    return current != NULL;
}

/* A certificate counts as a part of its key's version. */
static struct km_version version_of(struct km_store *store, const struct km_object *object,
                                    const struct km_policy_object *facts)
{
    if (object->class != CKO_CERTIFICATE)
        return facts->version;

    KM_CLEANUP(km_object_unrefp)
    const struct km_object *key =
        km_store_certificate_key(store, object->token, km_object_record(object).metadata);

    return key ? km_store_version_of(store, key->id) : facts->version;
}

uint32_t km_former_version(const struct km_call *call, const uint8_t series[KM_ID_LEN],
                           uint64_t as_of)
{
    struct km_store *store = call->service->store;
    const uint32_t former = km_store_former_version(store, series, as_of);
    if (former == 0)
        return 0;

    KM_CLEANUP(km_object_unrefp)
    const struct km_object *object = km_store_version_object(store, series, former);
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *metadata = object ? km_stored_metadata(object) : NULL;

    const bool exists = metadata && km_metadata_deleted_ms(metadata) == 0 &&
                        km_store_key_state(store, object).erase_ms == 0;
    return exists ? former : 0;
}

/* An application that searches by label must get one key and its certificate, however many versions
 * it has, and none that waits to be erased. */
static bool is_version_found(const struct km_call *call, const struct query *query,
                             const struct km_object *object, const struct km_policy_object *facts,
                             struct km_page *page)
{
    struct km_version version = version_of(call->service->store, object, facts);

    page->is_torn |= version.changed_index > page->start_index || km_object_is_removed(object);
    if (version.changed_index > page->as_of) {
        uint32_t former = km_former_version(call, version.series, page->as_of);

        if (former != 0)
            version.current = former;
    }

    if (call->in->op_case == KMW__REQUEST__OP_KEY_LIST) {
        const ProtobufCBinaryData series = call->in->key_list->series;

        if (series.len > 0 && !km_bytes_equal(series, km_bytes(version.series, KM_ID_LEN)))
            return false;
        if (!call->in->key_list->by_key || !has_representative(call->service, object, &version))
            return true;
    } else if (facts->erase_ms != 0 && !query->key_namespace) {
        return false;
    }

    if (version.mode == KML__SERIES__MODE__TRANSPARENT)
        return km_version_is_handle(&version, object->id);

    return km_version_is_current(&version) || query->names_object;
}

static bool is_in_namespace(const Kml__Metadata *object, const char *name)
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);

    return object->class_ == CKO_SECRET_KEY && label && km_is_in_namespace(*label, name);
}

/* Of a secret, applications find only the versions that are not deleted. */
static bool is_hidden_part_of_secret(const Kml__Metadata *object)
{
    return km_metadata_deleted_ms(object) != 0 ||
           km_metadata_find(object, CKA_KEYMOOT_CUSTOM_METADATA);
}

static bool is_among(ProtobufCBinaryData value, const ProtobufCBinaryData *values, size_t n)
{
    for (size_t i = 0; i < n; i++)
        if (km_bytes_equal(value, values[i]))
            return true;
    return false;
}

static bool has_listed_name(const Kmw__KeyList *list, const struct km_object *object,
                            const Kml__Metadata *metadata)
{
    const ProtobufCBinaryData fingerprint =
        km_bytes(object->fingerprint.data, object->fingerprint.len);
    const ProtobufCBinaryData *id = km_metadata_value(metadata, CKA_ID);

    return list->n_fingerprints + list->n_cka_ids == 0 ||
           is_among(fingerprint, list->fingerprints, list->n_fingerprints) ||
           (id && is_among(*id, list->cka_ids, list->n_cka_ids));
}

static bool has_prefix(const Kml__Metadata *object, ProtobufCBinaryData prefix)
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);

    return prefix.len == 0 ||
           (label && label->len >= prefix.len && memcmp(label->data, prefix.data, prefix.len) == 0);
}

/* True if the page already shows the subdirectory of `object`, whose label has the list's prefix.
 */
static bool is_folded(const Kmw__KeyList *list, const struct km_page *page,
                      const Kml__Metadata *object)
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);
    const size_t start = list->label_prefix.len;

    if (!list->folds_directories || !label || label->len == start)
        return false;

    const uint8_t *slash = memchr(label->data + start, '/', label->len - start);
    if (!slash)
        return false;

    const ProtobufCBinaryData directory = km_bytes(label->data, (size_t)(slash + 1 - label->data));
    for (size_t i = 0; i < page->n_objects; i++) {
        const struct km_policy_object *listed = &page->objects[i].policy_object;

        if (listed->erase_ms == 0 && has_prefix(listed->metadata, directory))
            return true;
    }

    return false;
}

/* Applies the shortcuts of a KeyList. */
static bool is_wanted(const Kmw__KeyList *list, const struct km_page *page,
                      const struct km_object *object, const Kml__Metadata *metadata)
{
    return has_prefix(metadata, list->label_prefix) && has_listed_name(list, object, metadata) &&
           !is_folded(list, page, metadata);
}

static bool is_match(struct km_call *call, const struct query *query,
                     const struct km_object *object, const Kml__Metadata *metadata,
                     struct km_page *page)
{
    const struct km_policy_object policy_object = km_policy_object_of(call, object, metadata);

    if (query->has_only_keys && (object->class == CKO_DATA || object->class == CKO_CERTIFICATE))
        return false;
    if (query->key_namespace && !is_in_namespace(metadata, query->key_namespace))
        return false;
    if (call->in->op_case == KMW__REQUEST__OP_OBJECT_FIND && is_hidden_part_of_secret(metadata))
        return false;
    if (km_call_rejects_key(call, metadata) ||
        !is_version_found(call, query, object, &policy_object, page))
        return false;

    struct km_policy_request request = {.operation = KM_OPERATION_OBJECT_SEE,
                                        .key = &policy_object};
    if (!km_omission_check(call, &page->omission, &request,
                           query->names_object || query->has_label))
        return false;

    km_call_consult_report_only(call, &request);
    return true;
}

/* Takes the reference. A candidate that is not added leaves nothing in the call's memory. */
static enum km_flow consider(struct km_call *call, const struct query *query,
                             const struct km_object *object, struct km_page *page)
{
    struct km_arena scratch;

    km_arena_init(&scratch);
    const Kml__Metadata *metadata =
        kml__metadata__unpack(&scratch.allocator, object->metadata_len, object->metadata);
    bool is_decoded = metadata != NULL;
    bool matches = is_decoded && (!query->list || is_wanted(query->list, page, object, metadata)) &&
                   is_match(call, query, object, metadata, page);

    km_arena_fini(&scratch);

    if (matches)
        return km_page_add(call, page, query->max, object);

    km_object_unref(object);
    return is_decoded ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

/* Considers the `n` candidates until the page is full. Takes all references. */
static enum km_flow consider_all(struct km_call *call, const struct query *query,
                                 const struct km_object **candidates, size_t n,
                                 struct km_page *page)
{
    enum km_flow flow = KM_FLOW_CONTINUE;

    for (size_t i = 0; i < n; i++) {
        if (flow == KM_FLOW_CONTINUE && !page->has_more)
            flow = consider(call, query, candidates[i], page);
        else
            km_object_unref(candidates[i]);
    }

    return flow;
}

static enum km_flow scan_once(struct km_call *call, const struct query *query, const uint8_t *after,
                              struct km_page *page)
{
    /* Only a shortcut: the policy would hide private objects from this caller anyway. */
    bool skips_private = call->identity->role == KM_ROLE_CLIENT && !km_call_is_user(call);
    const struct km_object *candidates[KM_FIND_PAGE_MAX];
    uint8_t cursor[KM_ID_LEN];
    bool has_candidates = true;

    while (has_candidates && !page->has_more) {
        if (km_now_ms() >= call->deadline_ms)
            return km_call_busy(
                call, "the search exceeded its deadline; add CKA_LABEL or CKA_ID to the template");

        size_t n = km_store_find(call->service->store, call->resolved.token.id, query->attrs,
                                 query->n_attrs, !skips_private, after, candidates, query->max,
                                 &has_candidates);
        if (n > 0)
            after = memcpy(cursor, candidates[n - 1]->id, KM_ID_LEN);

        KM_STEP(consider_all(call, query, candidates, n, page));
    }

    return KM_FLOW_CONTINUE;
}

/* A scan finds the versions that were current when the search began, but one of them may be
 * removed meanwhile. A search by label is therefore repeated until its keys have not changed. A
 * listing must end although some of its keys always change. */
static enum km_flow scan(struct km_call *call, const struct query *query, const uint8_t *after,
                         struct km_page *page)
{
    if (query->as_of > km_store_index(call->service->store)) /* from another server's page */
        KM_STEP(km_call_require_current(call));

    for (;;) {
        page->start_index = km_store_index(call->service->store);
        page->as_of = query->as_of != 0 ? query->as_of : page->start_index;
        KM_STEP(scan_once(call, query, after, page));

        if (!page->is_torn || !query->has_label)
            return KM_FLOW_CONTINUE;
        memset(page, 0, sizeof(*page));
    }
}

/* A gateway's client creates a new key if it finds none, so nothing may be left out silently. */
static enum km_flow scan_namespace(struct km_call *call, const struct query *query,
                                   const uint8_t *after, struct km_page *page)
{
    Kml__Metadata named = KML__METADATA__INIT; /* stands for a key with the wanted label */
    struct km_policy_request request = {.operation = KM_OPERATION_OBJECT_SEE,
                                        .key = &(struct km_policy_object){.metadata = &named}};
    bool is_valid = km_is_name(query->key_namespace);

    /* With other attributes, the refusal below would reveal those of hidden keys. */
    for (size_t i = 0; i < query->n_attrs; i++) {
        if (query->attrs[i]->type == CKA_LABEL)
            named.first_label = query->attrs[i]->value;
        else
            is_valid &= query->attrs[i]->type == CKA_ID;
    }

    if (!is_valid)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "key_namespace must be a name, and allows only CKA_LABEL and CKA_ID");
    if (!km_call_is_user(call))
        return km_call_rv(call, CKR_USER_NOT_LOGGED_IN, "log in to search a namespace");

    KM_STEP(km_call_require_current(call));
    KM_STEP(scan(call, query, after, page));

    /* Refuse a label of a hidden class whether or not a key has it. */
    struct km_decision decision = {.rule = page->omission.rule,
                                   .is_by_policy = page->omission.rule != NULL};
    named.has_first_label = true;
    if (!decision.is_by_policy && query->has_label && page->n_objects == 0)
        decision = km_call_decide(call, &request);
    if (!decision.is_by_policy)
        return KM_FLOW_CONTINUE;

    decision.rv = CKR_ACTION_PROHIBITED;
    decision.reason =
        "the policy hides keys of the namespace from this identity" KM_REMEDY "ask an officer";
    KM_STEP(km_omission_report(call, &page->omission, true /* is_empty */));
    return km_call_deny(call, &decision);
}

enum km_flow km_search(struct km_call *call, const Kmw__Template *template,
                       const ProtobufCBinaryData *after, uint64_t as_of, size_t max,
                       struct km_page *ret)
{
    struct query query = {.max = max > 0 && max < KM_FIND_PAGE_MAX ? max : KM_FIND_PAGE_MAX,
                          .as_of = as_of};

    memset(ret, 0, sizeof(*ret));
    if (template && template->n_attrs > KM_ATTRS_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a template has at most 128 attributes");
    if (after->len != 0 && after->len != KM_ID_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "invalid pagination cursor");

    query.list = call->in->op_case == KMW__REQUEST__OP_KEY_LIST ? call->in->key_list : NULL;
    if (query.list && query.list->n_fingerprints + query.list->n_cka_ids > KM_FIND_PAGE_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a search has at most 256 fingerprints and ids");

    query.has_only_keys =
        query.list && !(template && km_attr_find(template->attrs, template->n_attrs, CKA_CLASS));
    if (template)
        build_query(template, &query);

    /* An empty result would make a client create keys after it was moved to another namespace. */
    if (km_call_gateway(call) &&
        (call->in->op_case != KMW__REQUEST__OP_OBJECT_FIND ||
         strcmp(call->in->object_find->key_namespace, call->identity->key_namespace) != 0))
        return km_call_deny(
            call, &(struct km_decision){
                      .rv = CKR_USER_TYPE_INVALID,
                      .rule = "namespace",
                      .reason = "this is not the client's namespace" KM_REMEDY "connect again",
                  });

    if (call->in->op_case == KMW__REQUEST__OP_OBJECT_FIND &&
        call->in->object_find->key_namespace[0] != '\0') {
        query.key_namespace = call->in->object_find->key_namespace;
        return scan_namespace(call, &query, after->len > 0 ? after->data : NULL, ret);
    }

    KM_STEP(scan(call, &query, after->len > 0 ? after->data : NULL, ret));
    if (ret->n_objects == 0) /* applications create a key if they find none */
        KM_STEP(km_call_require_current(call));

    return km_omission_report(call, &ret->omission, ret->n_objects == 0 && after->len == 0);
}
