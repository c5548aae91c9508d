/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of the agent's key-value API. The functions block; their errors are those of
 * libclient/secret.h. Any thread.
 */
#pragma once

#include "agent/vault/agent.h"
#include "libclient/secret.h"

#define KV_PLAIN_FIELD "data" /* the one field of a secret that is not a JSON object */

/* --- kv.c --- */

/* Reads a version, and returns its `data` and `metadata` in a new object. */
enum km_err kv_read(struct login *login, const char *name, uint32_t version, json_t **ret,
                    struct km_error *error) KM_CHECKED;

/* Merges `patch` into `target`, which may be NULL (RFC 7386). Returns a new reference, or NULL if
 * memory runs out. */
json_t *kv_merge(json_t *target, json_t *patch);

/* --- kv_delete.c --- */

/* These serve the paths that docs/reference/vault.md describes. */
agent_handler_fn kv_handle_delete_current;
agent_handler_fn kv_handle_delete;
agent_handler_fn kv_handle_undelete;
agent_handler_fn kv_handle_destroy;
agent_handler_fn kv_handle_destroy_all;

/* --- kv_metadata.c --- */

/* Returns Vault's metadata of a readable version, or NULL if memory runs out. */
json_t *kv_describe(const Kmw__Object *version);

/* Returns Vault's metadata of version `number` (or SECRET_CURRENT) if that is deleted or destroyed.
 * Returns NULL otherwise, and after any failure. */
json_t *kv_describe_deleted(struct login *login, const char *name, uint32_t number);

/* These serve the paths MOUNT/config and MOUNT/metadata/NAME. */
agent_handler_fn kv_handle_read_config;
agent_handler_fn kv_handle_write_config;
agent_handler_fn kv_handle_read_metadata;
agent_handler_fn kv_handle_write_metadata;
agent_handler_fn kv_handle_patch_metadata;

/* --- mariadb.c --- */

/* As kv_read, but fails with KM_ERR_ARG unless MariaDB can use the value as a key, and with
 * KM_ERR_CLOSED while the cluster is unavailable. A request for a specific version is retried until
 * its socket is closed by the caller or shut down. */
agent_handler_fn agent_mariadb_read;

/* Checks that MariaDB can use the `fields` of the secret `name` as a key, and removes a final
 * newline from it. Errors: KM_ERR_ARG, KM_ERR_NOMEM. */
enum km_err agent_mariadb_check_key(const char *name, json_t *fields,
                                    struct km_error *error) KM_CHECKED;
