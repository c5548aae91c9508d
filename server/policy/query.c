/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns a request into the queries that the policy's rules decide on, and asks the rules. This is
 * the only place that knows which permissions a request needs. No state; any thread.
 */
#include "server/policy/rules.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/secret_object.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/policy/permission.h"
#include "server/policy/separation.h"

#include <assert.h>
#include <string.h>

/* The queries of one request, while they are collected. */
struct queries {
    const struct km_document *document;
    const struct km_policy_request *request;
    uint64_t now_ms;
    struct km_query *items;
    size_t n;
};

/* Returns a query about the request's token, without an object. */
static struct km_query query_of(const struct km_policy_request *request,
                                enum km_permission permission, uint64_t now_ms)
{
    const struct km_token *token = request->token;

    return (struct km_query){
        .who = request->identity->who,
        .permission = permission,
        .token = token ? token->label : NULL,
        .is_owner = token && strcmp(token->owner, request->identity->uri) == 0,
        .address = request->identity->address,
        .now_ms = now_ms,
    };
}

/* Servers have the whole state anyway, and must work under every policy. */
static bool is_exempt(const struct km_policy_request *request)
{
    return request->identity->role == KM_ROLE_SERVER;
}

/* --- the queries of a request --- */

static void add(struct queries *queries, struct km_query query)
{
    assert(queries->n < KM_QUERIES_MAX);
    queries->items[queries->n++] = query;
}

static void add_access(struct queries *queries, enum km_permission permission,
                       const Kml__Metadata *object, bool is_implied)
{
    struct km_query query = query_of(queries->request, permission, queries->now_ms);

    if (object->scope == KML__METADATA__SCOPE__TEMPORARY)
        return;

    query.class = km_class_name_of(queries->document, queries->request->token, object);
    query.is_implied = is_implied;

    for (size_t i = 0; i < queries->n; i++)
        if (km_query_is_same_access(&queries->items[i], &query))
            return;
    add(queries, query);
}

static void add_object(struct queries *queries, enum km_permission permission,
                       const Kml__Metadata *object)
{
    add_access(queries, permission, object, object->scope == KML__METADATA__SCOPE__DERIVED);
}

static void add_keys(struct queries *queries, enum km_permission permission)
{
    add_object(queries, permission, queries->request->key->metadata);
    if (queries->request->other)
        add_object(queries, permission, queries->request->other->metadata);
}

static void add_own_permission(struct queries *queries, enum km_permission permission)
{
    const struct km_policy_request *request = queries->request;

    /* These two are needed for the drafts and for the new label. */
    if (permission == KM_PERMISSION_CREATE || permission == KM_PERMISSION_CREATE_TOKEN)
        return;

    if (!request->key) {
        add(queries, query_of(request, permission, queries->now_ms));
        return;
    }

    if (permission == KM_PERMISSION_MODIFY && request->key->metadata->is_session)
        return;
    if (permission == KM_PERMISSION_EXPORT && !km_metadata_has_sealed_value(request->key->metadata))
        return;

    add_keys(queries, permission);
}

static void add_new_label(struct queries *queries)
{
    const struct km_policy_request *request = queries->request;
    struct km_query query = query_of(request, KM_PERMISSION_CREATE_TOKEN, queries->now_ms);

    if (request->token && km_token_label_equal(request->token->label, request->label))
        return;

    query.token = request->label;
    query.is_owner |= request->action == KM_ACTION_TOKEN_CREATE;
    add(queries, query);
}

/* Setting CKA_SENSITIVE counts too: it makes a key useless to an application that has to read it.
 */
bool km_policy_change_is_permanent(const Kml__Metadata *object, const Kmw__Template *changes)
{
    for (size_t i = 0; changes && i < changes->n_attrs; i++) {
        const Kmw__Attr *attr = changes->attrs[i];
        const struct km_attr_row *row = km_attr_row(attr->type, object->class_, object->key_type);

        if (row && (row->flags & (KM_AF_STICKY_TRUE | KM_AF_STICKY_FALSE | KM_AF_SEALED)) &&
            !km_attr_is(km_metadata_find(object, attr->type), &attr->value))
            return true;
    }

    return false;
}

static bool makes_keys_from_key(const struct km_policy_request *request)
{
    return request->action == KM_ACTION_DERIVE || request->action == KM_ACTION_DECAPSULATE ||
           request->action == KM_ACTION_UNWRAP;
}

bool km_policy_client_retires_version(const struct km_policy_request *request)
{
    return request->identity->role == KM_ROLE_CLIENT && request->action == KM_ACTION_VERSION_RETIRE;
}

