/* SPDX-License-Identifier: Apache-2.0
 *
 * Compares the names in a policy with the cluster's tokens and objects. Runs on threads that may
 * block.
 */
#include "server/service/governance/policy_mistakes.h"

#include "common/policy/spelling.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"
#include "server/store/store_policy.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* The bytes of an object's label that are compared. This bounds the search for near matches. */
#define COMPARED_LABEL_MAX 256

/* The labels of a token's objects. */
struct labels {
    struct km_patterns list;
    size_t capacity;
};

static void labels_fini(struct labels *labels)
{
    for (size_t i = 0; i < labels->list.n; i++)
        free((char *)labels->list.items[i]);
    free(labels->list.items);
}

/* A km_visit_fn. Returns false if memory runs out. */
static bool add_label(void *arg, const struct km_object *object)
{
    struct labels *labels = arg;
    const Kml__Object record = km_object_record(object);
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(&record);

    if (!metadata)
        return false;

    const ProtobufCBinaryData *label = km_metadata_value(metadata, CKA_LABEL);
    if (!label || label->len == 0 || labels->list.n == labels->capacity)
        return true;

    char *copy = strndup((const char *)label->data, MIN(label->len, COMPARED_LABEL_MAX));
    if (copy)
        labels->list.items[labels->list.n++] = copy;
    return copy != NULL;
}

static enum km_err check_object_labels(const struct km_call *call, const struct km_policy *policy,
                                       const struct km_policy *checked,
                                       const struct km_token *token, struct km_error *error)
{
    KM_CLEANUP(labels_fini) struct labels labels = {.capacity = token->objects};
    struct km_near_match match;

    labels.list.items = calloc(labels.capacity + 1, sizeof(*labels.list.items));
    if (!labels.list.items ||
        !km_store_walk_token(call->service->store, token->id, add_label, &labels))
        return KM_ERR_NOMEM;

    enum km_err err = km_policy_match_objects(policy, checked, token->label, &labels.list, &match);
    return err == KM_ERR_CONF ? km_near_match_fail(&match, "object", error) : err;
}

enum km_err km_call_check_spelling(const struct km_call *call, const struct km_policy *policy,
                                   const struct km_policy *checked, struct km_error *error)
{
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    struct km_near_match match;
    size_t n = 0;

    KM_TRY(km_store_tokens(call->service->store, &tokens, &n));

    KM_CLEANUP(km_freep) const char **labels = calloc(n + 1, sizeof(*labels));
    if (!labels)
        return KM_ERR_NOMEM;

    for (size_t i = 0; i < n; i++)
        labels[i] = tokens[i].label;

    enum km_err err = km_policy_match_tokens(policy, &(struct km_patterns){labels, n}, &match);
    if (err)
        return err == KM_ERR_CONF ? km_near_match_fail(&match, "token", error) : err;

    if (km_policy_has_new_labels(policy, checked))
        for (size_t i = 0; i < n; i++)
            KM_TRY(check_object_labels(call, policy, checked, &tokens[i], error));
    return KM_OK;
}

enum km_flow km_call_check_stored_policy(struct km_call *call)
{
    static const struct km_policy nothing;
    struct km_policy *policy = NULL;
    struct km_error error = {0};
    uint64_t version = km_store_policy_version(call->service->store);

    if (version == 0) /* the starter policy */
        return KM_FLOW_CONTINUE;

    KM_CLEANUP(km_message_freep)
    Kml__Policy *stored = km_store_policy(call->service->store, version);
    KM_CHECK_MEMORY(call, stored);

    enum km_err err =
        km_policy_parse((const char *)stored->text.data, stored->text.len, &policy, &error);
    bool lacks_min = err && km_store_feature_level(call->service->store) < 2;
    const char *hint = lacks_min ? " (until the upgrade, use s for min)" : "";

    if (!err)
        err = km_call_check_spelling(call, policy, &nothing, &error);
    km_policy_free(policy);

    KM_CHECK_MEMORY(call, err != KM_ERR_NOMEM);
    if (!err)
        return KM_FLOW_CONTINUE;

    km_error_amend(
        &error,
        "an officer must first correct the policy in force with `keymoot policy apply`%s: "
        "%s",
        hint, error.cause);
    return km_call_error(call, CKR_ARGUMENTS_BAD, &error);
}
