/* SPDX-License-Identifier: Apache-2.0
 *
 * The checks of `keymoot doctor` that ask what would still work after the loss of any one zone.
 * They count only what works now. Main thread.
 */
#include "cli/doctor/doctor.h"

#include <string.h>
#include <sys/param.h>

#define UPDATE_REMEDY "keymoot renew --if-enrolled --config %s"

/* What works outside one zone. */
struct survivors {
    size_t n_voters; /* of the whole cluster, up or not */
    size_t n_voters_up;
    unsigned n_hsms;
    unsigned min_hsms; /* the highest of the whole cluster; 0 without HSMs */
};

/* `zone` may be empty, for the cluster as it is. */
static struct survivors count_survivors(const struct cluster_report *report, const char *zone)
{
    struct survivors survivors = {0};

    for (size_t i = 0; i < report->status->n_servers; i++) {
        const Kmw__Server *server = report->status->servers[i];
        const Kmw__ClusterStatusReply *own = cluster_own_status(report, i);
        const Kmw__HsmStatus *hsm = own ? own->hsm : NULL;
        bool is_voter = strcmp(server->role, "voter") == 0;
        bool survives = server->is_up && strcmp(server->zone, zone) != 0;

        survivors.n_voters += is_voter;
        survivors.n_voters_up += is_voter && survives;
        survivors.n_hsms += survives && doctor_is_hsm_working(hsm);

        /* A server without a working HSM creates no key, so its own setting has no effect. */
        if (hsm)
            survivors.min_hsms =
                MAX(survivors.min_hsms, doctor_is_hsm_working(hsm) ? hsm->min_hsms : 1);
    }

    return survivors;
}

static size_t quorum_of(const struct survivors *survivors)
{
    return survivors->n_voters / 2 + 1;
}

static void check_zone(struct doctor *doctor, const char *zone, bool are_voters_down)
{
    struct survivors left = count_survivors(&doctor->report, zone);

    if (left.n_voters_up < quorum_of(&left)) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "without zone %s there is no quorum: %zu of %zu voters would be up", zone,
                   left.n_voters_up, left.n_voters);
        doctor_remedy(doctor, are_voters_down
                                  ? "start the voters that are down; replace a lost one with "
                                    "`keymoot cluster remove`, `invite` and `join`"
                                  : "spread the voters evenly over three or more zones, with "
                                    "`keymoot cluster invite`, `promote` and `demote`");
    }

    if (left.min_hsms > 0 && left.n_hsms == 0) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "without zone %s no HSM works, so keys in HSMs could not be used", zone);
        doctor_remedy(doctor, "repair an HSM in another zone, or add one with `keymoot hsm join`");
    } else if (left.n_hsms < left.min_hsms) {
        doctor_add(doctor, DOCTOR_WARNING,
                   "without zone %s no key could be created in an HSM: min_hsms is %u, and "
                   "remaining HSMs: %u",
                   zone, left.min_hsms, left.n_hsms);
        doctor_remedy(doctor,
                      "repair or add an HSM in another zone, or lower min_hsms in every "
                      "server.conf and restart only the servers whose HSMs work, one at a time");
    }
}

static bool is_first_in_zone(const Kmw__ClusterStatusReply *status, size_t i)
{
    for (size_t earlier = 0; earlier < i; earlier++)
        if (strcmp(status->servers[earlier]->zone, status->servers[i]->zone) == 0)
            return false;
    return true;
}

void doctor_check_zones(struct doctor *doctor)
{
    if (!doctor_require_status(doctor, "the loss of a zone"))
        return;

    const Kmw__ClusterStatusReply *status = doctor->report.status;
    struct survivors now = count_survivors(&doctor->report, "");

    if (now.n_voters_up < quorum_of(&now)) {
        doctor_add(doctor, DOCTOR_ERROR, "the quorum is lost: %zu of %zu voters are up",
                   now.n_voters_up, now.n_voters);
        doctor_remedy(doctor, "start the voters that are down; if they are lost for good, see "
                              "`keymoot recover` in docs/backup.md");
        return;
    }

    for (size_t i = 0; i < status->n_servers; i++)
        if (is_first_in_zone(status, i))
            check_zone(doctor, status->servers[i]->zone, now.n_voters_up < now.n_voters);

    if (doctor->worst == DOCTOR_OK)
        doctor_add(doctor, DOCTOR_OK, "the cluster keeps its quorum%s without any one zone",
                   now.min_hsms > 0 ? " and enough HSMs" : "");
}

/* --- the servers in a client's configuration --- */

/* The cluster knows a server's zone better than the file. */
static const char *zone_of(const struct doctor_view *view, const struct doctor_probe *probe)
{
    const Kmw__Server *member = doctor_find_member(view, probe->server.name);

    return member ? member->zone : probe->server.zone;
}

/* Returns a server outside `zone`, which may be empty, that has answered; or NULL. */
static const struct doctor_probe *find_outside(const struct doctor_view *view, const char *zone,
                                               bool is_configured)
{
    DOCTOR_EACH_PROBE (probe, view)
        if (probe->list && probe->is_configured == is_configured &&
            !doctor_is_former_member(view, probe) && strcmp(zone_of(view, probe), zone) != 0)
            return probe;
    return NULL;
}

/* A client discovers the other members, but only after it has reached one that is in the file. */
static void check_list(struct doctor *doctor, const struct doctor_view *view)
{
    const struct doctor_probe *first = find_outside(view, "", true /* is_configured */);

    if (!first) {
        doctor_add(doctor, DOCTOR_SKIPPED, "%s: no server has answered", view->path);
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
        doctor_remedy(doctor, UPDATE_REMEDY, view->path);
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
