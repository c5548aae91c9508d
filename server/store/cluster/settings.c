/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that change the cluster's settings. Invariant: longest_lease_ms is at least the
 * lease length of every server that may still hold a lease. Commands run on the event loop thread;
 * readers on any thread.
 */
#include "server/store/store_members.h"

#include "common/util/sanitize.h"
#include "server/store/cluster/cluster.h"

#include <stdio.h>
#include <sys/param.h>

static void put_settings(struct km_state *state, Kml__Settings *settings)
{
    Kml__ClusterState cluster = *state->cluster;

    cluster.settings = settings;
    km_cluster_put(state, &cluster);
}

const char *km_settings_problem(const Kml__Settings *settings)
{
    if (settings->election_ms < KM_ELECTION_MIN_MS || settings->election_ms > KM_ELECTION_MAX_MS)
        return "the election timeout must be between 100ms and 10s";
    if (settings->lease_ms < settings->election_ms)
        return "the lease must not be shorter than the election timeout" KM_REMEDY "set both";
    if (settings->lease_ms > settings->longest_lease_ms ||
        settings->longest_lease_ms > KM_LEASE_MAX_MS)
        return "the lease must not be longer than 1h";
    if (settings->leader_zone[0] != '\0' && !km_is_name(settings->leader_zone))
        return "the leader zone is not a valid zone name";

    return NULL;
}

bool km_apply_settings_change(struct km_state *state, const Kml__SettingsChange *body,
                              struct km_outcome *ret)
{
    Kml__Settings settings = KML__SETTINGS__INIT;

    if (state->cluster->settings && body->is_initial)
        return true;
    if (state->cluster->settings)
        settings = *state->cluster->settings;

    settings.index = state->index;
    if (body->election_ms != 0)
        settings.election_ms = body->election_ms;
    if (body->lease_ms != 0)
        settings.lease_ms = body->lease_ms;
    if (body->sets_leader_zone)
        settings.leader_zone = body->leader_zone;
    settings.longest_lease_ms = MAX(settings.longest_lease_ms, settings.lease_ms);

    const char *problem = km_settings_problem(&settings);
    if (problem) {
        km_error_set_constant(&ret->error, problem);
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "%s", KM_ERROR_TEXT(&ret->error));
    }

    put_settings(state, &settings);
    return true;
}

bool km_apply_lease_settled(struct km_state *state, const Kml__LeaseSettled *body,
                            struct km_outcome *ret)
{
    if (!state->cluster->settings || state->cluster->settings->index != body->index)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the settings were changed again");

    Kml__Settings settings = *state->cluster->settings;
    settings.longest_lease_ms = settings.lease_ms;
    put_settings(state, &settings);
    return true;
}

void km_settings_preview(struct km_state *state, const Kml__SettingsChange *body)
{
    const Kml__Settings *known = state->cluster->settings;
    Kml__Settings settings = KML__SETTINGS__INIT;

    settings.election_ms = body->election_ms;
    if (settings.election_ms >= KM_ELECTION_MIN_MS && settings.election_ms <= KM_ELECTION_MAX_MS &&
        (!known || settings.election_ms > known->election_ms))
        put_settings(state, &settings);
}

struct km_settings km_store_settings(struct km_store *store)
{
    struct km_settings copy = {0};

    pthread_rwlock_rdlock(&store->lock);
    const Kml__Settings *settings = store->state->cluster->settings;
    if (settings) {
        copy.index = settings->index;
        copy.election_ms = settings->election_ms;
        copy.lease_ms = settings->lease_ms;
        copy.longest_lease_ms = settings->longest_lease_ms;
        snprintf(copy.leader_zone, sizeof(copy.leader_zone), "%s", settings->leader_zone);
    }

    pthread_rwlock_unlock(&store->lock);
    return copy;
}
