/* SPDX-License-Identifier: Apache-2.0
 *
 * The agent's server for Vault's API. http.c receives and authenticates a request, request.c parses
 * it, and answer.c passes it to a handler in sys.c, kv.c or transit.c. Each connection has a
 * thread, on which these functions block.
 */
#pragma once

#include "agent/vault/request.h"
#include "common/net/local_http.h"
#include "libclient/login.h"

#include "common/util/secret.h"

#include <stdatomic.h>

#define AGENT_MOUNTS_MAX 16
#define AGENT_UNIX_SCHEME "unix://" /* as in VAULT_ADDR */

/* One token that the agent serves. */
struct agent {
    struct login *login;
    const char *token;    /* its label */
    const char *pin_file; /* may be NULL */
    struct agent_server *server;
    struct kmip_listener *kmip; /* may be NULL */
    bool decrypts_vault_format;
    atomic_bool is_cluster_unavailable; /* until agent_check_cluster succeeds */
};

/* The bearer token, which agent/bearer.c maintains. */
struct agent_bearer {
    /* Checks `token`, which may be NULL, with local_http_authenticate. No token is accepted while
     * the file is missing or invalid. Any thread. Errors: KM_ERR_IDENTITY. */
    enum km_err (*check)(struct agent_server *server, struct MHD_Connection *connection,
                         const char *token, struct km_error *error);

    const char *file;       /* NULL unless the source is a regular file */
    uint64_t stamp;         /* km_file_stamp from before `token` was read, or 0 */
    struct km_secret token; /* `check` may replace it, so handlers use agent_input.token */
};

/* What all tokens share. The first token and the first mount are those of --token. */
struct agent_server {
    struct agent agents[AGENT_MOUNTS_MAX];
    size_t n_agents;
    struct agent_mount mounts[AGENT_MOUNTS_MAX + 1];

    struct agent_bearer bearer;
    struct local_http http;
    atomic_uint n_waiting; /* requests that agent_mariadb_read is retrying */

    /* For agent_public_health. */
    _Atomic int64_t next_probe_ms;
    atomic_bool is_healthy;
};

/* --- http.c --- */

/* Opens the socket for `address`: a loopback HOST:PORT, or unix://PATH. Call it before the process
 * has threads. Errors: KM_ERR_NET. */
enum km_err agent_http_listen(struct agent_server *server, const char *address,
                              struct km_error *error) KM_CHECKED;

/* Starts serving on that socket. Its threads inherit the caller's signal mask. Stop it with
 * local_http_close. Errors: KM_ERR_NOMEM. */
enum km_err agent_http_start(struct agent_server *server, struct km_error *error) KM_CHECKED;

/* --- answer.c --- */

#define AGENT_NO_STATUS 0 /* close the connection without a response */

struct agent_response {
    unsigned status;
    json_t *body; /* may be NULL; the caller releases it */
};

/* Executes an authenticated request. Logs failures. */
struct agent_response agent_answer(struct agent_server *server, const struct agent_input *input);

/* Logs a request that failed with `err`, and returns the response to it. */
struct agent_response agent_refuse(const struct agent_input *input, enum km_err err,
                                   const char *reason);

/* Checks that the cluster answers and accepts the login, and updates is_cluster_unavailable.
 * Errors: KM_ERR_NET. */
enum km_err agent_check_cluster(struct agent *agent, struct km_error *error) KM_CHECKED;

/* --- sys.c --- */

/* Answers a health check without the bearer token. However many arrive, only one in five seconds
 * contacts the cluster, and the others get its result. */
struct agent_response agent_public_health(struct agent_server *server);

/* --- endpoints --- */

extern const struct agent_route agent_sys_routes[];
extern const struct agent_route agent_kv_routes[];
extern const struct agent_route agent_transit_routes[];
