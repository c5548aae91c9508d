/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends a request, and turns its failure into a code and one message: the cause, a remedy, and in
 * brackets what finds the audit record. Any thread.
 */
#include "libclient/call.h"

#include "common/pkcs11/secret_object.h"
#include "common/util/array.h"
#include "common/util/try.h"

#include <assert.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define CHECK_SERVERS \
    "check the addresses under [servers] and that the servers run, or try `keymoot doctor`"

/* Remedies for the error codes in replies, if the server gives none. */
static const struct {
    CK_RV rv;
    const char *remedy;
} refusals[] = {
    {CKR_PIN_INCORRECT, "check the PIN or its file, because ten wrong PINs lock it"},
    {CKR_PIN_LOCKED, "an officer can run `keymoot token unlock`"},
    {CKR_TOKEN_NOT_PRESENT, "see `keymoot token list`"},
    {CKR_KEY_HANDLE_INVALID, "see `keymoot key list`"},
    {CKR_FUNCTION_NOT_SUPPORTED, "the server may be older than this command"},
    {CKR_DEVICE_ERROR, "see `keymoot cluster status`"},
    {CKR_GENERAL_ERROR, "see the servers' logs"},
    {CKR_KEYMOOT_VERSION_MISMATCH, "see `keymoot secret history`"},
};

/* What the CK_RV of a refusal objects to. */
enum objection { TO_OTHER, TO_ACTION, TO_DATA, N_OBJECTIONS };

/* The codes of refusals, by their kind and their objection. */
static const enum km_err refusal_codes[][N_OBJECTIONS] = {
    [KMW__REPLY__FAILURE__OTHER] = {KM_ERR_REFUSED, KM_ERR_PROHIBITED, KM_ERR_ARG},
    [KMW__REPLY__FAILURE__NOT_FOUND] = {KM_ERR_NOT_FOUND, KM_ERR_NOT_FOUND, KM_ERR_NOT_FOUND},
    [KMW__REPLY__FAILURE__CONFLICT] = {KM_ERR_EXISTS, KM_ERR_NAME_TAKEN, KM_ERR_NAME_TAKEN},
    [KMW__REPLY__FAILURE__DENIED] = {KM_ERR_NO_ACCESS, KM_ERR_DENIED, KM_ERR_ALGORITHM},
    [KMW__REPLY__FAILURE__WRONG_PIN] = {KM_ERR_WRONG_PIN, KM_ERR_WRONG_PIN, KM_ERR_WRONG_PIN},
    [KMW__REPLY__FAILURE__PENDING] = {KM_ERR_PENDING, KM_ERR_PENDING, KM_ERR_PENDING},
};

