/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of `keymoot doctor` that compare the servers' answers with this machine: its network,
 * clock, release and configuration. A check also says that all is well if it has no finding. Main
 * thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "cli/setup/setup.h"
#include "common/crypto/invitation.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/quote.h"
#include "common/wire/hsm_count.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <unistd.h>

/* The part of its time that a thread has for handshakes while the server also accepts connections
 * and serves requests (docs/reference/sizing.md). */
#define HANDSHAKE_SHARE 0.5

#define START_REMEDY \
    "on server %s, run `keymoot doctor`; if it is well, allow TCP to %s in the firewalls"

#define JOIN_REMEDY "repeat `keymoot cluster join` on this machine, where it has not finished"

static bool is_joining(const struct doctor *doctor)
{
    const char *data_dir = doctor->views[DOCTOR_SERVER].data_dir;
    char path[PATH_MAX];

    if (access(doctor_path(doctor, SETUP_PENDING_CLAIM, path), F_OK) == 0)
        return true;

    snprintf(path, sizeof(path), "%s/" KM_PENDING_JOIN, data_dir ? data_dir : "");
    return data_dir && access(path, F_OK) == 0;
}

/* --- reachability --- */

static void report_unreachable(struct doctor *doctor, const struct doctor_view *view,
                               const struct doctor_probe *probe)
{
    const struct km_client_server *server = &probe->server;

    doctor_add(doctor, DOCTOR_ERROR, "server %s at %s: %s", server->name, server->address,
               KM_ERROR_TEXT(&probe->error));

    if (probe->err == KM_ERR_TLS || probe->err == KM_ERR_IDENTITY)
        doctor_remedy(doctor,
                      "check the name and address in %s, and compare `keymoot pki show %s` and the "
                      "clock with the server's",
                      view->path, view->conf.ca);
    else if (probe->err == KM_ERR_DENIED && is_joining(doctor))
        doctor_remedy(doctor, JOIN_REMEDY);
    else if (probe->err == KM_ERR_DENIED)
        doctor_remedy(doctor,
                      "ask an officer whether `keymoot identity list` shows %s as revoked or "
                      "suspended, or `keymoot alerts list` as blocked",
                      km_tls_self(view->tls)->who);
    else
        doctor_remedy(doctor, START_REMEDY, server->name, server->address);
}

void doctor_check_client_ports(struct doctor *doctor)
{
    DOCTOR_EACH_VIEW (view, doctor) {
        size_t n_answered = 0;
        size_t n_members = 0;

        DOCTOR_EACH_PROBE (probe, view) {
            if (doctor_is_former_member(view, probe))
                continue;

            n_members++;
            n_answered += probe->list != NULL;
            if (!probe->list)
                report_unreachable(doctor, view, probe);
        }

        if (view->tls && n_answered == n_members)
            doctor_add(doctor, DOCTOR_OK, "%zu of %zu servers accept %s", n_answered, n_members,
                       km_tls_self(view->tls)->who);
        else if (!view->tls && view->path[0] != '\0')
            doctor_add(doctor, DOCTOR_SKIPPED, "%s gives this user no usable certificate",
                       view->path);
    }
}

void doctor_check_peer_ports(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_SERVER];

    DOCTOR_EACH_PROBE (probe, view) {
        if (probe->peer_error.cause[0] == '\0' || doctor_is_former_member(view, probe))
            continue;

        doctor_add(doctor, DOCTOR_ERROR, "server %s at %s: %s", probe->server.name,
                   probe->peer_address, KM_ERROR_TEXT(&probe->peer_error));
        doctor_remedy(doctor, START_REMEDY, probe->server.name, probe->peer_address);
    }

    if (doctor->worst == DOCTOR_OK && view->n_probes > 0)
        doctor_add(doctor, DOCTOR_OK, "this machine reaches the peer port of every server");
    if (!doctor_require_status(doctor, "the links between all servers"))
        return;

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK, "the servers that answer are in contact with each other");
}

/* --- health --- */

static void check_membership(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_SERVER];

    if (!view->members || doctor_find_member(view, view->name))
        return;

    doctor_add(doctor, DOCTOR_ERROR, "this server, %s, is not a member of the cluster", view->name);
    if (is_joining(doctor))
        doctor_remedy(doctor, JOIN_REMEDY);
    else
        doctor_remedy(doctor, "add it with `keymoot cluster add`; if it was removed, stop it");
}

void doctor_check_health(struct doctor *doctor)
{
    if (!doctor_require_answer(doctor, "whether the servers serve keys"))
        return;

    check_membership(doctor);
    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK, "every server that answers is serving");
}

