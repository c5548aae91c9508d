/* SPDX-License-Identifier: Apache-2.0
 *
 * The request pipeline. Any caller can send any bytes, so every request takes this route:
 *
 *   decode        bounded and strict
 *   authenticate  the certificate is not revoked, and its role may ask for the operation at all;
 *                 a gateway's KMIP client becomes the caller
 *   validate      the operation's fields and the mechanism's parameters
 *   synchronize   this server has a lease and is as up to date as the request requires
 *   resolve       token, login and keys are looked up and verified; new objects are drafted
 *   authorize     the operation lists its effects, and km_policy_decide decides on them
 *   check         validation that only an authorized caller may cause
 *   limit         the policy's rate limits
 *   approve       if the policy demands an approval, one is used or requested
 *   execute       the operation's handler
 *   recheck       nothing was revoked in the meantime
 *   audit         the outcome that the client will get; it may also raise an alert. The reply to
 *                 an export waits until this record is on disk
 *
 * No stage before authorize uses a key or changes anything. A stage that must block on a thread
 * that may not returns KM_FLOW_NEEDS_BLOCKING, and the request starts again on another thread.
 * It also starts again if it was refused and the leader has newer state.
 *
 * The stages up to check decide, and never look at the bytes that a key is used on. Key uses of one
 * batch that differ only in those bytes therefore share one decision. Each passes the later stages
 * by itself.
 */
#include "server/service/pipeline.h"

#include "common/client/client.h"
#include "common/crypto/mech_param.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log_limiter.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/policy/rotation.h"
#include "server/service/call/caller.h"
#include "server/service/call/progress.h"
#include "server/service/call/statistics.h"
#include "server/service/governance/alert_rules.h"
#include "server/service/governance/approval.h"
#include "server/service/governance/gateway.h"
#include "server/service/governance/rate_limit.h"
#include "server/service/objects/authorize.h"
#include "server/service/objects/recheck.h"
#include "server/service/ops/operations.h"
#include "server/service/ops/pkcs11/crypto.h"
#include "server/service/ops/pkcs11/login.h"
#include "server/service/state/usage.h"

#include <assert.h>
#include <string.h>

#define CONFLICT_ATTEMPTS_MAX 5 /* see KM_ROW_RERUNS */

#define TOKEN KM_ROW_TOKEN
#define SESSION (KM_ROW_TOKEN | KM_ROW_TICKET)
#define AUDITED KM_ROW_AUDITED
#define REVOKES KM_ROW_REVOKES
#define RERUNS KM_ROW_RERUNS
#define HAS_MEMBERS KM_ROW_HAS_MEMBERS
#define INVITED KM_ROW_INVITED
#define JOINING KM_ROW_JOINING
#define ANONYMOUS KM_ROW_ANONYMOUS
#define SUSPENDED KM_ROW_SUSPENDED
#define RENEWS_TICKET KM_ROW_RENEWS_TICKET
#define URGENT KM_ROW_URGENT
#define NO_LEASE KM_ROW_NO_LEASE
#define DRY_RUN KM_ROW_DRY_RUN
#define KMIP KM_ROW_KMIP
static const struct km_op_row rows[] = {
#define KM_OP(op, name, operation, kind, flags, functions)                                     \
    {KMW__REQUEST__OP_##op, name, KM_OPERATION_##operation, KM_KIND_##kind, flags, &functions, \
     &functions##_effects},
#include "server/service/call/dispatch.def"
#undef KM_OP
};

/* --- decode --- */

enum km_flow km_pipeline_decode(struct km_call *call, const uint8_t *data, size_t len)
{
    struct km_error error = {0};
    enum km_err err = km_message_check(&kmw__request__descriptor, data, len, &error);

    if (err == KM_ERR_UNSUPPORTED)
        return km_call_error(call, CKR_FUNCTION_NOT_SUPPORTED, &error);
    if (err != KM_OK)
        return km_call_error(call, CKR_DEVICE_ERROR, &error);

    call->in = kmw__request__unpack(&call->arena.allocator, len, data);
    if (!call->in)
        return km_call_rv(call, CKR_DEVICE_ERROR, "malformed request");
    if (call->in->version != KM_WIRE_VERSION)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED,
                          "the protocol version is unknown to this release" KM_REMEDY
                          "upgrade the servers");

    for (size_t i = 0; i < KM_N_OPS; i++)
        if (rows[i].op == call->in->op_case)
            call->row = &rows[i];
    if (!call->row)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED,
                          "this server does not know the operation");

    call->received_ms = km_now_ms();
    call->received_us = km_now_us();
    km_call_renew_deadline(call);

    return KM_FLOW_CONTINUE;
}

