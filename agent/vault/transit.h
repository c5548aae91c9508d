/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of Vault's transit API (docs/reference/vault.md). The errors are those of
 * login_try_call. Any thread.
 */
#pragma once

#include "agent/core/cipher.h"
#include "agent/vault/agent.h"
#include "agent/vault/key_cache.h"
#include "libclient/signer.h"

/* The key of one request. A server checks its state each time, so a revocation has effect at once.
 */
struct transit_key {
    struct agent *agent;
    const char *label;
    bool is_for_one_item; /* `shown` may lack the versions that the item does not select */

    struct found_key *found;
    const Kmw__Object *object; /* points into `found` */
    bool is_guessed;           /* it is from the cache, and no server has confirmed it yet */

    Kmw__Reply *shown;             /* owns `show`, unless `found` does */
    const Kmw__KeyShowReply *show; /* the versions, once they are needed */
    bool is_show_confirmed;        /* by the leader */
    struct signer signer;
};

struct transit_item;

/* One step of an item. It either sets item->result, or prepares a use of the key and sets item->use
 * and item->next. The result stays NULL if memory runs out. */
typedef enum km_err transit_step_fn(struct transit_key *key, struct transit_item *item,
                                    struct km_error *error);

/* One item of a batch, or a request without one. It cannot be moved. */
struct transit_item {
    json_t *parameters; /* converted */
    json_t *result;
    struct key_use *use;   /* points into the item */
    transit_step_fn *next; /* finishes `use` */
    json_t *decoded;       /* the ciphertext or signature */

    struct {
        struct agent_operation operation;
        Kmw__Rewrap rewrap;
        json_t *data_key; /* to be returned in plaintext */
    } cipher;

    struct {
        struct signer signer;
        struct signer_request request;
        uint8_t id[TOKEN_ID_LEN]; /* of the version, which the key may forget for the next item */
        uint32_t version;
        ProtobufCBinaryData input; /* points into `parameters` or to `hash` */
        uint8_t hash[EVP_MAX_MD_SIZE];
    } signature;
};

/* --- transit_key.c --- */

/* Finds the secret or private key with key->label. It tries `likely_class` (CKO_*) first. */
enum km_err transit_key_open(struct transit_key *key, uint64_t likely_class,
                             struct km_error *error) KM_CHECKED;

/* Takes the key that this label had last time, and sets key->is_guessed. False if there is none. */
bool transit_key_guess(struct transit_key *key, uint64_t class);

/* Frees what `key` holds, which can then be opened again. */
void transit_key_close(struct transit_key *key);

/* Opens key->signer for version `number`, or the current one if that is 0. Fails with
 * KM_ERR_DENIED if the version may not even verify. Success confirms a guessed key. */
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

/* Returns a new string with the base64 or unpadded base64url of `data`, or NULL if memory runs out.
 * It begins with vault:vVERSION: unless `version` is 0. */
json_t *transit_encode(uint32_t version, ProtobufCBinaryData data, bool is_url);

/* --- transit_cipher.c and transit_sign.c --- */

/* The first steps for the endpoints with these names. */
transit_step_fn transit_encrypt;
transit_step_fn transit_decrypt;
transit_step_fn transit_rewrap;
transit_step_fn transit_data_key;
transit_step_fn transit_wrapped_data_key;
transit_step_fn transit_sign;
transit_step_fn transit_hmac;
transit_step_fn transit_verify;