static void report_expiries(struct doctor *doctor, const struct doctor_view *view)
{
    for (size_t i = 0; i < json_array_size(view->expiries); i++) {
        doctor_add(doctor, DOCTOR_WARNING, "%s",
                   json_string_value(json_array_get(view->expiries, i)));
        doctor_remedy(doctor, "find its key with `keymoot certificate list`, and renew it with "
                              "`keymoot key csr` and `keymoot certificate import`");
    }

    if (view->lacks_expiries)
        doctor_add(doctor, DOCTOR_SKIPPED, "certificates in tokens: the search was not finished");
}

void doctor_check_warnings(struct doctor *doctor)
{
    report_expiries(doctor, &doctor->views[DOCTOR_APPLICATION]);
    if (!doctor_require_status(doctor, "other identities, erasures and the policy"))
        return;

    if (!doctor->report.status->lease_valid)
        doctor_add(doctor, DOCTOR_SKIPPED,
                   "warnings may be missing or out of date: no server that answers has a lease");
    else if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK, "the servers report no other findings");
}

/* --- PINs --- */

static void report_lockout(struct doctor *doctor, enum doctor_status status, const char *label,
                           const char *who)
{
    doctor_add(doctor, status, "a PIN of token '%s' is locked for %s", label, who);

    /* A client may have chosen the label, and the command will be pasted into a shell. */
    doctor_remedy(doctor,
                  "find the source of the wrong PINs in the audit log; an officer then runs "
                  "`keymoot token unlock %s --identity %s`",
                  KM_SHELL_WORD(label), who);
}

static void check_lockouts(struct doctor *doctor, const Kmw__TokenInfo *token, const char *self)
{
    if (token->flags & (CKF_USER_PIN_LOCKED | CKF_SO_PIN_LOCKED))
        report_lockout(doctor, DOCTOR_ERROR, token->label, self);

    for (size_t i = 0; i < token->n_pin_failures; i++)
        if (token->pin_failures[i]->is_locked)
            report_lockout(doctor, DOCTOR_WARNING, token->label, token->pin_failures[i]->identity);
}

void doctor_check_pins(struct doctor *doctor)
{
    bool has_answer = false;

    DOCTOR_EACH_VIEW (view, doctor) {
        const Kmw__TokenListReply *list = NULL;

        DOCTOR_EACH_PROBE (probe, view)
            if (probe->tokens_reply)
                list = probe->tokens_reply->token_list;

        has_answer |= list != NULL;
        for (size_t i = 0; list && i < list->n_tokens; i++)
            check_lockouts(doctor, list->tokens[i], km_tls_self(view->tls)->who);
    }

    /* The cluster's status has a finding for locked PINs, though without their names. */
    if (!has_answer && !doctor->report.status)
        doctor_add(doctor, DOCTOR_SKIPPED,
                   "locked PINs: needs a reply to an application or an administrator");
    else if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK, "found no locked PIN");
}

/* --- clocks --- */

/* Returns the servers' median offset, which is the one with the least distance to all others. */
static int64_t cluster_ahead_ms(const struct doctor_view *view)
{
    double best_distance = -1;
    int64_t best_ms = 0;

    DOCTOR_EACH_PROBE (probe, view) {
        /* The distance to this machine's clock has half weight, so that it only breaks a tie. */
        double distance = (double)llabs(probe->clock_ahead_ms) / 2;

        DOCTOR_EACH_PROBE (other, view)
            if (other->list)
                distance += (double)llabs(other->clock_ahead_ms - probe->clock_ahead_ms);

        if (probe->list && (best_distance < 0 || distance < best_distance)) {
            best_distance = distance;
            best_ms = probe->clock_ahead_ms;
        }
    }

    return best_ms;
}

void doctor_check_clocks(struct doctor *doctor)
{
    /* A server tells only an administrator about its clock, and an earlier release tells nobody. */
    const bool have_servers_reported = doctor->worst != DOCTOR_OK;

    if (!doctor_require_answer(doctor, "the comparison of clocks"))
        return;

    int64_t cluster_ms = cluster_ahead_ms(doctor->best);
    json_auto_t *findings = json_array();
    const struct km_findings list = cluster_findings_in(findings);

    km_health_check_clock(&list, "this", "machine", -cluster_ms);
    DOCTOR_EACH_PROBE (probe, doctor->best)
        if (probe->list && !have_servers_reported)
            km_health_check_clock(&list, "server", probe->server.name,
                                  probe->clock_ahead_ms - cluster_ms);
    doctor_add_findings(doctor, findings);

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "no clock that was compared is %" PRIu64 " s from the cluster's",
                   km_health_rules[KM_HEALTH_CLOCK_SKEW].limit / 1000);
}

/* --- round trips --- */

