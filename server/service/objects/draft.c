/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds the metadata of new and changed objects from templates, and publishes the finished
 * objects. Runs on the call's thread.
 */
#include "server/service/objects/draft.h"

#include "common/pkcs11/attr.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/backend/hsm_record.h"
#include "server/backend/router.h"
#include "common/object/keyset_list.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/policy/separation.h"
#include "server/service/call/memory.h"
#include "server/service/call/progress.h"
#include "server/service/call/result.h"
#include "server/service/objects/authorize.h"
#include "server/service/objects/change.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/objects/kmip_names.h"
#include "server/service/objects/reply.h"
#include "server/service/state/state_private.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

static const Kmw__Template *or_empty(const Kmw__Template *template)
{
    static const Kmw__Template empty = KMW__TEMPLATE__INIT;

    return template ? template : &empty;
}

static enum km_flow check_memory(struct km_call *call, enum km_err err)
{
    return err ? km_call_err(call, err, "creating the object") : KM_FLOW_CONTINUE;
}

/* --- the server's own templates --- */

enum km_flow km_draft_template(struct km_call *call, Kmw__Template **ret)
{
    Kmw__Template *template = km_call_alloc(call, 1, sizeof(*template));
    Kmw__Attr **attrs = km_call_alloc_messages(call, &kmw__attr__descriptor, KM_ATTRS_MAX);

    KM_CHECK_MEMORY(call, template && attrs);

    kmw__template__init(template);
    template->attrs = attrs;
    *ret = template;
    return KM_FLOW_CONTINUE;
}

void km_draft_template_add(Kmw__Template *template, CK_ATTRIBUTE_TYPE type,
                           const ProtobufCBinaryData *value)
{
    if (!value || template->n_attrs == KM_ATTRS_MAX)
        return;

    template->attrs[template->n_attrs]->type = type;
    template->attrs[template->n_attrs++]->value = *value;
}

/* --- ancestors --- */

static enum km_err add_ancestor(Kml__Metadata *metadata, const ProtobufCBinaryData *id,
                                uint64_t revised)
{
    size_t n = metadata->n_ancestors;

    for (size_t i = 0; i < n; i++)
        if (km_bytes_equal(metadata->ancestors[i], *id))
            return KM_OK;
    if (n >= KM_ANCESTORS_MAX)
        return KM_ERR_ARG;

    ProtobufCBinaryData *ids = realloc(metadata->ancestors, (n + 1) * sizeof(*ids));
    if (!ids)
        return KM_ERR_NOMEM;

    metadata->ancestors = ids;
    uint64_t *revisions = realloc(metadata->ancestors_revised, (n + 1) * sizeof(*revisions));
    if (!revisions)
        return KM_ERR_NOMEM;

    metadata->ancestors_revised = revisions;
    ids[n] = (ProtobufCBinaryData){0, NULL};
    revisions[n] = revised;

    KM_TRY(km_metadata_bytes(&ids[n], id->data, id->len));
    metadata->n_ancestors = metadata->n_ancestors_revised = n + 1;
    return KM_OK;
}

/* A session object is valid only while the token keys that it was made from are. */
static enum km_flow add_ancestors(struct km_call *call, Kml__Metadata *metadata,
                                  const struct km_resolved_object *source)
{
    enum km_err err = KM_OK;

    if (!source || !metadata->is_session)
        return KM_FLOW_CONTINUE;

    const Kml__Metadata *parent = source->policy_object.metadata;
    if (source->stored) {
        /* For a version of a transparently rotated key, `parent` is the metadata of its handle. */
        const ProtobufCBinaryData id = km_bytes(source->stored->id, KM_ID_LEN);

        err = add_ancestor(metadata, &id, parent->revised);
    }

    for (size_t i = 0; i < parent->n_ancestors && !err; i++)
        err = add_ancestor(metadata, &parent->ancestors[i], parent->ancestors_revised[i]);

    if (err == KM_ERR_ARG)
        return km_call_rv(call, CKR_FUNCTION_FAILED,
                          "a session key can descend from at most 16 token keys");
    return check_memory(call, err);
}

