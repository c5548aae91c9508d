/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the warnings from the replicated state and the server's certificates. Servers word the same
 * finding alike, so that a command can show it once. Any thread.
 */
#include "server/service/state/findings.h"

#include "common/policy/check.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/object/keyset_list.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/service/state/issuer_keys.h"
#include "server/service/state/policy_cache.h"
#include "server/service/state/state_private.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#define LABEL_SHOWN_MAX 64
#define SURVEY_INLINE_MAX 64 /* certificates and tokens that a request examines itself */

#define IF_UNUSED "; if it is no longer used, an officer runs `keymoot identity revoke`"
#define FIND_WAITING "find them with `keymoot key list --versions` and `keymoot secret list`; "

static const struct km_warning topics[KM_WARNING_TOPICS] = {
    [KM_WARNING_CA] = {"ca", .remedy = "replace the CA as docs/guides/replace-the-ca.md describes"},
    [KM_WARNING_SERVER_CERTIFICATE] = {"server-certificate",
                                       .remedy =
                                           "renew it with `keymoot pki renew` or, through your CA, "
                                           "with `keymoot pki request`, and install it"},
    [KM_WARNING_CLIENTS_EXPIRING] = {"clients-expiring",
                                     .remedy = "run `keymoot doctor` on its machine" IF_UNUSED},
    [KM_WARNING_CLIENTS_EXPIRED] =
        {"clients-expired",
         .remedy = "replace it with `keymoot identity invite` or `keymoot pki renew`" IF_UNUSED},
    [KM_WARNING_CONNECTION_EXPIRING] =
        {"connection-expiring", .remedy = "run `keymoot doctor` on its machine; if the certificate "
                                          "there is renewed, restart the application"},
    [KM_WARNING_KEY_CERTIFICATES] =
        {"key-certificates", .remedy = "see `keymoot certificate show`; the key's owner renews it "
                                       "with `keymoot key csr` and `keymoot certificate import`"},
    [KM_WARNING_ERASURE] = {"erasure",
                            .remedy = FIND_WAITING
                            "to keep one, give --cancel to `key destroy` or `secret destroy`"},
    [KM_WARNING_ERASURE_ON_HOLD] =
        {"erasure-on-hold", .remedy = FIND_WAITING
                            "to keep one, run `key destroy --cancel` or `secret destroy --cancel`; "
                            "to erase it, repeat "
                            "its destruction, with --version unless all versions are on hold"},
    [KM_WARNING_BACKUP] = {"backup", .remedy =
                                         "run `keymoot backup create` as root on a server, as "
                                         "the timer does (docs/guides/back-up.md)"},
    [KM_WARNING_SPARE_HSM] = {"spare-hsm", .remedy = KM_SPARE_REMEDY},
    [KM_WARNING_VENDOR_BACKUP] = {"vendor-backup",
                                  .remedy = "take the HSM vendor's backup now, and then run "
                                            "`keymoot hsm confirm-backup INDEX` with that index"},
    [KM_WARNING_POLICY] = {"policy",
                           .remedy = "an officer replaces any revoked approvers, corrects the file "
                                     "until `keymoot policy check` has no warning, and applies it"},
    [KM_WARNING_ISSUER_KEY] = {"issuer-key",
                               .remedy =
                                   "if its workloads fail, an officer corrects the issuer's "
                                   "keys_url or keys in the policy; anyone can send such a JWT"},
    [KM_WARNING_ISSUER_FETCH] = {"issuer-fetch",
                                 .remedy = "let the server reach the issuer's keys_url, or have an "
                                           "officer correct that or keys_ca in the policy"},
    [KM_WARNING_HISTORY] =
        {"history",
         .remedy = "its log names them; follow \"Two histories\" in docs/reference/backup.md"},
    [KM_WARNING_RESTART] = {"restart",
                            .remedy = "do not restart it; correct that, and run `systemctl reload "
                                      "keymootd` there, which repeats the check"},
    [KM_WARNING_SLOW] = {"slow", .remedy = "check its machine, HSM and network, as "
                                           "\"KeymootServerSlow\" in docs/reference/runbooks.md "
                                           "describes"},
};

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
                                   struct km_warning *ret)
{
    const struct km_validity own = km_service_certificate(service);
    const struct km_validity ca = {service->ca_start_s, service->ca_end_s};
    char date[KM_UTC_TEXT_MAX];