static void check_client_round_trips(struct doctor *doctor, const struct doctor_view *view)
{
    const struct doctor_probe *slowest = NULL;

    DOCTOR_EACH_PROBE (probe, view)
        if (probe->list && (!slowest || probe->reply_ms > slowest->reply_ms))
            slowest = probe;
    if (!slowest)
        return;

    unsigned allowed_ms = MIN(view->conf.connect_timeout_ms, view->conf.timeout_ms);
    doctor_add(doctor, slowest->reply_ms > allowed_ms ? DOCTOR_WARNING : DOCTOR_OK,
               "connecting takes up to %u ms (server %s), and applications wait %u ms",
               slowest->reply_ms, slowest->server.name, allowed_ms);
    if (slowest->reply_ms > allowed_ms)
        doctor_remedy(doctor, "set connect_timeout_ms and timeout_ms to at least %u in %s",
                      2 * slowest->reply_ms, view->path);
}

void doctor_check_round_trips(struct doctor *doctor)
{
    bool has_no_finding = doctor->worst == DOCTOR_OK;

    check_client_round_trips(doctor, &doctor->views[DOCTOR_APPLICATION]);
    if (!doctor_require_status(doctor, "the cluster's timers"))
        return;

    const Kmw__ClusterSettings *settings = doctor->report.status->settings;
    unsigned longest_ms = cluster_longest_round_trip_ms(&doctor->report);

    if (!settings)
        doctor_add(doctor, DOCTOR_SKIPPED,
                   "the cluster's timers are unknown until it has a leader");
    else if (has_no_finding)
        doctor_add(doctor, DOCTOR_OK, "under %u ms between servers; the election timeout is %u ms",
                   longest_ms + 1, settings->election_ms);
}

/* --- versions --- */

void doctor_check_versions(struct doctor *doctor)
{
    if (!doctor_require_answer(doctor, "the servers' releases"))
        return;

    DOCTOR_EACH_PROBE (probe, doctor->best) {
        if (!probe->list || strcmp(probe->list->release, PACKAGE_VERSION) == 0)
            continue;

        doctor_add(doctor, DOCTOR_WARNING,
                   "server %s runs release %.40s, and this machine has " PACKAGE_VERSION,
                   probe->server.name, probe->list->release);
        doctor_remedy(doctor, "upgrade the older one, and restart upgraded servers one at a time "
                              "with `systemctl restart keymootd` (docs/guides/upgrade.md)");
    }

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "this machine and the servers that answer have release " PACKAGE_VERSION);
}

/* --- HSMs --- */

static bool is_hsm_for_master_key(const struct doctor_view *view)
{
    return view->hsm_mode && strcmp(view->hsm_mode, KM_HSM_MASTER_KEY_MODE) == 0;
}

/* A server reads [hsm] only when it starts. */
static void check_hsm_is_in_use(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_SERVER];

    DOCTOR_EACH_PROBE (probe, view) {
        if (view->hsm_pin && !is_hsm_for_master_key(view) && probe->list && !probe->list->hsm &&
            strcmp(probe->server.name, view->name) == 0) {
            doctor_add(doctor, DOCTOR_ERROR, "server %s runs without the HSM in %s", view->name,
                       view->path);
            doctor_remedy(doctor, "systemctl restart keymootd");
        }
    }
}

/* Such a server cannot use the keys that are in the others' HSMs. */
static void check_servers_without_hsm(struct doctor *doctor, const struct doctor_view *view)
{
    DOCTOR_EACH_PROBE (probe, view) {
        const Kmw__ClusterStatusReply *status = doctor_status_of(probe);

        if (!status || status->hsm || doctor_is_former_member(view, probe))
            continue;

        doctor_add(doctor, DOCTOR_WARNING, "server %s has no HSM for keys, unlike other servers",
                   probe->server.name);
        doctor_remedy(doctor, "give it one (docs/guides/use-hsms.md), or remove it");
    }
}

static void describe_hsms(struct doctor *doctor, const struct cluster_hsms *working)
{
    if (doctor->worst != DOCTOR_OK)
        return;

    if (working->replicates)
        doctor_add(doctor, DOCTOR_OK, "working partitions: %u; " KM_UNSEEN_COPIES, working->hsms.n);
    else
        doctor_add(doctor, DOCTOR_OK, "working HSMs: %u%s; min_hsms is %u", working->hsms.n,
                   cluster_hsms_remark(working), working->min_hsms);
}

static void report_keys_without_hsm(struct doctor *doctor, uint64_t n_keys)
{
    doctor_add(doctor, DOCTOR_ERROR,
               "master-key mode cannot use the cluster's keys in HSMs, of which there are %" PRIu64,
               n_keys);
    doctor_remedy(doctor, "put the previous `mode` back into [hsm], and restart the servers");
}

