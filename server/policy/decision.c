/* SPDX-License-Identifier: Apache-2.0
 *
 * The authorization decision, and its built-in rules: certificate roles, logins, object attributes
 * and key states. The policy's rules are applied in query.c, its algorithms in algorithm.c, and
 * key separation in separation.c. The first rule that denies decides. No state; any thread.
 */
#include "server/policy/rules.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/secret_object.h"
#include "common/policy/action.h"
#include "common/util/array.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "server/policy/attributes.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/policy/rotation.h"

#include <assert.h>
#include <string.h>

#define OFFICER_KEY_LEN_MIN 16 /* bytes */

#define CLIENT (1u << KM_ROLE_CLIENT)
#define OPERATOR (1u << KM_ROLE_OPERATOR)
#define OFFICER (1u << KM_ROLE_OFFICER)
#define AUDITOR (1u << KM_ROLE_AUDITOR)
#define ADMINS (OPERATOR | OFFICER | AUDITOR)
#define CUSTODIAN (1u << KM_ROLE_CUSTODIAN)
#define SERVER (1u << KM_ROLE_SERVER)
#define REVIEWER (1u << 29)
#define SYSTEM (1u << 30)
#define SELF (1u << 31)

static const struct {
    const char *name;
    unsigned roles;
    enum km_action action;
    CK_FLAGS function;
} operations[] = {
#define KM_OPERATION_TYPE(id, name, roles, action, function) \
    {name, roles, KM_ACTION_##action, function},
#include "common/policy/operations.def"
#undef KM_OPERATION_TYPE
};

/* What each cryptographic operation requires of its key. */
static const struct key_usage {
    enum km_operation_type operation;
    CK_ATTRIBUTE_TYPE attribute;
    CK_OBJECT_CLASS pair_class; /* the key of a pair that it needs; secret keys also qualify */
    CK_RV wrong_type;
} usages[] = {
    {KM_OPERATION_SIGN, CKA_SIGN, CKO_PRIVATE_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_SIGN_RECOVER, CKA_SIGN_RECOVER, CKO_PRIVATE_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_VERIFY, CKA_VERIFY, CKO_PUBLIC_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_ENCRYPT, CKA_ENCRYPT, CKO_PUBLIC_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_DECRYPT, CKA_DECRYPT, CKO_PRIVATE_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_DERIVE, CKA_DERIVE, CKO_PRIVATE_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_WRAP, CKA_WRAP, CKO_PUBLIC_KEY, CKR_WRAPPING_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_UNWRAP, CKA_UNWRAP, CKO_PRIVATE_KEY, CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_ENCAPSULATE, CKA_ENCAPSULATE, CKO_PUBLIC_KEY, CKR_KEY_TYPE_INCONSISTENT},
    {KM_OPERATION_DECAPSULATE, CKA_DECAPSULATE, CKO_PRIVATE_KEY,
     CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT},
};

const char *km_operation_name(enum km_operation_type operation)
{
    return operations[operation].name;
}

enum km_action km_operation_action(enum km_operation_type operation)
{
    return operations[operation].action;
}

CK_FLAGS km_operation_function(enum km_operation_type operation)
{
    return operations[operation].function;
}

static const struct key_usage *usage_of(enum km_operation_type operation)
{
    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (usages[i].operation == operation)
            return &usages[i];
    return NULL;
}

/* --- the caller --- */

bool km_identity_is_system(const struct km_identity *identity)
{
    return strcmp(identity->uri, KM_SYSTEM_IDENTITY) == 0;
}

/* Names one of `roles`, for the reason of a denial. */
static const char *role_hint(unsigned roles)
{
    if ((roles & OPERATOR) && (roles & OFFICER))
        return "an officer or an operator may do that";
    if (roles & OPERATOR)
        return "an operator may do that";
    if (roles & OFFICER)
        return "an officer may do that";
    if (roles & AUDITOR)
        return "an auditor may do that";
    if (roles & CLIENT)
        return "a client may do that";
    return "docs/security/access.md lists what each role may do";
}

static struct km_decision check_role(const struct km_policy_request *request)
{
    if (operations[request->operation].roles & (1u << request->identity->role))
        return KM_ALLOW;
    if ((operations[request->operation].roles & SELF) && request->is_self)
        return KM_ALLOW;
    if ((operations[request->operation].roles & REVIEWER) && request->is_reviewer)
        return KM_ALLOW;
    if ((operations[request->operation].roles & SYSTEM) && km_identity_is_system(request->identity))
        return KM_ALLOW;

    /* The pipeline prefixes the reason with the operation and the role. */
    return KM_DENY(CKR_FUNCTION_REJECTED, KM_RULE_ROLE,
                   role_hint(operations[request->operation].roles));
}

static bool is_private(const struct km_policy_object *object)
{
    return object && object->metadata->is_private;
}

static struct km_decision check_login(const struct km_policy_request *request)
{
    if (request->operation == KM_OPERATION_PIN_INIT && request->login != KM_LOGIN_SO)
        return KM_DENY(CKR_USER_NOT_LOGGED_IN, "login",
                       "setting the user PIN requires an SO login");

    bool is_destruction = request->operation == KM_OPERATION_KEY_DESTROY ||
                          request->operation == KM_OPERATION_DESTRUCTION_CANCEL_OWN;
    bool needs_user = is_destruction || is_private(request->key) || is_private(request->other) ||
                      is_private(request->target);
    for (size_t i = 0; i < request->n_drafts; i++)
        needs_user |= request->drafts[i]->is_private;
    for (size_t i = 0; i < request->effects->n; i++)
        if (!request->effects->items[i].is_implied)
            needs_user |= is_private(request->effects->items[i].object);

    if (request->identity->role != KM_ROLE_CLIENT || request->login == KM_LOGIN_USER)
        return KM_ALLOW;

    enum km_action action = km_operation_action(request->operation);

    if (needs_user)
        return KM_DENY(CKR_USER_NOT_LOGGED_IN, "login", "private objects require a user login");
    if (action == KM_ACTION_ROTATE || action == KM_ACTION_REVOKE)
        return KM_DENY(CKR_USER_NOT_LOGGED_IN, "login", "changing versions requires a user login");

    return KM_ALLOW;
}

/* Officers need no PIN, so they must not be able to give an application a value that they know. */
static struct km_decision check_officer(const struct km_policy_request *request)
{
    if (request->identity->role != KM_ROLE_OFFICER)
        return KM_ALLOW;
    if (request->operation == KM_OPERATION_SECRET_RESUME) /* its draft keeps the stored value */
        return KM_ALLOW;

    for (size_t i = 0; i < request->n_drafts; i++) {
        const Kml__Metadata *draft = request->drafts[i];

        if (draft->is_session)
            return KM_DENY(CKR_ACTION_PROHIBITED, KM_RULE_ROLE,
                           "an officer cannot create session objects");
        if (request->operation == KM_OPERATION_GENERATE &&
            km_metadata_ulong(draft, CKA_VALUE_LEN, 0) < OFFICER_KEY_LEN_MIN)
            return KM_DENY(CKR_ACTION_PROHIBITED, KM_RULE_ROLE,
                           "an officer cannot generate a key that is short enough to guess");
        if (km_metadata_is_named_secret(draft) && !km_metadata_find(draft, CKA_KEYMOOT_FORMAT))
            return KM_DENY(CKR_ACTION_PROHIBITED, KM_RULE_ROLE,
                           "an officer cannot supply the value of a secret" KM_REMEDY
                           "use --generate, or a client certificate and the user PIN");
    }

    if (request->mech && request->mech->scheme == KM_MS_PBKDF2)
        return KM_DENY(CKR_ACTION_PROHIBITED, KM_RULE_ROLE,
                       "an officer cannot make a key from a password");

    /* Applications find both keys of a pair by one label. */
    if (request->operation == KM_OPERATION_GENERATE_PAIR && request->n_drafts == 2 &&
        !km_metadata_same_value(request->drafts[0], request->drafts[1], CKA_LABEL))
        return KM_DENY(CKR_ACTION_PROHIBITED, KM_RULE_ROLE,
                       "an officer must give both keys of a pair the same label");

    return KM_ALLOW;
}

/* True if `object` is NULL, or is a private token key with the label NAME_SPACE/NAME. */
static bool stays_within(const char *name_space, const Kml__Metadata *object)
{
    if (!object)
        return true;

    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);

    return object->class_ == CKO_SECRET_KEY && object->is_private && !object->is_session && label &&
           km_is_in_namespace(*label, name_space);
}

