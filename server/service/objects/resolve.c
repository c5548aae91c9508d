/* SPDX-License-Identifier: Apache-2.0
 *
 * Resolves tokens, logins and keys. An object has one of three sources:
 *
 * - A token object comes from the replicated store.
 * - A session object is a blob that ends in an HMAC, which is verified before any of the blob is
 *   decoded.
 * - A public session key is a template, which is treated like a C_CreateObject without SO
 *   rights.
 *
 * No other code turns a client's bytes into an object. Runs on the call's thread.
 */
#include "server/service/objects/resolve.h"

#include "common/pkcs11/waiver.h"
#include "common/policy/workload.h"
#include "common/util/duration.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/policy/transparent.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/objects/template.h"
#include "server/service/state/state_private.h"
#include "server/store/store_certificate.h"

#include <string.h>

#define TAG_LEN 32
#define COPIES_EXAMINED_MAX 64

/* Returns a reference to an object of the call's token, or NULL. `version` is as in kmw.Key. */
static const struct km_object *find_in_token(struct km_call *call, const ProtobufCBinaryData *id,
                                             uint32_t version)
{
    struct km_store *store = call->service->store;

    if (id->len != KM_ID_LEN)
        return NULL;

    const struct km_object *object = version > 0 ? km_store_version_object(store, id->data, version)
                                                 : km_store_object(store, id->data);

    if (object && memcmp(object->token, call->resolved.token.id, KM_ID_LEN) == 0)
        return object;

    km_object_unref(object);
    return NULL;
}

/* --- token and login --- */

/* Reads the request's token, and decides whether the caller may see it. */
static struct km_decision look_up_token(struct km_call *call)
{
    struct km_policy_request request = {.operation = KM_OPERATION_TOKEN_SEE,
                                        .token = &call->resolved.token};

    if (!km_store_token(call->service->store, call->in->token.data, &call->resolved.token))
        return (struct km_decision){.rv = CKR_TOKEN_NOT_PRESENT};

    call->resolved.first_token_version = call->resolved.token.version;
    return km_call_decide(call, &request);
}

enum km_flow km_resolve_token(struct km_call *call)
{
    const Kmw__Key *key = call->parsed.named[KM_KEY_MAIN].key;

    if (call->in->token.len != KM_ID_LEN)
        return km_call_rv(call, CKR_TOKEN_NOT_PRESENT, "the request names no token");

    struct km_decision decision = look_up_token(call);
    if (decision.rv != CKR_OK) {
        KM_STEP(km_call_sync(call));
        decision = look_up_token(call);
    }

    /* Token ids are random, so only a caller that once saw the token learns the rule. */
    if (decision.rv != CKR_OK && decision.rule) {
        call->audit.is_token_hidden = true;
        KM_STEP(km_resolve_hidden(call, key ? find_in_token(call, &key->id, key->version) : NULL));
        decision.rv = CKR_TOKEN_NOT_PRESENT;

        /* A gateway would log in again if it were told that its token is gone. */
        if (km_call_gateway(call)) {
            decision.rv = CKR_ACTION_PROHIBITED;
            decision.reason = "the policy allows this KMIP client nothing in its token";
        }

        return km_call_deny(call, &decision);
    }

    if (decision.rv != CKR_OK)
        return km_call_rv(call, CKR_TOKEN_NOT_PRESENT, "there is no such token for this identity");

    call->resolved.has_token = true;
    return KM_FLOW_CONTINUE;
}

bool km_resolve_is_pin_waived(const struct km_call *call, const struct km_token *token)
{
    if (!call->peer->is_workload || !token->has_user_pin)
        return false;

    const struct km_workload_rule *rule =
        km_workload_find_rule(call->policy, call->peer->workload.binding);
    return rule && km_patterns_match(&rule->without_pin, token->label);
}

static bool claims_waiver(const struct km_call *call)
{
    return km_bytes_equal(call->in->ticket, km_bytes(KM_WAIVER_TICKET, KM_WAIVER_TICKET_LEN));
}

