/* SPDX-License-Identifier: Apache-2.0
 *
 * What a request that deletes or reinitializes a token does to its objects: the effects, the text
 * for approvers, and the objects that skip the trash.
 */
#include "server/service/ops/pkcs11/token.h"

#include "common/wire/message.h"
#include "server/service/ops/operations.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define ERASED_IDS_MAX 50000 /* fit into one command; further objects go to the trash */

struct erasure {
    struct km_call *call;
    struct km_effects *effects;
};

static bool add_erased_object(void *arg, const struct km_object *object)
{
    const struct erasure *erasure = arg;

    km_effects_add_sample(erasure->call, erasure->effects, KM_ACTION_DELETE_TOKEN, object);
    return true;
}

void km_token_effects_of_erasure(struct km_call *call, struct km_effects *effects)
{
    struct erasure erasure = {call, effects};

    km_effects_add_operation(effects);
    if (call->resolved.has_token)
        km_store_walk_token(call->service->store, call->resolved.token.id, add_erased_object,
                            &erasure);
}

struct erased_ids {
    const struct km_call *call;
    uint8_t (*ids)[KM_ID_LEN];
    size_t n;
    size_t max;
    bool has_failed;
};

static bool note_if_without_wait(void *arg, const struct km_object *object)
{
    struct erased_ids *found = arg;
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    const struct km_key_class *class = metadata ? km_call_class_of(found->call, metadata) : NULL;

    found->has_failed = !metadata;
    if (class && class->has_no_wait)
        memcpy(found->ids[found->n++], object->id, KM_ID_LEN);
    return metadata && found->n < found->max;
}

static int compare_ids(const void *a, const void *b)
{
    return memcmp(a, b, KM_ID_LEN);
}

static bool has_class_without_wait(const struct km_policy *policy)
{
    for (size_t i = 0; i < policy->n_classes; i++)
        if (policy->classes[i].has_no_wait)
            return true;

    return false;
}

enum km_flow km_token_find_erased_ids(struct km_call *call, ProtobufCBinaryData *ret)
{
    const struct km_token *token = &call->resolved.token;
    struct erased_ids found = {.call = call, .max = MIN(token->objects, ERASED_IDS_MAX)};

    if (km_store_feature_level(call->service->store) < 3 || found.max == 0 ||
        !has_class_without_wait(call->policy))
        return KM_FLOW_CONTINUE;

    found.ids = km_call_alloc(call, found.max, KM_ID_LEN);
    KM_CHECK_MEMORY(call, found.ids);

    km_store_walk_token(call->service->store, token->id, note_if_without_wait, &found);
    KM_CHECK_MEMORY(call, !found.has_failed);

    qsort(found.ids, found.n, KM_ID_LEN, compare_ids);
    *ret = km_bytes(found.ids, found.n * KM_ID_LEN);
    return KM_FLOW_CONTINUE;
}

static bool list_erased_object(void *subject, const struct km_object *object)
{
    km_subject_bind(subject, object->id, KM_ID_LEN);
    km_subject_list_object(subject, object, false /* must_show */);
    return true;
}

void km_token_describe_erasure(struct km_subject *subject)
{
    const struct km_call *call = subject->call;

    km_subject_allow_repetition(subject);
    km_subject_say(subject, "%s token '%s' and destroy all its objects",
                   call->parsed.label ? "reinitialize" : "delete", call->resolved.token.label);
    if (call->parsed.label)
        km_subject_say(subject, "the new label is '%s'", call->parsed.label);

    /* Leave labels out of the digest, or a client could keep an officer from acting. */
    subject->is_commenting = true;
    km_store_walk_token(call->service->store, call->resolved.token.id, list_erased_object, subject);
    km_subject_end_list(subject, "objects");
}