/* A KMIP client reaches only the keys of its namespace, whatever the policy allows it. */
static struct km_decision check_namespace(const struct km_policy_request *request)
{
    const struct km_policy_object *named[] = {request->key, request->other, request->target};
    const char *name_space = request->identity->key_namespace;
    bool is_within = true;

    if (name_space[0] == '\0')
        return KM_ALLOW;

    for (size_t i = 0; i < KM_COUNT(named); i++)
        is_within &= !named[i] || stays_within(name_space, named[i]->metadata);
    for (size_t i = 0; i < request->n_drafts; i++)
        is_within &= stays_within(name_space, request->drafts[i]);
    for (size_t i = 0; i < request->effects->n; i++)
        if (!request->effects->items[i].is_implied)
            is_within &= stays_within(name_space, request->effects->items[i].metadata);

    if (is_within)
        return KM_ALLOW;
    return KM_DENY(CKR_ACTION_PROHIBITED, "namespace",
                   "a KMIP client can use only the private keys of its own namespace");
}

/* --- keys --- */

unsigned km_policy_restrictions(const struct km_policy_object *key, uint64_t now_ms)
{
    unsigned restrictions = key->restrictions;

    if (key->version.awaits_backup)
        restrictions |= KM_AWAITS_BACKUP;
    return km_restrictions_at(restrictions, key->metadata, now_ms);
}