/* --- authenticate --- */

/* `what` names the request in a denial. */
static enum km_flow check_role(struct km_call *call, const char *what)
{
    struct km_policy_request request = {.operation = call->parsed.operation,
                                        .is_preliminary = true};
    struct km_decision decision = km_call_decide(call, &request);
    struct km_error error = {0};

    if (decision.rv == CKR_OK)
        return KM_FLOW_CONTINUE;

    km_error_set(&error, "this request (%s) is not for a certificate of role %s" KM_REMEDY "%s",
                 what, km_role_text(call->identity->role), decision.reason);

    enum km_flow flow = km_call_deny_with(call, &decision, &error);
    call->out.is_wrong_role = true;
    return flow;
}

/* What a server's certificate may ask for without being a member's. The handler of the first checks
 * the caller's invitation. The second only leaves a request, which a person has to confirm. */
static bool is_open_to_new_server(const Kmw__Request *request)
{
    if (request->op_case == KMW__REQUEST__OP_CLUSTER_JOIN)
        return true;
    return request->op_case == KMW__REQUEST__OP_HSM_RELAY && request->hsm_relay->request.len > 0;
}

static enum km_flow authenticate(struct km_call *call)
{
    const struct km_identity *identity = call->identity;
    long long now_s = (long long)(km_call_time_ms(call) / 1000);
    uint64_t history = km_replica_history_tag(call->service->replica);

    if (strcmp(identity->cluster, call->service->conf.cluster) != 0)
        return km_call_rv(call, CKR_DEVICE_ERROR,
                          "the client's certificate belongs to another cluster");
    if (call->in->history != 0 && history != 0 && call->in->history != history)
        return km_call_verdict(
            call, KMW__REPLY__VERDICT__RETRY_OTHER,
            "this server has another history than the one that the client knows");
    if (identity->not_after != 0 && now_s > identity->not_after)
        return km_call_rv(call, CKR_DEVICE_ERROR, "the client's certificate has expired");
    if (identity->role == KM_ROLE_SERVER && !km_identity_is_system(identity) &&
        !km_replica_is_member_certificate(call->service->replica, identity) &&
        !is_open_to_new_server(call->in))
        return km_call_rv(call, CKR_FUNCTION_REJECTED,
                          "no member uses this server certificate" KM_REMEDY
                          "if it was just renewed, see its server's log");

    /* A revoked key must not raise alerts, which could block its successor. */
    KM_STEP(km_caller_check_standing(call));
    km_usage_note_certificate(call->service, identity);
    call->access.has_valid_certificate = !identity->is_anonymous;

    KM_STEP(check_role(call, call->row->name));
    if (call->in->kmip_client)
        KM_STEP(km_gateway_assume_client(call));

    call->access.is_authenticated = true;
    return KM_FLOW_CONTINUE;
}

/* --- validate --- */

static enum km_flow validate(struct km_call *call)
{
    if (call->in->dry_run && !(call->row->flags & KM_ROW_DRY_RUN))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "this operation has no dry run");
    if (call->row->functions->parse)
        KM_STEP(call->row->functions->parse(call));

    CK_FLAGS function = km_operation_function(call->parsed.operation);
    if (function == 0)
        return KM_FLOW_CONTINUE;

    call->parsed.mech = call->parsed.param ? km_mech(call->parsed.param->type) : NULL;
    if (!call->parsed.mech || !(call->parsed.mech->flags & function))
        return km_call_rv(call, CKR_MECHANISM_INVALID,
                          "the mechanism is unknown or does not support this operation");

    struct km_error error = {0};
    CK_RV rv = km_mech_check_param(call->parsed.mech, function, call->parsed.param, &error);
    if (rv == CKR_OK && call->parsed.use)
        rv = km_mech_check_use(call->parsed.mech, call->parsed.use, &error);
    if (rv != CKR_OK)
        return km_call_error(call, rv, &error);

    if (call->parsed.param->other)
        km_call_name_key(call, KM_KEY_OTHER, call->parsed.param->other, CKR_KEY_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

/* --- synchronize --- */

/* With the wrong master key, correct PINs would count as failures and new keys would be lost. */
static enum km_flow check_master_key(struct km_call *call)
{
    if (call->parsed.needs_no_master_key ||
        km_master_keys_update(call->service->master_keys, &call->error))
        return KM_FLOW_CONTINUE;

    return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, KM_ERROR_TEXT(&call->error));
}

