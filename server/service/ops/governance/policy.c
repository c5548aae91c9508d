/* SPDX-License-Identifier: Apache-2.0
 *
 * Reading and changing the policy. The server checks a new policy itself, because the command line
 * is not trusted. Runs on threads that may block.
 */
#include "common/util/array.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/service/call/caller.h"
#include "server/service/governance/policy_mistakes.h"
#include "server/service/ops/operations.h"
#include "server/store/store_policy.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* Whole weeks, so that the hour of the week stays the same: about 10,000 years. */
#define BEYOND_END_DATES_MS (UINT64_C(520000) * KM_HOURS_PER_WEEK * 3600 * 1000)

/* --- reading --- */

/* Takes `stored`, which the result borrows from. */
static enum km_flow describe_version(struct km_call *call, Kml__Policy *stored,
                                     Kmw__PolicyVersion **ret)
{
    Kmw__PolicyVersion *out = km_call_alloc(call, 1, sizeof(*out));
    uint8_t *hash = km_call_alloc(call, KM_SHA256_LEN, 1);

    KM_CHECK_MEMORY(call, km_call_own_message(call, &stored->base) && out && hash);
    km_sha256(stored->text.data, stored->text.len, hash);

    kmw__policy_version__init(out);
    out->version = stored->version;
    out->author = stored->author;
    out->comment = stored->comment;
    out->time_ms = stored->time_ms;
    out->sha256 = km_bytes(hash, KM_SHA256_LEN);
    *ret = out;
    return KM_FLOW_CONTINUE;
}

static enum km_flow add_history(struct km_call *call, Kmw__PolicyReply *out)
{
    const Kmw__PolicyGet *in = call->in->policy_get;
    uint64_t wanted = in->has_version ? in->version : out->version;
    uint64_t oldest = out->version > KM_POLICY_HISTORY ? out->version - KM_POLICY_HISTORY + 1 : 1;

    out->history = km_call_alloc(call, KM_POLICY_HISTORY, sizeof(*out->history));
    KM_CHECK_MEMORY(call, out->history);

    if (wanted == 0) /* the built-in policy, which is not stored */
        out->text = km_text_bytes(km_starter_policy);

    for (uint64_t version = oldest; version <= out->version; version++) {
        Kml__Policy *stored = km_store_policy(call->service->store, version);
        if (!stored)
            continue;

        KM_STEP(describe_version(call, stored, &out->history[out->n_history++]));
        if (version == wanted)
            out->text = stored->text;
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_get(struct km_call *call)
{
    const Kmw__PolicyGet *in = call->in->policy_get;
    Kmw__PolicyReply out = KMW__POLICY_REPLY__INIT;

    out.version = km_store_policy_version(call->service->store);
    KM_STEP(add_history(call, &out));

    Kml__Policy *report_only = km_store_report_only_policy(call->service->store);
    if (report_only)
        KM_STEP(describe_version(call, report_only, &out.report_only));

    if (in->is_report_only && !report_only)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "no policy is in report-only mode" KM_REMEDY
                          "see `keymoot policy apply --help`");
    if (in->is_report_only)
        out.text = report_only->text;
    if (out.text.len == 0)
        return km_call_refuse(call, KM_FAILURE(NOT_FOUND), CKR_ARGUMENTS_BAD,
                              "the cluster has no such version of the policy" KM_REMEDY
                              "see `keymoot policy history`");

    /* The command that applied this policy may have been interrupted. */
    KM_STEP(km_change_await_revocations(call));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_policy_get, km_effects_of_operation, .execute = execute_get);

/* --- changing --- */

static enum km_flow parse_apply(struct km_call *call)
{
    const Kmw__PolicyApply *in = call->in->policy_apply;
    uint8_t hash[KM_SHA256_LEN];

    if (in->text.len > KM_POLICY_TEXT_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a policy has at most 256 KiB");
    if (strlen(in->comment) > KM_POLICY_COMMENT_MAX || !km_is_printable(in->comment))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the comment must be one line of at most 200 bytes");

    km_sha256(in->text.data, in->text.len, hash);

    if (in->is_report_only)
        call->parsed.operation = KM_OPERATION_POLICY_REPORT_ONLY;
    km_call_audit_number(call, "replaces", in->expect_version);
    KM_STEP(km_call_audit_hex(call, "sha256", km_bytes(hash, sizeof(hash))));
    km_call_audit_text(call, "comment", in->comment);
    return KM_FLOW_CONTINUE;
}

/* Returns the first action that the caller lacks at `at_ms` to change the policy, or NONE. */
static enum km_action find_missing_action(const struct km_call *call,
                                          const struct km_policy *policy, uint64_t at_ms)
{
    static const enum km_action needed[] = {KM_ACTION_INSPECT, KM_ACTION_POLICY};

    for (size_t i = 0; i < KM_COUNT(needed); i++) {
        struct km_query query = km_call_query(call, needed[i], NULL);

        query.now_ms = at_ms;
        const struct km_rule *rule = km_policy_find_rule(policy, &query);
        if (!rule || rule->forbids)
            return needed[i];
    }

    return KM_ACTION_NONE;
}

/* The policy allows some officer to change it. That officer may not exist, or may be unable to
 * connect from the networks that it names, so the caller must keep the action too: now, and
 * after all end dates unless the caller's access already has one. */
static enum km_err check_caller(const struct km_call *call, const struct km_policy *policy,
                                struct km_error *error)
{
    uint64_t now_ms = km_call_time_ms(call);
    uint64_t later_ms = now_ms + BEYOND_END_DATES_MS;
    enum km_action missing = find_missing_action(call, policy, now_ms);

