/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor --production`: what a cluster can work without, but a production
 * site should have. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "common/program/renewal/pem_file.h"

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
                      "copy %s/admin to offline storage, then shred pki/ and officer.* here",
                      doctor->dir);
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

    if (doctor->report.status->policy_votes < POLICY_VOTES_MIN) {
        doctor_add(doctor, DOCTOR_WARNING, "changing the policy takes fewer than %d votes",
                   POLICY_VOTES_MIN);
        doctor_remedy(doctor, "follow docs/guides/production-policy.md");
    }

    if (doctor->report.status->backup_time_ms == 0) {
        doctor_add(doctor, DOCTOR_WARNING, "the cluster has never been backed up");
        doctor_remedy(doctor, "follow docs/guides/back-up.md");
    }

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK,
                   "the servers that answer have HSMs, encrypted master keys and monitoring ports");
}