/* An audited request needs every part of the server. Others only need a correct clock. */
static bool is_healthy(struct km_call *call)
{
    /* Without a lease, the audit log has not been compared with the committed head either. */
    if (call->parsed.is_audited && !(call->row->flags & KM_ROW_NO_LEASE) &&
        !km_audit_admits(call->service->audit, km_call_audit_priority(call), &call->error))
        return false;

    if (call->parsed.is_audited && !call->parsed.needs_no_master_key)
        return km_service_is_operational(call->service, &call->error);
    return km_replica_check_clock(call->service->replica, &call->error);
}

/* Waits for the leader's index, never for one that the client names. */
static enum km_flow catch_up(struct km_call *call)
{
    KM_STEP(km_call_sync(call));

    /* An index beyond the leader's comes from before a restore, or a hostile server gave it to
     * the client. */
    call->out.resets_index = call->in->min_index > km_store_index(call->service->store);
    return KM_FLOW_CONTINUE;
}

static enum km_flow synchronize(struct km_call *call)
{
    struct km_service *service = call->service;
    enum km_op_kind kind = call->row->kind;

    KM_STEP(km_call_compare_clocks(call));
    KM_STEP(km_caller_check(call));
    if (kind == KM_KIND_LOCAL)
        return KM_FLOW_CONTINUE;

    if (call->in->change)
        KM_STEP(km_call_require_quorum(call));

    if (!is_healthy(call))
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, KM_ERROR_TEXT(&call->error));

    bool will_block =
        kind != KM_KIND_USE || (call->parsed.is_audited && km_audit_is_synchronous(service->audit));
    if (will_block && call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING;

    /* The lease alone makes a key use safe, and there may be no leader to ask. It also covers what
     * a lookup finds, because a change that removes or renames an object waits for all leases. */
    bool lacks_index = call->in->min_index > km_store_index(service->store);
    bool is_administrative =
        kind == KM_KIND_READ || (kind == KM_KIND_LOOKUP && call->identity->role != KM_ROLE_CLIENT);

    if (is_administrative || call->must_catch_up || (lacks_index && kind != KM_KIND_USE)) {
        KM_STEP(catch_up(call));
    } else {
        call->sync.is_behind = lacks_index || kind == KM_KIND_LOOKUP;
        call->sync.may_be_stale = !(call->row->flags & KM_ROW_NO_LEASE);
    }

    call->sync.mac_generation = km_store_mac_generation(service->store);
    return check_master_key(call);
}

/* --- resolve --- */

static enum km_flow resolve_token(struct km_call *call)
{
    if (call->row->flags & KM_ROW_TOKEN)
        KM_STEP(km_resolve_token(call));
    if (call->resolved.has_token && km_call_gateway(call)) /* the policy may be newer by now */
        KM_STEP(km_gateway_authorize(call, &call->resolved.token));

    if (!call->resolved.has_token || !call->resolved.token.is_strict)
        return KM_FLOW_CONTINUE;
    if (call->context < KM_CONTEXT_BLOCKING)
        return KM_FLOW_NEEDS_BLOCKING; /* the recheck will block */

    return km_call_require_current(call);
}

/* The cost of a key derivation depends on the lengths of the new keys. */
static enum km_flow check_work(struct km_call *call)
{
    size_t output_len = call->prepared.data_len;
    struct km_error error = {0};

    for (size_t i = 0; i < call->prepared.n_drafts; i++) {
        CK_ULONG len = km_metadata_ulong(call->prepared.drafts[i], CKA_VALUE_LEN, 0);

        output_len += len < KM_ATTR_VALUE_MAX ? len : KM_ATTR_VALUE_MAX;
    }

    CK_RV rv = km_mech_check_work(call->parsed.mech, call->parsed.param, output_len, &error);
    return rv == CKR_OK ? KM_FLOW_CONTINUE : km_call_error(call, rv, &error);
}

/* A key may be missing because an earlier attempt at this request has just destroyed it. */
static enum km_flow resolve_keys(struct km_call *call)
{
    enum km_flow flow = km_resolve_keys(call);

    if (flow == KM_FLOW_REPLY && call->row->kind == KM_KIND_CHANGE &&
        call->out.verdict == KMW__REPLY__VERDICT__ANSWER)
        KM_STEP(km_change_replay(call));
    return flow;
}

