/* SPDX-License-Identifier: Apache-2.0
 *
 * The client's state, shared by client.c, client_servers.c and background.c.
 */
#pragma once

#include "common/client/attempt.h"
#include "common/client/key_routes.h"

#define PROGRAM_MAX 64

/* What the client has learned about the cluster's members. */
struct km_membership {
    size_t n_configured;
    _Atomic int64_t checked_ms; /* end of the last complete km_client_check_servers; 0: never */
    _Atomic int64_t wasted_ms;  /* of a check without any reply, until a call follows */
    _Atomic int64_t wasted_until_ms; /* when that one ended (km_now_ms) */
    _Atomic pid_t updater_pid;       /* the process that is updating the list of servers, or 0 */
    struct {
        _Atomic uint64_t version;    /* Reply.members_version when its list was fetched */
        _Atomic uint64_t key;        /* its TLS key (server_key in attempt.h) at that time */
        _Atomic int64_t answered_ms; /* when it sent a list that a check can count; 0: never */
    } servers[KM_SERVERS_MAX];

    /* Only for the updater. The sets have a bit for each server. */
    uint32_t configured;      /* from the configuration with which the client was created */
    _Atomic uint32_t in_file; /* in that file when it was last read; any thread may read it */
    uint32_t listed;          /* in the last list */
    uint32_t unlisted;        /* known at the time of the last list, but missing from it */
    unsigned next_reused;
};

/* The histories are as in kmw.Reply, or 0. The times are from km_boot_ms. */
struct km_client_history {
    _Atomic uint64_t configured;
    _Atomic uint64_t in_use;
    _Atomic int64_t adopted_ms; /* when `in_use` last changed */
    _Atomic int64_t retry_ms;   /* when to try `configured` again */
};

/* See background.c. The times are from km_now_ms. */
struct km_background {
    _Atomic pid_t outage_pid; /* the process that has found every server down, or 0 */
    _Atomic uint32_t reached; /* the servers that have accepted a connection during the outage */
    _Atomic uint32_t silent;  /* those that greeted, but did not answer, when it began */
    atomic_bool is_served;    /* a call has been answered, and no outage has begun since */
    atomic_bool is_wanted;    /* the process is no bystander; see conf.may_be_bystander */
    _Atomic int64_t probe_ms; /* when the next probe is due */
    _Atomic int64_t spare_ms; /* when the spare connection is checked next */
    _Atomic int64_t timed_out_ms; /* when a call timed out, if no other has begun since; or 0 */
    _Atomic pid_t user_pid; /* the process in which a thread is using the fields below, or 0 */

    pid_t dials_pid; /* the process that has set up `connector` */
    struct km_connector connector;
    struct km_failures failures;
    int64_t deadline;

    bool is_dialing_spare;
    unsigned spare;         /* the server that is being dialed */
    uint32_t failed_spares; /* a bit for each server that is passed over until retry_spares_ms */
    int64_t retry_spares_ms;
};

/* Returns conf->history in the form of Reply.history, or 0. */
uint64_t km_client_conf_history(const struct km_client_conf *conf);

struct km_client {
    struct km_client_conf conf;
    struct km_pool *pool;
    _Atomic uint64_t index;
    _Atomic uint64_t own_index; /* like `index`, but only from replies to its own changes */
    struct km_client_history history;
    struct km_cluster_timing timing;
    _Atomic int64_t logged_ms;     /* when a failed call was last logged */
    _Atomic unsigned n_suppressed; /* failures since then that were not logged */
    struct km_membership membership;
    struct km_background background;
    struct km_hedging hedging;
    struct km_key_routes routes;
    char program[PROGRAM_MAX];
    _Atomic int64_t reload_ms; /* when to check for renewed certificates again (km_boot_ms) */
};

/* Returns a bit for each server. */
static inline uint32_t km_client_all_servers(const struct km_client *client)
{
    return UINT32_MAX >> (KM_SERVERS_MAX - client->conf.n_servers);
}

/* Returns how long a server has to show a sign of life. That takes two of the three round trips
 * that connect_timeout_ms allows for. The default gives 1.95 s. With less than 1.9 s, a service
 * that exits and is restarted would reach systemd's default limit of five starts in 10 s. */
static inline unsigned km_client_patience_ms(const struct km_client *client)
{
    return client->conf.connect_timeout_ms * 13 / 20;
}

struct km_list_outcome {
    uint32_t asked; /* the servers that got the request; also set if there was no answer */
    uint32_t down;  /* as from km_down_servers, or silent; likewise */

    /* The sender. Another thread can reuse its position, so the name is from its certificate. */
    unsigned server;
    char name[KM_NAME_MAX + 1];
    uint64_t key; /* as km_outgoing_request.server_key */
};

/* How long km_client_fetch_list waits beyond its own short timeout. */
struct km_list_patience {
    bool has_attempt_timeout; /* for as long as one attempt may take */
    int64_t queue_end;        /* as in struct km_connector */
};

/* Fetches a ServerListReply from one of the servers in the bit set `servers`, trying each once.
 * Returns NULL if there was no answer. The caller frees the reply, which may carry an error.
 * `patience` and `ret_outcome` may be NULL. */
Kmw__Reply *km_client_fetch_list(struct km_client *client, Kmw__ServerList body, uint32_t servers,
                                 const struct km_list_patience *patience,
                                 struct km_list_outcome *ret_outcome);

/* Fetches servers and revocations from the server that answered `call`, if `version`
 * (Reply.members_version) has changed there. */
void km_client_update_servers(struct km_client *client, const struct km_outgoing_request *call,
                              uint64_t version);

/* Adds the servers and revocations that have been added to conf.path. A process that was idle while
 * all servers were replaced has no other way to find the cluster. */
void km_client_reload_servers(struct km_client *client);

/* Asks `servers` (a bit for each), and returns true if they cannot be reached, are silent or have
 * no lease. Silent ones cost one short timeout together. */
bool km_client_are_down(struct km_client *client, uint32_t servers);

/* Sends a cheap, hedged request, which serves as a trial (km_pool_begin_trial). */
void km_client_ping(struct km_client *client);

/* Returns the time for a call with this timeout. If km_client_check_servers has just waited for
 * silent servers, the call does not wait for them as long again. */
int64_t km_client_time_left_ms(struct km_client *client, unsigned timeout_ms);

/* If `call` has timed out in the queues of busy servers, keeps its dials for the next call. */
void km_client_keep_places(struct km_client *client, struct km_outgoing_request *call);

/* Gives such dials to `call`, which has its deadline and no dials yet. */
void km_client_take_places(struct km_client *client, struct km_outgoing_request *call);

/* True if a call must fail at once, because km_client_note_failure has found an outage and it has
 * not ended. Probes the servers if that is due. */
bool km_client_is_in_outage(struct km_client *client);

/* Records an outage if conf.fails_fast is set and `call` has timed out with every server down. */
void km_client_note_failure(struct km_client *client, const struct km_outgoing_request *call);

/* After a server has answered `call`, checks or opens the spare connection if that is due. */
void km_client_keep_spare(struct km_client *client, const struct km_outgoing_request *call);

/* Abandons the dials that no call is waiting for, unless another thread is using them. */
void km_client_end_background(struct km_client *client);
