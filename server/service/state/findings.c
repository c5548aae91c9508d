/* SPDX-License-Identifier: Apache-2.0
 *
 * Servers word the same finding alike, so that a command can show it once.
 */
#include "server/service/state/findings.h"

#include "common/object/keyset_list.h"
#include "common/object/metadata.h"
#include "common/policy/check.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/policy/key_class.h"
#include "server/service/state/issuer_keys.h"
#include "server/service/state/policy_cache.h"
#include "server/service/state/state_private.h"
#include "server/store/store_alerts.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"

#include <inttypes.h>
#include <raft.h>
#include <stdio.h>
#include <string.h>

#define SCRAPE_VALID_MS (3600 * 1000)
#define LABEL_SHOWN_MAX 64
#define SURVEY_INLINE_MAX 64 /* certificates and tokens that a request examines itself */

static void report_if_set(const struct km_findings *findings, enum km_health_id id,
                          const struct km_error *problem)
{
    if (problem->cause[0] != '\0')
        km_health_report_with(findings, id, km_error_remedy(problem), "%s", problem->cause);
}

/* --- certificates --- */

void km_service_set_certificates(struct km_service *service, const struct km_tls *tls)
{
    struct km_validity ca = km_tls_ca_validity(tls);

    service->certificate_start_s = km_tls_self(tls)->not_before;
    service->certificate_end_s = km_tls_self(tls)->not_after;
    service->ca_start_s = ca.start_s;
    service->ca_end_s = ca.end_s;
}

struct km_validity km_service_certificate(const struct km_service *service)
{
    return (struct km_validity){service->certificate_start_s, service->certificate_end_s};
}

static void check_own_certificates(const struct km_service *service, long long now_s,
                                   const struct km_findings *findings)
{
    const struct km_validity own = km_service_certificate(service);
    const struct km_validity ca = {service->ca_start_s, service->ca_end_s};
    char date[KM_UTC_TEXT_MAX];

    if (ca.end_s != 0 && km_expiry_is_near(ca, now_s))
        km_health_report(findings, KM_HEALTH_CA, "the CA expires on %s, which stops the cluster",
                         km_utc_format_date((uint64_t)ca.end_s * 1000, date));

    /* Renewing does not help a certificate that ends with its CA. */
    if (own.end_s < ca.end_s && km_expiry_is_near(own, now_s))
        km_health_report(findings, KM_HEALTH_SERVER_CERTIFICATE,
                         "the certificate of server %s expires on %s", service->conf.server_name,
                         km_utc_format_date((uint64_t)own.end_s * 1000, date));
}

/* A number of identities, and the one whose expiry is closest to the present. */
struct identities {
    size_t n;
    char who[KM_WHO_MAX];
    long long end_s;
};

struct survey {
    const struct km_policy *policy; /* may be NULL */
    long long now_s;
    long long ca_end_s;
    struct identities expiring;
    struct identities expired;
};

static bool survey_identity(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct survey *survey = arg;
    const Kml__Identity *record = value;
    const uint8_t *pinned =
        survey->policy ? km_policy_pinned_key(survey->policy, record->who) : NULL;
    const struct km_validity validity = km_identity_validity(record, pinned);
    long long end_s = validity.end_s;
    bool is_expired = end_s < survey->now_s;
    struct identities *group = is_expired ? &survey->expired : &survey->expiring;

    (void)key;
    if (end_s == 0 || !km_expiry_is_near(validity, survey->now_s))
        return true;

    /* The CA's own warning covers the certificates that end with it. */
    if (survey->ca_end_s != 0 && end_s >= survey->ca_end_s && !km_is_kmip_client(record->who))
        return true;

    bool is_closer = is_expired ? end_s > group->end_s : end_s < group->end_s;
    if (group->n++ == 0 || is_closer) {
        snprintf(group->who, sizeof(group->who), "%s", record->who);
        group->end_s = end_s;
    }

    return true;
}

static void report_identities(const struct identities *group, const char *verb,
                              enum km_health_id id, const struct km_findings *findings)
{
    char date[KM_UTC_TEXT_MAX];

    if (group->n == 0)
        return;

    km_utc_format_date((uint64_t)group->end_s * 1000, date);
    if (group->n == 1)
        km_health_report(findings, id, "the certificate of %s %s on %s", group->who, verb, date);
    else
        km_health_report(findings, id,
                         "the certificate of %s %s on %s; `keymoot identity list` shows %zu more",
                         group->who, verb, date, group->n - 1);
}

