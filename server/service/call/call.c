/* SPDX-License-Identifier: Apache-2.0
 *
 * The life cycle of a call, its deadline, and its access to the policy. Runs on its thread.
 */
#include "server/service/call/call.h"

#include "common/util/clock.h"
#include "server/backend/router.h"
#include "server/policy/key_class.h"
#include "server/service/call/audit.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"
#include "server/store/store_review.h"

#include <stdlib.h>
#include <string.h>

struct km_call *km_call_new(struct km_service *service, const struct km_identity *identity)
{
    struct km_call *call = malloc(sizeof(*call));
    if (!call)
        return NULL;

    memset(call, 0, offsetof(struct km_call, arena));
    km_arena_init(&call->arena);
    kmw__reply__init(&call->out);
    call->service = service;
    call->peer = identity;
    call->identity = identity;
    return call;
}

void km_call_free(struct km_call *call)
{
    km_call_clean(call);
    km_arena_fini(&call->arena);
    free(call);
}

void km_call_reset(struct km_call *call)
{
    km_call_clean(call);

    if (km_call_gateway(call))
        call->identity = call->peer;

    call->policies = NULL;
    call->policy = NULL;
    call->parsed = (struct km_call_parsed){0};
    call->sync = (struct km_call_sync_state){0};
    call->resolved = (struct km_call_resolved){0};
    call->prepared = (struct km_call_prepared){0};
    call->access = (struct km_call_access){0};
    call->outcome = (struct km_call_outcome){0};
    call->audit = (struct km_call_audit){0};
    kmw__reply__init(&call->out);

    call->parsed.operation = call->row->operation;
    call->parsed.is_audited = call->row->flags & KM_ROW_AUDITED;
}

/* --- deadline --- */

void km_call_renew_deadline(struct km_call *call)
{
    unsigned timeout_ms = call->service->conf.request_timeout_ms;

    if (call->in->timeout_ms > 0 && call->in->timeout_ms < timeout_ms)
        timeout_ms = call->in->timeout_ms;
    call->deadline_ms = km_now_ms() + timeout_ms;
}

unsigned km_call_left_ms(const struct km_call *call)
{
    /* The reply should arrive before the client gives up, which then learns that this server works
     * and how long a failover may take. */
    int64_t left_ms = (call->deadline_ms - km_now_ms()) * 7 / 8;

    return left_ms > KM_CALL_WAIT_MIN_MS ? (unsigned)left_ms : KM_CALL_WAIT_MIN_MS;
}

/* --- login, keys and policy --- */

uint64_t km_call_time_ms(const struct km_call *call)
{
    return km_replica_time_ms(call->service->replica);
}

const struct km_token *km_call_named_token(const struct km_call *call)
{
    return call->resolved.has_token || call->audit.is_token_hidden ? &call->resolved.token : NULL;
}

const Kml__Metadata *km_call_key(const struct km_call *call, enum km_key_role role)
{
    return call->resolved.keys[role] ? call->resolved.keys[role]->policy_object.metadata : NULL;
}

const struct km_key_class *km_call_class_of(const struct km_call *call, const Kml__Metadata *object)
{
    return km_class_of(call->policy, &call->resolved.token, object);
}

bool km_call_is_user(const struct km_call *call)
{
    return call->resolved.has_ticket && call->resolved.ticket.user_type == CKU_USER;
}

bool km_call_is_so(const struct km_call *call)
{
    return call->resolved.has_ticket && call->resolved.ticket.user_type == CKU_SO;
}

bool km_call_is_officer(const struct km_call *call)
{
    return call->identity->role == KM_ROLE_OFFICER;
}

const struct km_identity *km_call_gateway(const struct km_call *call)
{
    return km_is_kmip_client(call->identity->who) ? call->peer : NULL;
}

bool km_call_is_dry_run(const struct km_call *call)
{
    return call->row && (call->row->flags & KM_ROW_DRY_RUN) && call->in->dry_run;
}

Kml__Quota km_call_quota(const struct km_call *call)
{
    const struct km_quotas *quotas = &call->policy->quotas;
    Kml__Quota quota = KML__QUOTA__INIT;

    quota.tokens_per_identity = quotas->tokens_per_identity;
    quota.objects_per_identity = quotas->objects_per_identity;
    quota.mib_per_identity = quotas->mib_per_identity;
    quota.mib_total = quotas->mib_total;
    return quota;
}

uint64_t km_call_undo_ms(const struct km_call *call, const Kml__Metadata *object)
{
    if (km_store_feature_level(call->service->store) < 2)
        return 0;
    if (!object)
        return call->policy->undo_ms;
    return km_class_undo_ms(call->policy, &call->resolved.token, object);
}

enum km_flow km_call_try(struct km_call *call, const Kml__Command *command, struct km_trial *ret)
{
    Kml__Credential actor = km_credential_of(call->identity);
    Kml__Quota quota = km_call_quota(call);
    Kml__Command attributed = *command;

    attributed.actor = &actor;
    attributed.quota = &quota;
    attributed.time_ms = km_call_time_ms(call);

