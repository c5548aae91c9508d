/* SPDX-License-Identifier: Apache-2.0
 *
 * The health rules that need the status of the whole cluster: its quorum, what would still work
 * after the loss of any one zone, and its backup. `doctor` and the console show the results. What a
 * server can judge alone is in server/service/state/warnings.c. Any thread.
 */
#include "cli/cluster/status.h"

#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/wire/hsm_count.h"

#include <inttypes.h>
#include <string.h>
#include <sys/param.h>

/* A test compares these limits with those in contrib/prometheus/keymoot.rules.yml. */
#define HOUR_S 3600
#define BACKUP_AGE_MAX_S (7 * 24 * HOUR_S)
#define BACKUP_AGE_WITH_NEW_KEYS_MAX_S (36 * HOUR_S) /* a daily backup was missed */

/* Takes `message`. `remedy` may be NULL. */
static void add(json_t *results, const char *check, const char *status, json_t *message,
                const char *remedy)
{
    json_t *result = json_pack("{s:s, s:s, s:o, s:s?}", "check", check, "status", status, "message",
                               message, "remedy", remedy);

    km_check_allocation(json_array_append_new(results, result) == 0);
}

/* What works outside one zone. */
struct survivors {
    size_t n_voters; /* of the whole cluster, up or not */
    size_t n_voters_up;
    struct km_hsm_count hsms;
    unsigned min_hsms; /* the highest of the whole cluster; 0 without HSMs */
};

/* `zone` may be NULL, for the cluster as it is. */
static struct survivors count_survivors(const struct cluster_report *report, const char *zone)
{
    struct survivors survivors = {0};

    for (size_t i = 0; i < report->status->n_servers; i++) {
        const Kmw__Server *server = report->status->servers[i];
        const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);
        const Kmw__HsmStatus *hsm = own ? own->hsm : NULL;
        bool is_voter = strcmp(server->role, "voter") == 0;
        bool survives = server->is_up && (!zone || strcmp(server->zone, zone) != 0);

        survivors.n_voters += is_voter;
        survivors.n_voters_up += is_voter && survives;
        if (survives && cluster_is_hsm_working(hsm))
            km_hsm_count_add_server(&survivors.hsms, server->name, hsm);

        /* A server without a working HSM creates no key, so its own setting has no effect. */
        if (hsm)
            survivors.min_hsms =
                MAX(survivors.min_hsms, cluster_is_hsm_working(hsm) ? km_hsms_needed(hsm) : 1);
    }

    return survivors;
}

static size_t quorum_of(const struct survivors *survivors)
{
    return survivors->n_voters / 2 + 1;
}

static void check_zone(json_t *results, const struct cluster_report *report, const char *zone,
                       bool are_voters_down)
{
    struct survivors left = count_survivors(report, zone);

    if (left.n_voters_up < quorum_of(&left)) {
        add(results, "zones", "warning",
            json_sprintf("without zone %s there is no quorum: %zu of %zu voters would be up", zone,
                         left.n_voters_up, left.n_voters),
            are_voters_down ? "start the voters that are down; replace a lost one with "
                              "`keymoot cluster remove`, `invite` and `join`"
                            : "spread the voters evenly over three or more zones, with "
                              "`keymoot cluster invite`, `promote` and `demote`");
    }

    if (left.min_hsms > 0 && left.hsms.n == 0) {
        add(results, "zones", "warning",
            json_sprintf("without zone %s no HSM works, so keys in HSMs could not be used", zone),
            "repair an HSM in another zone, or add one with `keymoot hsm join`");
    } else if (left.hsms.n < left.min_hsms) {
        add(results, "zones", "warning",
            json_sprintf("without zone %s no key could be created in an HSM: min_hsms is %u, and "
                         "remaining HSMs: %u",
                         zone, left.min_hsms, left.hsms.n),
            "repair or add an HSM in another zone, or " CLUSTER_MIN_HSMS_ADVICE);
    }
}

