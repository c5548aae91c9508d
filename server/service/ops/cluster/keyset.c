/* SPDX-License-Identifier: Apache-2.0
 *
 * Surveys, retires and resets the HSM key sets. The state machine decides on a retirement, which is
 * committed before any HSM destroys a key. Runs on a thread that may block.
 */
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/objects/hsm_keys.h"
#include "server/service/ops/cluster/status.h"
#include "server/service/ops/operations.h"

#include <string.h>

static Kmw__HsmKeySets *encode_list(struct km_call *call, const struct km_keyset_list *list)
{
    struct km_keyset_message *storage = km_call_alloc(call, 1, sizeof(*storage));

    return storage ? km_keyset_list_encode(list, storage) : NULL;
}

/* The call owns the result. NULL: out of memory. */
static struct km_peer_hsms *survey_peers(struct km_call *call, bool skips_peers)
{
    if (skips_peers || !call->service->peer_checker)
        return km_call_alloc(call, 1, sizeof(struct km_peer_hsms));

    struct km_peer_hsms *peers = km_peer_check_keysets(call->service->peer_checker);
    return peers && km_call_own(call, peers, sizeof(*peers)) ? peers : NULL;
}

static bool add_hsms(struct km_call *call, struct km_peer_hsms *peers, Kmw__HsmSurveyReply *out)
{
    out->hsms = km_call_alloc(call, peers->n + 1, sizeof(*out->hsms));
    if (!out->hsms)
        return false;

    if (km_router_hsm(call->service->backend)) {
        Kmw__HsmStatus *own = km_hsm_report(call);
        if (!own)
            return false;

        own->server = (char *)call->service->conf.server_name;
        out->hsms[out->n_hsms++] = own;
    }

    for (size_t i = 0; i < peers->n; i++) {
        Kmw__HsmStatus *peer = km_call_alloc(call, 1, sizeof(*peer));
        Kmw__HsmKeySets *sets = encode_list(call, &peers->list[i].sets);
        if (!peer || !sets)
            return false;

        kmw__hsm_status__init(peer);
        peer->server = peers->list[i].server;
        peer->state = peers->list[i].state;
        peer->key_sets = sets;
        out->hsms[out->n_hsms++] = peer;
    }

    return true;
}

static enum km_flow execute_survey(struct km_call *call)
{
    struct km_backend *hsm = km_router_hsm(call->service->backend);
    struct km_keyset_list listed;

    if (hsm)
        km_hsm_rescan(hsm);

    pthread_mutex_lock(&call->service->lock);
    if (call->service->wake_keyset_job)
        call->service->wake_keyset_job(call->service->wake_keyset_job_arg);
    pthread_mutex_unlock(&call->service->lock);

    struct km_peer_hsms *peers = survey_peers(call, call->in->hsm_survey->skips_peers);
    KM_STEP(km_call_sync(call));

    Kmw__HsmSurveyReply out = KMW__HSM_SURVEY_REPLY__INIT;
    KM_CHECK_MEMORY(call, peers);

    if (call->in->hsm_survey->leaving != 0) {
        const struct km_members *members = km_call_members(call);

        out.last_copies = km_call_alloc(call, 1, sizeof(*out.last_copies));
        KM_CHECK_MEMORY(call, members && out.last_copies);
        kmw__hsm_last_copies__init(out.last_copies);
        KM_STEP(km_hsm_count_last_copies(call, members, call->in->hsm_survey->leaving,
                                         out.last_copies));
    }

    km_store_count_keysets(call->service->store, &listed);
    out.listed = encode_list(call, &listed);
    KM_CHECK_MEMORY(call, out.listed && add_hsms(call, peers, &out) &&
                              km_call_list_revocations(call, &out.notices, &out.n_notices));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_hsm_survey, km_effects_of_operation, .execute = execute_survey);

static enum km_flow commit(struct km_call *call, ProtobufCMessage *body)
{
    KM_STEP(km_change_require(call, body));

    call->outcome.is_committed = true;
    return km_call_done(call);
}

static enum km_flow refuse_hsm(struct km_call *call, const char *server, const char *state,
                               unsigned number)
{
    return km_call_rv(
        call, CKR_ACTION_PROHIBITED,
        "the HSM of server %.64s (%.16s) is not known to have key set %u" KM_REMEDY
        "start that server and see keymoot hsm status there, or remove it if it is lost",
        server, state, number);
}

