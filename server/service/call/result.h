/* SPDX-License-Identifier: Apache-2.0
 *
 * Functions that end a call by setting its result. Unless stated otherwise they return
 * KM_FLOW_REPLY. A reason is for the client's log; it is copied, and truncated to
 * KM_REPLY_REASON_MAX.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/policy/decision.h"
#include "server/service/call/op_table.h"

/* Replies with the return value `rv` for the application, and a reason as from km_error_set.
 * `format` may be NULL. */
enum km_flow km_call_rv(struct km_call *call, CK_RV rv, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* As km_call_rv, with the reason and the remedy of `error`. */
enum km_flow km_call_error(struct km_call *call, CK_RV rv, const struct km_error *error);

/* The same for the store's result of a command. */
enum km_flow km_call_result(struct km_call *call, CK_RV rv, const Kml__Result *result);

#define KM_FAILURE(name) KMW__REPLY__FAILURE__##name

/* As km_call_rv, for a `failure` that does not follow from `rv`, and a constant reason. */
enum km_flow km_call_refuse(struct km_call *call, Kmw__Reply__Failure failure, CK_RV rv,
                            const char *constant);

/* Replies with error->rv and error->reason. */
enum km_flow km_call_fail(struct km_call *call, const struct km_error *error);

/* Replies with CKR_USER_NOT_LOGGED_IN, and tells the client that its ticket is no longer valid. */
enum km_flow km_call_login_ended(struct km_call *call, const struct km_error *error);

/* Replies without a result, so that the client retries on this server or another. */
enum km_flow km_call_verdict(struct km_call *call, Kmw__Reply__Verdict verdict, const char *reason);

/* Replies with the verdict BUSY: the client sends the request again. */
enum km_flow km_call_busy(struct km_call *call, const char *reason);

/* Replies with BUSY, because another change has overtaken this one; see KM_ROW_RERUNS. */
enum km_flow km_call_conflict(struct km_call *call, const char *reason);

/* True if the request should be sent again and has used no key, so that it need not be counted. */
bool km_call_was_deferred(const struct km_call *call);

/* Replies with an empty success. */
enum km_flow km_call_done(struct km_call *call);

/* Succeeds with a shallow copy of `result`: what that points to must last as long as the call. See
 * km_message_select. Errors: out of memory. */
enum km_flow km_call_reply(struct km_call *call, const ProtobufCMessage *result);

/* Translates an internal error into a return value or verdict. `what` names the failed step, such
 * as "reading the object". */
enum km_flow km_call_err(struct km_call *call, enum km_err err, const char *what);

/* As km_call_err for KM_ERR_NOMEM. */
enum km_flow km_call_no_memory(struct km_call *call);

/* Returns km_call_no_memory from the calling function unless `has_succeeded`, such as a pointer
 * from km_call_alloc. Only this request fails. */
#define KM_CHECK_MEMORY(call, has_succeeded) \
    do {                                     \
        if (!(has_succeeded))                \
            return km_call_no_memory(call);  \
    } while (0)

/* Copies `rule` into the reply, whose result must be set already. */
void km_call_name_rule(struct km_call *call, const char *rule);

/* Replies with the policy's denial, and saves its rule for the audit log. */
enum km_flow km_call_deny(struct km_call *call, const struct km_decision *decision);

/* The same with the reason in `error`, which it may extend, instead of the decision's. */
enum km_flow km_call_deny_with(struct km_call *call, const struct km_decision *decision,
                               struct km_error *error);

/* Returns KM_FLOW_CONTINUE for KM_BE_OK. Otherwise translates the back end's `result` and `error`,
 * which may be NULL, into a return value or verdict. */
enum km_flow km_call_backend(struct km_call *call, enum km_backend_result result,
                             const struct km_error *error);

/* Shows the static analyzer, which reads one file at a time, that these functions end the call. */
#if defined(__clang_analyzer__) && !defined(KM_DEFINING_CALL_RESULT)
#define km_call_rv(...) (km_call_rv(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_error(...) (km_call_error(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_result(...) (km_call_result(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_deny_with(...) (km_call_deny_with(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_busy(...) (km_call_busy(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_refuse(...) (km_call_refuse(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_fail(...) (km_call_fail(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_login_ended(...) (km_call_login_ended(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_verdict(...) (km_call_verdict(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_conflict(...) (km_call_conflict(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_done(...) (km_call_done(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_err(...) (km_call_err(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_no_memory(...) (km_call_no_memory(__VA_ARGS__), KM_FLOW_REPLY)
#define km_call_deny(...) (km_call_deny(__VA_ARGS__), KM_FLOW_REPLY)
#endif