static void check_identities(const struct km_service *service, const struct km_policy *policy,
                             long long now_s, const struct km_findings *findings)
{
    struct survey survey = {.policy = policy, .now_s = now_s, .ca_end_s = service->ca_end_s};

    km_store_table_each(service->store, KM_TABLE_IDENTITIES, survey_identity, &survey);
    report_identities(&survey.expiring, "expires", KM_HEALTH_CLIENTS_EXPIRING, findings);
    report_identities(&survey.expired, "expired", KM_HEALTH_CLIENTS_EXPIRED, findings);
}

void km_service_note_expiring(void *arg, const struct km_identity *identity)
{
    struct km_service *service = arg;

    pthread_mutex_lock(&service->lock);
    service->expiring = identity ? *identity : (struct km_identity){0};
    pthread_mutex_unlock(&service->lock);
}

/* The table of identities has only the newest certificate, which another process may be using. */
static void check_connections(struct km_service *service, const struct km_findings *findings)
{
    char address[KM_ADDRESS_TEXT_MAX];
    char date[KM_UTC_TEXT_MAX];

    pthread_mutex_lock(&service->lock);
    const struct km_identity client = service->expiring;
    pthread_mutex_unlock(&service->lock);

    if (client.not_after == 0 || (service->ca_end_s != 0 && client.not_after >= service->ca_end_s))
        return;

    km_address_format(client.address, address);
    km_health_report(findings, KM_HEALTH_CONNECTION_EXPIRING,
                     "%s is connected from %s with a certificate that expires on %s", client.who,
                     address, km_utc_format_date((uint64_t)client.not_after * 1000, date));
}

/* --- the certificates of keys --- */

/* A client could rename a certificate of its own class so that it fits another class's key. */
static bool shares_class(const void *policy, const struct km_token *token,
                         const struct km_object *certificate, const struct km_object *key)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *a = km_stored_metadata(certificate);
    KM_CLEANUP(km_message_freep) Kml__Metadata *b = km_stored_metadata(key);

    return !policy || !a || !b || km_class_of(policy, token, a) == km_class_of(policy, token, b);
}

struct km_certificate_expiry km_service_survey_key_certificates(struct km_service *service)
{
    long long now_s = (long long)(km_replica_time_ms(service->replica) / 1000);
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);
    const struct km_certificate_expiry expiry = km_store_certificate_expiry(
        service->store, now_s, shares_class, policies ? policies->enforced : NULL);

    pthread_mutex_lock(&service->lock);
    service->key_certificates = expiry;
    pthread_mutex_unlock(&service->lock);
    return expiry;
}

struct km_certificate_expiry km_service_key_certificates(struct km_service *service)
{
    pthread_mutex_lock(&service->lock);
    const struct km_certificate_expiry last = service->key_certificates;
    pthread_mutex_unlock(&service->lock);

    /* The caller may be an I/O thread, and a client can store very many certificates. */
    return last.n_examined > SURVEY_INLINE_MAX ? last : km_service_survey_key_certificates(service);
}

static void check_key_certificates(struct km_service *service, long long now_s,
                                   const struct km_findings *findings)
{
    const struct km_certificate_expiry expiry = km_service_key_certificates(service);
    struct km_store *store = service->store;

    if (expiry.n_near == 0)
        return;

    KM_CLEANUP(km_object_unrefp)
    const struct km_object *key = km_store_object(store, expiry.near_key);
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = key ? km_stored_metadata(key) : NULL;
    const ProtobufCBinaryData *label = metadata ? km_metadata_value(metadata, CKA_LABEL) : NULL;
    char name[LABEL_SHOWN_MAX + 1] = "";
    char date[KM_UTC_TEXT_MAX];
    struct km_token token;

    if (label && label->len > 0)
        memcpy(name, label->data, MIN(label->len, LABEL_SHOWN_MAX));
    km_sanitize_text(name);

    if (key && km_store_token(store, key->token, &token))
        km_health_report(findings, KM_HEALTH_KEY_CERTIFICATES,
                         "a certificate of key '%s' in token '%s' %s on %s (%zu due for renewal)",
                         name, token.label, expiry.near_end_s < now_s ? "expired" : "expires",
                         km_utc_format_date((uint64_t)expiry.near_end_s * 1000, date),
                         expiry.n_near);
}

