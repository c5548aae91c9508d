/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds secrets by name: their id is a hash of token and name. Runs on the call's thread.
 */
#include "server/service/objects/secret_lookup.h"

#include "common/pkcs11/secret_object.h"
#include "common/util/sanitize.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/objects/resolve.h"
#include "server/store/store_series.h"

#include <string.h>

static enum km_flow derive_id(struct km_call *call, const char *name, uint8_t ret[KM_ID_LEN])
{
    uint8_t input[KM_ID_LEN + KM_SECRET_NAME_MAX];
    uint8_t digest[KM_SHA256_LEN];
    size_t len = strlen(name);

    if (len == 0 || len > KM_SECRET_NAME_MAX || !km_is_printable(name))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the name of a secret must be 1 to 255 bytes of printable UTF-8");

    memcpy(input, call->resolved.token.id, KM_ID_LEN);
    memcpy(input + KM_ID_LEN, name, len);
    km_sha256(input, KM_ID_LEN + len, digest);

    memcpy(ret, digest, KM_ID_LEN);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_named_secret_lookup(struct km_call *call, const char *name,
                                    struct km_named_secret *ret)
{
    const Kml__Series *series;

    *ret = (struct km_named_secret){0};
    KM_STEP(derive_id(call, name, ret->id));
    KM_STEP(km_call_series(call, ret->id, &series));

    const Kml__SeriesVersion *last = series ? km_series_last(series) : NULL;
    if (!last)
        return KM_FLOW_CONTINUE;

    ret->newest = series->newest;
    ret->current = series->current;
    ret->last_existing = last->number;
    return KM_FLOW_CONTINUE;
}

/* The hash covers the token's label and not its id, so that the object can be restored to a token
 * that was created again. */
void km_named_secret_annotation_id(const struct km_call *call, ProtobufCBinaryData name,
                                   uint8_t ret[KM_ID_LEN])
{
    const char *token = call->resolved.token.label;
    uint8_t hashes[2][KM_SHA256_LEN];
    uint8_t digest[KM_SHA256_LEN];

    km_sha256(token, strlen(token), hashes[0]);
    km_sha256(name.data, name.len, hashes[1]);
    km_sha256(hashes, sizeof(hashes), digest);
    memcpy(ret, digest, KM_ID_LEN);
}

enum km_flow km_named_secret_resolve_annotation(struct km_call *call, ProtobufCBinaryData name,
                                                struct km_resolved_object *ret)
{
    uint8_t id[KM_ID_LEN];

    km_named_secret_annotation_id(call, name, id);
    KM_STEP(km_resolve_id(call, id, ret));

    /* A restore keeps the ids of objects, also if it puts them into another token. */
    if (ret->stored && memcmp(ret->stored->token, call->resolved.token.id, KM_ID_LEN) != 0)
        *ret = (struct km_resolved_object){0};
    return KM_FLOW_CONTINUE;
}

enum km_flow km_named_secret_get_custom_metadata(struct km_call *call, const Kml__Metadata *object,
                                                 ProtobufCBinaryData *ret)
{
    struct km_resolved_object annotation;

    if (!km_metadata_is_named_secret(object))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_named_secret_resolve_annotation(call, *km_metadata_value(object, CKA_LABEL),
                                               &annotation));
    if (annotation.stored)
        *ret = *km_metadata_value(annotation.policy_object.metadata, CKA_KEYMOOT_CUSTOM_METADATA);
    return KM_FLOW_CONTINUE;
}

/* Replies with `rv` that the caller has no such secret. */
static enum km_flow refuse_missing(struct km_call *call, CK_RV rv)
{
    return km_call_rv(call, rv,
                      "there is no such secret or version, or the caller may not see it" KM_REMEDY
                      "see `keymoot secret list`");
}

/* A request for the secret as a whole must work even if the current version is destroyed. A reader
 * must not get another version in its place. */
static uint32_t select_version(const struct km_call *call, const Kmw__Key *key,
                               const struct km_named_secret *secret)
{
    if (key->version > 0)
        return key->version;

    return call->parsed.needs_current_version ? secret->current : secret->last_existing;
}

enum km_flow km_named_secret_require_visible(struct km_call *call,
                                             const struct km_resolved_object *version,
                                             CK_RV invalid)
{
    if (!version->stored)
        return refuse_missing(call, invalid);

    struct km_policy_request request = {.operation = KM_OPERATION_OBJECT_SEE,
                                        .key = &version->policy_object};
    struct km_decision decision = km_call_decide(call, &request);
    if (decision.rv == CKR_OK)
        return KM_FLOW_CONTINUE;

    /* Names can be guessed, so the reply does not tell a hidden secret from a missing one. */
    call->access.rule = decision.rule;
    call->audit.hidden_object = version->policy_object.metadata;
    call->audit.is_denied_by_omission = decision.is_by_policy;
    return refuse_missing(call, invalid);
}

enum km_flow km_named_secret_resolve(struct km_call *call, const Kmw__Key *key, CK_RV invalid,
                                     struct km_resolved_object *ret)
{
    struct km_named_secret secret;

    if (key->id.len > 0 || key->sealed.len > 0 || key->public_key)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names both a secret and a key");
    if (call->row->kind == KM_KIND_LOOKUP)
        KM_STEP(km_call_require_current(call));
    else
        KM_STEP(km_call_sync(call));

    KM_STEP(km_named_secret_lookup(call, key->secret, &secret));
    KM_STEP(km_resolve_version(call, secret.id, select_version(call, key, &secret), ret));

    /* Custom metadata can exist without a version, and must not be left behind. */
    if (secret.newest == 0 && key->version == 0 && call->row->op == KMW__REQUEST__OP_KEY_DESTROY)
        KM_STEP(km_named_secret_resolve_annotation(call, km_text_bytes(key->secret), ret));

    return km_named_secret_require_visible(call, ret, invalid);
}