/* --- classes --- */

static bool is_temporary(const struct km_resolved_object *key)
{
    return !key || key->policy_object.metadata->scope == KML__METADATA__SCOPE__TEMPORARY;
}

/* An unwrapped key may be one that the rules cover, whichever key unwraps it. */
static Kml__Metadata__Scope scope_of(const struct km_call *call, const Kml__Metadata *draft)
{
    if (!draft->is_session || call->parsed.operation == KM_OPERATION_UNWRAP)
        return KML__METADATA__SCOPE__FULL;
    if (is_temporary(call->resolved.keys[KM_KEY_MAIN]) &&
        is_temporary(call->resolved.keys[KM_KEY_OTHER]))
        return KML__METADATA__SCOPE__TEMPORARY;

    return KML__METADATA__SCOPE__DERIVED;
}

/* A new object has the class of a key that it is made from, or else that of its label. */
static enum km_err classify_new(const struct km_call *call, Kml__Metadata *draft)
{
    draft->scope = scope_of(call, draft);

    for (enum km_key_role role = KM_KEY_MAIN; role <= KM_KEY_OTHER; role++) {
        const Kml__Metadata *source = km_call_key(call, role);

        if (source && km_call_class_of(call, source))
            return km_class_inherit(source, draft);
    }

    return km_class_assign(call->policy, &call->resolved.token, draft);
}

/* A copy or a new version is the same key, so it keeps even the absence of a class. */
static enum km_err classify_changed(const struct km_call *call, Kml__Metadata *draft)
{
    const struct km_resolved_object *source = call->resolved.keys[KM_KEY_MAIN];

    if (!draft->is_session)
        draft->scope = KML__METADATA__SCOPE__FULL;
    if (is_temporary(source))
        return km_class_assign(call->policy, &call->resolved.token, draft);

    return km_class_inherit(source->policy_object.metadata, draft);
}

static bool is_unnamed(const struct km_call *call, const struct km_policy_object *key)
{
    const ProtobufCBinaryData *label = km_metadata_value(key->metadata, CKA_LABEL);

    if (km_call_gateway(call))
        return !km_kmip_key_is_named(call, key);
    return !label || label->len == 0;
}

/* True if the token has no copy of `key`, and the other key of its pair is in `class` or none. */
static bool can_move_alone(const struct km_call *call, const struct km_object *key,
                           const struct km_key_class *class)
{
    struct km_copy_cursor cursor = {0};

    for (;;) {
        KM_CLEANUP(km_object_unrefp)
        const struct km_object *other =
            km_store_next_copy(call->service->store, key->token, key->fingerprint, &cursor);
        if (!other)
            return true;
        if (memcmp(other->id, key->id, KM_ID_LEN) == 0)
            continue;

        KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(other);
        if (!metadata || other->class == key->class)
            return false;

        const struct km_key_class *other_class = km_call_class_of(call, metadata);
        if (other_class && other_class != class)
            return false;
    }
}

/* Some programs, such as NSS, create a key and name it later. It gets the class of that first label
 * if it has none to lose, and if it is the caller's own. The policy checks the rest. */
static bool takes_first_class(const struct km_call *call, const Kml__Metadata *draft)
{
    const struct km_resolved_object *key = call->resolved.keys[KM_KEY_MAIN];
    const Kml__Metadata *old = key->policy_object.metadata;
    const ProtobufCBinaryData *label = km_metadata_value(draft, CKA_LABEL);

    if (!key->stored || !km_metadata_is_key(old) || !label || label->len == 0)
        return false;
    if (old->has_first_label || !is_unnamed(call, &key->policy_object) ||
        old->key_class[0] != '\0' || km_call_class_of(call, old))
        return false;
    if (strcmp(old->owner, call->identity->uri) != 0)
        return false;

    /* Its other versions, and the key that can make it again, would stay outside the class. */
    if (key->policy_object.version.mode != KML__SERIES__MODE__NONE || km_lineage_is_repeatable(old))
        return false;

    const struct km_key_class *class =
        km_policy_classify(call->policy, call->resolved.token.label, label->data, label->len);
    return class && can_move_alone(call, key->stored, class);
}

