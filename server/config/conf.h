/* SPDX-License-Identifier: Apache-2.0
 *
 * server.conf, see conf/server.conf.
 */
#ifndef KM_CONFIG_CONF_H
#define KM_CONFIG_CONF_H

#include "common/client/client.h"
#include "server/config/conf_hsm.h"
#include "server/policy/access.h"
#include "server/policy/placement.h"
#include "server/policy/separation_mode.h"
#include "server/raft/replica.h"

struct km_server_conf {
    char *cluster, *name, *zone, *address, *peer_address;
    char *http_address; /* NULL: none */
    char *data_dir, *watermark_dir;
    char *certificate, *key, *ca, *master_key;
    char *next_master_key; /* never NULL; the file exists only around a rotation */
    char *log;
    unsigned id;
    int log_level; /* enum km_log_level */
    int audit;     /* enum km_audit_class */
    unsigned election_ms, heartbeat_ms;
    unsigned workers; /* 0: 2 * (number of cores + 2) */
    unsigned blocking_workers, queue_max;
    unsigned request_deadline_ms;
    unsigned login_max_age_min;
    unsigned erase_within_s;
    bool sha1_signatures; /* km_mech_allow_sha1_signatures */
    unsigned connections_max, unauthenticated_max, unauthenticated_per_source, handshake_ms;
    Kml__Quota quota;                         /* [limits] */
    struct km_member members[KM_SERVERS_MAX]; /* those that found the cluster, by id */
    size_t n_members;
    const char *model;                       /* not from the file: "keymoot", or "DEV" with --dev */
    struct km_access *access;                /* never NULL */
    struct km_token_setting *key_separation; /* never NULL */
    struct km_token_setting *placement;      /* never NULL */
    struct km_conf_hsm hsm;
};

/* Reads `path`. On failure `ret` holds nothing and `error` says file, line, key and what was
 * expected. Errors: KM_ERR_CONF, KM_ERR_IO, KM_ERR_NOMEM. Free with km_server_conf_fini. */
enum km_err km_server_conf_read(const char *path, struct km_server_conf *ret,
                                struct km_error *error) KM_CHECKED;
void km_server_conf_fini(struct km_server_conf *conf);

#endif
