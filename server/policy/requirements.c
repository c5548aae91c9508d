/* SPDX-License-Identifier: Apache-2.0
 *
 * Applies the labels and the `require` settings of classes to new and renamed token objects.
 * Whether a name is in use is left to the store, which sees concurrent requests in one order. No
 * state; any thread.
 */
#include "server/policy/rules.h"

#include "common/pkcs11/attr.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"

#define REFUSE(reason, class) \
    KM_POLICY_DENY(CKR_ACTION_PROHIBITED, "classes", reason, (class)->name)

static bool has_requirements(const struct km_key_class *class)
{
    return class &&
           (class->require.is_generated || class->require.is_sensitive || class->require.is_unique);
}

/* A refusal by the store would reveal the labels and ids of private keys to such a caller. */
static bool lacks_login(const struct km_policy_request *request)
{
    return request->identity->role == KM_ROLE_CLIENT && request->login == KM_LOGIN_NONE;
}

static bool differs(const Kml__Metadata *old, const Kml__Metadata *draft, CK_ATTRIBUTE_TYPE type)
{
    const ProtobufCBinaryData *value = km_metadata_value(draft, type);

    return value && !km_attr_is(km_metadata_find(old, type), value);
}

/* An object keeps or inherits its class, but applications go by the label. Under a label of another
 * class, it would take the place of that class's objects without being subject to their rules. */
static struct km_decision check_label(const struct km_policy *policy,
                                      const struct km_policy_request *request,
                                      const Kml__Metadata *draft)
{
    const ProtobufCBinaryData *label = km_metadata_value(draft, CKA_LABEL);

    if (!label || label->len == 0 || draft->is_session)
        return KM_ALLOW;
    if (request->changes && !differs(request->key->metadata, draft, CKA_LABEL))
        return KM_ALLOW;

    /* A new version has the label of its predecessor, which may be older than the class. */
    if (km_operation_action(request->operation) == KM_ACTION_ROTATE ||
        km_metadata_is_named_secret(draft))
        return KM_ALLOW;

    const struct km_key_class *class =
        km_policy_classify(policy, request->token->label, label->data, label->len);
    if (!class || class == km_class_of(policy, request->token, draft))
        return KM_ALLOW;

    /* A new certificate has the class of its key, and must be renewable under the key's label. */
    if (draft->class_ == CKO_CERTIFICATE && request->operation == KM_OPERATION_OBJECT_CREATE &&
        !has_requirements(class))
        return KM_ALLOW;

    return REFUSE("this label is reserved for the class" KM_REMEDY "choose another one", class);
}

static struct km_decision check_change(const struct km_policy *policy,
                                       const struct km_policy_request *request,
                                       const Kml__Metadata *draft)
{
    const Kml__Metadata *old = request->key->metadata;
    const struct km_key_class *class = km_class_of(policy, request->token, draft);
    const ProtobufCBinaryData *id = km_metadata_value(old, CKA_ID);
    bool is_relabeled = differs(old, draft, CKA_LABEL);

    /* Some programs generate a pair without a CKA_ID, and then compute one from the public key. */
    bool loses_id = id && id->len > 0 && differs(old, draft, CKA_ID);

    if (km_class_requires_unique(policy, request->token, old) && (is_relabeled || loses_id))
        return REFUSE(
            "a key keeps its label and CKA_ID in the class" KM_REMEDY "make a copy instead", class);

    if (class && class->rotation.every_ms > 0 && km_metadata_find(draft, CKA_KEYMOOT_KMIP) &&
        !km_metadata_find(old, CKA_KEYMOOT_KMIP))
        return REFUSE("a KMIP key is never rotated, so it cannot be in the class" KM_REMEDY
                      "create it in a class without a schedule",
                      class);

    return KM_ALLOW;
}

static bool is_sensitive(const Kml__Metadata *key)
{
    return key->is_private && km_metadata_bool(key, CKA_SENSITIVE, false) &&
           !km_metadata_bool(key, CKA_EXTRACTABLE, true);
}