static enum km_err assign_first_class(const struct km_call *call, Kml__Metadata *draft)
{
    /* This ends the session keys that were made from it, which have no class. */
    draft->revised = draft->version;
    draft->has_first_label = false;

    KM_TRY(km_metadata_bytes(&draft->first_label, "", 0));
    return km_class_assign(call->policy, &call->resolved.token, draft);
}

/* --- drafting --- */

static bool cluster_has_hsms(const struct km_service *service)
{
    struct km_keyset_list sets;

    if (km_router_hsm(service->backend))
        return true;

    km_store_keysets(service->store, &sets);
    return sets.n > 0;
}

const char *km_call_backend_for(const struct km_call *call, const char *label)
{
    enum km_backend_choice choice = km_policy_token_settings(call->policy, label).backend;

    if (choice == KM_BACKEND_DEFAULT)
        return cluster_has_hsms(call->service) ? "hsm" : "builtin";

    return choice == KM_BACKEND_HSM ? "hsm" : "builtin";
}

/* KMIP's secret data may be a password, and a fingerprint would let one client test guesses at that
 * of another. Like a named secret, it can be neither used nor copied, so it needs none. */
static bool is_secret_data(const Kml__Metadata *key)
{
    return km_metadata_find(key, CKA_KEYMOOT_KMIP) && key->key_type == CKK_GENERIC_SECRET &&
           key->lineage && key->lineage->origin == KML__LINEAGE__ORIGIN__IMPORTED &&
           km_lineage_usages(key) == 0 && !km_metadata_bool(key, CKA_COPYABLE, true);
}

/* Takes `metadata`. */
static enum km_flow append(struct km_call *call, Kml__Metadata *metadata,
                           const Kmw__Template *template)
{
    KM_CHECK_MEMORY(call, km_call_own_message(call, &metadata->base));

    assert(call->prepared.n_drafts < KM_DRAFTS_MAX);
    call->prepared.templates[call->prepared.n_drafts] = template;
    call->prepared.drafts[call->prepared.n_drafts++] = metadata;

    /* Ask the back end for the fingerprint by which copies of a secret key are recognized. */
    if (metadata->class_ == CKO_SECRET_KEY && metadata->secret_id.len == 0 &&
        !is_secret_data(metadata))
        return check_memory(call,
                            km_metadata_bytes(&metadata->secret_id, "", KM_SECRET_ID_REQUESTED));

    return KM_FLOW_CONTINUE;
}

/* Binds a new object to the call's token, identity, login and keys. */
static enum km_flow bind_to_call(struct km_call *call, Kml__Metadata *metadata)
{
    const struct km_resolved_object *key = call->resolved.keys[KM_KEY_MAIN];
    const struct km_token *token = &call->resolved.token;
    const char *owner = call->identity->uri;

    /* A scheduled rotation counts against the same quota as the previous version. */
    if (key && km_identity_is_system(call->identity))
        owner = key->policy_object.metadata->owner;

    KM_STEP(check_memory(call, km_metadata_bytes(&metadata->token, token->id, KM_ID_LEN)));
    KM_STEP(check_memory(call, km_metadata_string(&metadata->owner, owner)));
    metadata->token_instance = token->instance;
    metadata->created_ms = km_store_time_ms(call->service->store);

    if (metadata->is_session) {
        metadata->login_epoch = metadata->is_private ? call->resolved.ticket.epoch : 0;
        KM_STEP(check_memory(
            call, km_metadata_bytes(&metadata->session_history, token->history, KM_HISTORY_LEN)));
    }

    KM_STEP(add_ancestors(call, metadata, call->resolved.keys[KM_KEY_MAIN]));
    return add_ancestors(call, metadata, call->resolved.keys[KM_KEY_OTHER]);
}

