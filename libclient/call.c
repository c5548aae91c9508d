/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns the failure of a request into a status and one message: the cause, a remedy, and in
 * brackets what finds the audit record. No state; any thread.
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

static const enum cli_exit statuses[] = {
    [KMW__REPLY__FAILURE__OTHER] = CLI_REFUSED,
    [KMW__REPLY__FAILURE__NOT_FOUND] = CLI_NOT_FOUND,
    [KMW__REPLY__FAILURE__CONFLICT] = CLI_CONFLICT,
    [KMW__REPLY__FAILURE__DENIED] = CLI_DENIED,
    [KMW__REPLY__FAILURE__WRONG_PIN] = CLI_WRONG_PIN,
    [KMW__REPLY__FAILURE__PENDING] = CLI_PENDING,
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
    enum km_err err;
    enum cli_exit code;
    const char *advice;
} failures[] = {
    {KM_ERR_TIMEOUT, CLI_UNREACHABLE, CHECK_SERVERS},
    {KM_ERR_NET, CLI_UNREACHABLE, CHECK_SERVERS},
    {KM_ERR_NOT_LEADER, CLI_UNREACHABLE,
     "check that a majority of the voters are running and can reach each other"},
    {KM_ERR_UNDECIDED, CLI_UNREACHABLE,
     "the change may still take effect; if a server is down, retry with a longer --timeout"},
    {KM_ERR_TLS, CLI_FAILED, "check the certificate and the CA with `keymoot pki show`"},
    {KM_ERR_IDENTITY, CLI_FAILED,
     "check with `keymoot pki show` that the servers belong to this cluster"},
};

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

static enum cli_exit describe_failure(enum km_err err, const char *causes, struct km_error *error)
{
    for (size_t i = 0; i < KM_COUNT(failures); i++) {
        if (failures[i].err != err)
            continue;

        km_error_set(error, "no reply from the cluster: %.700s; %s",
                     causes[0] != '\0' ? causes : km_err_text(err), failures[i].advice);
        if (error)
            snprintf(error->request.remedy, sizeof(error->request.remedy), "%s",
                     failures[i].advice);
        return failures[i].code;
    }

    return CALL_FAILURE(CLI_FAILED, error, "cannot send the request: %s", km_err_text(err));
}

/* Returns what the command adds to the server's remedy, or NULL. */
static const char *remedy_for(const Kmw__Request *sent, const Kmw__Reply *reply,
                              const char *approval_remedy)
{
    if (reply->approval_id != 0 && approval_remedy)
        return approval_remedy;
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
                             const char *approval_remedy, struct km_error *error)
{
    struct km_failed_request *request = &error->request;
    const char *remedy = remedy_for(sent, reply, approval_remedy);

    if (reply->reason[0] != '\0')
        km_fail_rv(error, reply->rv, "%.400s", reply->reason);
    else
        km_fail_rv(error, reply->rv, "the server returned error 0x%" PRIx64, reply->rv);
    if (remedy)
        km_error_set(error, "%s%s%s", error->reason, reply->is_wrong_role ? ", so " : "; ", remedy);

    request->approval_id = reply->approval_id;
    snprintf(request->rule, sizeof(request->rule), "%s", reply->rule);
    snprintf(request->remedy, sizeof(request->remedy), "%s", remedy ? remedy : reply->remedy);
}

static enum cli_exit status_of_refusal(const Kmw__Reply *reply)
{
    if (reply->rv == CKR_DEVICE_ERROR)
        return CLI_UNREACHABLE;
    return (size_t)reply->failure < KM_COUNT(statuses) ? statuses[reply->failure] : CLI_REFUSED;
}

static void add_reference(uint64_t id, struct km_error *error)
{
    char reference[KM_REFERENCE_SIZE];

    error->request.id = id;
    km_error_set(error, "%s %s", error->reason,
                 km_request_reference(id, error->request.rule, reference));
}

void cluster_free_reply(Kmw__Reply **reply)
{
    kmw__reply__free_unpacked(*reply, NULL);
}

static enum cli_exit check_reply(const Kmw__Request *request, const Kmw__Reply *reply,
                                 const char *approval_remedy, struct km_error *error)
{
    if (reply->rv != CKR_OK && error)
        describe_refusal(request, reply, approval_remedy, error);
    if (reply->rv != CKR_OK)
        return status_of_refusal(reply);
    if (request->dry_run && request->op_case != KMW__REQUEST__OP_HSM_ADOPT) /* it has no result */
        return CLI_OK;

    for (size_t i = 0; i < KM_COUNT(results); i++)
        if (results[i].op == request->op_case && results[i].result != reply->result_case)
            return CALL_FAILURE(CLI_FAILED, error, CLUSTER_MALFORMED_REPLY);

    return CLI_OK;
}

enum cli_exit call_send(struct km_client *client, Kmw__Request *request,
                        const char *approval_remedy, Kmw__Reply **ret, uint64_t *ret_approval,
                        struct km_error *error)
{
    struct km_error causes = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (error)
        error->request = (struct km_failed_request){0};

    enum km_err err = km_client_try_call(client, request, true /* retryable */, &reply, &causes);
    enum cli_exit code = err ? describe_failure(err, causes.reason, error)
                             : check_reply(request, reply, approval_remedy, error);

    assert(code != CLI_OK || reply);
    if (code != CLI_OK && error && (reply || err == KM_ERR_UNDECIDED))
        add_reference(request->id, error);

    *ret_approval = reply ? reply->approval_id : 0;
    if (code == CLI_OK && ret)
        *ret = KM_TAKE(reply);
    return code;
}

bool cluster_is_same_error(const struct km_error *a, const struct km_error *b)
{
    char reference[KM_REFERENCE_SIZE];
    size_t len = strlen(a->reason);

    if (strlen(b->reason) != len || strcmp(a->request.rule, b->request.rule) != 0)
        return false;

    if (a->request.id != 0)
        len -= MIN(len, strlen(km_request_reference(a->request.id, a->request.rule, reference)));
    return memcmp(a->reason, b->reason, len) == 0;
}

enum cli_exit call_find_token(call_fn call, struct km_client *client, const char *label,
                              Kmw__Reply **ret_reply, Kmw__TokenInfo **ret, struct km_error *error)
{
    Kmw__TokenList body = KMW__TOKEN_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *found = NULL;
    size_t n = 0;

    body.wanted_label = (char *)label;
    KM_TRY(call(client, &request, &reply, error));

    for (size_t i = 0; i < reply->token_list->n_tokens; i++) {
        Kmw__TokenInfo *token = reply->token_list->tokens[i];
        if (strcmp(token->label, label) == 0 && token->id.len == TOKEN_ID_LEN) {
            found = token;
            n++;
        }
    }

    if (n == 0)
        return CALL_FAILURE(CLI_NOT_FOUND, error,
                            "there is no token '%s', or the policy hides it from this identity; "
                            "see `keymoot token list`",
                            label);
    if (n > 1)
        return CALL_FAILURE(CLI_REFUSED, error, "more than one token has the label '%s'", label);

    *ret_reply = KM_TAKE(reply);
    *ret = found;
    return CLI_OK;
}
