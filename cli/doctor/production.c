/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor --production`: what a cluster can work without, but a production
 * site should have. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "common/object/keyset_list.h"
#include "common/program/renewal/pem_file.h"

#include <string.h>
#include <unistd.h>

#define POLICY_VOTES_MIN 2

static void check_server(struct doctor *doctor, const struct doctor_probe *probe)
{
    const Kmw__ClusterStatusReply *status = doctor_status_of(probe);
    const char *name = probe->server.name;

    if (!status->hsm && !status->is_hsm_for_master_key) {
        doctor_add(doctor, DOCTOR_WARNING, "server %s has no HSM", name);
        doctor_remedy(doctor, "replace it with one that joins with the --hsm- options "
                              "(docs/guides/replace-a-server.md)");
    }

    if (!status->is_master_key_encrypted) {
        doctor_add(doctor, DOCTOR_WARNING, "server %s reads the master key from a plain file",
                   name);
        doctor_remedy(doctor,
                      "run `keymoot master-key protect` there, which needs an HSM or a TPM");
    }

    if (probe->endpoint_reply && probe->endpoint_reply->metrics->http_address[0] == '\0') {
        doctor_add(doctor, DOCTOR_WARNING, "server %s has no monitoring port", name);
        doctor_remedy(doctor, "follow docs/guides/prometheus.md");
    } else if (probe->endpoint_reply && !probe->endpoint_reply->metrics->is_scraped) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "nothing has read the metrics of server %s for an hour, or since its start",
                   name);
        doctor_remedy(doctor, "follow docs/guides/prometheus.md, or see why Prometheus cannot");
    }
}

static void check_this_machine(struct doctor *doctor)
{
    char path[PATH_MAX];

    /* The check `ca-key` has reported a plain one. */
    if (doctor->views[DOCTOR_SERVER].path[0] != '\0' &&
        pki_key_needs_passphrase(doctor_path(doctor, "admin/pki/ca.key", path))) {
        doctor_add(doctor, DOCTOR_WARNING, "the CA's encrypted key %s is on this server", path);
        doctor_remedy(doctor,
                      "copy %s/admin to offline storage; then unmount pki/ if it is a removable "
                      "disk, or else shred it",
                      doctor->dir);
    }
}

/* True if another check has reported this already. */
static bool has_finding(const struct doctor *doctor, enum km_health_id id)
{
    for (size_t i = 0; i < json_array_size(doctor->findings); i++)
        if (strcmp(km_json_text(json_array_get(doctor->findings, i), "topic"),
                   km_health_rules[id].topic) == 0)
            return true;

    return false;
}

static bool has_backup_timer(const struct doctor *doctor)
{
    char path[PATH_MAX];

    DOCTOR_EACH_PROBE (probe, doctor->reporter)
        if (probe->endpoint_reply && probe->endpoint_reply->metrics->has_backup_conf &&
            !doctor_is_former_member(doctor->reporter, probe))
            return true;

    return access(doctor_path(doctor, "backup.conf", path), F_OK) == 0;
}

static void check_cluster(struct doctor *doctor, const Kmw__ClusterStatusReply *status)
{
    if (status->policy_votes < POLICY_VOTES_MIN && !has_finding(doctor, KM_HEALTH_STARTER_POLICY)) {
        doctor_add(doctor, DOCTOR_WARNING, "changing the policy takes fewer than %d votes",
                   POLICY_VOTES_MIN);
        doctor_remedy(doctor, "follow docs/guides/production-policy.md");
    }

    if (!has_backup_timer(doctor)) {
        doctor_add(doctor, DOCTOR_WARNING, "no server that answers takes nightly backups");
        doctor_remedy(doctor, "run `keymoot backup schedule` on one (docs/guides/back-up.md)");
    }

    if (status->backup_time_ms == 0) {
        doctor_add(doctor, DOCTOR_WARNING, "the cluster has never been backed up");
        doctor_remedy(doctor, "follow docs/guides/back-up.md");
    }

    if (status->lacks_spare_hsm && !has_finding(doctor, KM_HEALTH_SPARE_HSM)) {
        doctor_add(doctor, DOCTOR_WARNING, "no spare HSM is known to have the current key set");
        doctor_remedy(doctor, "take a backup that has an HSM key; then " KM_SPARE_REMEDY);
    }
}

void doctor_check_production(struct doctor *doctor)
{
    if (!doctor->is_production)
        return;

    check_this_machine(doctor);
    if (!doctor->report.status) {
        doctor_add(doctor, DOCTOR_WARNING, "the cluster was not checked, for lack of its status");
        doctor_remedy(doctor, "run this as root on a server that works, or with an administrator's "
                              "--context");
        return;
    }

    DOCTOR_EACH_PROBE (probe, doctor->reporter)
        if (doctor_status_of(probe) && !doctor_is_former_member(doctor->reporter, probe))
            check_server(doctor, probe);

    check_cluster(doctor, doctor->report.status);

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "the servers that answer have HSMs, encrypted master keys and monitoring; "
                   "the cluster has approvals and nightly backups");
}