/* Decides whether the restrictions of `key` allow `use`. A denial has the error `rv`. */
static struct km_decision check_state(const struct km_policy_object *key, enum km_use use, CK_RV rv,
                                      uint64_t now_ms)
{
    const struct km_use_refusal refusal = km_use_refusal(km_policy_restrictions(key, now_ms), use);

    if (refusal.restriction == 0)
        return KM_ALLOW;
    if (refusal.restriction == KM_SOURCE_DISABLED)
        rv = CKR_KEY_FUNCTION_NOT_PERMITTED;
    return KM_DENY(rv, refusal.rule, refusal.reason);
}

static enum km_use use_of(enum km_action action)
{
    if (action == KM_ACTION_VERIFY)
        return KM_USE_VERIFY;
    return km_action_protects(action) ? KM_USE_PROTECT : KM_USE_PROCESS;
}

struct km_decision km_attributes_decide_use(const Kml__Metadata *metadata,
                                            enum km_operation_type operation,
                                            const struct km_mech *mech)
{
    const struct key_usage *usage = usage_of(operation);

    assert(usage);
    bool is_right_type =
        mech->key_type == KM_KEY_TYPE_ANY || km_mech_accepts_key_type(mech, metadata->key_type);
    bool is_right_class =
        metadata->class_ == usage->pair_class || metadata->class_ == CKO_SECRET_KEY;

    if (!is_right_type || !is_right_class)
        return KM_DENY(usage->wrong_type, "key-type",
                       "the mechanism does not accept this type of key");
    if (!km_metadata_bool(metadata, usage->attribute, false))
        return KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "key-usage",
                       "the key's attributes do not permit this use");
    if (!km_attr_allows(km_metadata_value(metadata, CKA_ALLOWED_MECHANISMS), mech->type))
        return KM_DENY(CKR_MECHANISM_INVALID, "allowed-mechanisms",
                       "the mechanism is not in the key's CKA_ALLOWED_MECHANISMS");
    return KM_ALLOW;
}

static struct km_decision check_usage(const struct km_policy_object *key,
                                      const struct key_usage *usage, const struct km_mech *mech,
                                      enum km_action action, uint64_t now_ms)
{
    KM_RETURN_IF_DENIED(km_attributes_decide_use(key->metadata, usage->operation, mech));

    if (key->version.only_signs && km_version_is_current(&key->version) &&
        km_rotation_hides_wrong_version(usage->operation, mech))
        return KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "key-usage",
                       "this version was promoted as a signing key, and would give wrong results "
                       "for older data" KM_REMEDY
                       "if applications select versions by CKA_ID, run `keymoot key promote "
                       "--selected-by-id` with its --version");

    return check_state(key, use_of(action), CKR_KEY_FUNCTION_NOT_PERMITTED, now_ms);
}

