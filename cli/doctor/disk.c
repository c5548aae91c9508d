/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` for the free space of the servers' disks. Main thread.
 */
#include "cli/doctor/doctor.h"

#include <errno.h>
#include <string.h>
#include <sys/param.h>
#include <sys/statvfs.h>

#define GIB (UINT64_C(1) << 30)
#define NO_DISK UINT64_MAX /* the least free space, before any disk is measured */

/* Returns the free space of this server's disk, which it judges even if the server is stopped. */
static uint64_t check_own_disk(struct doctor *doctor)
{
    const struct doctor_view *own = &doctor->views[DOCTOR_SERVER];
    struct statvfs disk;

    if (!own->data_dir)
        return NO_DISK;
    if (statvfs(own->data_dir, &disk) != 0) {
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: %s", own->data_dir, strerror(errno));
        return NO_DISK;
    }

    uint64_t free_bytes = (uint64_t)disk.f_bavail * disk.f_frsize;
    json_auto_t *findings = json_array();
    const struct km_findings list = cluster_findings_in(findings);

    km_health_check_disk(&list, own->name, free_bytes, (uint64_t)disk.f_blocks * disk.f_frsize);
    doctor_add_findings(doctor, findings);
    return free_bytes;
}

void doctor_check_disk(struct doctor *doctor)
{
    const Kmw__ClusterStatusReply *status = doctor->report.status;
    uint64_t least_bytes = check_own_disk(doctor);

    for (size_t i = 0; status && i < status->n_servers; i++) {
        const Kmw__ClusterStatusReply *reported = cluster_own_status(&doctor->report, i);
        const char *name = status->servers[i]->name;

        if (reported && reported->audit)
            least_bytes = MIN(least_bytes, reported->audit->free_bytes);
        else
            doctor_add(doctor, DOCTOR_SKIPPED, "server %s has not answered", name);
    }

    if (doctor->worst <= DOCTOR_SKIPPED && least_bytes != NO_DISK)
        doctor_add(doctor, DOCTOR_OK, "%s %.1f GiB free",
                   status ? "every server that answers has at least" : "this server has",
                   (double)least_bytes / GIB);

    doctor_require_status(doctor, "the disks of the cluster");
}
