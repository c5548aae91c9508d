/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of `keymoot agent`. http.c receives and authenticates a request, request.c
 * parses it, and answer.c passes it to a handler in kv.c, mariadb.c or
 * transit.c. Each connection has a thread, on which these functions block.
 */
#ifndef KM_CLI_AGENT_AGENT_H
#define KM_CLI_AGENT_AGENT_H

#include "cli/agent/request.h"
#include "cli/client/login.h"
#include "cli/core/local_http.h"

#include "common/util/secret.h"

#include <stdatomic.h>

struct agent {
    struct login *login;
    const char *mount; /* the token's label */
    struct km_secret bearer_token;
    struct local_http http;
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

/* Executes an authenticated request that arrived on the socket `fd` (borrowed). Logs failures. */
struct agent_response agent_answer(struct agent *agent, const struct agent_input *input, int fd);

/* Logs a request that failed with `err`, and returns the response to it. */
struct agent_response agent_refuse(const struct agent_input *input, enum km_err err,
                                   const char *reason);

/* Checks that the cluster answers and accepts the login, and updates is_cluster_unavailable.
 * Errors: KM_ERR_NET. */
enum km_err agent_check_cluster(struct agent *agent, struct km_error *error) KM_CHECKED;

/* --- handlers ---
 *
 * Each stores the response's body in `*ret`, which is NULL if memory runs out. The errors are those
 * of cli/client/secret.h. */

/* GET MOUNT/data/NAME. KM_ERR_NOT_FOUND also has a body if the secret was deleted. */
enum km_err agent_kv_read(struct login *login, const struct agent_request *request, json_t **ret,
                          struct km_error *error) KM_CHECKED;

/* POST MOUNT/data/NAME stores the next version. */
enum km_err agent_kv_write(struct login *login, const struct agent_request *request, json_t **ret,
                           struct km_error *error) KM_CHECKED;

/* DELETE MOUNT/data/NAME marks the secret as deleted. There is no body. */
enum km_err agent_kv_delete(struct login *login, const struct agent_request *request,
                            struct km_error *error) KM_CHECKED;

/* GET MOUNT/metadata/NAME returns the current and the oldest version number. */
enum km_err agent_kv_metadata(struct login *login, const struct agent_request *request,
                              json_t **ret, struct km_error *error) KM_CHECKED;

/* LIST MOUNT/metadata/DIR returns the names in a directory. */
enum km_err agent_kv_list(struct login *login, const struct agent_request *request, json_t **ret,
                          struct km_error *error) KM_CHECKED;

/* mariadb.c. As agent_kv_read, but fails with KM_ERR_ARG unless MariaDB can use the value as
 * a key, and with KM_ERR_CLOSED while the cluster is unavailable. A request for a specific version
 * is retried until the socket `fd` is closed by the caller or shut down. */
enum km_err agent_mariadb_read(struct agent *agent, const struct agent_request *request, int fd,
                               json_t **ret, struct km_error *error) KM_CHECKED;

/* POST MOUNT/encrypt/KEY encrypts with the key's current version. */
enum km_err agent_transit_encrypt(struct login *login, const struct agent_request *request,
                                  json_t **ret, struct km_error *error) KM_CHECKED;

/* POST MOUNT/decrypt/KEY decrypts with the version that the ciphertext names. */
enum km_err agent_transit_decrypt(const struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error) KM_CHECKED;

/* Clients refuse to write beyond `max_versions`, because Vault then drops the oldest version. The
 * cluster never does. */
#define AGENT_MAX_VERSIONS INT32_MAX

#endif