void doctor_check_hsms(struct doctor *doctor)
{
    const struct doctor_view *view = doctor_hsm_view(doctor);
    const struct cluster_hsms working = doctor_working_hsms(doctor);
    unsigned n_answered = 0;
    uint64_t n_hsm_keys = 0;
    bool encrypts_master_key = is_hsm_for_master_key(&doctor->views[DOCTOR_SERVER]);

    check_hsm_is_in_use(doctor);
    if (working.n_servers > 0)
        check_servers_without_hsm(doctor, view);

    DOCTOR_EACH_PROBE (probe, view) {
        if (!probe->list || doctor_is_former_member(view, probe))
            continue;

        const Kmw__ClusterStatusReply *status = doctor_status_of(probe);
        n_answered++;
        n_hsm_keys = MAX(n_hsm_keys, probe->n_hsm_keys);
        encrypts_master_key |= status && status->is_hsm_for_master_key;
    }

    if (n_answered == 0)
        doctor_require_status(doctor, "the servers' HSMs");
    else if (working.n_servers > 0)
        describe_hsms(doctor, &working);
    else if (n_hsm_keys > 0)
        report_keys_without_hsm(doctor, n_hsm_keys);
    else if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   encrypts_master_key ? "HSMs are used only for the master key"
                                       : "no server that answers has an HSM");
}

/* --- backups and zones --- */

void doctor_check_backup(struct doctor *doctor)
{
    doctor_require_status(doctor, "the age of the last backup");
    doctor_check_backup_timer(doctor);
}

/* Returns the first sample of a metric, or 0. */
static double metric(const struct doctor_probe *probe, const char *name)
{
    const Kmw__MetricsReply *metrics = probe->metrics_reply->metrics;

    for (size_t i = 0; i < metrics->n_families; i++)
        if (strcmp(metrics->families[i]->name, name) == 0 && metrics->families[i]->n_samples > 0)
            return metrics->families[i]->samples[0]->value;
    return 0;
}

/* Returns the member that has sent the status `reply`, or NULL. The report borrows the probes'
 * replies, so the pointer identifies the member. */
static const Kmw__Server *find_sender(const struct cluster_report *report, const Kmw__Reply *reply)
{
    for (size_t i = 0; i < report->status->n_servers; i++)
        if (report->replies[i] == reply)
            return report->status->servers[i];
    return NULL;
}

/* Assumes the worst case: each used connection to the zone needs a new handshake elsewhere. */
static void check_takeover(struct doctor *doctor, const char *zone, unsigned timeout_ms)
{
    double connections = 0;
    double free_places = 0;
    double per_second = 0;

    DOCTOR_EACH_PROBE (probe, doctor->reporter) {
        const Kmw__Server *member = find_sender(&doctor->report, probe->status_reply);
        if (!probe->metrics_reply || !member)
            continue;

        double open = metric(probe, "keymoot_client_connections");
        double seconds = metric(probe, "keymoot_client_handshake_seconds_total");

        if (strcmp(member->zone, zone) == 0) {
            connections += metric(probe, "keymoot_client_connections_used");
        } else if (seconds > 0) {
            free_places += MAX(metric(probe, "keymoot_client_connections_max") - open, 0);
            per_second += HANDSHAKE_SHARE * metric(probe, "keymoot_client_handshake_threads") *
                          metric(probe, "keymoot_client_handshakes_total") / seconds;
        }
    }

    /* Without another zone, the check of the quorum has warned. */
    if (per_second == 0)
        return;

    /* One application gets only half of the free places. */
    if (connections > free_places / 2) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "zone %s has %.0f client connections, and the other zones have room for %.0f "
                   "more of one application",
                   zone, connections, free_places / 2);
        doctor_remedy(doctor, "raise connections_max and the open file limit on the other servers");
    } else if (connections / per_second > timeout_ms / 1000.0) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "the other zones could need %.1f s to take over the %.0f client connections of "
                   "zone %s, and calls time out after %.1f s",
                   connections / per_second, connections, zone, timeout_ms / 1000.0);
        doctor_remedy(doctor, "add cores or standbys in the other zones, or raise timeout_ms in "
                              "client.conf (docs/reference/sizing.md)");
    }
}

void doctor_check_zones(struct doctor *doctor)
{
    const struct km_client_conf *application = &doctor->views[DOCTOR_APPLICATION].conf;
    unsigned timeout_ms = application->certificate ? application->timeout_ms : KM_CLIENT_TIMEOUT_MS;
    const Kmw__ClusterStatusReply *status = doctor->report.status;

    doctor_require_status(doctor, "the loss of a zone");
    for (size_t i = 0; status && i < status->n_servers; i++)
        if (cluster_is_first_in_zone(status, i))
            check_takeover(doctor, status->servers[i]->zone, timeout_ms);
}
