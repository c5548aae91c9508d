/* SPDX-License-Identifier: Apache-2.0
 *
 * Sets the result of a call. Errors of the replica and the back end are translated only here, so
 * the same failure always looks the same to a client. Runs on the call's thread.
 */
#define KM_DEFINING_CALL_RESULT
#include "server/service/call/result.h"

#include "common/pkcs11/error_rv.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/log_limiter.h"
#include "common/wire/message.h"
#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/state/state_private.h"

#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

static Kmw__Reply__Failure failure_of(CK_RV rv)
{
    switch (rv) {
    case CKR_KEY_HANDLE_INVALID:
    case CKR_OBJECT_HANDLE_INVALID:
    case CKR_TOKEN_NOT_PRESENT:
    case CKR_UNWRAPPING_KEY_HANDLE_INVALID:
    case CKR_WRAPPING_KEY_HANDLE_INVALID:
        return KM_FAILURE(NOT_FOUND);
    case CKR_KEYMOOT_VERSION_MISMATCH:
        return KM_FAILURE(CONFLICT);
    case CKR_PIN_LOCKED:
        return KM_FAILURE(DENIED);
    case CKR_PIN_INCORRECT:
        return KM_FAILURE(WRONG_PIN);
    default:
        return KM_FAILURE(OTHER);
    }
}

static enum km_flow set_result(struct km_call *call, Kmw__Reply__Verdict verdict, CK_RV rv,
                               const struct km_error *error)
{
    km_error_copy(&call->error, error);

    /* The reply's reason is the whole text, and its remedy the end of that. */
    char text[KM_ERROR_TEXT_MAX];
    size_t len = strnlen(km_error_text(&call->error, text), sizeof(call->reason) - 1);
    size_t remedy_at = km_error_remedy(error) ? strlen(text) - strlen(error->remedy) : len;

    memcpy(call->reason, text, len);
    call->reason[len] = '\0';

    /* A later stage may replace an earlier result, so set every field. */
    call->out.verdict = verdict;
    call->out.rv = rv;
    call->out.failure = failure_of(rv);
    call->out.reason = call->reason;
    call->out.remedy = call->reason + MIN(remedy_at, len);
    call->out.rule = (char *)"";
    call->out.approval_id = 0;
    if (rv != CKR_OK || verdict != KMW__REPLY__VERDICT__ANSWER)
        call->out.result_case = KMW__REPLY__RESULT__NOT_SET;

    return KM_FLOW_REPLY;
}

enum km_flow km_call_error(struct km_call *call, CK_RV rv, const struct km_error *error)
{
    return set_result(call, KMW__REPLY__VERDICT__ANSWER, rv, error);
}

enum km_flow km_call_rv(struct km_call *call, CK_RV rv, const char *format, ...)
{
    struct km_error error = {0};
    va_list args;

    va_start(args, format);
    if (format)
        km_error_vset(&error, format, args);
    va_end(args);
    return km_call_error(call, rv, &error);
}

enum km_flow km_call_result(struct km_call *call, CK_RV rv, const Kml__Result *result)
{
    km_store_result_error(result, &call->error);
    return km_call_error(call, rv, &call->error);
}

enum km_flow km_call_refuse(struct km_call *call, Kmw__Reply__Failure failure, CK_RV rv,
                            const char *constant)
{
    km_error_set_constant(&call->error, constant);
    km_call_error(call, rv, &call->error);
    call->out.failure = failure;
    return KM_FLOW_REPLY;
}

enum km_flow km_call_fail(struct km_call *call, const struct km_error *error)
{
    return km_call_error(call, error->rv != CKR_OK ? error->rv : CKR_GENERAL_ERROR, error);
}

enum km_flow km_call_login_ended(struct km_call *call, const struct km_error *error)
{
    call->out.has_login_ended = true;
    return km_call_error(call, CKR_USER_NOT_LOGGED_IN, error);
}

enum km_flow km_call_verdict(struct km_call *call, Kmw__Reply__Verdict verdict, const char *reason)
{
    km_error_assign(&call->error, reason, "" /* no remedy, because the client retries */);
    return set_result(call, verdict,
                      verdict == KMW__REPLY__VERDICT__ANSWER ? CKR_OK : CKR_DEVICE_ERROR,
                      &call->error);
}

enum km_flow km_call_busy(struct km_call *call, const char *reason)
{
    return km_call_verdict(call, KMW__REPLY__VERDICT__BUSY, reason);
}

enum km_flow km_call_conflict(struct km_call *call, const char *reason)
{
    call->outcome.is_conflict = true;
    return km_call_busy(call, reason);
}