/* PKCS#11 v3.2 5.18.4 */
static struct km_decision check_wrap(const Kml__Metadata *wrapping_key,
                                     const struct km_policy_object *target, uint64_t now_ms)
{
    const Kml__Metadata *metadata = target->metadata;

    KM_RETURN_IF_DENIED(check_state(target, KM_USE_BE_WRAPPED, CKR_KEY_NOT_WRAPPABLE, now_ms));
    if (!km_metadata_is_secret_or_private_key(metadata))
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "key-type",
                       "only private and secret keys can be wrapped");
    if (!km_metadata_bool(metadata, CKA_EXTRACTABLE, false))
        return KM_DENY(CKR_KEY_UNEXTRACTABLE, "extractable", "the key's CKA_EXTRACTABLE is false");
    if (km_metadata_bool(metadata, CKA_WRAP_WITH_TRUSTED, false) &&
        !km_metadata_bool(wrapping_key, CKA_TRUSTED, false))
        return KM_DENY(CKR_KEY_NOT_WRAPPABLE, "wrap-with-trusted",
                       "the key requires a wrapping key with CKA_TRUSTED");

    KM_CLEANUP(km_message_freep)
    Kmw__Template *required = km_lineage_template(wrapping_key, CKA_WRAP_TEMPLATE);
    if (!required)
        return KM_DENY(CKR_HOST_MEMORY, "wrap-template", "out of memory");

    bool is_match = true;
    for (size_t i = 0; i < required->n_attrs; i++)
        is_match &= km_attr_is(km_metadata_find(metadata, required->attrs[i]->type),
                               &required->attrs[i]->value);

    if (!is_match)
        return KM_DENY(CKR_KEY_HANDLE_INVALID, "wrap-template",
                       "the key does not match the wrapping key's CKA_WRAP_TEMPLATE");
    return KM_ALLOW;
}

/* --- objects --- */

const char *km_attributes_change_refusal(const struct km_attr_row *row,
                                         const ProtobufCBinaryData *value, unsigned allowed)
{
    if ((row->flags & allowed) == 0)
        return "cannot be changed";
    if ((row->flags & KM_AF_STICKY_TRUE) != 0 && value->data[0] == 0)
        return "cannot be changed from true to false";
    if ((row->flags & KM_AF_STICKY_FALSE) != 0 && value->data[0] != 0)
        return "cannot be changed from false to true";
    return NULL;
}

static bool keeps_attribute(const Kml__Metadata *source, const Kml__Metadata *copy,
                            CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = km_metadata_value(source, type);

    return !value || value->len == 0 || km_attr_is(km_metadata_find(copy, type), value);
}

static struct km_decision check_copy(const struct km_policy_object *source,
                                     const Kml__Metadata *copy, uint64_t now_ms)
{
    const Kml__Metadata *metadata = source->metadata;

    KM_RETURN_IF_DENIED(check_state(source, KM_USE_COPY, CKR_ACTION_PROHIBITED, now_ms));
    if (!km_metadata_bool(metadata, CKA_COPYABLE, true))
        return KM_DENY(CKR_ACTION_PROHIBITED, "copyable", "the object's CKA_COPYABLE is false");
    if (!metadata->is_session && copy->is_session && km_lineage_is_protected(metadata))
        return KM_DENY(CKR_ACTION_PROHIBITED, "session-copy",
                       "a sensitive token key cannot be copied to a session" KM_REMEDY
                       "use the token key");

    bool keeps_dates = keeps_attribute(metadata, copy, CKA_START_DATE) &&
                       keeps_attribute(metadata, copy, CKA_END_DATE) &&
                       keeps_attribute(metadata, copy, CKA_MODIFIABLE);
    if (km_lineage_has_fixed_dates(metadata) && !keeps_dates)
        return KM_DENY(
            CKR_ACTION_PROHIBITED, "key-dates",
            "a copy of an unmodifiable key must keep its validity dates and stay unmodifiable");

    return KM_ALLOW;
}

static struct km_decision check_destroyable(const struct km_policy_request *request)
{
    /* An application must not be able to keep an officer from emptying its token. */
    if (request->identity->role == KM_ROLE_OFFICER)
        return KM_ALLOW;