static bool creates_unseparated_keys(const struct km_call *call)
{
    for (enum km_key_role role = KM_KEY_MAIN; role <= KM_KEY_OTHER; role++)
        if (call->resolved.keys[role] && km_separation_binds(km_call_key(call, role)))
            return false;

    return km_policy_token_settings(call->policy, call->resolved.token.label).separation ==
           KM_SEPARATION_OFF;
}

/* Returns the tag of the namespace in an object's label, or 0 if it has none. */
static uint32_t namespace_tag_of(const Kml__Metadata *object)
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);
    const uint8_t *slash = label && label->len > 0 ? memchr(label->data, '/', label->len) : NULL;
    uint8_t digest[KM_SHA256_LEN];

    if (!slash)
        return 0;

    km_sha256(label->data, (size_t)(slash - label->data), digest);
    return (uint32_t)km_attr_get_u64(digest) | 1; /* never 0 */
}

bool km_draft_leaves_namespace(const Kml__Metadata *object)
{
    uint32_t tag = object->namespace_tag != 0 ? namespace_tag_of(object) : 0;

    return tag != 0 && tag != object->namespace_tag;
}

/* `backend` is used if the object is a sensitive or unextractable key. */
static enum km_flow draft_new(struct km_call *call, const Kmw__Template *template,
                              enum km_template_phase phase, CK_OBJECT_CLASS class,
                              const char *backend)
{
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    assert(call->prepared.n_secrets == 0);
    CK_RV rv =
        km_template_new(or_empty(template), phase, call->parsed.mech, class, km_call_is_so(call),
                        &metadata, &call->prepared.secrets, &call->prepared.n_secrets, &error);
    if (rv != CKR_OK)
        return km_call_fail(call, &error);

    KM_STEP(append(call, metadata, template));

    const ProtobufCBinaryData *value = km_metadata_value(metadata, CKA_VALUE);
    if (phase != KM_PHASE_CREATE && (call->prepared.n_secrets > 0 || (value && value->len > 0)))
        return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                          "CKA_VALUE is the result of this operation and cannot be given");

    /* Clients of different namespaces store equal values as keys, such as MySQL's counters. */
    if (km_call_gateway(call))
        metadata->namespace_tag = namespace_tag_of(metadata);

    if (metadata->lineage)
        metadata->lineage->is_unseparated = creates_unseparated_keys(call);

    /* A key that applications may read gains nothing from being in an HSM. */
    if (!km_lineage_is_protected(metadata))
        backend = "builtin";

    /* Without this answer, the client would look for a server with an HSM until its timeout. */
    if (call->service->conf.is_hsm_for_master_key && !strcmp(backend, "hsm") &&
        km_metadata_is_secret_or_private_key(metadata) && !cluster_has_hsms(call->service))
        return km_call_rv(call, CKR_FUNCTION_FAILED,
                          "the policy demands an HSM for this token's keys, but the HSMs only "
                          "encrypt the master key" KM_REMEDY
                          "remove `backend: hsm` from the policy, or change `mode` in [hsm]");

    KM_STEP(check_memory(call, km_metadata_string(&metadata->backend, backend)));
    if (phase != KM_PHASE_ADOPT && km_lineage_is_protected(metadata))
        KM_STEP(check_memory(call, km_hsm_mark_draft(call->service, metadata)));

    KM_STEP(check_memory(call, classify_new(call, metadata)));
    return bind_to_call(call, metadata);
}

enum km_flow km_draft_new(struct km_call *call, const Kmw__Template *template,
                          enum km_template_phase phase, CK_OBJECT_CLASS class)
{
    return draft_new(call, template, phase, class,
                     km_call_backend_for(call, call->resolved.token.label));
}

