/* SPDX-License-Identifier: Apache-2.0
 *
 * Invitation, enrollment, renewal and the exchange of a workload's JWT. Each certifies a public
 * key; no server sees a private one. Except for a workload's, a certificate is of use only once the
 * log lists its key. The handlers run on a thread that may block.
 *
 * Officers and custodians enroll keys of their own, which the policy then pins. Operators sign what
 * is verified without the cluster, and monitoring must work without a quorum. So they and auditors
 * never enroll a key: their invitation has one that the CA has certified, which the cluster
 * unlocks.
 */
#include "common/crypto/ca_consent.h"
#include "common/crypto/invitation.h"
#include "common/policy/workload.h"
#include "common/util/hex.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"
#include "server/auth/enrollment.h"
#include "server/service/call/caller.h"
#include "server/service/governance/approval_subject.h"
#include "server/service/ops/operations.h"
#include "server/service/state/issuer_keys.h"
#include "server/store/store_identity.h"
#include "server/store/store_policy.h"
#include "server/store/store_table.h"

#include <stdio.h>
#include <string.h>

#define DAY_S (24 * 3600)
#define PEOPLE_LEVEL 5 /* servers of lower levels refuse their certificates */
#define PERSON_VOTES_MIN 2

/* A new certificate. It lives in the call's memory. */
struct issued {
    struct km_identity identity;
    Kmw__CertificateReply reply;
    char fingerprint[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
};

static enum km_flow issue(struct km_call *call, const struct km_identity *subject,
                          ProtobufCBinaryData public_key, unsigned days, struct issued **ret)
{
    struct issued *issued = km_call_alloc(call, 1, sizeof(*issued));
    KM_CHECK_MEMORY(call, issued);

    kmw__certificate_reply__init(&issued->reply);
    KM_STEP(km_call_certify(call, subject, public_key, days, &issued->identity,
                            &issued->reply.certificate));
    km_hex_encode(issued->identity.tls_key, KM_TLS_KEY_LEN, issued->fingerprint,
                  sizeof(issued->fingerprint));
    *ret = issued;
    return KM_FLOW_CONTINUE;
}

static bool is_pinned_role(const char *who)
{
    return km_has_role(who, KM_ROLE_OFFICER) || km_has_role(who, KM_ROLE_CUSTODIAN);
}

static enum km_flow check_ca_consent(struct km_call *call, const char *uri)
{
    const Kmw__IdentityInvite *in = call->in->identity_invite;
    const char *ca = call->service->conf.credentials.ca;

    if (!ca || !km_ca_consent_verify(ca, uri, in->public_key, in->ca_consent))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "no CA that this server trusts has signed the invitation" KM_REMEDY
                          "check --ca-dir");
    return KM_FLOW_CONTINUE;
}

/* Adds the key's passphrase to `reply`, for the invitation with the fingerprint `invitation`. */
static enum km_flow add_key_passphrase(struct km_call *call, const uint8_t *invitation,
                                       Kmw__CertificateReply *reply)
{
    uint8_t *passphrase = km_call_alloc(call, KM_KEY_PASSPHRASE_LEN, 1);
    KM_CHECK_MEMORY(call, passphrase);

    enum km_err err = km_enrollment_key_passphrase(call->service->backend, invitation, passphrase);
    if (err)
        return km_call_err(call, err, "deriving the invitation's passphrase");

    reply->key_passphrase = km_bytes(passphrase, KM_KEY_PASSPHRASE_LEN);
    return KM_FLOW_CONTINUE;
}

/* --- invitation --- */

static enum km_flow parse_person(struct km_call *call)
{
    const Kmw__IdentityInvite *in = call->in->identity_invite;

    /* A replacement would revoke a key without the votes and checks of a revocation. */
    if (in->may_replace)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "an invitation does not replace a person's key" KM_REMEDY
                          "revoke that with `keymoot identity revoke`");
    if (in->days == 0 || in->days > KM_PERSON_DAYS_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a certificate is valid for 1 to 3653 days");

    km_call_audit_number(call, "ca_consent", in->ca_consent.len > 0);
    return KM_FLOW_CONTINUE;
}

static enum km_flow parse_invite(struct km_call *call)
{
    const Kmw__IdentityInvite *in = call->in->identity_invite;
    struct km_identity target;

