/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks that something renews an application's enrolled certificate. The mirror records when the
 * timer, an agent or a command last checked it. Main thread.
 */
#include "config.h"

#include "cli/doctor/doctor.h"

#include "common/program/renewal/timer_list.h"
#include "common/util/try.h"
#include "common/wire/mirror.h"

#include <string.h>
#include <time.h>

#define RECENT_S (26 * 3600) /* the documents ask for a daily check at least */

static void report_uncovered(struct doctor *doctor, const char *path, const struct km_error *error)
{
    const char *remedy = km_error_remedy(error);

    doctor_add(doctor, DOCTOR_WARNING, "nothing renews %s: %s", path, error->cause);
    if (remedy)
        doctor_remedy(doctor, "%s", remedy);
}

void doctor_check_renewal(struct doctor *doctor)
{
    const struct doctor_view *view = &doctor->views[DOCTOR_APPLICATION];
    const struct km_identity *self = view->tls ? km_tls_self(view->tls) : NULL;
    const char *path = view->conf.certificate;
    const long long now_s = (long long)time(NULL);
    KM_CLEANUP(km_mirror_content_fini) struct km_mirror_content mirror = {0};
    struct km_error error = {0};
    char when[KM_TIME_SIZE];

    /* The check "certificates" reports an expired one. */
    if (!self || !self->is_enrolled || self->is_workload || now_s > self->not_after)
        return;

    (void)km_mirror_read_file(path, &mirror);

    const long long due_s = (self->not_before + self->not_after) / 2;
    const long long checked_s = (long long)mirror.checked_s;
    const bool is_checked = checked_s > now_s - RECENT_S;
    const bool is_covered = timer_check(view->path, &error) == KM_OK;

    if (checked_s > due_s || ((is_covered || is_checked) && now_s > due_s + RECENT_S)) {
        doctor_add(doctor, DOCTOR_WARNING, "the renewal of %s was due at %s, and has not succeeded",
                   path, km_format_time((uint64_t)due_s * 1000, when));
        doctor_remedy(doctor, "see why in `journalctl -u keymoot-renew`, or in the agent's log");
    } else if (is_covered && doctor_is_unit_active(TIMER_UNIT)) {
        doctor_add(doctor, DOCTOR_OK, TIMER_UNIT " renews %s", path);
    } else if (is_checked) {
        doctor_add(doctor, DOCTOR_OK, "an agent or `keymoot renew` last checked %s at %s", path,
                   km_format_time(mirror.checked_s * 1000, when));
    } else if (is_covered) {
        doctor_add(doctor, DOCTOR_WARNING, "nothing renews %s: " TIMER_UNIT " is not active", path);
        doctor_remedy(doctor, "systemctl enable --now keymoot-renew.timer");
    } else {
        report_uncovered(doctor, path, &error);
    }
}