    if (ca.end_s != 0 && km_expiry_is_near(ca, now_s))
        km_error_set(&ret[KM_WARNING_CA].message, "the CA expires on %s, which stops the cluster",
                     km_utc_format_date((uint64_t)ca.end_s * 1000, date));

    /* Renewing does not help a certificate that ends with its CA. */
    if (own.end_s < ca.end_s && km_expiry_is_near(own, now_s))
        km_error_set(&ret[KM_WARNING_SERVER_CERTIFICATE].message,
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

static void describe_identities(const struct identities *group, const char *verb,
                                struct km_error *ret)
{
    char date[KM_UTC_TEXT_MAX];

    if (group->n > 0)
        km_error_set(ret, "the certificate of %s %s on %s", group->who, verb,
                     km_utc_format_date((uint64_t)group->end_s * 1000, date));
    if (group->n > 1)
        km_error_set(ret, "%s; `keymoot identity list` shows %zu more", ret->reason, group->n - 1);
}

static void check_identities(const struct km_service *service, const struct km_policy *policy,
                             long long now_s, struct km_warning *ret)
{
    struct survey survey = {.policy = policy, .now_s = now_s, .ca_end_s = service->ca_end_s};

    km_store_table_each(service->store, KM_TABLE_IDENTITIES, survey_identity, &survey);
    describe_identities(&survey.expiring, "expires", &ret[KM_WARNING_CLIENTS_EXPIRING].message);
    describe_identities(&survey.expired, "expired", &ret[KM_WARNING_CLIENTS_EXPIRED].message);
}

void km_service_note_expiring(void *arg, const struct km_identity *identity)
{
    struct km_service *service = arg;

    pthread_mutex_lock(&service->lock);
    service->expiring = identity ? *identity : (struct km_identity){0};
    pthread_mutex_unlock(&service->lock);
}

/* The table of identities has only the newest certificate, which another process may be using. */
static void check_connections(struct km_service *service, struct km_error *ret)
{
    char address[KM_ADDRESS_TEXT_MAX];
    char date[KM_UTC_TEXT_MAX];

    pthread_mutex_lock(&service->lock);
    const struct km_identity client = service->expiring;
    pthread_mutex_unlock(&service->lock);

    if (client.not_after == 0 || (service->ca_end_s != 0 && client.not_after >= service->ca_end_s))
        return;

    km_address_format(client.address, address);
    km_error_set(ret, "%s is connected from %s with a certificate that expires on %s", client.who,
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
                                   struct km_error *ret)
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
        km_error_set(ret, "a certificate of key '%s' in token '%s' %s on %s (%zu due for renewal)",
                     name, token.label, expiry.near_end_s < now_s ? "expired" : "expires",
                     km_utc_format_date((uint64_t)expiry.near_end_s * 1000, date), expiry.n_near);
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

static void check_backups(struct km_store *store, struct km_warning *ret)
{
    const struct km_backup_status status = km_store_backup_status(store);

    if (status.reported_index > status.keyed_index)
        km_error_set(&ret[KM_WARNING_BACKUP].message,
                     "the newest backup does not count, because only the servers are known to have "
                     "its master key");
    else if (status.keyed_index > 0 && status.keyed_index < status.switch_index)
        km_error_set(&ret[KM_WARNING_BACKUP].message,
                     "the last backup needs an earlier master key");
    else if (status.keyed_index > 0 && status.key_index == 0)
        km_error_set(&ret[KM_WARNING_BACKUP].message,
                     "no backup for the present custodians includes the master key, so a restore "
                     "may depend on former custodians");
    else if (status.index > 0 && has_revocation_since(store, status.time_ms))
        km_error_set(&ret[KM_WARNING_BACKUP].message,
                     "the last backup lacks the revocation of an identity or a key");

    if (status.set_without_spare != 0)
        km_error_set(&ret[KM_WARNING_SPARE_HSM].message,
                     "the newest backup does not count yet, because no spare HSM is known "
                     "to have key set %u",
                     status.set_without_spare);

    if (status.hsm_only_index != 0 && status.hsm_only_index <= status.index)
        km_error_set(&ret[KM_WARNING_VENDOR_BACKUP].message,
                     "the last backup (index %" PRIu64 ") does not count for the new keys that "
                     "only HSMs hold",
                     status.index);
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

static void check_erasures(struct km_store *store, struct km_warning *ret)
{
    struct erasures erasures = {0};

    km_store_table_each(store, KM_TABLE_DESTRUCTIONS, count_erasure, &erasures);
    if (erasures.n_scheduled > 0)
        km_error_set(&ret[KM_WARNING_ERASURE].message, "objects that wait for erasure: %zu",
                     erasures.n_scheduled);
    if (erasures.n_on_hold > 0)
        km_error_set(&ret[KM_WARNING_ERASURE_ON_HOLD].message,
                     "disabled objects whose erasure is on hold since a restore or recovery: %zu",
                     erasures.n_on_hold);
}

static void check_policy(struct km_store *store, const struct km_policy *policy, uint64_t now_ms,
                         struct km_error *ret)
{
    if (!km_policy_allows_unattended_backups(policy, now_ms))
        km_error_set(ret, "the policy stops the backup timer");
    else if (km_policy_find_approval_without_spare(policy, km_service_is_key_revoked, store))
        km_error_set(ret,
                     "the policy has no spare approver, so one lost key locks it; pin another now");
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
    km_sanitize_text(problem.reason);

    pthread_mutex_lock(&restart_lock);
    bool has_changed = strcmp(problem.reason, restart_problem.reason) != 0;
    restart_problem = problem;
    pthread_mutex_unlock(&restart_lock);

    if (has_changed && reason[0] != '\0')
        km_log(KM_LOG_ERROR, "%s", problem.reason);
    else if (has_changed)
        km_log(KM_LOG_WARN, "this server can be restarted again");
}

void km_service_warnings(struct km_service *service, struct km_warning ret[KM_WARNING_TOPICS])
{
    uint64_t now_ms = km_replica_time_ms(service->replica);
    long long now_s = (long long)(now_ms / 1000);
    KM_CLEANUP(km_policies_unrefp)
    const struct km_policies *policies = km_service_policies(service);
    const struct km_policy *policy = policies ? policies->enforced : NULL;

    memcpy(ret, topics, sizeof(topics));
    check_own_certificates(service, now_s, ret);
    check_identities(service, policy, now_s, ret);
    check_connections(service, &ret[KM_WARNING_CONNECTION_EXPIRING].message);
    check_key_certificates(service, now_s, &ret[KM_WARNING_KEY_CERTIFICATES].message);
    check_backups(service->store, ret);
    check_erasures(service->store, ret);
    if (policy) {
        check_policy(service->store, policy, now_ms, &ret[KM_WARNING_POLICY].message);
        km_issuer_keys_check_unknown(service->issuer_keys, policy,
                                     &ret[KM_WARNING_ISSUER_KEY].message);
        km_issuer_keys_check_fetches(service->issuer_keys, policy, service->conf.server_name,
                                     &ret[KM_WARNING_ISSUER_FETCH].message);
    }

    pthread_mutex_lock(&restart_lock);
    ret[KM_WARNING_RESTART].message = restart_problem;
    pthread_mutex_unlock(&restart_lock);

    km_slowness_explain(service, &ret[KM_WARNING_SLOW].message);
    if (km_replica_hears_other_history(service->replica))
        km_error_set(
            &ret[KM_WARNING_HISTORY].message,
            "servers of another history connect to server %s, so there may be two clusters",
            service->conf.server_name);
}
