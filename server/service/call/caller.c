/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks callers' certificates, and issues enrolled ones. A revocation returns once each server has
 * applied it or lost its lease, so the pipeline checks the lease and then the caller, both before
 * it executes a request and before it replies. Any thread.
 */
#include "server/service/call/caller.h"

#include "common/policy/workload.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "server/auth/enrollment.h"
#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/state/alert_queue.h"
#include "server/service/state/issuer_keys.h"
#include "server/service/state/state_private.h"
#include "server/store/store_alerts.h"
#include "server/store/store_review.h"

#include <assert.h>
#include <string.h>

/* True if the policy would still issue a workload's certificate. Those of an old master key end
 * when the last genuine one has expired. */
static bool is_workload_admitted(struct km_service *service, const struct km_identity *identity)
{
    const struct km_workload_origin *origin = &identity->workload;
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);

    if (!policies)
        return false;

    const struct km_workload_rule *rule =
        km_workload_find_rule(policies->enforced, origin->binding);
    uint64_t now_ms = km_replica_time_ms(service->replica);

    return rule && strcmp(rule->client, identity->name) == 0 &&
           km_workload_is_current(rule, origin, now_ms) &&
           km_store_is_generation_recent(service->store, origin->generation,
                                         now_ms - rule->lifetime_ms);
}

/* True if a workload that was not admitted under the keys of `version` must try again. Another
 * server may have issued its certificate for a key that this one has yet to fetch. */
static bool awaits_key(struct km_service *service, const struct km_identity *identity,
                       uint64_t version)
{
    const uint8_t *binding = identity->workload.binding;
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);

    if (!policies || policies->keys_version != version)
        return true;

    const struct km_jwt_issuer *issuer =
        km_workload_find_lacking_issuer(policies->enforced, binding);
    return issuer && km_issuer_keys_ask(service->issuer_keys, version, issuer, binding,
                                        KM_WORKLOAD_BINDING_LEN) != KM_MISSING_FOR_SURE;
}

static enum km_standing standing_of(struct km_service *service, const struct km_identity *identity)
{
    Kml__Credential credential = km_credential_of(identity);
    enum km_standing standing = km_store_standing(service->store, &credential);

    if (standing == KM_STANDING_ACTIVE && identity->is_workload &&
        !is_workload_admitted(service, identity))
        return KM_STANDING_UNKNOWN;
    return standing;
}

static enum km_flow deny(struct km_call *call, const char *rule, const char *reason)
{
    const struct km_decision denial = {.rv = CKR_FUNCTION_REJECTED, .rule = rule, .reason = reason};

    return km_call_deny(call, &denial);
}

static enum km_flow deny_ended(struct km_call *call)
{
    return deny(
        call, KM_RULE_NOT_ENROLLED,
        "this certificate has ended with its rule, its issuer's key or its master key" KM_REMEDY
        "exchange a new JWT");
}

bool km_caller_is_approver(const struct km_call *call)
{
    const uint8_t *pinned = km_policy_pinned_key(call->policy, call->identity->who);

    return pinned && memcmp(pinned, call->identity->tls_key, KM_TLS_KEY_LEN) == 0;
}

enum km_flow km_caller_deny_suspended(struct km_call *call)
{
    if (km_caller_is_approver(call))
        return deny(call, "suspended",
                    "this officer is suspended, and can only approve changes and ask for votes to "
                    "resume or revoke an identity" KM_REMEDY "see `keymoot identity list`");
    return deny(call, "suspended",
                "this identity or its issuer is suspended" KM_REMEDY
                "an officer sees why in `keymoot identity list`, and can resume it");
}

/* The result tells the gateway to close the connection, and so differs from that for its own
 * certificate. */
static enum km_flow check_kmip_client(struct km_call *call)
{
    const enum km_standing standing = standing_of(call->service, call->identity);
    struct km_decision denial = {.rv = CKR_USER_TYPE_INVALID};

    if (standing == KM_STANDING_SUSPENDED) {
        denial.rule = "suspended";
        denial.reason =
            "this client is suspended" KM_REMEDY "an officer sees why in `keymoot identity list`";
    } else if (standing != KM_STANDING_ACTIVE) {
        denial.rule = "revoked";
        denial.reason = "this certificate is revoked" KM_REMEDY
                        "an officer sees why in `keymoot identity list`";
    } else if (km_call_time_ms(call) / 1000 > (uint64_t)call->identity->not_after) {
        denial.rule = "not-admitted";
        denial.reason = "this client's admission has expired" KM_REMEDY
                        "an officer admits a new certificate with `keymoot identity invite`";
    }

    return denial.rule ? km_call_deny(call, &denial) : KM_FLOW_CONTINUE;
}