    if (km_identity_parse_who(call->service->conf.cluster, in->who, &target) != KM_OK)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an identity has the form ROLE/NAME");
    if (km_is_kmip_client(target.who))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a KMIP client is admitted by its certificate");
    if (in->valid_s == 0 || in->valid_s > KM_INVITATION_MAX_S)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an invitation is valid for 1 second to 7 days");
    if (target.role == KM_ROLE_CLIENT && (in->days == 0 || in->days > KM_ENROLLED_DAYS_MAX))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a certificate is valid for 1 to 365 days");

    km_call_audit_text(call, "target", in->who);
    km_call_audit_number(call, "valid_s", in->valid_s);
    km_call_audit_number(call, "days", in->days);
    km_call_audit_number(call, "replace", in->may_replace);
    return target.role == KM_ROLE_CLIENT ? KM_FLOW_CONTINUE : parse_person(call);
}

/* Rules for `officer/` followed by a star apply to a new officer, as after a change of the policy.
 */
static void effects_of_invite(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_operation(effects);
    if (is_pinned_role(call->in->identity_invite->who))
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_POLICY, .is_implied = true});
}

/* The CA's signature differs in each run of the command. */
static void describe_invite(struct km_subject *subject)
{
    Kmw__IdentityInvite *request = km_call_alloc(subject->call, 1, sizeof(*request));

    km_subject_describe_arguments(subject);
    if (!request) {
        subject->has_failed = true;
        return;
    }

    *request = *subject->call->in->identity_invite;
    request->ca_consent = (ProtobufCBinaryData){0};
    subject->request = &request->base;
}

/* Whatever the policy says, no officer alone creates another. */
static enum km_flow check_consent(struct km_call *call, const char *uri)
{
    const Kmw__IdentityInvite *in = call->in->identity_invite;

    if (in->ca_consent.len == 0 && km_call_votes_needed(call) >= PERSON_VOTES_MIN)
        return KM_FLOW_CONTINUE;
    if (in->ca_consent.len == 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "inviting an officer or custodian takes the offline CA's key, or a "
                          "policy that demands two votes for it" KM_REMEDY "add --ca-dir");
    return check_ca_consent(call, uri);
}

static bool note_history(void *is_used, ProtobufCBinaryData who, const void *value)
{
    const Kml__Identity *record = value;

    (void)who;
    *(bool *)is_used = record->n_keys > 0 || record->revocation ||
                       (record->invitation && record->invitation->used_by.len > 0);
    return true;
}

static enum km_flow check_person(struct km_call *call, const struct km_identity *person)
{
    struct km_store *store = call->service->store;
    bool is_used = false;

    if (km_store_feature_level(store) < PEOPLE_LEVEL)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "inviting a person needs feature level %d" KM_REMEDY
                          "ask an operator to run `keymoot cluster upgrade`",
                          PEOPLE_LEVEL);
    if (is_pinned_role(person->who))
        return check_consent(call, person->uri);

    KM_STEP(check_ca_consent(call, person->uri));
    km_store_table_peek(store, KM_TABLE_IDENTITIES, person->who, strlen(person->who), note_history,
                        &is_used);
    if (is_used)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the name %s has been used" KM_REMEDY "choose another", person->who);
    return KM_FLOW_CONTINUE;
}

/* The certificate outlasts the invitation, whose exact end is in the store. */
static enum km_flow issue_invitation(struct km_call *call, struct issued **ret)
{
    const Kmw__IdentityInvite *in = call->in->identity_invite;
    struct km_identity target;

    enum km_err err = km_identity_parse_who(call->service->conf.cluster, in->who, &target);
    if (err)
        return km_call_err(call, err, "issuing the certificate");

    return issue(call, &target, in->public_key, in->valid_s / DAY_S + 1, ret);
}

static enum km_flow execute_invite(struct km_call *call)
{
    const Kmw__IdentityInvite *in = call->in->identity_invite;
    Kml__IdentityInvite body = KML__IDENTITY_INVITE__INIT;
    struct issued *issued = NULL;

    KM_STEP(issue_invitation(call, &issued));
    if (issued->identity.role != KM_ROLE_CLIENT)
        KM_STEP(check_person(call, &issued->identity));