static void resolve_waiver(struct km_call *call, struct km_error *error)
{
    struct km_ticket *ticket = &call->resolved.ticket;

    call->resolved.has_ticket = km_resolve_is_pin_waived(call, &call->resolved.token);
    if (!call->resolved.has_ticket) {
        km_error_set(error,
                     "the policy does not waive this token's PIN for this certificate" KM_REMEDY
                     "log in with the PIN, or ask an officer to check without_pin");
        return;
    }

    /* Replicas share a name, so the certificate's key keeps their private session objects apart. */
    *ticket = (struct km_ticket){.user_type = CKU_USER, .instance = call->resolved.token.instance};
    memcpy(&ticket->epoch, call->peer->tls_key, sizeof(ticket->epoch));
}

static bool is_ticket_valid(const struct km_call *call, bool *ret_is_ahead, struct km_error *error)
{
    return km_ticket_is_valid(&call->resolved.ticket, &call->resolved.token, call->peer->uri,
                              ret_is_ahead, error);
}

static bool has_login_expired(const struct km_call *call, struct km_error *error)
{
    uint64_t max_age_ms =
        km_policy_token_settings(call->policy, call->resolved.token.label).login_max_age_ms;
    char max_age[KM_DURATION_TEXT_MAX];

    if (max_age_ms == 0 || km_call_time_ms(call) < call->resolved.ticket.issued_ms + max_age_ms)
        return false;

    km_error_set(
        error, "the login is older than the policy's login_max_age of %s" KM_REMEDY "log in again",
        km_duration_text(max_age_ms, max_age));
    return true;
}

/* The caller has checked that the ticket names the token's current PIN, so the result can be
 * cached. */
static enum km_err verify_ticket(struct km_call *call)
{
    struct km_service *service = call->service;
    const ProtobufCBinaryData *data = &call->in->ticket;
    uint64_t version = km_store_cluster_version(service->store);

    if (km_ticket_cache_has(service->ticket_cache, version, data->data, data->len))
        return KM_OK;
    if (call->resolved.ticket.mac_generation > km_store_mac_generation(service->store))
        return KM_ERR_DENIED;
    if (!km_master_keys_update(service->master_keys, NULL)) /* the store may just have caught up */
        return KM_ERR_CLOSED;

    KM_TRY(km_ticket_verify(service->backend, &call->resolved.ticket, data->data, data->len,
                            &call->resolved.token));
    km_ticket_cache_add(service->ticket_cache, version, data->data, data->len);
    return KM_OK;
}

enum km_flow km_resolve_login(struct km_call *call, struct km_error *error)
{
    static const char forged[] =
        "the ticket was not issued by this cluster" KM_REMEDY "log in again";
    const ProtobufCBinaryData *data = &call->in->ticket;
    bool is_ahead;

    if (data->len == 0)
        return KM_FLOW_CONTINUE;
    if (claims_waiver(call)) {
        resolve_waiver(call, error);
        return KM_FLOW_CONTINUE;
    }

    if (!km_ticket_decode(data->data, data->len, &call->resolved.ticket)) {
        km_error_set(error, forged);
        return KM_FLOW_CONTINUE;
    }

    if ((!is_ticket_valid(call, &is_ahead, NULL) && is_ahead) ||
        call->resolved.ticket.mac_generation > call->sync.mac_generation) {
        KM_STEP(km_call_sync(call));
        KM_STEP(km_resolve_token(call));
    }

    if (!is_ticket_valid(call, &is_ahead, error))
        return KM_FLOW_CONTINUE;

    enum km_err err = verify_ticket(call);
    if (err == KM_ERR_DENIED)
        km_error_set(error, forged);
    else if (err)
        return km_call_err(call, err, "verifying the ticket");

    call->resolved.has_ticket = !err && !has_login_expired(call, error);
    return KM_FLOW_CONTINUE;
}

/* A waiver outlasts a change of the PIN. */
static bool is_still_logged_in(const struct km_call *call)
{
    bool is_ahead;

    if (claims_waiver(call))
        return call->resolved.ticket.instance == call->resolved.token.instance;
    return is_ticket_valid(call, &is_ahead, NULL);
}

enum km_flow km_recheck_login(struct km_call *call)
{
    if (!km_store_token(call->service->store, call->resolved.token.id, &call->resolved.token))
        return km_call_rv(call, CKR_TOKEN_NOT_PRESENT, "the token no longer exists");
    if (call->resolved.has_ticket && !is_still_logged_in(call))
        return km_call_login_ended(
            call, &(struct km_error){.cause = "the login ended during the request"});

    return KM_FLOW_CONTINUE;
}