    for (size_t i = 0; i < request->effects->n; i++)
        if (!km_metadata_bool(request->effects->items[i].metadata, CKA_DESTROYABLE, true))
            return KM_DENY(CKR_ACTION_PROHIBITED, "destroyable",
                           "the object's CKA_DESTROYABLE is false");

    return KM_ALLOW;
}

static struct km_decision check_object(const struct km_policy_request *request, uint64_t now_ms)
{
    const struct km_policy_object *object = request->key;

    switch (request->operation) {
    case KM_OPERATION_WRAP:
        return check_wrap(object->metadata, request->target, now_ms);

    case KM_OPERATION_OBJECT_COPY:
        return check_copy(object, request->drafts[0], now_ms);

    case KM_OPERATION_OBJECT_SET:
        if (!km_metadata_bool(object->metadata, CKA_MODIFIABLE, true))
            return KM_DENY(CKR_ACTION_PROHIBITED, "modifiable",
                           "the object's CKA_MODIFIABLE is false");

        return KM_ALLOW;

    case KM_OPERATION_OBJECT_DESTROY:
    case KM_OPERATION_KEY_DESTROY:
        return check_destroyable(request);

    case KM_OPERATION_OBJECT_EXPORT:
        if (km_lineage_is_protected(object->metadata))
            return KM_DENY(CKR_ATTRIBUTE_SENSITIVE, "sensitive",
                           "the key is sensitive or unextractable");

        return check_state(object, KM_USE_READ, CKR_KEY_FUNCTION_NOT_PERMITTED, now_ms);

    default:
        return KM_ALLOW;
    }
}

/* --- waiting periods --- */

static bool is_waiting(const struct km_policy_object *object)
{
    return object && object->erase_ms != 0;
}

/* True for the operations that show a key, or by which administrators change its state. */
static bool only_manages_key(enum km_operation_type operation)
{
    switch (km_operation_action(operation)) {
    case KM_ACTION_NONE:
        return operation != KM_OPERATION_OBJECT_GET;
    case KM_ACTION_REVOKE:
        return operation != KM_OPERATION_VERSION_RETIRE;
    case KM_ACTION_INSPECT:
    case KM_ACTION_DESTROY:
    case KM_ACTION_SUSPEND:
    case KM_ACTION_RESUME:
        return true;
    default:
        return false;
    }
}

/* The handle of a waiting key is not called invalid, because the module would drop it. An
 * application that still needs the key then continues as soon as the destruction is canceled. */
static struct km_decision check_destruction(const struct km_policy *policy,
                                            const struct km_policy_request *request)
{
    const char *waiting = "the key is scheduled for destruction" KM_REMEDY
                          "`keymoot key destroy --cancel` restores it";
    bool uses_secret = request->mech || request->operation == KM_OPERATION_OBJECT_EXPORT;

    if (is_waiting(request->key) && km_metadata_is_named_secret(request->key->metadata))
        waiting = "the secret is scheduled for destruction" KM_REMEDY
                  "`keymoot secret destroy --cancel` restores it";

    if (is_waiting(request->target))
        return KM_POLICY_DENY(CKR_KEY_NOT_WRAPPABLE, KM_RULE_DESTRUCTION, waiting, NULL);
    if ((is_waiting(request->key) || is_waiting(request->other)) &&
        !only_manages_key(request->operation))
        return KM_POLICY_DENY(uses_secret ? CKR_KEY_FUNCTION_NOT_PERMITTED : CKR_ACTION_PROHIBITED,
                              KM_RULE_DESTRUCTION, waiting, NULL);

    for (size_t i = 0; i < request->effects->n; i++) {
        const struct km_effect *effect = &request->effects->items[i];
        const char *reason =
            km_action_skips_wait(effect->action, effect->is_implied, request->identity->role);

        /* KMIP requires a revocation before each destruction. The key keeps its data readable. */
        if (effect->action == KM_ACTION_REVOKE && request->operation == KM_OPERATION_OBJECT_SET)
            continue;
        if (reason && request->identity->key_namespace[0] != '\0')
            reason = "the key's class has a waiting period for destruction, which a new name or a "
                     "permanent change would bypass" KM_REMEDY "create another key";

        if (reason && effect->object &&
            (is_waiting(effect->object) ||
             km_class_destruction_wait_ms(policy, request->token, effect->metadata) > 0))
            return KM_POLICY_DENY(CKR_ACTION_PROHIBITED, KM_RULE_DESTRUCTION, reason, NULL);
    }

    return KM_ALLOW;
}

