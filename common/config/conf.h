/* SPDX-License-Identifier: Apache-2.0
 *
 * The settings in server.conf. conf/server.conf documents each of them.
 */
#pragma once

#include "common/client/client.h"
#include "common/wire/member.h"
#include "common/config/conf_hsm.h"

struct km_server_conf {
    const char *path; /* of the file; borrowed from the caller of km_server_conf_read */
    char *cluster;
    char *name;
    char *zone;
    char *address; /* these two are advertised */
    char *peer_address;
    char *listen_address; /* these two are never NULL */
    char *peer_listen_address;
    char *http_address; /* NULL: none */
    char *data_dir;
    char *watermark_dir;
    char *certificate;
    char *key;
    char *ca;
    char *master_key;
    char *next_master_key; /* never NULL; the file exists only around a rotation */
    char *log;
    unsigned id;
    int log_level; /* enum km_log_level */
    int audit;     /* enum km_audit_class */
    unsigned initial_election_ms;
    unsigned workers; /* 0: 2 * (number of cores + 2) */
    unsigned blocking_workers;
    unsigned queue_max;
    unsigned request_timeout_ms;
    unsigned erase_within_s;
    unsigned connections_max;
    unsigned handshake_ms;
    struct km_member members[KM_SERVERS_MAX]; /* the initial members, by id and without roles */
    size_t n_members;
    const char *model; /* not from the file: "keymoot", or "DEV" with --dev */
    struct km_conf_hsm hsm;
};

/* Reads and validates `path`. Free `ret` with km_server_conf_fini; after a failure it holds
 * nothing, and `error` names the file, the key and what was expected. Errors: KM_ERR_CONF,
 * KM_ERR_IO, KM_ERR_NOMEM. */
enum km_err km_server_conf_read(const char *path, struct km_server_conf *ret,
                                struct km_error *error) KM_CHECKED;

/* Like km_server_conf_read, but also accepts a file with only an [hsm] section. All other fields
 * are then zero. */
enum km_err km_server_conf_read_hsm(const char *path, struct km_server_conf *ret,
                                    struct km_error *error) KM_CHECKED;

/* Frees the content of `conf` and zeroes it. */
void km_server_conf_fini(struct km_server_conf *conf);
