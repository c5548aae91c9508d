/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` for the free space of the servers' disks. Main thread.
 */
#include "cli/doctor/doctor.h"

#include <errno.h>
#include <string.h>
#include <sys/param.h>
#include <sys/statvfs.h>

#define MIB (UINT64_C(1) << 20)
#define DISK_ERROR_BYTES (64 * MIB)
#define DISK_WARNING_BYTES (1024 * MIB)
#define NO_DISK UINT64_MAX /* the least free space, before any disk is measured */

static void check_free_space(struct doctor *doctor, const char *server, uint64_t free_bytes,
                             uint64_t *least_bytes)
{
    *least_bytes = MIN(*least_bytes, free_bytes);
    if (free_bytes >= DISK_WARNING_BYTES)
        return;

    doctor_add(doctor, free_bytes < DISK_ERROR_BYTES ? DOCTOR_ERROR : DOCTOR_WARNING,
               "server %s has %llu MiB free", server, (unsigned long long)(free_bytes / MIB));
    doctor_remedy(doctor, "enlarge the file system of its data_dir, or export the audit log and "
                          "lower audit.quota in the policy, with `when_full: drop-oldest`; "
                          "delete nothing in data_dir");
}

static void check_reported_disk(struct doctor *doctor, const char *server,
                                const Kmw__AuditStatus *audit, uint64_t *least_bytes)
{
    const char *own_name = doctor->views[DOCTOR_SERVER].name;
    bool is_measured_here = own_name && strcmp(own_name, server) == 0 && *least_bytes != NO_DISK;

    if (!is_measured_here)
        check_free_space(doctor, server, audit->free_bytes, least_bytes);

    for (size_t i = 0; i < audit->n_warnings; i++) {
        doctor_add(doctor, DOCTOR_WARNING, "server %s: %s", server, audit->warnings[i]);
        doctor_remedy(doctor, "see docs/reference/audit.md, and run `keymoot audit verify`");
    }
}

void doctor_check_disk(struct doctor *doctor)
{
    const struct doctor_view *own = &doctor->views[DOCTOR_SERVER];
    const Kmw__ClusterStatusReply *status = doctor->report.status;
    uint64_t least_bytes = NO_DISK;
    struct statvfs disk;

    if (own->data_dir && statvfs(own->data_dir, &disk) == 0)
        check_free_space(doctor, own->name, (uint64_t)disk.f_bavail * disk.f_frsize, &least_bytes);
    else if (own->data_dir)
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: %s", own->data_dir, strerror(errno));

    for (size_t i = 0; status && i < status->n_servers; i++) {
        const Kmw__ClusterStatusReply *reported = cluster_own_status(&doctor->report, i);
        const char *name = status->servers[i]->name;

        if (reported && reported->audit)
            check_reported_disk(doctor, name, reported->audit, &least_bytes);
        else
            doctor_add(doctor, DOCTOR_SKIPPED, "server %s has not answered", name);
    }

    if (doctor->worst <= DOCTOR_SKIPPED && least_bytes != NO_DISK)
        doctor_add(doctor, DOCTOR_OK, "%s %.1f GiB free",
                   status ? "every server that answers has at least" : "this server has",
                   (double)least_bytes / (1024 * MIB));

    doctor_require_status(doctor, "the disks of the cluster");
}