    if (missing == KM_ACTION_NONE &&
        find_missing_action(call, call->policy, later_ms) == KM_ACTION_NONE)
        missing = find_missing_action(call, policy, later_ms);
    if (missing != KM_ACTION_NONE)
        return km_fail(error, KM_ERR_CONF,
                       "it would lock out %s, which needs \"%s\" from this address without an end "
                       "date" KM_REMEDY "let another officer remove your access",
                       call->identity->who, km_action_name(missing));

    return KM_OK;
}

/* If the caller's own fingerprint is wrong, the others probably are too, and nobody could approve a
 * correction. The policy in force may already pin another key of the caller. */
static enum km_err check_pinned_key(const struct km_call *call, const struct km_policy *policy,
                                    struct km_error *error)
{
    const uint8_t *pinned = km_policy_pinned_key(policy, call->identity->who);
    const uint8_t *in_force = km_policy_pinned_key(call->policy, call->identity->who);

    if (!pinned || memcmp(pinned, call->identity->tls_key, KM_TLS_KEY_LEN) == 0 ||
        (in_force && memcmp(pinned, in_force, KM_TLS_KEY_LEN) == 0))
        return KM_OK;

    return km_fail(error, KM_ERR_CONF,
                   "approvers pins another key for %s than the one that sent it" KM_REMEDY
                   "copy the line from `keymoot pki show`, or apply it with the new key",
                   call->identity->who);
}

static enum km_err check_document(const struct km_call *call, const struct km_policy *policy,
                                  struct km_error *error)
{
    const char *cluster = call->service->conf.cluster;

    if (policy->cluster && strcmp(policy->cluster, cluster) != 0)
        return km_fail(error, KM_ERR_CONF, "it is for cluster %s, but this is %s", policy->cluster,
                       cluster);

    KM_TRY(km_policy_check_level(policy, km_store_feature_level(call->service->store), error));
    KM_TRY(km_policy_check(policy, km_call_time_ms(call), error));

    if (!km_call_is_changeable(call, policy))
        return km_fail(error, KM_ERR_CONF,
                       "only revoked officers could change it again" KM_REMEDY
                       "compare its rules and approvers with `keymoot identity list`");
    KM_TRY(check_pinned_key(call, policy, error));
    KM_TRY(km_call_check_spelling(call, policy, call->policy, error));

    return check_caller(call, policy, error);
}

/* A policy's tests can take seconds, so they run only for an authorized caller. */
static enum km_flow check_apply(struct km_call *call)
{
    const Kmw__PolicyApply *in = call->in->policy_apply;
    struct km_policy *policy = NULL;
    struct km_error error = {.cause = "out of memory"};

    if (in->is_report_only && in->text.len == 0)
        return KM_FLOW_CONTINUE;

    enum km_err err = km_policy_parse((const char *)in->text.data, in->text.len, &policy, &error);
    if (!err)
        err = check_document(call, policy, &error);
    km_policy_free(policy);

    if (err) {
        km_error_amend(&error, "policy not applied: %s", error.cause);
        return km_call_error(call, CKR_ARGUMENTS_BAD, &error);
    }
    return KM_FLOW_CONTINUE;
}

/* A policy in report-only mode decides nothing, but it is evaluated for every request and can slow
 * them all. So only its removal is routine. */
static void effects_of_apply(struct km_call *call, struct km_effects *effects)
{
    const Kmw__PolicyApply *in = call->in->policy_apply;

    km_effects_add_step(effects, !in->is_report_only || in->text.len > 0);
}

static void describe_apply(struct km_subject *subject)
{
    const Kmw__PolicyApply *in = subject->call->in->policy_apply;
    uint8_t hash[KM_SHA256_LEN];
    char hex[KM_HEX_SIZE(sizeof(hash))];

    subject->approval.new_policy = in->text;
    km_sha256(in->text.data, in->text.len, hash);

    if (in->is_report_only) {
        km_subject_say(subject, "try a policy in report-only mode");
    } else {
        km_subject_allow_repetition(subject);
        km_subject_say(subject, "replace version %" PRIu64 " of the policy", in->expect_version);
    }

    km_subject_say(subject, "SHA-256 of the new text: %s",
                   km_hex_encode(hash, sizeof(hash), hex, sizeof(hex)));
    if (in->comment[0] != '\0')
        km_subject_say(subject, "the requester states: %s", in->comment);
}

static enum km_flow execute_apply(struct km_call *call)
{
    const Kmw__PolicyApply *in = call->in->policy_apply;
    Kml__Policy policy = KML__POLICY__INIT;
    Kml__PolicyChange body = KML__POLICY_CHANGE__INIT;

    /* The request was authorized by this version, so it must not replace a later one. */
    if (in->expect_version > call->policies->version)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the version to be replaced is not in force" KM_REMEDY
                          "repeat the command");

    policy.text = in->text;
    policy.author = (char *)call->identity->who;
    policy.comment = in->comment;
    body.policy = in->text.len > 0 ? &policy : NULL;
    body.expect_version = in->expect_version;
    body.is_report_only = in->is_report_only;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_policy_apply, effects_of_apply, .parse = parse_apply, .check = check_apply,
             .describe = describe_apply, .execute = execute_apply);