bool cluster_is_first_in_zone(const Kmw__ClusterStatusReply *status, size_t i)
{
    for (size_t earlier = 0; earlier < i; earlier++)
        if (strcmp(status->servers[earlier]->zone, status->servers[i]->zone) == 0)
            return false;
    return true;
}

static void check_zones(json_t *results, const struct cluster_report *report)
{
    const Kmw__ClusterStatusReply *status = report->status;
    const size_t n_before = json_array_size(results);
    struct survivors now = count_survivors(report, NULL);

    if (now.n_voters == 0) {
        add(results, "zones", "error",
            json_string("the voters are unknown, because no server that answers has a lease"),
            "wait if the servers have just started; otherwise start those that are down");
        return;
    }

    if (now.n_voters_up < quorum_of(&now)) {
        add(results, "zones", "error",
            json_sprintf("the quorum is lost: %zu of %zu voters are up", now.n_voters_up,
                         now.n_voters),
            "start the voters that are down; if they are lost for good, see "
            "`keymoot recover` in docs/guides/restore.md");
        return;
    }

    for (size_t i = 0; i < status->n_servers; i++)
        if (cluster_is_first_in_zone(status, i))
            check_zone(results, report, status->servers[i]->zone, now.n_voters_up < now.n_voters);

    if (json_array_size(results) == n_before)
        add(results, "zones", "ok",
            json_sprintf("the cluster keeps its quorum%s without any one zone",
                         now.min_hsms > 0 ? " and enough HSMs" : ""),
            NULL);
}

bool cluster_is_backup_topic(const char *topic)
{
    return strcmp(topic, "backup") == 0 || strcmp(topic, "spare-hsm") == 0 ||
           strcmp(topic, "vendor-backup") == 0;
}

static void check_backup(json_t *results, const Kmw__ClusterStatusReply *status,
                         const char *operator_config)
{
    const size_t n_before = json_array_size(results);
    uint64_t n_keys = status->keys_since_backup;
    uint64_t age_s = cluster_backup_age_s(status);
    uint64_t age_max_s = n_keys > 0 ? BACKUP_AGE_WITH_NEW_KEYS_MAX_S : BACKUP_AGE_MAX_S;
    struct km_error remedy = {0};
    bool is_needed;
    json_t *message;

    if (!status->lease_valid) {
        add(results, "backup", "skipped",
            json_string("the last backup is unknown, because no server that answers has a lease"),
            NULL);
        return;
    }

    /* Give the servers' remedy, because another backup of the same kind would not help. */
    for (size_t i = 0; i < status->n_warnings; i++) {
        const Kmw__Warning *warning = status->warnings[i];

        if (cluster_is_backup_topic(warning->topic))
            add(results, "backup", "warning", json_string(warning->message), warning->remedy);
    }
    if (json_array_size(results) > n_before)
        return;

    if (status->backup_index == 0) {
        is_needed = n_keys > 0;
        message = json_sprintf("there is no backup yet; keys without a backup: %" PRIu64, n_keys);
    } else {
        is_needed = age_s > age_max_s;
        message = json_sprintf("the last backup is %" PRIu64 " h old; newer keys: %" PRIu64,
                               age_s / HOUR_S, n_keys);
    }

    if (!is_needed) {
        add(results, "backup", "ok", message, NULL);
        return;
    }

    km_error_set(
        &remedy,
        "run `systemctl start keymoot-backup` where the timer is set up "
        "(docs/guides/back-up.md), or on a server `keymoot backup create --out FILE --quorum 2 "
        "--custodians CERTIFICATES --config %s`",
        KM_SHELL_WORD(operator_config));
    km_sanitize_text(remedy.reason);
    add(results, "backup", "warning", message, remedy.reason);
}

json_t *cluster_health(const struct cluster_report *report, const char *operator_config)
{
    json_t *results = json_array();

    check_zones(results, report);
    check_backup(results, report->status, operator_config);
    return results;
}
