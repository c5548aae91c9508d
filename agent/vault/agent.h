/* SPDX-License-Identifier: Apache-2.0
 *
 * The agent's server for Vault's API. http.c receives and authenticates a request, request.c parses
 * it, and answer.c passes it to a handler in sys.c, kv.c or transit.c. Each connection has a
 * thread, on which these functions block.
 */
#ifndef KM_AGENT_VAULT_AGENT_H
#define KM_AGENT_VAULT_AGENT_H

#include "agent/vault/request.h"
#include "common/net/local_http.h"
#include "libclient/login.h"

#include "common/util/secret.h"

#include <stdatomic.h>

struct agent {
    struct login *login;
    const char *mount; /* the token's label */
    struct km_secret bearer_token;
    struct local_http http;
    struct kmip_listener *kmip; /* may be NULL */
    bool decrypts_vault_format;
    atomic_bool is_cluster_unavailable; /* until agent_check_cluster succeeds */
    atomic_uint n_waiting;              /* requests that agent_mariadb_read is retrying */
};

/* --- http.c --- */

/* Starts serving on the loopback `address`. Its threads inherit the caller's signal mask. Stop it
 * with local_http_close. Errors: KM_ERR_NET, KM_ERR_NOMEM. */
enum km_err agent_http_open(struct agent *agent, const char *address,
                            struct km_error *error) KM_CHECKED;

/* --- answer.c --- */

#define AGENT_NO_STATUS 0 /* close the connection without a response */

struct agent_response {
    unsigned status;
    json_t *body; /* may be NULL; the caller releases it */
};

/* Executes an authenticated request. Logs failures. */
struct agent_response agent_answer(struct agent *agent, const struct agent_input *input);

/* Logs a request that failed with `err`, and returns the response to it. */
struct agent_response agent_refuse(const struct agent_input *input, enum km_err err,
                                   const char *reason);

/* Checks that the cluster answers and accepts the login, and updates is_cluster_unavailable.
 * Errors: KM_ERR_NET. */
enum km_err agent_check_cluster(struct agent *agent, struct km_error *error) KM_CHECKED;

/* --- endpoints --- */

extern const struct agent_route agent_sys_routes[];
extern const struct agent_route agent_kv_routes[];
extern const struct agent_route agent_transit_routes[];

#endif
