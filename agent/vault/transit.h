/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of Vault's transit API (docs/reference/vault.md). The errors are those of
 * login_try_call. Any thread.
 */
#pragma once

#include "agent/vault/agent.h"
#include "libclient/signer.h"

/* The key of one request. Nothing is kept between requests, so a revocation has effect at once. */
struct transit_key {
    struct agent *agent;
    const char *label;
    Kmw__Reply *found;
    Kmw__Object *object; /* points into `found` */
    Kmw__Reply *shown;   /* the versions, once they are needed */
    struct signer signer;
};

/* --- transit_key.c --- */

/* Finds the secret or private key with key->label. It tries `likely_class` (CKO_*) first. */
enum km_err transit_key_open(struct transit_key *key, uint64_t likely_class,
                             struct km_error *error) KM_CHECKED;

/* Frees what `key` holds, which can then be opened again. */
void transit_key_close(struct transit_key *key);

/* Opens key->signer for version `number`, or the current one if that is 0. Fails with
 * KM_ERR_DENIED if the version may not even verify. */
enum km_err transit_key_select(struct transit_key *key, uint32_t number,
                               struct km_error *error) KM_CHECKED;

/* The endpoints below MOUNT/keys. */
agent_handler_fn transit_key_list;
agent_handler_fn transit_key_read;
agent_handler_fn transit_key_create;
agent_handler_fn transit_key_configure;
agent_handler_fn transit_key_rotate;
agent_handler_fn transit_key_delete;

/* --- transit.c --- */

/* Uses `key` for one item of a batch, or for a request without one. `item` has the converted
 * parameters. `*ret` is a new object, or NULL if memory runs out. */
typedef enum km_err transit_item_fn(struct transit_key *key, const json_t *item, json_t **ret,
                                    struct km_error *error);

/* Returns a new string with the base64 or unpadded base64url of `data`, or NULL if memory runs out.
 * It begins with vault:vVERSION: unless `version` is 0. */
json_t *transit_encode(uint32_t version, ProtobufCBinaryData data, bool is_url);

/* --- transit_sign.c --- */

/* The items of the endpoints with these names. */
transit_item_fn transit_sign;
transit_item_fn transit_hmac;
transit_item_fn transit_verify;