/* --- backups, erasures and the policy --- */

struct revocations {
    uint64_t since_ms;
    bool is_found;
};

static bool is_later(const Kml__IdentityRevocation *revocation, uint64_t since_ms)
{
    return revocation && revocation->time_ms > since_ms;
}

static bool find_revoked_identity(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct revocations *search = arg;
    const Kml__Identity *record = value;

    (void)key;
    search->is_found |= is_later(record->revocation, search->since_ms);
    for (size_t i = 0; i < record->n_keys; i++)
        search->is_found |= is_later(record->keys[i]->revocation, search->since_ms);
    return !search->is_found;
}

static bool find_compromised_key(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct revocations *search = arg;
    const Kml__KeyStatus *status = value;

    (void)key;
    search->is_found |=
        status->state == KML__KEY_STATUS__STATE__COMPROMISED && status->since_ms > search->since_ms;
    return !search->is_found;
}

/* Retiring a version is routine, so of the keys only the compromised ones count. */
static bool has_revocation_since(struct km_store *store, uint64_t since_ms)
{
    struct revocations search = {.since_ms = since_ms};

    km_store_table_each(store, KM_TABLE_IDENTITIES, find_revoked_identity, &search);
    km_store_table_each(store, KM_TABLE_STATE_ENTRIES, find_compromised_key, &search);
    return search.is_found;
}

static void check_backups(struct km_store *store, uint64_t now_ms,
                          const struct km_findings *findings)
{
    const struct km_backup_status status = km_store_backup_status(store);

    if (status.reported_index > status.keyed_index)
        km_health_report(
            findings, KM_HEALTH_BACKUP,
            "the newest backup does not count, because only the servers are known to have "
            "its master key");
    else if (status.keyed_index > 0 && status.keyed_index < status.switch_index)
        km_health_report(findings, KM_HEALTH_BACKUP, "the last backup needs an earlier master key");
    else if (status.keyed_index > 0 && status.key_index == 0)
        km_health_report(
            findings, KM_HEALTH_BACKUP,
            "no backup for the present custodians includes the master key, so a restore "
            "may depend on former custodians");
    else if (status.index > 0 && has_revocation_since(store, status.time_ms))
        km_health_report(findings, KM_HEALTH_BACKUP,
                         "the last backup lacks the revocation of an identity or a key");

    if (status.set_without_spare != 0)
        km_health_report_with(findings, KM_HEALTH_SPARE_HSM, KM_SPARE_REMEDY,
                              "the newest backup does not count yet, because no spare HSM is known "
                              "to have key set %u",
                              status.set_without_spare);

    if (status.hsm_only_index != 0 && status.hsm_only_index <= status.index)
        km_health_report(findings, KM_HEALTH_VENDOR_BACKUP,
                         "the last backup (index %" PRIu64 ") does not count for the new keys that "
                         "only HSMs hold",
                         status.index);

    km_health_check_backup_age(findings, status.time_ms, status.n_keys_missing, now_ms);
}

struct erasures {
    size_t n_scheduled;
    size_t n_on_hold;
};

static bool count_erasure(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct erasures *erasures = arg;
    const Kml__Destruction *destruction = value;

    (void)key;
    if (destruction->is_on_hold)
        erasures->n_on_hold++;
    else
        erasures->n_scheduled++;
    return true;
}

static void check_erasures(struct km_store *store, const struct km_findings *findings)
{
    struct erasures erasures = {0};

    km_store_table_each(store, KM_TABLE_DESTRUCTIONS, count_erasure, &erasures);
    if (erasures.n_scheduled > 0)
        km_health_report(findings, KM_HEALTH_ERASURE, "objects that wait for erasure: %zu",
                         erasures.n_scheduled);
    if (erasures.n_on_hold > 0)
        km_health_report(
            findings, KM_HEALTH_ERASURE_ON_HOLD,
            "disabled objects whose erasure is on hold since a restore or recovery: %zu",
            erasures.n_on_hold);
}