/* --- suspensions --- */

bool km_policy_is_frozen(const struct km_policy_object *object)
{
    /* A client may still cancel a destruction that began before the suspension. */
    return !is_waiting(object) &&
           (object->stored_status.state == KML__KEY_STATUS__STATE__SUSPENDED ||
            object->stored_status.is_processing_suspended);
}

/* An officer suspends a key when its application may be in the wrong hands. Resuming must bring
 * back the key as it was, so no client may change it meanwhile. */
static struct km_decision check_suspension(const struct km_policy_request *request)
{
    const uint64_t changes = KM_ACTION_BIT(KM_ACTION_MODIFY) | KM_ACTION_BIT(KM_ACTION_REVOKE) |
                             KM_ACTION_BIT(KM_ACTION_DESTROY) |
                             KM_ACTION_BIT(KM_ACTION_DELETE_TOKEN);

    if (request->identity->role != KM_ROLE_CLIENT)
        return KM_ALLOW;

    for (size_t i = 0; i < request->effects->n; i++) {
        const struct km_effect *effect = &request->effects->items[i];

        if ((changes & KM_ACTION_BIT(effect->action)) && effect->object &&
            km_policy_is_frozen(effect->object))
            return KM_DENY(CKR_ACTION_PROHIBITED, "key-state",
                           "this would change or destroy a key that is suspended" KM_REMEDY
                           "see `keymoot key list --versions`, and ask an officer");
    }

    return KM_ALLOW;
}

/* --- classes --- */

static bool is_temporary(const Kml__Metadata *key)
{
    return key->scope == KML__METADATA__SCOPE__TEMPORARY;
}

/* Anyone who may use the base keys can repeat a derivation with another label and length. */
static struct km_decision check_derived_class(const struct km_policy *policy,
                                              const struct km_policy_request *request)
{
    const Kml__Metadata *base = request->key->metadata;
    const Kml__Metadata *other = request->other ? request->other->metadata : base;
    const struct km_key_class *first = km_class_of(policy, request->token, base);
    const struct km_key_class *second = km_class_of(policy, request->token, other);

    if (first && second && first != second)
        return KM_POLICY_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "classes",
                              "a key cannot be derived from keys of two classes", NULL);
    if (first || second || (is_temporary(base) && is_temporary(other)))
        return KM_ALLOW;

    for (size_t i = 0; i < request->n_drafts; i++)
        if (km_class_of(policy, request->token, request->drafts[i]))
            return KM_POLICY_DENY(
                CKR_TEMPLATE_INCONSISTENT, "classes",
                "the new key's label belongs to a class, but its base key has none" KM_REMEDY
                "use a base key of that class",
                NULL);

    return KM_ALLOW;
}

/* A key must not get into a second class, whose rules may be weaker. */
static struct km_decision check_classes(const struct km_policy *policy,
                                        const struct km_policy_request *request)
{
    const struct km_token *token = request->token;

    /* A temporary key needs no action, so refusing it would let anyone test guesses. */
    if (request->duplicate && !is_temporary(request->made) &&
        km_class_of(policy, token, request->duplicate) != km_class_of(policy, token, request->made))
        return KM_POLICY_DENY(CKR_TEMPLATE_INCONSISTENT, "classes",
                              "the token already has this key in another class" KM_REMEDY
                              "use or copy that key",
                              NULL);

    /* A repeated command must not shift the numbers of the versions that are imported later. */
    if (request->duplicate && request->operation == KM_OPERATION_VERSION_IMPORT)
        return KM_DENY(CKR_ACTION_PROHIBITED, "rotation",
                       "the token already has this key" KM_REMEDY
                       "see `keymoot key list --versions`");

    bool derives = request->operation == KM_OPERATION_DERIVE ||
                   request->operation == KM_OPERATION_ENCAPSULATE ||
                   request->operation == KM_OPERATION_DECAPSULATE;
    return derives ? check_derived_class(policy, request) : KM_ALLOW;
}

/* --- the decision --- */