static enum km_flow check_retirement(struct km_call *call, unsigned current)
{
    struct km_service *service = call->service;
    struct km_backend *hsm = km_router_hsm(service->backend);
    struct km_error error = {0};
    struct km_keyset_list listed;
    struct km_hsm_status own;

    if (!km_store_may_retire(service->store, current, &error))
        return km_call_error(call, CKR_ACTION_PROHIBITED, &error);

    km_store_keysets(service->store, &listed);
    const struct km_keyset_info *set = km_keyset_list_find(&listed, current);
    if (hsm) {
        km_hsm_status(hsm, &own);
        if (own.state != KM_HSM_UP || !km_keyset_list_has(&own.sets, set))
            return refuse_hsm(call, service->conf.server_name, km_hsm_state_name(own.state),
                              current);
    }

    const struct km_peer_hsms *peers = survey_peers(call, false /* skips_peers */);
    KM_CHECK_MEMORY(call, peers);

    const struct km_peer_hsm *lacking = km_peer_lacking(peers, set);
    return lacking ? refuse_hsm(call, lacking->server, lacking->state, current) : KM_FLOW_CONTINUE;
}

static enum km_flow destroy_retired(struct km_call *call)
{
    struct km_error error = {0};
    struct km_backend *hsm = km_router_hsm(call->service->backend);
    struct km_keyset_list listed;

    if (!hsm)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED, "this server has no HSM");

    KM_STEP(km_call_audit_proposal(call, NULL));
    km_store_keysets(call->service->store, &listed);
    if (km_hsm_retire(hsm, &listed, &error) != KM_BE_OK)
        return km_call_error(call, CKR_DEVICE_ERROR, &error);

    call->outcome.is_committed = true;
    return km_call_done(call);
}

static enum km_flow parse_retire(struct km_call *call)
{
    static const char *const steps[] = {"check", "commit", "destroy"};
    const Kmw__HsmRetire *in = call->in->hsm_retire;

    if ((unsigned)in->step > KMW__HSM_RETIRE__STEP__DESTROY)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "unknown retirement step");

    km_call_audit_text(call, "step", steps[in->step]);
    km_call_audit_number(call, "kept_key_set", in->current);
    return KM_FLOW_CONTINUE;
}

/* The HSMs destroy only the key sets that the step COMMIT has retired. */
static void effects_of_retire(struct km_call *call, struct km_effects *effects)
{
    bool commits = call->in->hsm_retire->step == KMW__HSM_RETIRE__STEP__COMMIT;

    km_effects_add_step(effects, commits);
    if (commits)
        km_effects_add(effects,
                       (struct km_effect){.action = KM_ACTION_DESTROY, .is_implied = true});
}

static void describe_retire(struct km_subject *subject)
{
    const Kmw__HsmRetire *in = subject->call->in->hsm_retire;

    km_subject_allow_repetition(subject);
    strcpy(subject->target, "key sets");
    km_subject_say(subject, "destroy the HSM key sets before number %u", in->current);
    km_subject_say(subject, "backups that need them can then no longer be restored");
}

static enum km_flow execute_retire(struct km_call *call)
{
    const Kmw__HsmRetire *in = call->in->hsm_retire;
    Kml__KeySetRetire body = KML__KEY_SET_RETIRE__INIT;

    KM_STEP(km_call_sync(call));
    if (in->step == KMW__HSM_RETIRE__STEP__DESTROY)
        return destroy_retired(call);

    KM_STEP(check_retirement(call, in->current));
    if (in->step == KMW__HSM_RETIRE__STEP__CHECK)
        return km_call_done(call);

    body.current = in->current;
    return commit(call, &body.base);
}

KM_DEFINE_OP(km_op_hsm_retire, effects_of_retire, .parse = parse_retire,
             .describe = describe_retire, .execute = execute_retire);

/* The numbers of key sets start again. Sharing the target ends a used approval to retire some. */
static void describe_reset(struct km_subject *subject)
{
    strcpy(subject->target, "key sets");
    km_subject_say(subject, "remove all HSM key sets from the cluster's state");
}

static enum km_flow execute_reset(struct km_call *call)
{
    Kml__KeySetReset body = KML__KEY_SET_RESET__INIT;

    return commit(call, &body.base);
}

KM_DEFINE_OP(km_op_hsm_reset, km_effects_of_operation, .describe = describe_reset,
             .execute = execute_reset);