bool km_call_was_deferred(const struct km_call *call)
{
    /* Even a withheld result tells the caller something, such as that a tag was wrong. */
    if (call->outcome.has_used_key)
        return false;

    return call->out.verdict == KMW__REPLY__VERDICT__BUSY ||
           call->out.verdict == KMW__REPLY__VERDICT__RETRY_OTHER;
}

enum km_flow km_call_done(struct km_call *call)
{
    static Kmw__Empty empty = KMW__EMPTY__INIT;

    km_message_select(&call->out.base, &empty.base);
    return km_call_rv(call, CKR_OK, NULL);
}

enum km_flow km_call_reply(struct km_call *call, const ProtobufCMessage *result)
{
    ProtobufCMessage *copy = km_call_copy(call, result, result->descriptor->sizeof_message);
    KM_CHECK_MEMORY(call, copy);

    km_message_select(&call->out.base, copy);
    return km_call_rv(call, CKR_OK, NULL);
}

enum km_flow km_call_err(struct km_call *call, enum km_err err, const char *what)
{
    struct km_error error = {0};

    if (err == KM_ERR_NOMEM && call->arena.is_over_limit)
        return km_call_rv(call, CKR_DEVICE_MEMORY,
                          "%s: over the limit of %u MiB of memory per request", what,
                          KM_ARENA_MAX >> 20);

    km_error_set(&error, "%s: %s", what, km_err_text(err));

    switch (err) {
    case KM_ERR_UNDECIDED:
        return km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED, KM_ERROR_TEXT(&error));
    case KM_ERR_BUSY:
        return km_call_busy(call, KM_ERROR_TEXT(&error));
    case KM_ERR_VERSION: /* the command needs a higher feature level */
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED,
                          "the cluster's feature level is too low for this request" KM_REMEDY
                          "run `keymoot cluster upgrade`");
    case KM_ERR_NOT_LEADER:
    case KM_ERR_NO_LEASE:
    case KM_ERR_CLOSED:
    case KM_ERR_TIMEOUT:
    case KM_ERR_NOMEM: /* another server may have enough */
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, KM_ERROR_TEXT(&error));
    default:
        return km_call_error(call, km_err_rv(err), &error);
    }
}

enum km_flow km_call_no_memory(struct km_call *call)
{
    return km_call_err(call, KM_ERR_NOMEM, "handling the request");
}

void km_call_name_rule(struct km_call *call, const char *rule)
{
    /* The reply may outlive the call's reference to the policy. */
    snprintf(call->error.request.rule, sizeof(call->error.request.rule), "%s", rule);
    call->out.rule = call->error.request.rule;
}

enum km_flow km_call_deny(struct km_call *call, const struct km_decision *decision)
{
    struct km_error error = {0};

    km_error_set_constant(&error, decision->reason);
    return km_call_deny_with(call, decision, &error);
}

enum km_flow km_call_deny_with(struct km_call *call, const struct km_decision *decision,
                               struct km_error *error)
{
    if (decision->subject)
        km_error_amend(error, "%s %s", error->cause, decision->subject);
    if (decision->advice)
        km_error_advise(error, "%s", decision->advice);

    enum km_flow flow = km_call_error(call, decision->rv, error);

    call->out.failure = KM_FAILURE(DENIED);
    km_call_name_rule(call, decision->rule);
    call->access.rule = decision->rule;
    call->out.is_policy_denial = decision->is_by_policy;
    return flow;
}

static bool has_session_key(const struct km_call *call)
{
    for (size_t i = 0; i < KM_KEY_ROLES; i++)
        if (call->resolved.keys[i] && !call->resolved.keys[i]->stored)
            return true;
    return false;
}

/* Depends on `rv` alone, so that the text tells an attacker no more than the return value. */
static const char *refusal_reason(CK_RV rv)
{
    switch (rv) {
    case CKR_DATA_LEN_RANGE:
        return "the length of the data does not fit the mechanism and the key";
    case CKR_DATA_INVALID:
        return "the data is not valid input for the mechanism and the key";
    case CKR_ENCRYPTED_DATA_LEN_RANGE:
        return "the length of the ciphertext does not fit the mechanism and the key";
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_AEAD_DECRYPT_FAILED:
        return "the ciphertext is damaged, or was made with another key or other parameters";
    case CKR_SIGNATURE_LEN_RANGE:
        return "the length of the signature does not fit the mechanism and the key";
    case CKR_WRAPPED_KEY_LEN_RANGE:
        return "the length of the wrapped key does not fit the mechanism or the key type";
    case CKR_WRAPPED_KEY_INVALID:
        return "the wrapped key is damaged, or does not fit the unwrapping key, parameters or "
               "template";
    case CKR_KEY_SIZE_RANGE:
        return "the mechanism does not support a key of this size";
    case CKR_KEY_TYPE_INCONSISTENT:
        return "the mechanism does not support a key of this type";
    case CKR_KEY_NOT_WRAPPABLE:
        return "the key cannot be wrapped with this mechanism and wrapping key";
    case CKR_MECHANISM_PARAM_INVALID:
        return "a parameter of the mechanism is invalid or does not fit the key";
    case CKR_CURVE_NOT_SUPPORTED:
        return "the curve is not supported for this key type and operation";
    case CKR_ATTRIBUTE_VALUE_INVALID:
        return "an attribute has a value that is invalid for this key type";
    case CKR_TEMPLATE_INCOMPLETE:
        return "the template lacks an attribute that the key type or mechanism requires";
    case CKR_TEMPLATE_INCONSISTENT:
        return "the template contradicts itself, the mechanism or the resulting key";
    default:
        return "the back end refuses the input";
    }
}