/* Decides whether a key is fit for one of the uses that the request amounts to. */
static struct km_decision check_use(const struct km_policy *policy,
                                    const struct km_policy_request *request,
                                    const struct km_effect *effect, uint64_t now_ms)
{
    bool protects = km_action_protects(effect->action);

    KM_RETURN_IF_DENIED(km_transparent_decide_use(request, protects));
    KM_RETURN_IF_DENIED(check_usage(effect->object, usage_of(request->operation), request->mech,
                                    effect->action, now_ms));
    return km_algorithm_decide_use(policy, request, protects, now_ms);
}

/* Like check_use, for a use that is not the request's own, but that its mechanism can compute. */
static struct km_decision check_computed_use(const struct km_policy *policy,
                                             const struct km_policy_request *request,
                                             const struct km_effect *effect, uint64_t now_ms)
{
    struct km_token_settings settings = km_policy_token_settings(policy, request->token->label);
    bool signs = effect->action == KM_ACTION_SIGN;
    CK_ATTRIBUTE_TYPE attribute = signs ? CKA_SIGN : CKA_DECRYPT;

    /* Revoking a key and clearing CKA_SIGN are permanent, and must not lose old data for good. */
    if (signs && now_ms < settings.raw_use_until_ms)
        return KM_ALLOW;

    KM_RETURN_IF_DENIED(check_use(policy, request, effect, now_ms));
    if (settings.separation == KM_SEPARATION_OFF ||
        km_metadata_bool(effect->metadata, attribute, false))
        return KM_ALLOW;

    struct km_decision denial = KM_DENY(CKR_KEY_FUNCTION_NOT_PERMITTED, "lineage.mechanism",
                                        "this mechanism also requires the key's attribute");
    denial.subject = km_attr_name(attribute);
    return denial;
}

static struct km_decision check_keys(const struct km_policy *policy,
                                     const struct km_policy_request *request, uint64_t now_ms)
{
    const struct key_usage *usage = usage_of(request->operation);

    assert(!usage || request->effects->items[0].is_required_of_key);
    for (size_t i = 0; i < request->effects->n; i++) {
        const struct km_effect *effect = &request->effects->items[i];

        if (!effect->is_required_of_key)
            continue;

        struct km_decision decision;
        if (effect->action == km_operation_action(request->operation))
            decision = check_use(policy, request, effect, now_ms);
        else
            decision = check_computed_use(policy, request, effect, now_ms);

        decision.advice = effect->advice;
        KM_RETURN_IF_DENIED(decision);
    }

    KM_RETURN_IF_DENIED(km_transparent_decide_object(request));
    KM_RETURN_IF_DENIED(check_object(request, now_ms));
    if (!usage && request->n_drafts == 0)
        return KM_ALLOW;

    KM_RETURN_IF_DENIED(km_algorithm_decide_drafts(policy, request, now_ms));
    KM_RETURN_IF_DENIED(check_classes(policy, request));
    KM_RETURN_IF_DENIED(km_requirements_decide(policy, request, now_ms));
    return km_separation_decide(km_policy_token_settings(policy, request->token->label).separation,
                                request);
}

struct km_decision km_policy_decide(const struct km_policy *policy,
                                    const struct km_policy_request *request, uint64_t now_ms)
{
    KM_RETURN_IF_DENIED(check_role(request));
    if (request->is_preliminary)
        return KM_ALLOW;

    struct km_policy_request completed;
    struct km_effects effects;

    if (!request->effects) {
        km_effects_init(&effects, request, NULL /* arena */);
        km_effects_add_operation(&effects);
        completed = *request;
        completed.effects = &effects;
        request = &completed;
    }

    KM_RETURN_IF_DENIED(check_login(request));
    KM_RETURN_IF_DENIED(check_officer(request));

    struct km_decision decision = km_rules_decide(policy, request, now_ms);
    KM_RETURN_IF_DENIED(decision);
    KM_RETURN_IF_DENIED(check_namespace(request));
    KM_RETURN_IF_DENIED(check_destruction(policy, request));
    KM_RETURN_IF_DENIED(check_suspension(request));
    KM_RETURN_IF_DENIED(check_keys(policy, request, now_ms));

    decision.needs_pin = usage_of(request->operation) &&
                         km_metadata_bool(request->key->metadata, CKA_ALWAYS_AUTHENTICATE, false);
    return decision;
}
