/* SPDX-License-Identifier: Apache-2.0
 *
 * Single requests to the cluster. Like all of libclient/, these functions read no options, print
 * nothing and do not exit. The caller frees replies, usually through
 * KM_CLEANUP(cluster_free_reply). Any thread.
 */
#pragma once

#include "common/client/client.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "libclient/status.h"

#define TOKEN_ID_LEN 16

#define CLUSTER_MALFORMED_REPLY "the server's reply is malformed; check its version"

/* Sets the reason in `error` as km_error_set does, and evaluates to the status `code`. */
#define CALL_FAILURE(code, error, ...) (km_error_set(error, __VA_ARGS__), (code))

/* Frees `*reply`, which may be NULL. */
void cluster_free_reply(Kmw__Reply **reply);

/* True if the certificate of `client` has `role`. */
bool cluster_has_role(struct km_client *client, enum km_role role);

/* True if the certificate of `client` was issued for a JWT. */
bool cluster_is_workload(struct km_client *client);

/* Sends `request`, which must be safe to retry. Sets `*ret` only if the reply is CKR_OK and has the
 * result that call.c lists for the operation, if any. With a NULL `ret`, it drops the reply. Always
 * sets `*ret_approval`, to the id of an approval that holds the request back or to 0; the reason
 * then includes `approval_remedy` unless that is NULL. The reason ends with the request's id if a
 * server may have executed or refused it. `error` may be NULL. */
enum cli_exit call_send(struct km_client *client, Kmw__Request *request,
                        const char *approval_remedy, Kmw__Reply **ret, uint64_t *ret_approval,
                        struct km_error *error);

/* A program's use of call_send, which may add such things as waiting for an approval. */
typedef enum cli_exit (*call_fn)(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                                 struct km_error *error);

/* True if two errors have the same reason, apart from the request ids. */
bool cluster_is_same_error(const struct km_error *a, const struct km_error *b);

/* Finds the token with `label`. `*ret` points into `*ret_reply`, and its id has 16 bytes. */
enum cli_exit call_find_token(call_fn call, struct km_client *client, const char *label,
                              Kmw__Reply **ret_reply, Kmw__TokenInfo **ret, struct km_error *error);