    body.who = in->who;
    body.key = km_bytes(issued->identity.tls_key, KM_TLS_KEY_LEN);
    body.valid_s = in->valid_s;
    body.days = in->days;
    body.may_replace = in->may_replace;
    return km_change_commit(call, &body.base);
}

/* A retry does not run execute_invite, so the certificate that is sent is issued here. */
static enum km_flow reply_invite(struct km_call *call, const Kml__Result *result)
{
    struct issued *issued = NULL;

    (void)result;
    KM_STEP(issue_invitation(call, &issued));

    /* A retry may name another key than the first request did, such as that of an old file. */
    if (km_identity_is_certified_by_ca(issued->identity.who)) {
        KM_STEP(check_ca_consent(call, issued->identity.uri));
        KM_STEP(add_key_passphrase(call, issued->identity.tls_key, &issued->reply));
    }

    return km_call_reply(call, &issued->reply.base);
}

KM_DEFINE_OP(km_op_identity_invite, effects_of_invite, .parse = parse_invite,
             .describe = describe_invite, .execute = execute_invite, .reply = reply_invite);

/* --- enrollment and renewal --- */

/* The lifetimes of the caller's certificates. Each is 0 if the caller is not of that kind. */
struct lifetimes {
    Kml__Credential caller;
    unsigned invited_days;
    unsigned enrolled_days;
};

static bool read_lifetimes(void *arg, ProtobufCBinaryData who, const void *value)
{
    struct lifetimes *ret = arg;
    const Kml__Identity *record = value;
    const Kml__IdentityKey *entry = km_identity_key(record, ret->caller.key);

    (void)who;
    if (entry)
        ret->enrolled_days = entry->days;
    else if (record->invitation)
        ret->invited_days = record->invitation->days;
    return true;
}

static struct lifetimes lifetimes_of(const struct km_call *call)
{
    struct lifetimes lifetimes = {.caller = km_credential_of(call->identity)};
    const char *who = call->identity->who;

    /* A workload must not use the invitation or the enrolled key of a machine with its name. */
    if (call->identity->is_enrolled && !call->identity->is_workload)
        km_store_table_peek(call->service->store, KM_TABLE_IDENTITIES, who, strlen(who),
                            read_lifetimes, &lifetimes);
    return lifetimes;
}

static void audit_certificate(struct km_call *call, const struct issued *issued)
{
    km_call_audit_text(call, "fingerprint", issued->fingerprint);
    km_call_audit_text(call, "new_serial", issued->identity.serial);
}

/* The log binds the invitation to the caller's claim first, so that nobody else can unlock it. */
static enum km_flow unlock_certified_key(struct km_call *call)
{
    const ProtobufCBinaryData claim = call->in->identity_enroll->claim;
    Kmw__CertificateReply reply = KMW__CERTIFICATE_REPLY__INIT;
    Kml__IdentityEnroll body = KML__IDENTITY_ENROLL__INIT;
    uint8_t hash[KM_SHA256_LEN];

    if (claim.len != KM_CLAIM_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a claim has 32 bytes");

    km_sha256(claim.data, claim.len, hash);
    body.key = km_bytes(hash, sizeof(hash));
    KM_STEP(km_change_require(call, &body.base));

    call->outcome.is_committed = true;
    KM_STEP(add_key_passphrase(call, call->identity->tls_key, &reply));
    return km_call_reply(call, &reply.base);
}

static enum km_flow execute_enroll(struct km_call *call)
{
    const Kmw__IdentityEnroll *in = call->in->identity_enroll;
    Kml__IdentityEnroll body = KML__IDENTITY_ENROLL__INIT;
    struct issued *issued = NULL;
    unsigned days = lifetimes_of(call).invited_days;

    if (days == 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED, "enrolling requires an invitation");
    if (km_identity_is_certified_by_ca(call->identity->who))
        return unlock_certified_key(call);

    KM_STEP(issue(call, call->identity, in->public_key, days, &issued));

    body.key = km_bytes(issued->identity.tls_key, KM_TLS_KEY_LEN);
    body.serial = issued->identity.serial;
    body.not_before_s = (uint64_t)issued->identity.not_before;
    body.not_after_s = (uint64_t)issued->identity.not_after;
    body.is_retry = in->is_retry;
    if (call->identity->role == KM_ROLE_CUSTODIAN)
        body.certificate = issued->reply.certificate;