enum km_flow km_draft_successor(struct km_call *call, const Kmw__Template *template,
                                CK_OBJECT_CLASS class, const Kml__Metadata *previous)
{
    const char *backend = previous->backend;

    /* A full template may have lost an attribute, such as the one that ties a pair together. */
    if (template->n_attrs == KM_ATTRS_MAX)
        return km_call_rv(call, CKR_TEMPLATE_INCONSISTENT,
                          "the new version has too many attributes" KM_REMEDY
                          "give each only once");

    /* A readable key is never in an HSM, but its class may make its successor sensitive. */
    if (!km_lineage_is_protected(previous))
        backend = km_call_backend_for(call, call->resolved.token.label);

    bool is_imported = call->parsed.operation == KM_OPERATION_VERSION_IMPORT;
    KM_STEP(draft_new(call, template, is_imported ? KM_PHASE_CREATE : KM_PHASE_GENERATE, class,
                      backend));

    Kml__Metadata *draft = call->prepared.drafts[call->prepared.n_drafts - 1];

    km_lineage_inherit_limits(previous, draft);
    return check_memory(call, km_class_inherit(previous, draft));
}

enum km_flow km_draft_for_secret(struct km_call *call, const char *name)
{
    static uint8_t class[8] = {CKO_DATA}; /* little-endian */
    const ProtobufCBinaryData yes = {1, &(uint8_t){CK_TRUE}};
    const ProtobufCBinaryData no = {1, &(uint8_t){CK_FALSE}};
    const ProtobufCBinaryData label = km_text_bytes(name);
    Kmw__Template *template = NULL;

    KM_STEP(km_draft_template(call, &template));
    km_draft_template_add(template, CKA_CLASS, &(ProtobufCBinaryData){sizeof(class), class});
    km_draft_template_add(template, CKA_LABEL, &label);
    km_draft_template_add(template, CKA_TOKEN, &yes);
    km_draft_template_add(template, CKA_PRIVATE, &yes);
    km_draft_template_add(template, CKA_MODIFIABLE, &no);
    km_draft_template_add(template, CKA_COPYABLE, &no);

    enum km_flow flow = km_draft_new(call, template, KM_PHASE_CREATE, CKO_DATA);

    call->prepared.templates[0] = NULL; /* its values do not outlive this function */
    return flow;
}

/* Some programs label only the private key, but a unique label must name both halves. */
static enum km_flow share_label(struct km_call *call, Kml__Metadata *public_key,
                                const Kml__Metadata *private_key)
{
    const ProtobufCBinaryData *own = km_metadata_value(public_key, CKA_LABEL);
    const ProtobufCBinaryData *label = km_metadata_value(private_key, CKA_LABEL);

    if (!label || (own && own->len > 0) ||
        !km_class_requires_unique(call->policy, &call->resolved.token, private_key))
        return KM_FLOW_CONTINUE;

    return check_memory(call, km_metadata_put(public_key, CKA_LABEL, label->data, label->len));
}

enum km_flow km_drafts_pair(struct km_call *call)
{
    Kml__Metadata *public_key = call->prepared.drafts[0];
    Kml__Metadata *private_key = call->prepared.drafts[1];

    KM_STEP(check_memory(call, km_lineage_pair(public_key, private_key)));
    KM_STEP(check_memory(call, km_class_pair(public_key, private_key)));
    return share_label(call, public_key, private_key);
}

/* Adds the attributes that `key` imposes to `merged`, which has room for KM_ATTRS_MAX. */
static enum km_flow impose(struct km_call *call, const struct km_resolved_object *key,
                           CK_ATTRIBUTE_TYPE type, Kmw__Template *merged)
{
    const ProtobufCBinaryData *packed =
        key ? km_metadata_value(key->policy_object.metadata, type) : NULL;
    if (!packed || packed->len == 0)
        return KM_FLOW_CONTINUE;

    Kmw__Template *imposed =
        kmw__template__unpack(&call->arena.allocator, packed->len, packed->data);
    KM_CHECK_MEMORY(call, imposed);

    for (size_t i = 0; i < imposed->n_attrs; i++) {
        const Kmw__Attr *given =
            km_attr_find(merged->attrs, merged->n_attrs, imposed->attrs[i]->type);

        if (!given && merged->n_attrs < KM_ATTRS_MAX)
            merged->attrs[merged->n_attrs++] = imposed->attrs[i];
        else if (!given || !km_bytes_equal(given->value, imposed->attrs[i]->value))
            return km_call_rv(
                call, CKR_TEMPLATE_INCONSISTENT,
                "the template contradicts the one that the key imposes, in %s" KM_REMEDY
                "leave that attribute out, or use a key without %s, as from --readable-results",
                km_attr_name(imposed->attrs[i]->type), km_attr_name(type));
    }

    return KM_FLOW_CONTINUE;
}