    if (km_store_try(call->service->store, &attributed, ret))
        return KM_FLOW_CONTINUE;
    if (ret->error.rv == CKR_FUNCTION_REJECTED)
        return km_call_conflict(call, KM_ERROR_TEXT(&ret->error));
    return km_call_fail(call, &ret->error);
}

bool km_call_uses_secrets(const struct km_call *call)
{
    return call->resolved.keys[KM_KEY_MAIN] && (call->parsed.mech || call->prepared.reads_secret);
}

bool km_call_has_hsm_key(const struct km_call *call)
{
    for (size_t i = 0; i < KM_KEY_ROLES; i++)
        if (call->resolved.keys[i] && km_seal_is_hsm(&call->resolved.keys[i]->record.seal))
            return true;
    return false;
}

enum km_exec_context km_call_worker_context(const struct km_call *call)
{
    return km_call_has_hsm_key(call) ? KM_CONTEXT_HSM : KM_CONTEXT_COMPUTE;
}

enum km_flow km_call_run_on_worker(struct km_call *call, km_step_fn *step)
{
    if (call->context >= km_call_worker_context(call))
        return step(call);

    call->continuation = step;
    return KM_FLOW_NEEDS_WORKER;
}

void km_call_name_key(struct km_call *call, enum km_key_role role, const Kmw__Key *key,
                      CK_RV invalid)
{
    if (role == KM_KEY_MAIN && key && key->secret[0] != '\0')
        km_call_audit_text(call, "secret", key->secret);

    call->parsed.named[role].key = key;
    call->parsed.named[role].invalid = invalid;
}

enum km_flow km_call_load_policy(struct km_call *call)
{

    if (call->policies && km_policy_cache_is_current(call->service, call->policies))
        return KM_FLOW_CONTINUE;

    const struct km_policies *policies = km_policy_cache_get(call->service, &call->error);
    if (!policies)
        return km_call_verdict(call, KMW__REPLY__VERDICT__RETRY_OTHER, KM_ERROR_TEXT(&call->error));
    KM_CHECK_MEMORY(call, km_call_own_policy(call, policies));

    call->policies = policies;
    call->policy = policies->enforced;
    return KM_FLOW_CONTINUE;
}

struct km_query km_call_query(const struct km_call *call, enum km_action action, const char *class)
{
    return (struct km_query){
        .who = call->identity->who,
        .action = action,
        .token = call->resolved.has_token ? call->resolved.token.label : NULL,
        .is_owner = call->resolved.has_token &&
                    strcmp(call->resolved.token.owner, call->identity->uri) == 0,
        .class = class,
        .address = call->identity->address,
        .now_ms = km_call_time_ms(call),
    };
}

void km_call_complete_request(const struct km_call *call, struct km_policy_request *request)
{
    const char *self = call->service->conf.server_name;

    request->identity = call->identity;
    request->is_self =
        self && call->identity->role == KM_ROLE_SERVER && strcmp(call->identity->name, self) == 0;
    request->is_reviewer =
        request->is_self && km_store_review_stage(call->service->store) != KM_REVIEW_NONE;
    if (!request->token && call->resolved.has_token)
        request->token = &call->resolved.token;
    if (call->resolved.has_ticket)
        request->login = km_call_is_so(call) ? KM_LOGIN_SO : KM_LOGIN_USER;
}

struct km_decision km_call_decide(const struct km_call *call, struct km_policy_request *request)
{
    km_call_complete_request(call, request);
    return km_policy_decide(call->policy, request, km_call_time_ms(call));
}

void km_call_consult_report_only(struct km_call *call, struct km_policy_request *request)
{
    if (!call->policies->report_only || call->access.would_deny)
        return;

    km_call_complete_request(call, request);
    struct km_decision decision =
        km_policy_decide(call->policies->report_only, request, km_call_time_ms(call));
    if (decision.rv != CKR_OK)
        call->access.would_deny = decision.rule;
}

bool km_call_may(const struct km_call *call, enum km_operation_type operation,
                 const struct km_policy_object *object)
{
    struct km_policy_request request = {.operation = operation, .key = object};

    return km_call_decide(call, &request).rv == CKR_OK;
}

bool km_call_may_in_token(const struct km_call *call, enum km_operation_type operation,
                          const struct km_token *token)
{
    struct km_policy_request request = {.operation = operation, .token = token};

    return km_call_decide(call, &request).rv == CKR_OK;
}

enum km_flow km_call_load_tls(struct km_call *call, struct km_tls **ret)
{
    const struct km_server_credentials *self = &call->service->conf.credentials;
    struct km_error error = {0};

    if (!self->certificate)
        return km_call_rv(call, CKR_FUNCTION_FAILED, "this server has no certificate");
    if (km_tls_new(self->cluster, self->certificate, self->key, self->ca, true /* server */, ret,
                   &error) != KM_OK)
        return km_call_error(call, CKR_FUNCTION_FAILED, &error);

    return KM_FLOW_CONTINUE;
}
