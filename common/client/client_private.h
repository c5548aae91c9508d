/* SPDX-License-Identifier: Apache-2.0
 *
 * What client.c and client_servers.c share.
 */
#ifndef KM_COMMON_CLIENT_CLIENT_PRIVATE_H
#define KM_COMMON_CLIENT_CLIENT_PRIVATE_H

#include "common/client/attempt.h"
#include "common/client/key_routes.h"

#include <sys/stat.h>

#define PROGRAM_MAX 64

struct km_membership {
    size_t n_configured;
    atomic_bool has_contact;    /* some server has answered a call */
    _Atomic int64_t checked_ms; /* end of the last km_client_check_servers; 0: never */
    _Atomic pid_t updater_pid;  /* the process in which a thread is updating the list of servers */
    struct {
        _Atomic uint64_t version; /* Reply.members_version when this server's list was fetched */
        _Atomic uint64_t key;     /* km_outgoing_request.server_key at that time */
        bool is_unlisted;         /* missing from the last list */
    } servers[KM_SERVERS_MAX];
};

enum { N_FILES = 3 }; /* certificate, key, CA */

struct km_client {
    struct km_client_conf conf;
    struct km_pool *pool;
    _Atomic uint64_t index;
    _Atomic int64_t logged_ms;     /* when a failed call was last logged */
    _Atomic unsigned n_suppressed; /* those since then */
    struct km_membership membership;
    struct km_hedging hedging;
    struct km_key_routes routes;
    char program[PROGRAM_MAX];
    struct stat stamps[N_FILES]; /* of the files that pool's certificates came from */
};

struct km_list_query {
    unsigned server;   /* to ask; on return, the one that answered */
    int second;        /* to ask as well if `server` is late; -1: none */
    uint32_t answered; /* a bit for each server whose list the caller has already */
    bool may_wait;     /* otherwise a slow server gets only a fraction of a second */
};

/* Asks once for a ServerListReply. Returns the answer, which may be a refusal and which the caller
 * frees, or NULL. */
Kmw__Reply *km_client_fetch_list(struct km_client *client, struct km_list_query *query);

/* Fetches servers and revocations from the server that answered `call`, if `version`
 * (Reply.members_version) has changed there. */
void km_client_update_servers(struct km_client *client, const struct km_outgoing_request *call,
                              uint64_t version);

#endif