static enum km_flow resolve(struct km_call *call)
{
    struct km_error login_error = {0};

    KM_STEP(resolve_token(call));
    if (call->row->flags & KM_ROW_TICKET)
        KM_STEP(km_resolve_login(call, &login_error));

    /* A retried change gets its first result, even if that change ended the login or destroyed the
     * key. */
    if (call->row->kind == KM_KIND_CHANGE)
        KM_STEP(km_change_replay(call));
    if (login_error.cause[0] != '\0')
        return km_call_login_ended(call, &login_error);

    KM_STEP(km_use_check_token_version(call));
    KM_STEP(resolve_keys(call));
    if (call->row->kind != KM_KIND_LOCAL)
        KM_STEP(check_master_key(call)); /* the keys may be newer than the keyring */
    if (call->row->functions->prepare)
        KM_STEP(call->row->functions->prepare(call));
    KM_STEP(km_confine_outdated_keys(call));
    if (call->parsed.operation != call->row->operation)
        KM_STEP(check_role(call, km_operation_name(call->parsed.operation)));

    return call->parsed.mech ? check_work(call) : KM_FLOW_CONTINUE;
}

/* --- authorize --- */

/* CKA_ALWAYS_AUTHENTICATE (PKCS#11 v3.2 5.6.8). Only a CryptoRequest can carry the PIN. */
static enum km_flow verify_context_pin(struct km_call *call)
{
    if (!call->parsed.use || call->parsed.use->context_pin.len == 0)
        return km_call_rv(call, CKR_USER_NOT_LOGGED_IN,
                          "the key has CKA_ALWAYS_AUTHENTICATE and requires the PIN for each use");

    /* A PIN attempt can write audit records before the limit stage. */
    KM_STEP(km_rate_limit_check_audit_share(call));

    const Kmw__CryptoRequest *use = call->parsed.use;
    return km_pin_verify(call, CKU_USER, &use->context_pin, use->generation);
}

static enum km_flow authorize(struct km_call *call)
{
    KM_STEP(km_authorize_list_effects(call));

    struct km_decision decision = km_call_decide(call, call->access.request);
    if (decision.rv != CKR_OK)
        return km_call_deny(call, &decision);

    /* Only the effects tell whether the audit stage will block. */
    if (call->context < KM_CONTEXT_BLOCKING &&
        km_call_counts_as_export(call, true /* with_routine */))
        return KM_FLOW_NEEDS_BLOCKING;

    call->access.allowing_rule = decision.rule;
    km_call_consult_report_only(call, call->access.request);
    return decision.needs_pin ? verify_context_pin(call) : KM_FLOW_CONTINUE;
}

/* --- execute --- */

static enum km_flow check_deadline(struct km_call *call)
{
    /* Refuse a key use that has waited for half of its timeout. In a long queue, each would
     * otherwise start just before its client gives up. */
    bool is_too_late = call->parsed.use && call->in->timeout_ms > 0 &&
                       km_now_ms() - call->received_ms > call->in->timeout_ms / 2;

    if (!is_too_late && km_call_may_wait(call))
        return KM_FLOW_CONTINUE;
    return km_call_busy(
        call, "the deadline passed while this identity's share of the threads was in use");
}

static enum km_flow decide(struct km_call *call)
{
    km_rate_limit_refund(call);
    km_call_reset(call);
    call->sync.start_index = km_store_index(call->service->store);

    KM_STEP(km_call_load_policy(call));
    KM_STEP(authenticate(call));
    KM_STEP(validate(call));
    if (!call->is_confirmed) /* or a short deadline would keep a denial out of the audit log */
        KM_STEP(check_deadline(call));
    KM_STEP(synchronize(call));
    KM_STEP(km_call_load_policy(call)); /* the lease covers only what is read after it */
    KM_STEP(km_alerts_check_block(call));
    KM_STEP(resolve(call));
    KM_STEP(authorize(call));
    return call->row->functions->check ? call->row->functions->check(call) : KM_FLOW_CONTINUE;
}