/* Adds what a request does with `key` in effect, so that it cannot get around a forbid rule. */
static void add_effects(struct queries *queries, const struct km_policy_object *key)
{
    const struct km_policy_request *request = queries->request;

    if (!key)
        return;

    if (!key->metadata->is_session &&
        km_policy_change_is_permanent(key->metadata, request->changes))
        add_access(queries, KM_PERMISSION_DESTROY, key->metadata, true /* is_implied */);
    if (km_policy_client_retires_version(request))
        add_access(queries, KM_PERMISSION_DESTROY, key->metadata, true /* is_implied */);
    if (makes_keys_from_key(request) && km_separation_may_reveal(request, key->metadata))
        add_access(queries, KM_PERMISSION_EXPORT, key->metadata, true /* is_implied */);
}

/* True if the caller supplies the next value of a secret, or another format, which could be short
 * enough to guess. */
static bool chooses_secret(const struct km_policy_request *request)
{
    if (request->action != KM_ACTION_SECRET_UPDATE || request->n_drafts == 0)
        return false;

    const ProtobufCBinaryData *format = km_metadata_value(request->drafts[0], CKA_KEYMOOT_FORMAT);
    return !format ||
           !km_attr_is(km_metadata_find(request->key->metadata, CKA_KEYMOOT_FORMAT), format);
}

size_t km_policy_queries(const struct km_document *document,
                         const struct km_policy_request *request, uint64_t now_ms,
                         struct km_query ret[KM_QUERIES_MAX])
{
    struct queries queries = {document, request, now_ms, ret, 0};
    enum km_permission permission = km_action_permission(request->action);

    if (is_exempt(request))
        return 0;

    if (permission != KM_PERMISSION_NONE)
        add_own_permission(&queries, permission);
    if (request->action == KM_ACTION_KEY_REPLACE)
        add_keys(&queries, KM_PERMISSION_REVOKE);
    if (request->label)
        add_new_label(&queries);
    if (request->target)
        add_object(&queries, KM_PERMISSION_EXPORT, request->target->metadata);

    if (request->action == KM_ACTION_DERIVE &&
        km_lineage_reveals_base(request->mech, request->key->metadata))
        add_keys(&queries, KM_PERMISSION_EXPORT);

    add_effects(&queries, request->key);
    add_effects(&queries, request->other);

    /* The result is not temporary, and a refusal tells whether the token has the same key. */
    if (request->action == KM_ACTION_UNWRAP && request->n_drafts > 0 &&
        request->key->metadata->scope == KML__METADATA__SCOPE__TEMPORARY)
        add_object(&queries, KM_PERMISSION_UNWRAP, request->drafts[0]);

    bool creates = (permission != KM_PERMISSION_MODIFY && permission != KM_PERMISSION_ROTATE) ||
                   chooses_secret(request);
    for (size_t i = 0; i < request->n_drafts && creates; i++)
        if (!request->drafts[i]->is_session)
            add_object(&queries, KM_PERMISSION_CREATE, request->drafts[i]);

    return queries.n;
}

bool km_query_is_same_access(const struct km_query *a, const struct km_query *b)
{
    bool is_same_class = a->class && b->class ? !strcmp(a->class, b->class) : a->class == b->class;

    return is_same_class && a->permission == b->permission && a->is_implied == b->is_implied;
}

/* --- decisions --- */

static bool allows(const struct km_rule *rule)
{
    return rule && !rule->forbids;
}

static const char *name_of(const struct km_rule *rule)
{
    return rule ? rule->id : KM_RULE_DEFAULT;
}

static struct km_decision allow_by(const struct km_rule *rule)
{
    return (struct km_decision){.rv = CKR_OK, .rule = rule->id};
}

static struct km_decision deny(const struct km_policy_request *request,
                               const struct km_query *query, const struct km_rule *rule)
{
    CK_RV rv = CKR_ACTION_PROHIBITED;

    if (query->permission == KM_PERMISSION_CREATE_TOKEN)
        rv = CKR_ARGUMENTS_BAD; /* of C_InitToken: the label */
    else if (query->permission == KM_PERMISSION_SET_PIN)
        rv = CKR_TOKEN_WRITE_PROTECTED;
    else if (request->target && query->permission == KM_PERMISSION_EXPORT)
        rv = CKR_KEY_NOT_WRAPPABLE;
    else if (query->permission == KM_PERMISSION_EXPORT ||
             (request->mech && (KM_PERMISSION_BIT(query->permission) & KM_PERMISSIONS_USE)))
        rv = CKR_KEY_FUNCTION_NOT_PERMITTED;

    const char *reason = "the policy denies this identity the action";
    if (query->is_implied && query->permission == KM_PERMISSION_DESTROY)
        reason = "the change cannot be undone, and the policy denies this identity the action";
    if (makes_keys_from_key(request) && query->permission == KM_PERMISSION_EXPORT)
        reason = "this operation can reveal keys, and the policy denies this identity the action";

    return KM_POLICY_DENY(rv, name_of(rule), reason, km_permission_name(query->permission));
}