/* Derived data (CKM_HKDF_DATA) has no CKA_VALUE_LEN, but its template gives the length that way. */
static enum km_flow read_data_len(struct km_call *call, const ProtobufCBinaryData *value)
{
    if (value->len != 8 || km_attr_get_u64(value->data) > KM_ATTR_VALUE_MAX)
        return km_call_rv(call, CKR_ATTRIBUTE_VALUE_INVALID, "CKA_VALUE_LEN has a malformed value");

    call->prepared.data_len = km_attr_get_u64(value->data);
    return KM_FLOW_CONTINUE;
}

static enum km_flow inherit(struct km_call *call, const Kmw__Template *template,
                            Kml__Metadata *metadata)
{
    enum km_separation_mode mode =
        km_policy_token_settings(call->policy, call->resolved.token.label).separation;
    const Kml__Metadata *source = km_call_key(call, KM_KEY_MAIN);
    const Kml__Metadata *other = km_call_key(call, KM_KEY_OTHER);
    bool is_unwrap = call->parsed.operation == KM_OPERATION_UNWRAP;

    if (metadata->lineage && km_store_feature_level(call->service->store) >= 2)
        metadata->lineage->has_guarded_source =
            km_separation_guards_results(mode, source, is_unwrap);

    if (!is_unwrap)
        return check_memory(call,
                            km_lineage_inherit(mode, source, other, call->parsed.mech, metadata));

    /* Where the policy requires a sensitive key, that is the default. */
    if (km_lineage_unwraps_sensitive(mode, source) &&
        !km_attr_find(template->attrs, template->n_attrs, CKA_SENSITIVE))
        return check_memory(call, km_metadata_put_bool(metadata, CKA_SENSITIVE, true));

    return KM_FLOW_CONTINUE;
}

enum km_flow km_draft_from_keys(struct km_call *call, const Kmw__Template *template,
                                CK_ATTRIBUTE_TYPE imposed, enum km_template_phase phase,
                                CK_OBJECT_CLASS class)
{
    template = or_empty(template);
    if (template->n_attrs > KM_ATTRS_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a template has at most 128 attributes");

    Kmw__Template *merged = km_call_alloc(call, 1, sizeof(*merged));
    Kmw__Attr **attrs = km_call_alloc(call, KM_ATTRS_MAX, sizeof(*attrs));
    KM_CHECK_MEMORY(call, merged && attrs);

    kmw__template__init(merged);
    merged->attrs = attrs;

    for (size_t i = 0; i < template->n_attrs; i++) {
        if (class == CKO_DATA && template->attrs[i]->type == CKA_VALUE_LEN)
            KM_STEP(read_data_len(call, &template->attrs[i]->value));
        else
            attrs[merged->n_attrs++] = template->attrs[i];
    }

    /* The second key counts as well: HKDF-Extract with it as the salt computes what HKDF-Expand
     * would. */
    KM_STEP(impose(call, call->resolved.keys[KM_KEY_MAIN], imposed, merged));
    KM_STEP(impose(call, call->resolved.keys[KM_KEY_OTHER], imposed, merged));

    KM_STEP(km_draft_new(call, merged, phase, class));
    return inherit(call, template, call->prepared.drafts[call->prepared.n_drafts - 1]);
}

typedef CK_RV change_fn(const Kml__Metadata *old, const Kmw__Template *template, bool is_so,
                        Kml__Metadata **ret_metadata, struct km_error *error);

static enum km_flow draft_changed(struct km_call *call, change_fn *change,
                                  const Kmw__Template *template)
{
    Kml__Metadata *metadata = NULL;
    struct km_error error = {0};

    if (change(km_call_key(call, KM_KEY_MAIN), or_empty(template), km_call_is_so(call), &metadata,
               &error) != CKR_OK)
        return km_call_fail(call, &error);

    KM_STEP(append(call, metadata, template));
    KM_STEP(check_memory(call, classify_changed(call, metadata)));

    if (!km_metadata_same_value(km_call_key(call, KM_KEY_MAIN), metadata, CKA_LABEL) &&
        km_draft_leaves_namespace(metadata))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "a KMIP client's key cannot move to another namespace" KM_REMEDY
                          "have a client of that namespace register its value");

    if (km_template_take_secrets(metadata, &call->prepared.secrets, &call->prepared.n_secrets) !=
        CKR_OK)
        return km_call_no_memory(call);
    return KM_FLOW_CONTINUE;
}

