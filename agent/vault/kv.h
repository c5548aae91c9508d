/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of the agent's key-value API. The functions block; their errors are those of
 * libclient/secret.h. Any thread.
 */
#ifndef KM_AGENT_VAULT_KV_H
#define KM_AGENT_VAULT_KV_H

#include "agent/vault/agent.h"
#include "libclient/secret.h"

#define KV_PLAIN_FIELD "data" /* the one field of a secret that is not a JSON object */

/* --- kv.c --- */

/* Reads a version as the cluster has it, and returns its `data` and `metadata` in a new object. */
enum km_err kv_read(struct login *login, const char *name, uint32_t version, json_t **ret,
                    struct km_error *error) KM_CHECKED;

/* --- kv_versions.c --- */

/* The versions of a secret. A marker is a version that marks the secret as deleted. */
struct kv_history {
    Kmw__Reply *reply; /* of secret_show */
    struct secret_list markers;
    const Kmw__KeyInfo *latest; /* what Vault calls the current version: markers do not count */
    uint32_t current;           /* the number that the cluster calls so */
    uint32_t newest;            /* the number that the cluster's check-and-set expects */
    uint32_t waiting;           /* a version that can still become current, or 0 */
    uint64_t deleted_ms;        /* UTC; 0 unless `current` is a marker */
};

/* Fills the zeroed `ret` without reading a value. Call kv_history_fini also after a failure. */
enum km_err kv_history_init(struct login *login, const char *name, struct kv_history *ret,
                            struct km_error *error) KM_CHECKED;
void kv_history_fini(struct kv_history *history);

/* Returns Vault's metadata of a readable version, or NULL if memory runs out. */
json_t *kv_describe(uint32_t number, uint64_t created_ms);

/* Fails with KM_ERR_NOT_FOUND, and stores new metadata in `*ret`, if version `number` (or
 * SECRET_CURRENT) is deleted or destroyed. */
enum km_err kv_check_not_deleted(struct login *login, const char *name, uint32_t number,
                                 json_t **ret, struct km_error *error) KM_CHECKED;

/* These serve the paths that docs/reference/vault.md describes. Those that change a secret make one
 * attempt, and fail with KM_ERR_EXISTS if another writer comes between. */
agent_handler_fn kv_handle_config;
agent_handler_fn kv_handle_metadata;
agent_handler_fn kv_handle_delete;
agent_handler_fn kv_handle_undelete;
agent_handler_fn kv_handle_destroy;

/* --- mariadb.c --- */

/* As kv_read, but fails with KM_ERR_ARG unless MariaDB can use the value as a key, and with
 * KM_ERR_CLOSED while the cluster is unavailable. A request for a specific version is retried until
 * its socket is closed by the caller or shut down. */
agent_handler_fn agent_mariadb_read;

/* Checks that MariaDB can use the `fields` of the secret `name` as a key, and removes a final
 * newline from it. Errors: KM_ERR_ARG, KM_ERR_NOMEM. */
enum km_err agent_mariadb_check_key(const char *name, json_t *fields,
                                    struct km_error *error) KM_CHECKED;

#endif