void km_pipeline_share_decision(struct km_call *call, ProtobufCBinaryData message,
                                const struct km_call *decided, ProtobufCBinaryData decided_message)
{
    static const struct km_message_field variable[] = {
        {&kmw__request__descriptor, offsetof(Kmw__Request, id)},
        {&kmw__request__descriptor, offsetof(Kmw__Request, time_ms)},
        {&kmw__crypto_request__descriptor, offsetof(Kmw__CryptoRequest, data)},
        {&kmw__crypto_request__descriptor, offsetof(Kmw__CryptoRequest, signature)},
    };

    assert(decided->parsed.use && decided->outcome.is_executed);
    if (!km_message_is_like(&kmw__request__descriptor, message, decided_message, variable,
                            KM_COUNT(variable)) ||
        !km_replica_lease_covers(call->service->replica, call->in->time_ms))
        return;

    call->identity = decided->identity;
    call->policies = decided->policies;
    call->policy = decided->policy;
    call->parsed = decided->parsed;
    call->parsed.use = call->in->use;
    call->sync = decided->sync;
    call->resolved = decided->resolved;
    call->prepared = decided->prepared;
    call->access = decided->access;
    call->access.n_limits_charged = 0;
    call->audit = decided->audit;
    call->out = decided->out;
    call->has_shared_decision = true;
}

static enum km_flow run_stages(struct km_call *call)
{
    if (!call->has_shared_decision)
        KM_STEP(decide(call));
    call->has_shared_decision = false;

    /* Each server counts by itself, and must refuse an excess cheaply. */
    if (km_rate_limit_charge(call) != KM_FLOW_CONTINUE) {
        call->sync.may_be_stale = false;
        return KM_FLOW_REPLY;
    }

    KM_STEP(km_approval_require(call));

    call->outcome.is_executed = true;
    if (call->row->functions->runs_on_worker)
        return km_call_run_on_worker(call, call->row->functions->execute);
    return call->row->functions->execute(call);
}

/* A refusal may be due to the entries that the store lacks, such as a new master key. */
static bool needs_newer_store(const struct km_call *call)
{
    bool is_refused =
        !call->outcome.is_executed && call->out.verdict == KMW__REPLY__VERDICT__ANSWER;

    return call->sync.is_behind && (is_refused || call->must_catch_up);
}

/* Only a call that has had no effect can be decided again. Handlers of changes also refuse by the
 * state, and are safe to repeat. */
static bool is_doubtful_refusal(const struct km_call *call)
{
    if (call->out.verdict != KMW__REPLY__VERDICT__ANSWER || call->out.rv == CKR_OK)
        return false;
    if (!call->sync.may_be_stale || call->is_confirmed || call->outcome.is_proposed ||
        call->outcome.has_used_key)
        return false;

    return !call->outcome.is_executed || call->row->kind == KM_KIND_CHANGE;
}

enum km_flow km_pipeline_run(struct km_call *call)
{
    if (call->continuation) { /* the handler began on another thread */
        KM_STEP(check_deadline(call));
        return call->continuation(call);
    }

    for (int attempt = 1;; attempt++) {
        bool may_retry = (call->row->flags & KM_ROW_RERUNS) && attempt < CONFLICT_ATTEMPTS_MAX;
        enum km_flow flow = call->sync.is_confirming ? KM_FLOW_REPLY : run_stages(call);

        if (flow != KM_FLOW_REPLY)
            return flow;

        if (needs_newer_store(call))
            call->must_catch_up = true;
        else if (is_doubtful_refusal(call))
            KM_STEP(km_call_confirm_refusal(call));
        else if (!may_retry || !call->outcome.is_conflict)
            return flow;
    }
}

/* --- recheck --- */

/* An error such as CKR_SIGNATURE_INVALID also reveals something about the key. A committed
 * change cannot be withheld. */
static bool needs_recheck(const struct km_call *call)
{
    if (!call->outcome.is_executed || call->outcome.is_committed ||
        (call->row->flags & KM_ROW_NO_LEASE))
        return false;
    return call->out.verdict == KMW__REPLY__VERDICT__ANSWER &&
           (call->out.rv == CKR_OK || km_call_uses_secrets(call));
}

/* --- audit --- */

static void audit(struct km_call *call, bool is_withheld)
{
    /* A key use is recorded even if it fails. Only refusals are rate-limited. */
    bool is_mandatory = is_withheld || call->outcome.is_proposed ||
                        (call->outcome.is_executed && km_call_uses_secrets(call));

    enum km_err err = km_call_audit_outcome(call, is_mandatory);
    if (!err || !call->parsed.is_audited)
        return;

    /* No result is sent without an audit record. The server that answers the retry of a change
     * audits it. */
    if (call->outcome.is_committed)
        km_call_verdict(call, KMW__REPLY__VERDICT__UNDECIDED,
                        "done, but this server cannot write its audit log");
    else if (needs_recheck(call))
        km_call_err(call, err == KM_ERR_BUSY ? KM_ERR_BUSY : KM_ERR_CLOSED,
                    "writing the audit log");
}