    audit_certificate(call, issued);
    KM_STEP(km_change_require(call, &body.base));

    call->outcome.is_committed = true;
    return km_call_reply(call, &issued->reply.base);
}

KM_DEFINE_OP(km_op_identity_enroll, km_effects_of_operation, .execute = execute_enroll);

static enum km_flow execute_renew(struct km_call *call)
{
    struct issued *issued = NULL;
    unsigned days = lifetimes_of(call).enrolled_days;

    /* Otherwise a certificate of the offline CA could outlive the end that the CA gave it. */
    if (days == 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "only enrolled certificates are renewed by the cluster" KM_REMEDY
                          "use `keymoot pki renew`, or ask an officer for an invitation");

    KM_STEP(issue(call, call->identity, call->in->identity_renew->public_key, days, &issued));
    if (memcmp(issued->identity.tls_key, call->identity->tls_key, KM_TLS_KEY_LEN) != 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a renewal keeps the key" KM_REMEDY "a new key needs a new invitation");

    /* The client may fail to save the certificate, so only its first use records its expiry. */
    audit_certificate(call, issued);
    return km_call_reply(call, &issued->reply.base);
}

KM_DEFINE_OP(km_op_identity_renew, km_effects_of_operation, .execute = execute_renew);

/* --- the exchange of a workload's JWT --- */

/* Servers of lower levels refuse a certificate with a larger JWT. */
#define SMALL_JWT_MAX 8192
#define LARGE_JWT_LEVEL 4

/* Makes `workload` the caller, so that the revocations, limits and shares of its name apply. One
 * without a rule stays anonymous, but the audit log names its pod or job. */
static enum km_flow assume_identity(struct km_call *call, const struct km_workload *workload)
{
    struct km_identity *identity = km_call_alloc(call, 1, sizeof(*identity));
    char who[KM_WHO_MAX];

    KM_CHECK_MEMORY(call, identity);
    *identity = km_identity_anonymous(call->service->conf.cluster);

    if (workload->rule) {
        snprintf(who, sizeof(who), "client/%s", workload->rule->client);

        enum km_err err = km_identity_parse_who(call->service->conf.cluster, who, identity);
        if (err)
            return km_call_err(call, err, "issuing the certificate");

        identity->is_enrolled = true;
        identity->is_workload = true;
    }

    identity->workload = workload->origin;
    identity->workload.generation = km_store_mac_generation(call->service->store);
    memcpy(identity->address, call->identity->address, KM_ADDRESS_LEN);
    call->identity = identity;
    return KM_FLOW_CONTINUE;
}

/* Continues if a JWT whose key is unknown can be refused. Otherwise the caller tries again while
 * the keys are fetched, so that a stranger cannot make a thread wait. */
static enum km_flow await_key(struct km_call *call, const struct km_workload *workload)
{
    struct km_issuer_keys *keys = call->service->issuer_keys;
    ProtobufCBinaryData jwt = call->in->identity_exchange->jwt;

    enum km_missing_key missing = km_issuer_keys_ask(keys, call->policies->keys_version,
                                                     workload->lacking_issuer, jwt.data, jwt.len);
    if (missing == KM_MISSING_FOR_NOW)
        return km_call_busy(call,
                            "the JWT's key is unknown, and its issuer's keys are being fetched");

    km_issuer_keys_note_unknown(keys, workload->lacking_issuer, workload->unknown_key);
    if (missing == KM_MISSING_UNREACHABLE)
        return km_call_busy(call,
                            "the JWT's key is unknown, and its issuer's keys cannot be fetched "
                            "(an operator sees why in `keymoot cluster status`)");
    return KM_FLOW_CONTINUE;
}

/* Verifies the JWT this early so that a caller without a valid one never enters a thread pool. */
static enum km_flow parse_exchange(struct km_call *call)
{
    ProtobufCBinaryData jwt = call->in->identity_exchange->jwt;
    struct km_workload workload;
    struct km_error error = {0};

    /* A valid certificate would let a revoked JWT raise alerts against its name, so refuse it. */
    if (call->identity->serial[0] != '\0')
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a JWT is exchanged only on a connection without a certificate");

    /* A refusal is final, so it needs the policy that the lease covers. */
    KM_STEP(km_caller_check(call));
    KM_STEP(km_call_load_policy(call));