enum km_flow km_caller_check_standing(struct km_call *call)
{
    const struct km_identity *gateway = km_call_gateway(call);
    bool has_lease = km_replica_has_lease(call->service->replica);
    uint64_t keys_version = km_issuer_keys_version(call->service->issuer_keys);

    if (call->identity->is_anonymous && call->identity->is_workload)
        return deny_ended(call);
    if (call->identity->is_anonymous && !(call->row->flags & KM_ROW_ANONYMOUS))
        return km_call_rv(call, CKR_FUNCTION_REJECTED, "this operation requires a certificate");

    switch (standing_of(call->service, gateway ? gateway : call->identity)) {
    case KM_STANDING_ACTIVE:
        return gateway ? check_kmip_client(call) : KM_FLOW_CONTINUE;

    case KM_STANDING_SUSPENDED:
        /* Otherwise one officer could prevent every vote by suspending the others. */
        if ((call->row->flags & KM_ROW_SUSPENDED) && km_caller_is_approver(call))
            return KM_FLOW_CONTINUE;
        if (!has_lease) /* the store may lack the resumption */
            return km_call_no_lease(call);

        call->sync.may_be_stale = true;
        return km_caller_deny_suspended(call);

    case KM_STANDING_INVITED:
        if (call->row->flags & KM_ROW_INVITED)
            return KM_FLOW_CONTINUE;
        return deny(call, KM_RULE_NOT_ENROLLED,
                    "an invitation can only be used with `keymoot enroll`");

    case KM_STANDING_JOINING:
        if (call->row->flags & KM_ROW_JOINING)
            return KM_FLOW_CONTINUE;
        return deny(call, KM_RULE_NOT_ENROLLED,
                    "a server's invitation can only be used with `keymoot cluster join`");

    case KM_STANDING_REVOKED:
        if (call->identity->is_workload)
            return deny(
                call, "revoked",
                "this workload's JWT, name or issuer is revoked" KM_REMEDY
                "try a new JWT in a minute, or ask an officer to look in `keymoot identity list`");
        return deny(call, "revoked",
                    "this certificate is revoked" KM_REMEDY
                    "an officer sees why in `keymoot identity list`");

    default:
        if (!has_lease) /* the store may lack the enrollment */
            return km_call_no_lease(call);
        if (call->identity->is_workload && awaits_key(call->service, call->identity, keys_version))
            return km_call_busy(call, "this server must first fetch the keys of the JWT's issuer");
        if (call->identity->is_workload)
            return deny_ended(call);
        return deny(
            call, KM_RULE_NOT_ENROLLED,
            "this key is not enrolled, or its invitation has expired or was withdrawn" KM_REMEDY
            "ask for a new invitation");
    }
}

/* A restored state may lack the revocation of anybody but the servers that were restored. The
 * error is that of an outage, so that applications keep their handles and try again later. */
static enum km_flow check_review(struct km_call *call)
{
    const enum km_review_stage stage = km_store_review_stage(call->service->store);
    const enum km_role role = call->identity->role;
    bool is_administrative = role != KM_ROLE_CLIENT || (call->row->flags & KM_ROW_JOINING);

    if (stage == KM_REVIEW_NONE || (stage == KM_REVIEW_ADMINISTRATORS && is_administrative))
        return KM_FLOW_CONTINUE;
    if (role == KM_ROLE_SERVER)
        return KM_FLOW_CONTINUE;
    return km_call_rv(call, CKR_DEVICE_ERROR, KM_REVIEW_PENDING);
}

enum km_flow km_caller_check(struct km_call *call)
{
    if (call->row->flags & KM_ROW_NO_LEASE)
        return km_caller_check_standing(call);
    if (!km_replica_has_lease(call->service->replica))
        return km_call_no_lease(call);

    KM_STEP(check_review(call));
    return km_caller_check_standing(call);
}

bool km_caller_is_unlisted(const struct km_call *call)
{
    return !call->access.has_valid_certificate && !call->identity->is_workload &&
           standing_of(call->service, call->identity) == KM_STANDING_UNKNOWN;
}

bool km_call_is_changeable(const struct km_call *call, const struct km_policy *policy)
{
    return km_policy_is_changeable(policy, km_call_time_ms(call), km_service_is_key_revoked,
                                   call->service->store);
}

enum km_flow km_call_certify(struct km_call *call, const struct km_identity *subject,
                             ProtobufCBinaryData public_key, unsigned days,
                             struct km_identity *ret_identity, ProtobufCBinaryData *ret_der)
{
    struct km_backend *backend = call->service->backend;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    struct km_error error = {0};

    enum km_err err = km_enrollment_certify(backend, subject, public_key, days, &cert, &error);
    if (!err && subject->is_workload) {
        assert(call->in->op_case == KMW__REQUEST__OP_IDENTITY_EXCHANGE);
        err = km_enrollment_add_jwt(backend, cert, subject, call->in->identity_exchange->jwt);
    }