/* The results that commands rely on. A server may be hostile, so each reply is checked. */
static const struct {
    Kmw__Request__OpCase op;
    Kmw__Reply__ResultCase result;
} results[] = {
    {KMW__REQUEST__OP_ALERT_LIST, KMW__REPLY__RESULT_ALERT_LIST},
    {KMW__REQUEST__OP_APPROVAL_APPROVE, KMW__REPLY__RESULT_APPROVALS},
    {KMW__REQUEST__OP_APPROVAL_LIST, KMW__REPLY__RESULT_APPROVALS},
    {KMW__REQUEST__OP_APPROVAL_REJECT, KMW__REPLY__RESULT_APPROVALS},
    {KMW__REQUEST__OP_BACKUP, KMW__REPLY__RESULT_BACKUP},
    {KMW__REQUEST__OP_BACKUP_DONE, KMW__REPLY__RESULT_BACKUP_DONE},
    {KMW__REQUEST__OP_BATCH, KMW__REPLY__RESULT_BATCH},
    {KMW__REQUEST__OP_CLIENT_REGISTER, KMW__REPLY__RESULT_CLIENT_REGISTER},
    {KMW__REQUEST__OP_CLUSTER_STATUS, KMW__REPLY__RESULT_CLUSTER_STATUS},
    {KMW__REQUEST__OP_HSM_ADOPT, KMW__REPLY__RESULT_HSM_ADOPT},
    {KMW__REQUEST__OP_HSM_LIST, KMW__REPLY__RESULT_HSM_LIST},
    {KMW__REQUEST__OP_HSM_SURVEY, KMW__REPLY__RESULT_HSM_SURVEY},
    {KMW__REQUEST__OP_IDENTITY_LIST, KMW__REPLY__RESULT_IDENTITY_LIST},
    {KMW__REQUEST__OP_KEY_LIST, KMW__REPLY__RESULT_KEY_LIST},
    {KMW__REQUEST__OP_KEY_SHOW, KMW__REPLY__RESULT_KEY_SHOW},
    {KMW__REQUEST__OP_KEY_WRAP, KMW__REPLY__RESULT_USE},
    {KMW__REQUEST__OP_KMIP_ADMIT, KMW__REPLY__RESULT_KMIP_NAMESPACE},
    {KMW__REQUEST__OP_KMIP_CONNECT, KMW__REPLY__RESULT_KMIP_NAMESPACE},
    {KMW__REQUEST__OP_LOGIN, KMW__REPLY__RESULT_LOGIN},
    {KMW__REQUEST__OP_MASTER_KEY_STATUS, KMW__REPLY__RESULT_MASTER_KEY_STATUS},
    {KMW__REQUEST__OP_METRICS, KMW__REPLY__RESULT_METRICS},
    {KMW__REQUEST__OP_OBJECT_FIND, KMW__REPLY__RESULT_OBJECTS},
    {KMW__REQUEST__OP_OBJECT_GET, KMW__REPLY__RESULT_OBJECTS},
    {KMW__REQUEST__OP_POLICY_GET, KMW__REPLY__RESULT_POLICY},
    {KMW__REQUEST__OP_REVIEW_GET, KMW__REPLY__RESULT_REVIEW},
    {KMW__REQUEST__OP_SERVER_LIST, KMW__REPLY__RESULT_SERVER_LIST},
    {KMW__REQUEST__OP_TOKEN_CREATE, KMW__REPLY__RESULT_TOKEN_INIT},
    {KMW__REQUEST__OP_TOKEN_LIST, KMW__REPLY__RESULT_TOKEN_LIST},
    {KMW__REQUEST__OP_USE, KMW__REPLY__RESULT_USE},
};

/* Failures to get a reply. */
static const struct {
    enum km_err cause;
    enum km_err err;
    const char *advice;
} failures[] = {
    {KM_ERR_TIMEOUT, KM_ERR_NET, CHECK_SERVERS},
    {KM_ERR_NET, KM_ERR_NET, CHECK_SERVERS},
    {KM_ERR_NOT_LEADER, KM_ERR_NET,
     "check that a majority of the voters are running and can reach each other"},
    {KM_ERR_UNDECIDED, KM_ERR_NET,
     "the change may still take effect; if a server is down, retry with a longer --timeout"},
    {KM_ERR_TLS, KM_ERR_TLS, "check the certificate and the CA with `keymoot pki show`"},
    {KM_ERR_IDENTITY, KM_ERR_TLS,
     "check with `keymoot pki show` that the servers belong to this cluster"},
};

struct call_hooks call_hooks;

bool cluster_has_role(struct km_client *client, enum km_role role)
{
    struct km_tls *tls = km_client_tls(client);
    bool has_role = tls && km_tls_self(tls)->role == role;

    km_tls_unref(tls);
    return has_role;
}

bool cluster_is_workload(struct km_client *client)
{
    struct km_tls *tls = km_client_tls(client);
    bool is_workload = tls && km_tls_self(tls)->is_workload;

    km_tls_unref(tls);
    return is_workload;
}

static enum km_err describe_failure(enum km_err err, const char *causes, struct km_error *error)
{
    for (size_t i = 0; i < KM_COUNT(failures); i++) {
        if (failures[i].cause != err)
            continue;

        km_error_set(error, "no reply from the cluster: %.700s" KM_REMEDY "%s",
                     causes[0] != '\0' ? causes : km_err_text(err), failures[i].advice);
        return failures[i].err;
    }

    return km_fail(error, KM_ERR_IO, "cannot send the request: %s", km_err_text(err));
}

/* Returns what the command adds to the server's remedy, or NULL. */
static const char *remedy_for(const Kmw__Request *sent, const Kmw__Reply *reply)
{
    if (reply->approval_id != 0 && call_hooks.approval_remedy)
        return call_hooks.approval_remedy;
    if (reply->is_wrong_role)
        return "use --context with one from `keymoot context list`, or --config";
    if (reply->remedy[0] != '\0')
        return NULL;
    if (sent->op_case == KMW__REQUEST__OP_CLUSTER_JOIN && reply->rv == CKR_DEVICE_ERROR)
        return NULL; /* the reason may quote advice, and the command adds its own */
    if (reply->is_policy_denial)
        return "ask an officer to check it with `keymoot policy explain`";

    for (size_t i = 0; i < KM_COUNT(refusals); i++)
        if (refusals[i].rv == reply->rv)
            return refusals[i].remedy;
    return NULL;
}