/* Decides whether the caller may see the request's token object or, without one, its token. */
static struct km_decision check_visible(const struct km_document *document,
                                        const struct km_policy_request *request, uint64_t now_ms)
{
    struct km_query query = query_of(request, KM_PERMISSION_NONE, now_ms);

    if (request->key && !request->key->metadata->is_session)
        query.class = km_class_name_of(document, request->token, request->key->metadata);

    const struct km_rule *rule = km_document_decide_visibility(document, &query);
    if (allows(rule))
        return allow_by(rule);
    if (query.class)
        return KM_POLICY_DENY(CKR_ACTION_PROHIBITED, name_of(rule),
                              "the policy allows this identity no action on the object", NULL);

    return KM_POLICY_DENY(CKR_TOKEN_NOT_PRESENT, name_of(rule),
                          "there is no such token for this identity", NULL);
}

/* Erasing a token needs no permission for its objects, but must not get around a rule that forbids
 * destroying them. Every class that a new object can get counts, even one that is created
 * during the request. km_policy_decide_erasure covers the classes of older objects. */
static struct km_decision check_erasure(const struct km_document *document,
                                        const struct km_policy_request *request, uint64_t now_ms)
{
    struct km_query query = query_of(request, KM_PERMISSION_DESTROY, now_ms);

    if (request->token->objects == 0)
        return KM_ALLOW;

    const struct km_rule *rule = km_document_forbids_erasure(document, &query);
    return rule ? deny(request, &query, rule) : KM_ALLOW;
}

struct km_decision km_policy_decide_erasure(const struct km_document *document,
                                            const struct km_policy_request *request,
                                            const struct km_policy_object *object, uint64_t now_ms)
{
    struct km_query query = query_of(request, KM_PERMISSION_DESTROY, now_ms);

    query.class = km_class_name_of(document, request->token, object->metadata);
    const struct km_rule *rule = km_document_decide(document, &query);
    if (rule && rule->forbids)
        return deny(request, &query, rule);

    if (object->erase_ms != 0 ||
        km_class_destruction_wait_ms(document, request->token, object->metadata) > 0)
        return KM_POLICY_DENY(CKR_ACTION_PROHIBITED, KM_RULE_DESTRUCTION,
                              "the token has keys or secrets with a waiting period; destroy them "
                              "first, and repeat this once they are erased",
                              NULL);

    return KM_ALLOW;
}

struct km_decision km_rules_decide(const struct km_document *document,
                                   const struct km_policy_request *request, uint64_t now_ms)
{
    struct km_query queries[KM_QUERIES_MAX];
    size_t n = km_policy_queries(document, request, now_ms, queries);
    const struct km_rule *allowing = NULL;

    if (is_exempt(request))
        return KM_ALLOW;

    for (size_t i = 0; i < n; i++) {
        const struct km_rule *rule = km_document_decide(document, &queries[i]);

        if (!rule && queries[i].is_implied)
            continue;
        if (!allows(rule))
            return deny(request, &queries[i], rule);

        if (queries[i].permission == KM_PERMISSION_DELETE_TOKEN && request->token)
            KM_REQUIRE(check_erasure(document, request, now_ms));
        if (!allowing)
            allowing = rule;
    }

    if (allowing)
        return allow_by(allowing);

    return request->token ? check_visible(document, request, now_ms) : KM_ALLOW;
}

bool km_policy_may_create_token(const struct km_document *document,
                                const struct km_identity *identity, uint64_t now_ms)
{
    const struct km_policy_request request = {.identity = identity};
    struct km_query query = query_of(&request, KM_PERMISSION_CREATE_TOKEN, now_ms);

    /* A pattern matches its own text, so it can stand for the labels that its rule allows. */
    query.is_owner = true;
    query.token = "*";
    if (allows(km_document_decide(document, &query)))
        return true;

    for (size_t i = 0; i < document->n_rules; i++) {
        const struct km_selector *selector = &document->rules[i].selector;

        if (!(selector->permissions & KM_PERMISSION_BIT(KM_PERMISSION_CREATE_TOKEN)))
            continue;

        for (size_t j = 0; j < selector->tokens.n; j++) {
            query.token = selector->tokens.items[j];
            if (km_selector_matches(selector, &query) &&
                allows(km_document_decide(document, &query)))
                return true;
        }
    }

    return false;
}