/* Returns call->error, with the reason of `error` or else with the constant `fallback`. */
static struct km_error *reason_or(struct km_call *call, const struct km_error *error,
                                  const char *fallback)
{
    if (error && error->cause[0] != '\0')
        km_error_copy(&call->error, error);
    else
        km_error_set_constant(&call->error, fallback);
    return &call->error;
}

/* The client takes this reply as the answer once no other server is left. */
static enum km_flow report_hsm_refusal(struct km_call *call, struct km_error *error)
{
    const char *name = call->service->conf.server_name;

    KM_LOG_LIMITED(KM_LOG_ERROR, "%s: %.300s (request %016" PRIx64 ")", call->row->name,
                   KM_ERROR_TEXT(error), call->in->id);
    km_error_amend(error, "server %s: %s", name ? name : "?", error->cause);
    call->out.lacks_key = true;
    return set_result(call, KMW__REPLY__VERDICT__RETRY_OTHER, CKR_FUNCTION_FAILED, error);
}

static const char *why_no_hsm(const struct km_call *call)
{
    return call->service->conf.is_hsm_for_master_key
               ? "this server's HSM only encrypts the master key, but the cluster has a key "
                 "set" KM_REMEDY "see Changing the mode in docs/reference/hsm.md"
               : "this server has no working HSM";
}

enum km_flow km_call_backend(struct km_call *call, enum km_backend_result result,
                             const struct km_error *error)
{
    CK_RV rv = error ? error->rv : CKR_OK;

    if (call->outcome.is_executed && km_call_uses_secrets(call) &&
        (result == KM_BE_OK || result == KM_BE_ARG)) {
        call->outcome.has_used_key = true;
        call->outcome.backend_rv = rv;
    }

    switch (result) {
    case KM_BE_OK:
        return KM_FLOW_CONTINUE;
    case KM_BE_ARG:
        if (rv == CKR_SIGNATURE_INVALID)
            return km_call_rv(call, rv, NULL);

        return km_call_error(call, rv != CKR_OK ? rv : CKR_GENERAL_ERROR,
                             reason_or(call, error, refusal_reason(rv)));
    case KM_BE_UNSUPPORTED:
        return km_call_error(
            call, rv != CKR_OK ? rv : CKR_MECHANISM_INVALID,
            reason_or(call, error, "the back end does not support this operation with this key"));
    case KM_BE_BAD_RECORD:
        if (has_session_key(call))
            return km_call_rv(call, CKR_KEY_HANDLE_INVALID,
                              "the back end cannot load the session key");

        reason_or(call, error,
                  "a stored key's seal does not fit its record, or the master key is wrong");
        KM_LOG_LIMITED(KM_LOG_ERROR, "%s: %.300s (request %016" PRIx64 ")", call->row->name,
                       KM_ERROR_TEXT(&call->error), call->in->id);
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                               "this server cannot open the key");
    case KM_BE_RETRY_OTHER:
        call->out.lacks_key = rv == CKR_KEY_HANDLE_INVALID;
        call->out.lacks_hsm = !call->out.lacks_key;
        return set_result(call, KMW__REPLY__VERDICT__RETRY_OTHER, CKR_DEVICE_ERROR,
                          reason_or(call, error, why_no_hsm(call)));
    case KM_BE_REFUSED:
        return report_hsm_refusal(call, reason_or(call, error, "the HSM refuses the key"));
    case KM_BE_DENIED:
        return km_call_error(call, CKR_ACTION_PROHIBITED,
                             reason_or(call, error, "the HSM's policy forbids the operation"));
    case KM_BE_NO_MEMORY:
        return km_call_err(call, KM_ERR_NOMEM, "the back end");
    case KM_BE_NO_SPACE:
        if (call->row->kind == KM_KIND_USE)
            return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                                   "this server's HSM is full");

        return km_call_rv(call, CKR_DEVICE_MEMORY, "the HSM is full");
    default:
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER,
                               "this server's back end is unavailable");
    }
}