enum km_flow km_draft_copy(struct km_call *call, const Kmw__Template *template)
{
    const Kml__Metadata *source = km_call_key(call, KM_KEY_MAIN);

    KM_STEP(draft_changed(call, km_template_copy, template));
    KM_STEP(bind_to_call(call, call->prepared.drafts[0]));
    call->prepared.drafts[0]->is_restored = false;
    call->prepared.drafts[0]->backup_ms = 0;

    /* A copy of an unnamed key never gets the class of a later label. */
    const ProtobufCBinaryData *label = km_metadata_value(call->prepared.drafts[0], CKA_LABEL);
    if (!call->prepared.drafts[0]->is_session && (!label || label->len == 0))
        call->prepared.drafts[0]->has_first_label = true;

    /* Otherwise copying a key would postpone its rotation. */
    if (km_metadata_is_secret_or_private_key(source))
        call->prepared.drafts[0]->created_ms = source->created_ms;
    return KM_FLOW_CONTINUE;
}

enum km_flow km_draft_update(struct km_call *call, const Kmw__Template *template)
{
    KM_STEP(draft_changed(call, km_template_set, template));
    call->prepared.changes = or_empty(template);

    if (takes_first_class(call, call->prepared.drafts[0]))
        return check_memory(call, assign_first_class(call, call->prepared.drafts[0]));
    return KM_FLOW_CONTINUE;
}

/* --- publishing --- */

static_assert(KM_DRAFTS_MAX <= KM_REQUEST_DRAFTS_MAX, "all drafts must fit in one request");

Kmh__Request km_drafts_request(struct km_call *call, Kmh__Request__Op op)
{
    Kmh__Request request = km_backend_request(op, &call->resolved.keys[KM_KEY_MAIN]->record,
                                              call->parsed.mech, call->parsed.param);

    request.metadata = call->prepared.drafts[0];
    request.more_metadata = call->prepared.drafts + 1;
    request.n_more_metadata = call->prepared.n_drafts - 1;
    return request;
}