    enum km_err err = km_workload_verify(call->policy, (const char *)jwt.data, jwt.len,
                                         km_call_time_ms(call), &workload, &error);
    if (!err && jwt.len > SMALL_JWT_MAX &&
        km_store_feature_level(call->service->store) < LARGE_JWT_LEVEL)
        err =
            km_fail(&error, KM_ERR_DENIED,
                    "the JWT of '%s' has more than %d bytes, which needs feature level %d" KM_REMEDY
                    "ask an operator to run `keymoot cluster upgrade`",
                    workload.origin.description, SMALL_JWT_MAX, LARGE_JWT_LEVEL);
    if (!err)
        return assume_identity(call, &workload);

    if (workload.lacking_issuer)
        KM_STEP(await_key(call, &workload));

    /* Only refusals with a rule are audited, and so only JWTs that an issuer has signed. */
    if (err == KM_ERR_DENIED) {
        KM_STEP(assume_identity(call, &workload));
        call->access.rule = "issuers";
    }

    enum km_flow flow = km_call_error(call, CKR_FUNCTION_REJECTED, &error);
    call->out.failure = KM_FAILURE(DENIED);
    return flow;
}

/* True if the call's JWT was revoked under the name `prefix` + `name`. */
static bool is_revoked_as(const struct km_call *call, const char *prefix, const char *name)
{
    char who[KM_WHO_MAX];

    snprintf(who, sizeof(who), "%s%s", prefix, name);
    return km_store_is_jwt_revoked(call->service->store, who, call->identity->workload.issued_s);
}

static enum km_flow check_names_in(struct km_call *call, const Kml__Policy *former)
{
    static const struct km_decision denial = {
        .rv = CKR_FUNCTION_REJECTED,
        .rule = "revoked",
        .reason = "this JWT was revoked under a former name of its workload or issuer" KM_REMEDY
                  "try a new JWT in a minute"};
    ProtobufCBinaryData jwt = call->in->identity_exchange->jwt;
    const struct km_workload_rule *rule = NULL;
    struct km_policy *policy = NULL;

    enum km_err err =
        km_policy_load((const char *)former->text.data, former->text.len, &policy, NULL);
    if (err == KM_ERR_NOMEM)
        return km_call_no_memory(call);
    if (err) /* no server could enforce it either */
        return KM_FLOW_CONTINUE;

    const struct km_jwt_issuer *issuer =
        km_workload_classify(policy, (const char *)jwt.data, jwt.len, &rule);
    bool is_revoked = (issuer && is_revoked_as(call, KM_ISSUER_PREFIX, issuer->name)) ||
                      (rule && is_revoked_as(call, "client/", rule->client));

    km_policy_free(policy);
    return is_revoked ? km_call_deny(call, &denial) : KM_FLOW_CONTINUE;
}

/* A revocation is stored under a name, which a later policy can change. So look at each policy that
 * was replaced since the JWT was issued. Usually there is none. */
static enum km_flow check_former_names(struct km_call *call)
{
    for (uint64_t version = call->policies->version; version > 0; version--) {
        KM_CLEANUP(km_message_freep)
        Kml__Policy *stored = km_store_policy(call->service->store, version);

        if (!stored)
            break;
        if (version < call->policies->version)
            KM_STEP(check_names_in(call, stored));
        if (stored->time_ms / 1000 + KM_JWT_SKEW_S < call->identity->workload.issued_s)
            break;
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_exchange(struct km_call *call)
{
    struct km_identity subject = *call->identity;
    const struct km_workload_rule *rule =
        km_workload_find_rule(call->policy, subject.workload.binding);
    uint64_t now_ms = km_call_time_ms(call);
    struct issued *issued = NULL;

    if (!rule)
        return km_call_busy(call, "the policy changed during the request");

    KM_STEP(check_former_names(call));

    subject.not_after = (long long)((now_ms + rule->lifetime_ms) / 1000);
    KM_STEP(issue(call, &subject, call->in->identity_exchange->public_key, 0 /* days */, &issued));

    audit_certificate(call, issued);
    return km_call_reply(call, &issued->reply.base);
}

KM_DEFINE_OP(km_op_identity_exchange, km_effects_of_operation, .parse = parse_exchange,
             .execute = execute_exchange);
