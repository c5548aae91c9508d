/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the policy's requests from a call. A call that lists several objects makes one request for
 * each. Runs on the call's thread.
 */
#include "server/service/authorize.h"

#include "server/object/metadata.h"
#include "server/service/call_memory.h"
#include "server/service/call_result.h"
#include "server/service/resolve.h"
#include "server/service/service_private.h"
#include "server/store/store_destruction.h"

#include <assert.h>

static const struct km_policy_object *facts_of(const struct km_resolved_object *object)
{
    return object ? &object->policy_object : NULL;
}

static size_t count_requests(const struct km_call *call)
{
    size_t n = call->n_listed + call->n_affected;

    return n > 0 ? n : 1;
}

static const struct km_resolved_object *object_of(const struct km_call *call, size_t i)
{
    if (i < call->n_listed)
        return &call->listed[i];
    if (call->n_affected > 0)
        return &call->affected[i - call->n_listed];

    return call->keys[KM_KEY_MAIN];
}

static struct km_policy_request request_of(const struct km_call *call, size_t i)
{
    struct km_policy_request request = {
        .action = call->action,
        .label = call->label,
        .mech = call->mech,
        .param = call->param,
        .key = facts_of(object_of(call, i)),
        .other = facts_of(call->keys[KM_KEY_OTHER]),
        .target = facts_of(call->keys[KM_KEY_TARGET]),
        .drafts = call->drafts,
        .n_drafts = call->n_drafts,
        .changes = call->action == KM_ACTION_OBJECT_SET ? call->templates[0] : NULL,
    };

    km_call_complete_request(call, &request);
    return request;
}

/* A walk over the objects that a request would erase. */
struct erasure {
    struct km_store *store;
    const struct km_document *document;
    struct km_policy_request request;
    uint64_t now_ms;
    struct km_decision decision;
};

static bool may_erase(void *arg, const struct km_object *object)
{
    struct erasure *erasure = arg;

    Kml__Metadata *metadata = kml__metadata__unpack(NULL, object->metadata_len, object->metadata);
    if (!metadata) {
        erasure->decision = (struct km_decision){
            .rv = CKR_HOST_MEMORY, .rule = "classes", .reason = "out of memory"};
        return false;
    }

    const struct km_policy_object facts = {
        .metadata = metadata,
        .erase_ms = km_store_destruction(erasure->store, object->id).erase_ms,
    };

    erasure->decision =
        km_policy_decide_erasure(erasure->document, &erasure->request, &facts, erasure->now_ms);
    kml__metadata__free_unpacked(metadata, NULL);
    return erasure->decision.rv == CKR_OK;
}

/* Returns `allowed`, unless the request erases an object that must not be destroyed, or not at
 * once. */
static struct km_decision check_erasure(const struct km_call *call,
                                        const struct km_document *document, uint64_t now_ms,
                                        struct km_decision allowed)
{
    if (km_action_permission(call->action) != KM_PERMISSION_DELETE_TOKEN || !call->has_token)
        return allowed;

    struct erasure erasure = {
        .store = call->service->store,
        .document = document,
        .request = request_of(call, 0),
        .now_ms = now_ms,
    };
    bool is_allowed =
        km_store_walk_token(call->service->store, call->token.id, may_erase, &erasure);
    return is_allowed ? allowed : erasure.decision;
}

struct km_decision km_authorize_under(const struct km_call *call,
                                      const struct km_document *document)
{
    uint64_t now_ms = km_replica_time_ms(call->service->replica);
    struct km_decision decision = {.rv = CKR_OK};

    for (size_t i = 0; i < count_requests(call) && decision.rv == CKR_OK; i++) {
        struct km_policy_request request = request_of(call, i);

        decision = km_policy_decide(document, &request, now_ms);
    }

    return decision.rv == CKR_OK ? check_erasure(call, document, now_ms, decision) : decision;
}

static bool has_query(const struct km_call *call, const struct km_query *query)
{
    for (size_t i = 0; i < call->n_queries; i++)
        if (km_query_is_same_access(&call->queries[i], query))
            return true;

    return false;
}

enum km_flow km_authorize_collect_queries(struct km_call *call)
{
    uint64_t now_ms = km_replica_time_ms(call->service->replica);
    size_t n_requests = count_requests(call);
    size_t capacity = KM_QUERIES_MAX + n_requests; /* a listed object makes one query */

    call->queries = km_call_alloc(call, capacity, sizeof(*call->queries));
    if (!call->queries)
        return km_call_err(call, KM_ERR_NOMEM, "authorizing the request");

    for (size_t i = 0; i < n_requests; i++) {
        struct km_policy_request request = request_of(call, i);
        struct km_query queries[KM_QUERIES_MAX];
        size_t n = km_policy_queries(call->document, &request, now_ms, queries);

        assert(call->n_queries + n <= capacity);
        for (size_t j = 0; j < n; j++)
            if (!has_query(call, &queries[j]))
                call->queries[call->n_queries++] = queries[j];
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow authorize_record(struct km_call *call, const Kml__Object *record)
{
    Kml__Metadata *metadata =
        kml__metadata__unpack(&call->arena.allocator, record->metadata.len, record->metadata.data);
    struct km_resolved_object duplicate;

    if (!metadata)
        return km_call_err(call, KM_ERR_NOMEM, "authorizing the new object");

    KM_STEP(km_resolve_fingerprint(
        call, km_fingerprint_of(metadata->class_, record->metadata.data, record->metadata.len),
        &duplicate));

    struct km_policy_request request = request_of(call, 0);
    struct km_decision decision;

    request.made = metadata;
    if (duplicate.stored && km_metadata_is_secret_or_private_key(duplicate.policy_object.metadata))
        request.duplicate = duplicate.policy_object.metadata;

    decision = km_call_decide(call, &request);
    if (decision.rv != CKR_OK)
        return km_call_deny(call, &decision);

    km_call_consult_trial(call, &request);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_authorize_records(struct km_call *call, const Kml__Object *records)
{
    const struct km_resolved_object *source = call->keys[KM_KEY_MAIN];

    /* These were decided in full on their drafts. */
    if (call->action == KM_ACTION_OBJECT_SET ||
        (call->action == KM_ACTION_OBJECT_COPY && source->stored))
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < call->n_drafts; i++)
        if (km_metadata_is_secret_or_private_key(call->drafts[i]))
            KM_STEP(authorize_record(call, &records[i]));

    return KM_FLOW_CONTINUE;
}