enum km_flow km_call_take_records(struct km_call *call, enum km_backend_result result,
                                  const Kml__Object *records, const struct km_error *error)
{
    bool is_owned = true;

    KM_STEP(km_call_backend(call, result, error));
    for (size_t i = 0; i < call->prepared.n_drafts; i++) {
        is_owned &= km_call_own(call, records[i].metadata.data, records[i].metadata.len);
        is_owned &= km_call_own(call, records[i].seal.data, records[i].seal.len);
    }

    return is_owned ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static bool needs_unused_label(const struct km_call *call)
{
    /* The versions of a key share its label. */
    if (call->prepared.create_command && call->prepared.create_command->new_version)
        return false;

    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        if (km_class_requires_unique(call->policy, &call->resolved.token, call->prepared.drafts[i]))
            return true;

    /* An officer must not add a key that applications would take for one of theirs. */
    if (km_call_is_officer(call))
        return call->parsed.operation == KM_OPERATION_GENERATE ||
               call->parsed.operation == KM_OPERATION_GENERATE_PAIR;

    /* Without a login, a refusal would reveal the labels of private keys. */
    return call->parsed.wants_unused_label &&
           call->prepared.drafts[call->prepared.n_drafts - 1]->is_private;
}

static enum km_flow describe_dry_run(struct km_call *call, const Kml__ObjectCreate *body)
{
    /* Only the client sees several dry runs together, so tell it which names must be unused. */
    KM_STEP(km_reply_objects(call, 0));
    call->out.objects->needs_unused_label = body->needs_unused_label;
    call->out.objects->needs_unused_id = body->needs_unused_label || body->needs_unused_id;

    /* Tell an import whether it could read the value back, because a try would raise an alert. */
    const struct km_policy_object object = {.metadata = call->prepared.drafts[0]};
    call->out.objects->is_unreadable = object.metadata->class_ == CKO_DATA &&
                                       km_metadata_has_sealed_value(object.metadata) &&
                                       !km_call_may(call, KM_OPERATION_OBJECT_EXPORT, &object);
    return KM_FLOW_CONTINUE;
}

/* Removes from the HSM what the back end made for `records`. */
static void discard(struct km_call *call, Kml__Object *records)
{
    Kml__Object *stored[KM_DRAFTS_MAX];
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;

    body.objects = stored;
    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        if (!call->prepared.drafts[i]->is_session)
            stored[body.n_objects++] = &records[i];

    km_hsm_discard_uncommitted(call->service, &body, NULL, 0);
}

static enum km_flow commit(struct km_call *call, Kml__Object *records)
{
    Kml__Object *stored[KM_DRAFTS_MAX];
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;

    if (call->prepared.create_command)
        body = *call->prepared.create_command;

    /* The session half of a key pair is stored in the command's result, so that a retry gets the
     * same pair. */
    body.objects = stored;

    for (size_t i = 0; i < call->prepared.n_drafts; i++) {
        if (call->prepared.drafts[i]->is_session)
            KM_STEP(km_call_encode(call, &records[i].base, &body.session_half));
        else
            stored[body.n_objects++] = &records[i];

        /* A new version has a random id, or that of its key. */
        if (!body.new_version && km_class_needs_unused_id(call->policy, &call->resolved.token, NULL,
                                                          call->prepared.drafts[i]))
            body.needs_unused_id = true;

        if (body.mark_index == 0 && call->prepared.drafts[i]->mark && km_hsm_is_native(&records[i]))
            body.mark_index = call->prepared.drafts[i]->mark->index;
    }

    const struct km_resolved_object *source = call->resolved.keys[KM_KEY_MAIN];
    if (call->parsed.operation == KM_OPERATION_OBJECT_COPY && source->stored)
        body.source = source->policy_object.metadata->id;

    if (km_kmip_check_new_key(call, call->prepared.drafts[0]) != KM_FLOW_CONTINUE) {
        discard(call, records);
        return KM_FLOW_REPLY;
    }

    body.needs_unused_label = needs_unused_label(call);
    body.needs_unused_private_label = km_call_gateway(call) != NULL;

    enum km_flow flow = km_change_commit(call, &body.base);
    bool has_passed = call->out.result_case == KMW__REPLY__RESULT_DONE;
    if (call->parsed.operation == KM_OPERATION_OBJECT_CREATE && km_call_is_dry_run(call) &&
        has_passed)
        KM_STEP(describe_dry_run(call, &body));
    return flow;
}

enum km_flow km_drafts_publish(struct km_call *call, Kml__Object *records)
{
    if (km_authorize_records(call, records) != KM_FLOW_CONTINUE) {
        discard(call, records);
        return KM_FLOW_REPLY;
    }

    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        if (!call->prepared.drafts[i]->is_session)
            return commit(call, records);

    km_call_end_preparation(call);
    km_call_await_lease(call); /* for the recheck */

    KM_STEP(km_reply_objects(call, call->prepared.n_drafts));
    for (size_t i = 0; i < call->prepared.n_drafts; i++)
        KM_STEP(km_reply_session_object(call, call->prepared.drafts[i], &records[i]));
    return km_call_rv(call, CKR_OK, NULL);
}