static struct km_decision check_new(const struct km_policy *policy,
                                    const struct km_policy_request *request,
                                    const Kml__Metadata *draft)
{
    const struct km_key_class *class = km_class_of(policy, request->token, draft);

    if (!has_requirements(class) || draft->class_ == CKO_CERTIFICATE)
        return KM_ALLOW;

    if (lacks_login(request))
        return KM_POLICY_DENY(CKR_USER_NOT_LOGGED_IN, "classes", "log in to add a key to the class",
                              class->name);
    if (draft->is_session)
        return REFUSE("set CKA_TOKEN for both keys of a pair in the class", class);

    /* Rotation and destruction find the public key by its label, and must not leave it behind. */
    if (class->require.is_unique && request->operation == KM_OPERATION_GENERATE_PAIR &&
        differs(request->drafts[0], request->drafts[1], CKA_LABEL))
        return REFUSE("give both keys of a pair the same label in the class", class);

    bool is_generated =
        km_lineage_is_generated(draft) && km_draft_action(request, draft) == KM_ACTION_CREATE;
    if (class->require.is_generated && !is_generated)
        return REFUSE(
            "generate the key in the token, or have an officer lift `generated` for the class",
            class);
    if (class->require.is_sensitive && draft->class_ != CKO_PUBLIC_KEY && !is_sensitive(draft))
        return REFUSE(
            "set CKA_PRIVATE and CKA_SENSITIVE, and clear CKA_EXTRACTABLE, for a key in the class",
            class);

    return KM_ALLOW;
}

bool km_request_changes_class(const struct km_policy *policy,
                              const struct km_policy_request *request)
{
    return request->changes && request->n_drafts > 0 && !request->drafts[0]->is_session &&
           km_class_of(policy, request->token, request->drafts[0]) !=
               km_class_of(policy, request->token, request->key->metadata);
}

static bool is_allowed(const struct km_policy *policy, const struct km_policy_request *request,
                       enum km_action action, const Kml__Metadata *key, uint64_t now_ms)
{
    const struct km_effect effect = {.action = action, .metadata = key};
    struct km_query queries[KM_QUERIES_PER_EFFECT];

    if (km_effect_queries(policy, request, &effect, now_ms, queries) == 0)
        return true;

    const struct km_rule *rule = km_policy_find_rule(policy, &queries[0]);
    return rule && !rule->forbids;
}

/* No rule can select the lack of a class, so the key loses no forbid rule and no approval. But it
 * may have been in use for long, and the class's allow rules must not open it to the caller. */
static struct km_decision check_first_class(const struct km_policy *policy,
                                            const struct km_policy_request *request,
                                            const Kml__Metadata *draft, uint64_t now_ms)
{
    const struct km_key_class *class = km_class_of(policy, request->token, draft);

    for (enum km_action action = KM_ACTION_SIGN; action <= KM_ACTION_REVOKE; action++)
        if (action != KM_ACTION_IMPORT && is_allowed(policy, request, action, draft, now_ms) &&
            !is_allowed(policy, request, action, request->key->metadata, now_ms))
            return REFUSE("this identity would gain actions on the key in the class" KM_REMEDY
                          "create a new key with this label",
                          class);

    KM_RETURN_IF_DENIED(check_new(policy, request, draft));
    if (class && class->require.is_sensitive && draft->class_ != CKO_PUBLIC_KEY &&
        !km_metadata_bool(draft, CKA_NEVER_EXTRACTABLE, false))
        return REFUSE("a key that was imported or extractable cannot enter the class" KM_REMEDY
                      "create a new key with this label",
                      class);

    return KM_ALLOW;
}

struct km_decision km_requirements_decide(const struct km_policy *policy,
                                          const struct km_policy_request *request, uint64_t now_ms)
{
    bool changes_token = false;

    for (size_t i = 0; i < request->n_drafts; i++)
        changes_token |= !request->drafts[i]->is_session;

    for (size_t i = 0; changes_token && i < request->n_drafts; i++) {
        const Kml__Metadata *draft = request->drafts[i];
        const Kml__Metadata *old = request->changes ? request->key->metadata : NULL;

        KM_RETURN_IF_DENIED(check_label(policy, request, draft));
        if (draft->class_ == CKO_DATA)
            continue;

        if (lacks_login(request) && km_class_needs_unused_id(policy, request->token, old, draft))
            return KM_POLICY_DENY(
                CKR_USER_NOT_LOGGED_IN, "classes",
                "log in to give a key a CKA_ID, which must be unique in this token", NULL);

        if (km_request_changes_class(policy, request))
            KM_RETURN_IF_DENIED(check_first_class(policy, request, draft, now_ms));

        if (old)
            KM_RETURN_IF_DENIED(check_change(policy, request, draft));
        else
            KM_RETURN_IF_DENIED(check_new(policy, request, draft));
    }

    return KM_ALLOW;
}