    if (err == KM_ERR_CLOSED)
        return km_call_err(call, err, "issuing the certificate");
    if (err)
        return km_call_error(call, err == KM_ERR_ARG ? CKR_ARGUMENTS_BAD : CKR_FUNCTION_FAILED,
                             &error);

    int len = i2d_X509(cert, NULL);
    uint8_t *der = len > 0 ? km_call_alloc(call, (size_t)len, 1) : NULL;
    uint8_t *end = der;
    if (!der || i2d_X509(cert, &end) != len || km_identity_of(cert, ret_identity) != KM_OK)
        return km_call_err(call, KM_ERR_NOMEM, "issuing the certificate");

    *ret_der = km_bytes(der, (size_t)len);
    return KM_FLOW_CONTINUE;
}

/* --- for the client listener --- */

/* A former server has the issuing key, so the certificate's signature is not enough. */
static enum km_err check_enrolled(struct km_service *service, X509 *cert,
                                  const struct km_identity *claimed, bool is_current)
{
    enum km_err err = km_store_check_enrolled(service->store, claimed,
                                              km_replica_time_ms(service->replica) / 1000);
    if (err != KM_ERR_NOT_FOUND)
        return err;

    /* Without a lease and the cluster's key, the keyring may be from before a rotation. */
    return is_current ? km_enrollment_check_stamp(service->backend, cert) : KM_ERR_CLOSED;
}

static enum km_err check_anonymous(struct km_service *service)
{
    bool has_lease = km_replica_has_lease(service->replica);
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);

    if (policies && policies->enforced->n_issuers > 0)
        return KM_OK;
    return has_lease ? KM_ERR_IDENTITY : KM_ERR_CLOSED;
}

/* Whoever has the master key can sign a certificate, so only the JWT in it proves a workload. */
static enum km_err check_jwt(struct km_service *service, const X509 *cert,
                             const struct km_identity *claimed)
{
    uint8_t jwt[KM_JWT_MAX];
    size_t len = 0;
    uint64_t keys_version = km_issuer_keys_version(service->issuer_keys);

    if (!is_workload_admitted(service, claimed))
        return awaits_key(service, claimed, keys_version) ? KM_ERR_CLOSED : KM_ERR_DENIED;

    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);
    if (!policies)
        return KM_ERR_CLOSED;

    enum km_err err = km_enrollment_read_jwt(service->backend, cert, claimed, jwt, &len);
    if (!err && !km_workload_proves(policies->enforced, (char *)jwt, len, &claimed->workload))
        err = KM_ERR_DENIED;

    km_wipe(jwt, len);
    return err;
}

static enum km_err check_certificate(struct km_service *service, X509 *cert, uint32_t generation,
                                     bool is_current)
{
    struct km_identity claimed;

    /* A restore can take the cluster back to before a workload's generation. */
    if (km_identity_of(cert, &claimed) != KM_OK || claimed.workload.generation > generation)
        return KM_ERR_IDENTITY;

    KM_TRY(km_enrollment_verify(service->backend, cert, &claimed));
    if (claimed.is_workload)
        return check_jwt(service, cert, &claimed);
    return check_enrolled(service, cert, &claimed, is_current);
}

enum km_err km_service_check_issuer(void *arg, X509 *cert)
{
    struct km_service *service = arg;

    if (!cert)
        return check_anonymous(service);

    bool has_lease = km_replica_has_lease(service->replica);
    uint32_t generation = km_store_mac_generation(service->store);
    bool is_current = km_master_keys_update(service->master_keys, NULL) && has_lease;
    enum km_err err = check_certificate(service, cert, generation, is_current);

    /* A workload without proof is an anonymous caller. */
    if (err == KM_ERR_DENIED && check_anonymous(service) != KM_OK)
        err = KM_ERR_IDENTITY;

    /* After a master key rotation, a new process has the issuing key only once it has read the log.
     * Until then, no refusal is final. */
    return err && !is_current ? KM_ERR_CLOSED : err;
}

bool km_service_is_revoked(void *arg, const struct km_identity *identity)
{
    struct km_service *service = arg;
    bool has_lease = km_replica_has_lease(service->replica);
    enum km_standing standing = standing_of(service, identity);

    /* A suspended officer may need a connection to vote. */
    if (standing == KM_STANDING_SUSPENDED)
        return identity->role != KM_ROLE_OFFICER;
    return standing == KM_STANDING_REVOKED || (standing == KM_STANDING_UNKNOWN && has_lease);
}

bool km_caller_is_blocked(const struct km_call *call, char ret_rule[KM_NAME_MAX + 1])
{
    const char *who = call->identity->who;

    /* The queue comes first, because an alert moves from there to the store. */
    return km_alert_queue_is_blocked(call->service->alert_queue, who, ret_rule) ||
           km_store_is_blocked(call->service->store, who, ret_rule);
}