static void check_policy(struct km_store *store, const struct km_policy *policy, uint64_t now_ms,
                         const struct km_findings *findings)
{
    if (!km_policy_allows_unattended_backups(policy, now_ms))
        km_health_report(findings, KM_HEALTH_POLICY, "the policy stops the backup timer");
    else if (km_policy_find_approval_without_spare(policy, km_service_is_key_revoked, store))
        km_health_report_with(findings, KM_HEALTH_POLICY,
                              "pin another now: an officer adds one to `approvers`, replaces any "
                              "revoked ones, and applies the policy",
                              "the policy has no spare approver, so one lost key locks it");
}

void km_service_set_keys_near_retirement(struct km_service *service, uint64_t n)
{
    service->n_keys_near_retirement = n;
}

void km_service_note_scrape(struct km_service *service)
{
    service->scraped_until_ms = km_now_ms() + SCRAPE_VALID_MS;
}

bool km_service_is_scraped(const struct km_service *service)
{
    return km_now_ms() < service->scraped_until_ms;
}

static void check_retirement(struct km_service *service, const struct km_findings *findings)
{
    uint64_t n = service->n_keys_near_retirement;

    if (n > 0)
        km_health_report(findings, KM_HEALTH_RETIREMENT,
                         "keys whose algorithm retires within %" PRIu64 " days, at the leader's "
                         "latest check: %" PRIu64,
                         km_health_rules[KM_HEALTH_RETIREMENT].limit, n);
}

static void check_issuers(struct km_service *service, const struct km_policy *policy,
                          const struct km_findings *findings)
{
    struct km_error unknown = {0};
    struct km_error unfetched = {0};

    km_issuer_keys_check_unknown(service->issuer_keys, policy, &unknown);
    report_if_set(findings, KM_HEALTH_ISSUER_KEY, &unknown);
    km_issuer_keys_check_fetches(service->issuer_keys, policy, service->conf.server_name,
                                 &unfetched);
    report_if_set(findings, KM_HEALTH_ISSUER_FETCH, &unfetched);
}

/* --- PINs and alerts --- */

static void count_lockout(void *arg, const char *identity, uint64_t user_type, uint32_t failed)
{
    (void)identity, (void)user_type;
    *(uint64_t *)arg += failed >= KM_PIN_TRIES;
}

uint64_t km_service_count_pin_lockouts(struct km_service *service)
{
    uint64_t n = 0;

    km_store_each_pin_failures(service->store, NULL /* all tokens */, count_lockout, &n);
    return n;
}

static void check_lockouts_and_alerts(struct km_service *service,
                                      const struct km_findings *findings)
{
    const struct km_alert_totals alerts = km_store_alert_totals(service->store);
    uint64_t n = km_service_count_pin_lockouts(service);

    km_health_check_alerts(findings, alerts.open, alerts.blocked);
    if (n > 0)
        km_health_report(findings, KM_HEALTH_PIN_LOCKED,
                         "%" PRIu64 " %s locked after wrong attempts", n,
                         n == 1 ? "PIN is" : "PINs are");
}

/* --- restarting --- */

/* The problem concerns the whole process, and not one service. */
static struct km_error restart_problem;
static pthread_mutex_t restart_lock = PTHREAD_MUTEX_INITIALIZER;

void km_service_set_restart_problem(struct km_service *service, const char *reason)
{
    struct km_error problem = {0};

    if (reason[0] != '\0')
        km_error_set(&problem, "server %s would not work after a restart: %s",
                     service->conf.server_name, reason);
    km_error_sanitize(&problem);

    pthread_mutex_lock(&restart_lock);
    bool has_changed = strcmp(KM_ERROR_TEXT(&problem), KM_ERROR_TEXT(&restart_problem)) != 0;
    restart_problem = problem;
    pthread_mutex_unlock(&restart_lock);

    if (has_changed && reason[0] != '\0')
        km_log(KM_LOG_ERROR, "%s", KM_ERROR_TEXT(&problem));
    else if (has_changed)
        km_log(KM_LOG_WARN, "this server can be restarted again");
}

static void check_restart(const struct km_findings *findings)
{
    pthread_mutex_lock(&restart_lock);
    const struct km_error problem = restart_problem;
    pthread_mutex_unlock(&restart_lock);

    report_if_set(findings, KM_HEALTH_RESTART, &problem);
}

/* --- this server --- */

static const char *own_name(const struct km_service *service)
{
    return service->conf.server_name ? service->conf.server_name : "(unnamed)";
}