/* --- token objects --- */

unsigned km_call_restrictions(const struct km_call *call, const struct km_policy_object *key)
{
    return km_policy_restrictions(key, km_call_time_ms(call));
}

struct km_policy_object km_policy_object_of(const struct km_call *call,
                                            const struct km_object *object,
                                            const Kml__Metadata *metadata)
{
    const struct km_key_state key = km_store_key_state(call->service->store, object);

    return (struct km_policy_object){
        .metadata = metadata,
        .restrictions = key.restrictions,
        .version = km_store_version_of(call->service->store, object->id),
        .erase_ms = key.erase_ms,
        .stored_status = key.stored,
    };
}

/* The call must own `object` and `metadata`. */
static void describe_stored(const struct km_call *call, const struct km_object *object,
                            const Kml__Metadata *metadata, struct km_resolved_object *ret)
{
    ret->policy_object = km_policy_object_of(call, object, metadata);
    ret->stored = object;
    ret->record = km_object_record(object);
}

enum km_flow km_resolve_stored(struct km_call *call, const struct km_object *object,
                               struct km_resolved_object *ret)
{
    *ret = (struct km_resolved_object){0};
    if (!object)
        return KM_FLOW_CONTINUE;

    KM_CHECK_MEMORY(call, km_call_own_object(call, object));
    KM_STEP(km_call_charge_decoding(call, object->metadata_len));

    struct km_shared_metadata *shared = km_metadata_cache_get(
        call->service->metadata_cache, object->metadata, object->metadata_len);
    KM_CHECK_MEMORY(call, shared && km_call_own_shared_metadata(call, shared));

    describe_stored(call, object, km_shared_metadata(shared), ret);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_resolve_id(struct km_call *call, const uint8_t id[KM_ID_LEN],
                           struct km_resolved_object *ret)
{
    return km_resolve_stored(call, km_store_object(call->service->store, id), ret);
}

enum km_flow km_resolve_version(struct km_call *call, const uint8_t series[KM_ID_LEN],
                                uint32_t number, struct km_resolved_object *ret)
{
    return km_resolve_stored(call, km_store_version_object(call->service->store, series, number),
                             ret);
}

/* As km_resolve_stored, but a version of a transparently rotated key gets the metadata of its
 * handle. ret->stored is NULL if `object` is, or if that handle no longer exists. */
static enum km_flow resolve_with_handle(struct km_call *call, const struct km_object *object,
                                        struct km_resolved_object *ret)
{
    struct km_resolved_object handle;

    KM_STEP(km_resolve_stored(call, object, ret));
    if (!km_transparent_is_rotated(&ret->policy_object))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_resolve_id(call, ret->policy_object.version.series, &handle));
    if (handle.stored)
        ret->policy_object.metadata = handle.policy_object.metadata;
    else
        *ret = (struct km_resolved_object){0};
    return KM_FLOW_CONTINUE;
}