static void describe_refusal(const Kmw__Request *sent, const Kmw__Reply *reply,
                             struct km_error *error)
{
    struct km_failed_request *request = &error->request;
    const char *remedy = remedy_for(sent, reply);

    error->rv = reply->rv;
    if (reply->reason[0] != '\0')
        km_error_assign_text(error, reply->reason, strlen(reply->remedy));
    else
        km_error_set(error, "the server returned error 0x%" PRIx64, reply->rv);
    if (remedy)
        km_error_advise(error, "%s", remedy);

    request->approval_id = reply->approval_id;
    snprintf(request->rule, sizeof(request->rule), "%s", reply->rule);
}

static enum objection objection_of(CK_RV rv)
{
    switch (rv) {
    case CKR_ACTION_PROHIBITED:
    case CKR_ATTRIBUTE_SENSITIVE:
    case CKR_DEVICE_MEMORY:
    case CKR_FUNCTION_NOT_SUPPORTED:
    case CKR_FUNCTION_REJECTED:
    case CKR_KEY_FUNCTION_NOT_PERMITTED:
    case CKR_KEY_HANDLE_INVALID:
    case CKR_OBJECT_HANDLE_INVALID:
    case CKR_TEMPLATE_INCONSISTENT:
    case CKR_TOKEN_WRITE_PROTECTED:
        return TO_ACTION;
    case CKR_AEAD_DECRYPT_FAILED:
    case CKR_ARGUMENTS_BAD:
    case CKR_ATTRIBUTE_VALUE_INVALID:
    case CKR_CURVE_NOT_SUPPORTED:
    case CKR_DATA_LEN_RANGE:
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_ENCRYPTED_DATA_LEN_RANGE:
    case CKR_KEY_SIZE_RANGE:
    case CKR_KEY_TYPE_INCONSISTENT:
    case CKR_MECHANISM_INVALID:
    case CKR_MECHANISM_PARAM_INVALID:
    case CKR_TEMPLATE_INCOMPLETE:
        return TO_DATA;
    default:
        return TO_OTHER;
    }
}

static enum km_err refusal_of(const Kmw__Reply *reply)
{
    size_t kind = reply->failure;

    if (reply->rv == CKR_DEVICE_ERROR)
        return KM_ERR_NET;
    if (kind >= KM_COUNT(refusal_codes)) /* from a later release */
        kind = KMW__REPLY__FAILURE__OTHER;
    if (kind == KMW__REPLY__FAILURE__NOT_FOUND && reply->rv == CKR_TOKEN_NOT_PRESENT)
        return KM_ERR_NO_TOKEN;
    return refusal_codes[kind][objection_of(reply->rv)];
}

bool cluster_is_refusal(enum km_err err)
{
    for (size_t kind = 0; kind < KM_COUNT(refusal_codes); kind++)
        for (size_t i = 0; i < N_OBJECTIONS; i++)
            if (refusal_codes[kind][i] == err)
                return true;

    return err == KM_ERR_NO_TOKEN;
}

static void add_reference(uint64_t id, struct km_error *error)
{
    error->request.id = id;
    km_request_reference(id, error->request.rule, error->request.reference);
}

void cluster_free_reply(Kmw__Reply **reply)
{
    kmw__reply__free_unpacked(*reply, NULL);
}

static enum km_err check_reply(const Kmw__Request *request, const Kmw__Reply *reply,
                               struct km_error *error)
{
    if (reply->rv != CKR_OK && error)
        describe_refusal(request, reply, error);
    if (reply->rv != CKR_OK)
        return refusal_of(reply);
    if (request->dry_run && request->op_case != KMW__REQUEST__OP_HSM_ADOPT) /* it has no result */
        return KM_OK;

    for (size_t i = 0; i < KM_COUNT(results); i++)
        if (results[i].op == request->op_case && results[i].result != reply->result_case)
            return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    return KM_OK;
}

/* Removes the shortcuts and `as_of` from a lookup, whose caller accepts the result with or without
 * them. Returns false if it had none. */