static void check_serving(struct km_service *service, const struct km_findings *findings)
{
    struct km_error problem = {0};
    struct km_error key_problem = {0};
    struct km_error slowness = {0};

    if (!km_service_is_healthy(service, &problem))
        km_health_report_not_serving(findings, own_name(service), KM_ERROR_TEXT(&problem));
    if (km_replica_has_lease(service->replica) &&
        km_master_keys_is_only_in_memory(service->master_keys, &key_problem))
        km_health_report(findings, KM_HEALTH_MASTER_KEY, "server %s: %s", own_name(service),
                         key_problem.cause);

    km_slowness_explain(service, &slowness);
    report_if_set(findings, KM_HEALTH_SLOW, &slowness);
}

static void check_hsm(struct km_service *service, const struct km_findings *findings)
{
    struct km_backend *hsm = km_router_hsm(service->backend);
    struct km_hsm_status status;

    if (!hsm)
        return;

    pthread_mutex_lock(&service->lock);
    const struct km_keyset_report report = service->keyset_report;
    pthread_mutex_unlock(&service->lock);

    km_hsm_status(hsm, &status);
    km_health_check_hsm(findings, own_name(service), km_hsm_state_name(status.state),
                        status.state == KM_HSM_UP ? report.warning
                                                  : KM_ERROR_TEXT(&status.problem));
}

static void check_storage(struct km_service *service, const struct km_findings *findings)
{
    struct km_audit_status audit;

    km_audit_status(service->audit, &audit);
    if (audit.disk_bytes > 0)
        km_health_check_disk(findings, own_name(service), audit.free_bytes, audit.disk_bytes);

    for (size_t i = 0; i < audit.n_warnings; i++) {
        const struct km_error *warning = &audit.warnings[i];

        km_health_report_with(findings, KM_HEALTH_AUDIT, km_error_remedy(warning), "server %s: %s",
                              own_name(service), warning->cause);
    }
}

static void check_members(struct km_service *service, const struct km_findings *findings)
{
    struct km_members members;

    km_replica_status(service->replica, &members.status, members.list, KM_REPLICA_MEMBERS_MAX);
    for (size_t i = 0; i < members.status.n_members; i++) {
        const struct km_member *member = &members.list[i];

        if (member->is_up && member->role != RAFT_SPARE)
            km_health_check_lag(findings, member->name, member->applied,
                                members.status.commit_index);
    }

    if (km_replica_hears_other_history(service->replica))
        km_health_report(
            findings, KM_HEALTH_HISTORY,
            "servers of another history connect to server %s, so there may be two clusters",
            own_name(service));
}

/* --- all rules --- */

/* `arg` is the struct km_findings that gets the findings which need no lease. */
static void add_without_lease(void *arg, const struct km_finding *finding)
{
    const struct km_findings *findings = arg;

    if (!km_health_rules[finding->id].needs_lease)
        findings->add(findings->arg, finding);
}

static void apply_rules(struct km_service *service, const struct km_findings *findings)
{
    uint64_t now_ms = km_replica_time_ms(service->replica);
    long long now_s = (long long)(now_ms / 1000);
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);
    const struct km_policy *policy = policies ? policies->enforced : NULL;

    check_serving(service, findings);
    km_health_check_clock(findings, "server", own_name(service), (int64_t)(km_utc_ms() - now_ms));
    check_hsm(service, findings);
    check_storage(service, findings);
    check_members(service, findings);
    check_restart(findings);

    check_own_certificates(service, now_s, findings);
    check_identities(service, policy, now_s, findings);
    check_connections(service, findings);
    check_key_certificates(service, now_s, findings);
    check_backups(service->store, now_ms, findings);
    check_erasures(service->store, findings);
    check_lockouts_and_alerts(service, findings);
    check_retirement(service, findings);
    if (policies && policies->is_starter)
        km_health_report(findings, KM_HEALTH_STARTER_POLICY,
                         "the starter policy is in force, so no change needs approval");
    if (policy) {
        check_policy(service->store, policy, now_ms, findings);
        check_issuers(service, policy, findings);
    }
}

void km_service_find(struct km_service *service, const struct km_findings *findings)
{
    const struct km_findings without_lease = {add_without_lease, (void *)findings};

    apply_rules(service, km_replica_has_lease(service->replica) ? findings : &without_lease);
}