enum km_flow km_resolve_with_handle(struct km_call *call, const struct km_policy_object *handle,
                                    uint32_t number, struct km_resolved_object *ret)
{
    const struct km_object *object =
        km_store_version_object(call->service->store, handle->version.series, number);

    *ret = (struct km_resolved_object){0};
    if (!object)
        return KM_FLOW_CONTINUE;
    KM_CHECK_MEMORY(call, km_call_own_object(call, object));

    describe_stored(call, object, handle->metadata, ret);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_resolve_hidden(struct km_call *call, const struct km_object *object)
{
    struct km_resolved_object resolved;

    KM_STEP(km_resolve_stored(call, object, &resolved));
    if (resolved.stored)
        call->audit.hidden_object = resolved.policy_object.metadata;
    return KM_FLOW_CONTINUE;
}

bool km_call_rejects_key(const struct km_call *call, const Kml__Metadata *object)
{
    return call->in->needs_private_keys && km_metadata_is_secret_or_private_key(object) &&
           !object->is_private;
}

static enum km_flow resolve_visible(struct km_call *call, const ProtobufCBinaryData *id,
                                    uint32_t version, CK_RV invalid, struct km_resolved_object *ret)
{
    const struct km_object *object = find_in_token(call, id, version);
    if (!object) {
        KM_STEP(km_call_sync(call));
        object = find_in_token(call, id, version);
    }

    if (object) {
        KM_STEP(km_resolve_stored(call, object, ret));

        struct km_policy_request request = {.operation = KM_OPERATION_OBJECT_SEE,
                                            .key = &ret->policy_object};
        struct km_decision decision = km_call_decide(call, &request);
        if (decision.rv == CKR_OK && km_call_rejects_key(call, ret->policy_object.metadata))
            return km_call_rv(call, CKR_KEY_FUNCTION_NOT_PERMITTED,
                              "the key lacks CKA_PRIVATE, so a client without the PIN may have "
                              "created it" KM_REMEDY
                              "if you trust it, use it through the PKCS#11 module");
        if (decision.rv == CKR_OK)
            return KM_FLOW_CONTINUE;

        /* The module would drop a handle that is called invalid, but the rules may allow the object
         * again, for example at another hour. */
        if (decision.is_by_policy) {
            call->audit.hidden_object = ret->policy_object.metadata;
            return km_call_deny(call, &decision);
        }

        call->access.rule = decision.rule;
    }

    if (call->parsed.n_listed > 0) /* only administrators list keys, and they do not log in */
        return km_call_rv(call, invalid,
                          "the token has no such object" KM_REMEDY
                          "name the key by its fingerprint");
    if (version > 0)
        return km_call_rv(call, invalid,
                          "there is no such key or version, or this login may not see it");
    return km_call_rv(call, invalid, "there is no such object, or this login may not see it");
}

enum km_flow km_resolve_fingerprint(struct km_call *call, struct km_fingerprint fingerprint,
                                    struct km_resolved_object *ret)
{
    struct km_store *store = call->service->store;
    struct km_copy_cursor secret = {.skips_public_keys = true};
    struct km_copy_cursor any = {0};

    const struct km_object *found =
        km_store_next_copy(store, call->resolved.token.id, fingerprint, &secret);
    if (!found)
        found = km_store_next_copy(store, call->resolved.token.id, fingerprint, &any);

    return km_resolve_stored(call, found, ret);
}

enum km_flow km_resolve_public_half(struct km_call *call, const struct km_resolved_object *key,
                                    bool needs_same_name, struct km_resolved_object *ret)
{
    const Kml__Metadata *private_key = key->policy_object.metadata;
    struct km_copy_cursor cursor = {0};
    struct km_resolved_object copy;
    struct km_resolved_object other = {0};
    size_t n = 0;

    *ret = (struct km_resolved_object){0};
    if (key->stored->class != CKO_PRIVATE_KEY)
        return KM_FLOW_CONTINUE;

    bool is_label_unique =
        km_class_requires_unique(call->policy, &call->resolved.token, private_key);

    for (; n < COPIES_EXAMINED_MAX; n++) {
        const struct km_object *next = km_store_next_copy(
            call->service->store, call->resolved.token.id, key->stored->fingerprint, &cursor);
        if (!next)
            break;

        KM_STEP(km_resolve_stored(call, next, &copy));
        if (next->class != CKO_PUBLIC_KEY ||
            copy.policy_object.version.mode != KML__SERIES__MODE__NONE)
            continue;

        other = copy;

        /* Any client can import the public key again, so take the oldest with the same name. */
        const Kml__Metadata *public_key = copy.policy_object.metadata;
        bool has_same_name =
            km_metadata_same_value(private_key, public_key, CKA_LABEL) &&
            (is_label_unique || km_metadata_same_value(private_key, public_key, CKA_ID));
        bool is_oldest =
            !ret->stored || public_key->created_ms < ret->policy_object.metadata->created_ms;
        if (has_same_name && is_oldest)
            *ret = copy;
    }

    /* If only one other object has the fingerprint, its name does not matter. */
    if (n == 2 && !needs_same_name)
        *ret = other;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_resolve_certified_key(struct km_call *call, ProtobufCBinaryData metadata,
                                      struct km_resolved_object *ret)
{
    const struct km_object *key =
        km_store_certificate_key(call->service->store, call->resolved.token.id, metadata);

    return km_resolve_stored(call, key, ret);
}

enum km_flow km_resolve_secrets(struct km_call *call, const struct km_resolved_object *object,
                                Kmw__Template **ret)
{
    struct km_backend *backend = call->service->backend;
    KM_CLEANUP(km_secret_free) struct km_secret packed = KM_SECRET_EMPTY;
    struct km_error error = {0};

    KM_STEP(km_call_backend(call, km_backend_reveal(backend, &object->record, &packed, &error),
                            &error));
    *ret = kmw__template__unpack(&call->arena.allocator, packed.len, packed.data);
    return *ret ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

/* --- session objects --- */

/* The tag is the last field of a blob and covers every byte before its value. */
static enum km_flow compute_tag(struct km_call *call, const ProtobufCBinaryData *blob,
                                uint8_t ret[TAG_LEN])
{
    struct km_backend *backend = call->service->backend;
    const struct km_resolved_object *source = call->resolved.keys[KM_KEY_MAIN];

    /* What is made from an outdated object is no more trustworthy, and ends with it. */
    uint32_t generation = source && source->is_outdated ? source->tag_generation : KM_MAC_CURRENT;

    return km_call_backend(
        call, km_backend_mac(backend, "session", generation, blob->data, blob->len - TAG_LEN, ret),
        NULL);
}

enum km_flow km_session_object_encode(struct km_call *call, const Kml__Object *object,
                                      ProtobufCBinaryData *ret)
{
    uint8_t placeholder[TAG_LEN] = {0};
    Kml__Object tagged = *object;
    uint32_t level = km_store_feature_level(call->service->store);

    /* The client may present the object to a server of the previous release. */
    if (level < KM_FEATURE_LEVEL && km_message_level(&object->base) > level)
        return km_call_err(call, KM_ERR_VERSION, "session object");

    tagged.tag = km_bytes(placeholder, TAG_LEN);
    KM_STEP(km_call_encode(call, &tagged.base, ret));
    return compute_tag(call, ret, ret->data + ret->len - TAG_LEN);
}

static const char *session_fault(const struct km_call *call, const Kml__Metadata *metadata)
{
    if (memcmp(metadata->token.data, call->resolved.token.id, KM_ID_LEN) != 0 ||
        metadata->token_instance != call->resolved.token.instance)
        return "the session object belongs to another token, or to one that was initialized again";
    if (!km_bytes_equal(metadata->session_history,
                        km_bytes(call->resolved.token.history, KM_HISTORY_LEN)))
        return "the cluster was restored after the session object was made";
    if (strcmp(metadata->owner, call->identity->uri) != 0)
        return "the session object belongs to another identity";
    if (metadata->is_private &&
        (!km_call_is_user(call) || metadata->login_epoch != call->resolved.ticket.epoch))
        return "the session object belongs to another login";

    return NULL;
}

/* Refuses a session key that no HSM can open any more. Otherwise every server would tell the
 * client to try another. */
static enum km_flow check_key_set(struct km_call *call, const Kml__Object *record, CK_RV invalid)
{
    struct km_store *store = call->service->store;

    if (km_store_has_keyset_of(store, &record->seal))
        return KM_FLOW_CONTINUE;

    KM_STEP(km_call_sync(call)); /* the set may be newer than this store */
    if (km_store_has_keyset_of(store, &record->seal))
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, invalid,
                      "the session key's HSM key set was retired" KM_REMEDY "create the key again");
}

static bool is_fingerprint_active(const struct km_call *call, struct km_fingerprint fingerprint)
{
    const Kml__KeyStatus status =
        km_store_value_status(call->service->store, call->resolved.token.id, fingerprint);

    return status.state == KML__KEY_STATUS__STATE__ACTIVE;
}

/* Checks that an authentic session object is still valid, and sets its state from the token keys
 * that it was made from or is equal to. */
static enum km_flow check_session(struct km_call *call, struct km_resolved_object *object,
                                  CK_RV invalid)
{
    const Kml__Metadata *metadata = object->policy_object.metadata;
    const char *fault = session_fault(call, metadata);

    if (fault)
        return km_call_rv(call, invalid, "%s", fault);

    struct km_fingerprint fingerprint = km_fingerprint_of(
        metadata->class_, object->record.metadata.data, object->record.metadata.len);
    bool is_unwrapped =
        metadata->lineage && metadata->lineage->origin == KML__LINEAGE__ORIGIN__UNWRAPPED;
    bool is_active = is_fingerprint_active(call, fingerprint);

    for (size_t i = 0; i < metadata->n_ancestors; i++) {
        struct km_resolved_object ancestor;

        KM_STEP(
            resolve_with_handle(call, find_in_token(call, &metadata->ancestors[i], 0), &ancestor));
        if (!ancestor.stored)
            return km_call_rv(call, invalid,
                              "a key that the session object was made from has been destroyed");
        if (ancestor.policy_object.metadata->revised != metadata->ancestors_revised[i])
            return km_call_rv(call, invalid,
                              "a key that the session object was made from has been changed");

        /* A session key stays usable while the key that unwrapped it may process data. */
        unsigned inherited =
            km_call_restrictions(call, &ancestor.policy_object) & ~KM_OUTSIDE_DATES;
        is_active &= km_use_is_allowed(inherited, is_unwrapped ? KM_USE_PROCESS : KM_USE_PROTECT);
    }

    object->policy_object.restrictions = is_active ? 0 : KM_SOURCE_DISABLED;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_resolve_record(struct km_call *call, const Kml__Object *record,
                               struct km_resolved_object *ret)
{
    kml__object__init(&ret->record);
    ret->record.metadata = record->metadata;
    ret->record.seal = record->seal;

    ret->policy_object.metadata =
        kml__metadata__unpack(&call->arena.allocator, record->metadata.len, record->metadata.data);
    return ret->policy_object.metadata ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow resolve_session(struct km_call *call, const ProtobufCBinaryData *blob,
                                    CK_RV invalid, struct km_resolved_object *ret)
{
    static const char forged[] =
        "the session object was not issued by this cluster, or its master key was retired";

    if (blob->len <= TAG_LEN || blob->len > KM_COMMAND_MAX)
        return km_call_rv(call, invalid, forged);

    uint32_t newest = km_store_mac_generation(call->service->store);
    uint32_t found = newest;
    size_t len = blob->len - TAG_LEN;
    enum km_err err =
        km_backend_verify_mac(call->service->backend, &found, blob->data, len, blob->data + len);
    if (err == KM_ERR_DENIED)
        return km_call_rv(call, invalid, forged);
    if (err)
        return km_call_err(call, err, "verifying the session object");

    /* A former server can make tags until its master key is retired, so decode strictly. */
    const Kml__Object *record =
        km_message_decode(&kml__object__descriptor, &call->arena.allocator, blob->data, blob->len);
    if (!record || record->seal.len == 0 ||
        !km_metadata_is_well_formed(record->metadata, true /* is_session */))
        return km_call_rv(call, invalid, forged);

    ret->is_outdated = found < newest;
    ret->tag_generation = found;

    KM_STEP(km_resolve_record(call, record, ret));
    KM_STEP(check_key_set(call, &ret->record, invalid));
    return check_session(call, ret, invalid);
}

static enum km_flow resolve_public_key(struct km_call *call, const Kmw__Template *template,
                                       CK_RV invalid, struct km_resolved_object *ret)
{
    Kml__Metadata *metadata = NULL;
    Kml__Attr **secrets = NULL;
    size_t n_secrets = 0;
    struct km_error error = {0};

    if (km_attr_ulong(template->attrs, template->n_attrs, CKA_CLASS, CKO_DATA) != CKO_PUBLIC_KEY ||
        km_attr_bool(template->attrs, template->n_attrs, CKA_TOKEN, false))
        return km_call_rv(call, invalid, "only a public session key can be sent as a template");

    if (km_template_new(template, KM_PHASE_CREATE, NULL, 0, false /* is_so */, &metadata, &secrets,
                        &n_secrets, &error) != CKR_OK)
        return km_call_error(call, invalid, &error);

    km_secret_attrs_free(secrets, n_secrets);
    KM_CHECK_MEMORY(call, km_call_own_message(call, &metadata->base));

    metadata->scope = KML__METADATA__SCOPE__TEMPORARY;
    kml__object__init(&ret->record);
    KM_STEP(km_call_encode(call, &metadata->base, &ret->record.metadata));

    struct km_fingerprint fingerprint =
        km_fingerprint_of(metadata->class_, ret->record.metadata.data, ret->record.metadata.len);
    if (!is_fingerprint_active(call, fingerprint))
        ret->policy_object.restrictions = KM_SOURCE_DISABLED;
    ret->policy_object.metadata = metadata;
    return KM_FLOW_CONTINUE;
}

/* --- the keys of a request --- */

static enum km_flow resolve_key(struct km_call *call, enum km_key_role role,
                                struct km_resolved_object *ret)
{
    const Kmw__Key *key = call->parsed.named[role].key;
    CK_RV invalid = call->parsed.named[role].invalid;
    bool takes_public_key = role == KM_KEY_MAIN && call->parsed.takes_public_key;

    if (!key)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names no object");
    if (key->secret[0] != '\0')
        return km_named_secret_resolve(call, key, invalid, ret);
    if (key->public_key && (!takes_public_key || key->sealed.len > 0))
        return km_call_rv(call, invalid, "this key cannot be sent as a template");
    if (key->version > 0 && (key->public_key || key->sealed.len > 0))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "session keys have no versions");

    if (key->public_key)
        return resolve_public_key(call, key->public_key, invalid, ret);
    if (key->sealed.len > 0)
        return resolve_session(call, &key->sealed, invalid, ret);

    return resolve_visible(call, &key->id, key->version, invalid, ret);
}

enum km_flow km_resolve_keys(struct km_call *call)
{
    struct km_resolved_object *objects =
        km_call_alloc(call, call->parsed.n_listed + KM_KEY_ROLES, sizeof(*objects));

    KM_CHECK_MEMORY(call, objects);

    for (size_t i = 0; i < call->parsed.n_listed; i++)
        KM_STEP(resolve_visible(call, &call->parsed.listed_ids[i], 0, CKR_OBJECT_HANDLE_INVALID,
                                &objects[i]));
    call->resolved.listed = objects;

    for (enum km_key_role role = 0; role < KM_KEY_ROLES; role++) {
        struct km_resolved_object *object = &objects[call->parsed.n_listed + role];

        if (call->parsed.named[role].invalid == CKR_OK) /* not named */
            continue;

        KM_STEP(resolve_key(call, role, object));
        call->resolved.keys[role] = object;
    }

    return KM_FLOW_CONTINUE;
}

enum km_flow km_confine_outdated_keys(struct km_call *call)
{
    bool has_outdated = false;
    size_t n_objects = 0;

    /* Even a second outdated key is unsafe: a forger can put an old tag on a new session key. */
    for (enum km_key_role role = 0; role < KM_KEY_ROLES; role++) {
        has_outdated |= call->resolved.keys[role] && call->resolved.keys[role]->is_outdated;
        n_objects += call->resolved.keys[role] != NULL;
    }

    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        n_objects += !call->prepared.drafts[i]->is_session;

    if (!has_outdated || n_objects == 1)
        return KM_FLOW_CONTINUE;
    return km_call_rv(call, CKR_FUNCTION_REJECTED,
                      "a session key from before a master key rotation cannot be used with another "
                      "key or create a token object" KM_REMEDY "create the session key again");
}

static enum km_flow recheck_key(struct km_call *call, const struct km_resolved_object *key,
                                CK_RV invalid)
{
    struct km_resolved_object now = *key;

    if (key->stored) {
        const struct km_object *stored = km_store_object(call->service->store, key->stored->id);

        if (km_transparent_is_handle(&key->policy_object))
            KM_STEP(resolve_with_handle(call, stored, &now));
        else
            KM_STEP(km_resolve_stored(call, stored, &now));

        if (!now.stored)
            return km_call_rv(call, invalid, "the key was destroyed during the request");
    } else if (key->record.seal.len > 0) {
        KM_STEP(check_session(call, &now, invalid));
    }

    if (now.policy_object.metadata->version != key->policy_object.metadata->version ||
        now.policy_object.restrictions != key->policy_object.restrictions)
        return km_call_busy(call, "the key was changed, suspended or revoked during the request");
    return KM_FLOW_CONTINUE;
}

enum km_flow km_recheck_keys(struct km_call *call)
{
    struct km_backend *backend = call->service->backend;

    for (enum km_key_role role = 0; role < KM_KEY_ROLES; role++) {
        const struct km_resolved_object *key = call->resolved.keys[role];

        if (!key || recheck_key(call, key, call->parsed.named[role].invalid) == KM_FLOW_CONTINUE)
            continue;

        /* The back end may have cached this session key after its ancestor was evicted. */
        if (!key->stored)
            km_backend_evict(backend, &key->record);
        return KM_FLOW_REPLY;
    }

    return KM_FLOW_CONTINUE;
}