static bool drop_shortcuts(Kmw__Request *request)
{
    const size_t len = kmw__request__get_packed_size(request);

    if (request->op_case == KMW__REQUEST__OP_KEY_LIST) {
        Kmw__KeyList *list = request->key_list;

        list->label_prefix.len = list->n_fingerprints = list->n_cka_ids = 0;
        list->folds_directories = false;
        list->show = NULL;
        list->as_of = 0;
    } else if (request->op_case == KMW__REQUEST__OP_KEY_SHOW) {
        request->key_show->with_objects = false;
        request->key_show->only_version = 0;
    } else if (request->op_case == KMW__REQUEST__OP_OBJECT_FIND) {
        request->object_find->show = NULL;
        request->object_find->as_of = 0;
    }

    return kmw__request__get_packed_size(request) < len;
}

/* The reference stays with the texts of an earlier failure, which a success leaves alone. */
static void forget_request(struct km_error *error)
{
    if (error) {
        error->request.id = error->request.approval_id = 0;
        error->request.rule[0] = '\0';
    }
}

enum km_err cluster_accept_reply(const Kmw__Request *request, Kmw__Reply *reply, Kmw__Reply **ret,
                                 struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *owned = reply;

    forget_request(error);

    enum km_err err = check_reply(request, reply, error);
    if (err && error)
        add_reference(request->id, error);

    if (!err && ret)
        *ret = KM_TAKE(owned);
    return err;
}

static enum km_err send_request(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                                struct km_error *error)
{
    struct km_error causes = {0};
    Kmw__Reply *reply = NULL;

    enum km_err cause = km_client_try_call(client, request, true /* retryable */, &reply, &causes);

    /* A server of an earlier release refuses the fields that it does not know. */
    if (!cause && reply->rv == CKR_FUNCTION_NOT_SUPPORTED && drop_shortcuts(request)) {
        cluster_free_reply(&reply);
        return send_request(client, request, ret, error);
    }

    if (!cause)
        return cluster_accept_reply(request, reply, ret, error);

    forget_request(error);

    enum km_err err = describe_failure(cause, KM_ERROR_TEXT(&causes), error);
    assert(err != KM_OK);
    if (error && cause == KM_ERR_UNDECIDED)
        add_reference(request->id, error);
    return err;
}

enum km_err cluster_try_call(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                             struct km_error *error)
{
    if (call_hooks.wrap)
        return call_hooks.wrap(send_request, client, request, ret, error);
    return send_request(client, request, ret, error);
}

enum km_err cluster_try_register(struct km_client *client, Kmw__Change *ret, struct km_error *error)
{
    Kmw__ClientRegister body = KMW__CLIENT_REGISTER__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    kmw__change__init(ret);
    if (call_hooks.is_dry_run_due)
        return KM_OK;

    KM_TRY(cluster_try_call(client, &request, &reply, error));

    *ret = cluster_first_change(reply);
    return KM_OK;
}

Kmw__Change cluster_first_change(const Kmw__Reply *registration)
{
    Kmw__Change change = KMW__CHANGE__INIT;

    change.session = registration->client_register->session;
    change.history = registration->history;
    change.number = 1;
    return change;
}

bool cluster_is_same_error(const struct km_error *a, const struct km_error *b)
{
    return strcmp(a->cause, b->cause) == 0 && strcmp(a->remedy, b->remedy) == 0 &&
           strcmp(a->request.rule, b->request.rule) == 0;
}

enum km_err call_find_token(struct km_client *client, const char *label, Kmw__Reply **ret_reply,
                            Kmw__TokenInfo **ret, struct km_error *error)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *found = NULL;
    size_t n = 0;

    body.wanted_label = (char *)label;
    KM_TRY(cluster_try_call(client, &request, &reply, error));

    for (size_t i = 0; i < reply->token_list->n_tokens; i++) {
        Kmw__TokenInfo *token = reply->token_list->tokens[i];
        if (strcmp(token->label, label) == 0 && token->id.len == TOKEN_ID_LEN) {
            found = token;
            n++;
        }
    }

    if (n == 0)
        return km_fail(error, KM_ERR_NO_TOKEN,
                       "there is no token '%s', or the policy hides it from this identity" KM_REMEDY
                       "see `keymoot token list`",
                       label);
    if (n > 1)
        return km_fail(error, KM_ERR_REFUSED, "more than one token has the label '%s'", label);

    *ret_reply = KM_TAKE(reply);
    *ret = found;
    return KM_OK;
}
