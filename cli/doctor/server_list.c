/* SPDX-License-Identifier: Apache-2.0
 *
 * The check of `keymoot doctor` that asks whether a client's configuration would still name a
 * working server after the loss of any one zone. Main thread.
 */
#include "cli/doctor/doctor.h"

#include "common/util/quote.h"

#include <string.h>

#define UPDATE_REMEDY "keymoot renew --if-enrolled --config %s"

/* The cluster knows a server's zone better than the file. */
static const char *zone_of(const struct doctor_view *view, const struct doctor_probe *probe)
{
    const Kmw__Server *member = doctor_find_member(view, probe->server.name);

    return member ? member->zone : probe->server.zone;
}

/* Returns a server outside `zone`, which may be empty, that is serving; or NULL. */
static const struct doctor_probe *find_outside(const struct doctor_view *view, const char *zone,
                                               bool is_configured)
{
    DOCTOR_EACH_PROBE (probe, view)
        if (probe->list && probe->list->is_serving && probe->is_configured == is_configured &&
            !doctor_is_former_member(view, probe) && strcmp(zone_of(view, probe), zone) != 0)
            return probe;
    return NULL;
}

/* A client discovers the other members, but only after it has reached one that is in the file. */
static void check_list(struct doctor *doctor, const struct doctor_view *view)
{
    const struct doctor_probe *first = find_outside(view, "", true /* is_configured */);

    if (!first) {
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: none of its servers is serving", view->path);
        return;
    }

    const char *zone = zone_of(view, first);
    if (find_outside(view, zone, true /* is_configured */)) {
        doctor_add(doctor, DOCTOR_OK, "%s lists working servers in several zones", view->path);
        return;
    }

    const struct doctor_probe *other = find_outside(view, zone, false /* is_configured */);
    doctor_add(doctor, DOCTOR_WARNING, "without zone %s, %s lists no working server", zone,
               view->path);
    if (other)
        doctor_remedy(doctor, UPDATE_REMEDY, KM_SHELL_WORD(view->path));
    else
        doctor_remedy(doctor, "start or add a server in another zone, and list it under [servers]");
}

static void check_former_members(struct doctor *doctor, const struct doctor_view *view)
{
    DOCTOR_EACH_PROBE (probe, view) {
        if (!doctor_is_former_member(view, probe))
            continue;

        doctor_add(doctor, DOCTOR_WARNING, "%s lists server %s, which is not a member", view->path,
                   probe->server.name);
        doctor_remedy(doctor,
                      "if it was removed, run `" UPDATE_REMEDY
                      "`; if it was invited, finish `keymoot "
                      "cluster join` there; otherwise delete its line",
                      view->path);
    }
}

void doctor_check_server_list(struct doctor *doctor)
{
    DOCTOR_EACH_VIEW (view, doctor) {
        if (view->path[0] == '\0' || view == &doctor->views[DOCTOR_SERVER])
            continue;

        check_list(doctor, view);
        check_former_members(doctor, view);
    }
}
