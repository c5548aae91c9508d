/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps libraft's timers and the lease in agreement with the cluster's settings in the store. The
 * servers need not change at the same moment; lease.c explains why that is safe. The leader also
 * writes the first settings of a history, and records when a shorter lease has taken effect
 * everywhere. Runs on the event loop.
 */
#include "server/raft/replica_private.h"

#include "common/util/log.h"

#include <sys/param.h>

#define HEARTBEAT_MAX_MS 50 /* also bounds how late a follower learns of a commit */
#define RETRY_US 1000000

static void set_election_timeout(struct km_replica *replica, unsigned election_ms)
{
    if (election_ms == replica->election_ms)
        return;

    replica->election_ms = election_ms;
    replica->heartbeat_ms = MIN(election_ms / 10, HEARTBEAT_MAX_MS);
    km_io_set_timers(replica->io, election_ms, replica->heartbeat_ms);
    replica->platform->set_timer(replica->platform, replica->heartbeat_ms, km_replica_on_tick,
                                 replica);
}

void km_settings_init(struct km_replica *replica)
{
    const Kml__Settings *on_disk = replica->keys.cluster->settings;

    set_election_timeout(replica,
                         on_disk ? on_disk->election_ms : replica->conf.initial_election_ms);
}

void km_settings_refresh(struct km_replica *replica)
{
    const Kml__Settings *settings = replica->keys.cluster->settings;

    if (replica->keys.is_preview || !settings || settings->index == replica->settings_index)
        return;

    km_log(KM_LOG_INFO, "raft: election timeout %u ms, lease %u ms", settings->election_ms,
           settings->lease_ms);
    replica->settings_index = settings->index;
    set_election_timeout(replica, settings->election_ms);
    km_lease_set_timers(&replica->lease, settings->election_ms, settings->lease_ms);
    replica->settings_wait = km_replica_lease_wait(replica, settings->index);
}

uint64_t km_settings_durable_index(const struct km_replica *replica)
{
    return km_io_stored_index(replica->io) >= replica->settings_index ? replica->settings_index : 0;
}

struct km_lease_wait km_replica_lease_wait(const struct km_replica *replica, uint64_t index)
{
    struct km_settings settings = km_store_settings(replica->store);

    return (struct km_lease_wait){
        .index = index,
        .applied_us = km_replica_now_us(replica),
        .longest_ms =
            KM_MUTANT(KM_MUTANT_SHORT_WAIT) ? settings.lease_ms : settings.longest_lease_ms,
    };
}

/* --- the leader --- */

void km_settings_submit_initial(struct km_replica *replica)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__SettingsChange body = KML__SETTINGS_CHANGE__INIT;

    body.is_initial = true;
    body.election_ms = replica->conf.initial_election_ms;
    body.lease_ms = km_recommended_lease_ms(body.election_ms);
    command.body_case = KML__COMMAND__BODY_SETTINGS_CHANGE;
    command.settings_change = &body;
    km_proposals_submit(replica, &command, NULL);
}

static void submit_settled(struct km_replica *replica)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__LeaseSettled body = KML__LEASE_SETTLED__INIT;

    body.index = replica->settings_index;
    command.body_case = KML__COMMAND__BODY_LEASE_SETTLED;
    command.lease_settled = &body;
    km_proposals_submit(replica, &command, NULL);
}

void km_settings_run(struct km_replica *replica)
{
    const Kml__Settings *settings = replica->keys.cluster->settings;
    uint64_t now_us = km_replica_now_us(replica);

    if (!km_replica_is_leader(replica) || replica->keys.is_preview ||
        replica->phase != KM_RUNNING || now_us < replica->settings_retry_us)
        return;

    if (!settings)
        km_settings_submit_initial(replica); /* the attempt before the barrier failed */
    else if (settings->longest_lease_ms > settings->lease_ms &&
             km_lease_wait_is_over(&replica->lease, &replica->settings_wait, now_us))
        submit_settled(replica);
    else
        return;

    replica->settings_retry_us = now_us + RETRY_US;
}