static void note_last_use(const struct km_call *call)
{
    if (call->out.verdict != KMW__REPLY__VERDICT__ANSWER || call->out.rv != CKR_OK ||
        !km_call_uses_secrets(call))
        return;

    /* A rotation has a mechanism, but only to generate the new version. */
    if (km_operation_action(call->parsed.operation) == KM_ACTION_ROTATE)
        return;

    for (enum km_key_role role = 0; role < KM_KEY_ROLES; role++) {
        const struct km_resolved_object *key = call->resolved.keys[role];

        if (key && key->stored)
            km_usage_note_object(
                call->service, call->identity->who, key->stored->id,
                km_rotation_is_second_use(key->policy_object.metadata, call->parsed.operation));
    }
}

/* Requests that the client will retry have a rate limit of their own, because an election causes
 * many of them. Those of other servers are routine at every start, and are not logged. */
static void log_failure(const struct km_call *call)
{
    char reference[KM_REFERENCE_SIZE];

    if (!call->row || call->out.rv == CKR_OK || call->error.cause[0] == '\0')
        return;

    km_request_reference(call->in->id, call->out.rule, reference);
    if (call->identity->is_anonymous) /* with its own limit, so that it displaces nothing */
        KM_LOG_LIMITED(KM_LOG_INFO, "anonymous %s refused: %.300s %s", call->row->name,
                       KM_ERROR_TEXT(&call->error), reference);
    else if (call->out.verdict == KMW__REPLY__VERDICT__ANSWER)
        KM_LOG_LIMITED(KM_LOG_INFO, "%s of %s refused with 0x%lx: %.300s %s", call->row->name,
                       call->identity->who, (CK_RV)call->out.rv, KM_ERROR_TEXT(&call->error),
                       reference);
    else if (call->identity->role != KM_ROLE_SERVER)
        KM_LOG_LIMITED(KM_LOG_INFO, "%s of %s must be retried: %.300s %s", call->row->name,
                       call->identity->who, KM_ERROR_TEXT(&call->error), reference);
}

/* A read reports the token's version from before it looked, so that a concurrent change outdates
 * its result in the module. */
static uint64_t reported_version(const struct km_call *call)
{
    bool is_read = call->row->kind == KM_KIND_READ || call->row->kind == KM_KIND_LOOKUP;

    return is_read ? call->resolved.first_token_version : call->resolved.token.version;
}

void km_pipeline_finish(struct km_call *call)
{
    struct km_service *service = call->service;
    bool is_withheld = needs_recheck(call) && km_recheck(call) != KM_FLOW_CONTINUE;

    audit(call, is_withheld);

    /* If the record waited for the disk, check again. A second record then corrects the first. */
    if (!is_withheld && km_call_waits_for_audit(call) && needs_recheck(call) &&
        km_recheck_locally(call) != KM_FLOW_CONTINUE)
        audit(call, true /* is_withheld */);

    if (km_call_was_deferred(call) || call->access.is_pending || km_call_is_dry_run(call))
        km_rate_limit_refund(call);
    km_alerts_observe(call);
    note_last_use(call);
    log_failure(call);

    if (call->access.approval_rule && call->out.rv == CKR_OK) {
        km_error_set(&call->error, "the change needs approval (rule %s)",
                     call->access.approval_rule);
        call->out.reason = call->error.cause;
        km_call_name_rule(call, call->access.approval_rule);
    }

    /* A new policy can hide objects, so it invalidates the module's cache too. */
    if (call->resolved.has_token &&
        km_store_token(service->store, call->resolved.token.id, &call->resolved.token))
        call->out.token_version = reported_version(call) + call->policies->version;

    km_call_report_timing(call);
    call->out.version = KM_WIRE_VERSION;
    call->out.index = km_store_index(service->store);
    call->out.history = km_replica_history_tag(service->replica);
    call->out.slow_ms = km_slowness_ms(service);

    /* A request with a server's certificate is meant for this server alone, for example for its
     * HSM. With a version, the sender would discover the other members and fail over to them. */
    if (call->identity->role != KM_ROLE_SERVER)
        call->out.members_version = km_replica_members_version(service->replica);

    if (call->row)
        km_statistics_count(service->statistics, call, (unsigned)(call->row - rows));
}
