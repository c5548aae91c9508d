/* SPDX-License-Identifier: Apache-2.0
 *
 * Single requests to the cluster. Like all of libclient/, these functions read no options, print
 * nothing and do not exit. The caller frees replies, usually through
 * KM_CLEANUP(cluster_free_reply). Any thread.
 *
 * A failure gets its code when the reply arrives, and keeps it through the library. Each program
 * maps the codes to its own results. These are the servers' refusals, with the CK_RV in error->rv:
 *
 *     KM_ERR_NOT_FOUND   the object or version does not exist, or the policy hides it
 *     KM_ERR_NO_TOKEN    likewise for the token
 *     KM_ERR_EXISTS      the object is not at the expected version, or is there already
 *     KM_ERR_NAME_TAKEN  another object has the name
 *     KM_ERR_DENIED      a rule forbids the request: the role, the policy or the key's state
 *     KM_ERR_ALGORITHM   a rule forbids its mechanism, parameter, or the type or size of its key
 *     KM_ERR_NO_ACCESS   a rule keeps the caller out: its login, a locked PIN or a rate limit
 *     KM_ERR_WRONG_PIN   the PIN is wrong
 *     KM_ERR_PENDING     the request waits for error->request.approval_id
 *     KM_ERR_ARG         its data is invalid or too long, or does not fit the key
 *     KM_ERR_PROHIBITED  the object or the token does not allow it, although no rule is involved
 *     KM_ERR_REFUSED     any other refusal
 *
 * After the other codes, a change may still take effect:
 *
 *     KM_ERR_NET         the cluster is unreachable, or gave no definite answer in time
 *     KM_ERR_TLS         the servers and the client do not accept each other's certificates
 *     KM_ERR_PROTO       the reply is malformed
 *     KM_ERR_IO          the request could not be sent
 */
#pragma once

#include "common/client/client.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#define TOKEN_ID_LEN 16

#define CLUSTER_MALFORMED_REPLY "the server's reply is malformed" KM_REMEDY "check its version"

/* Frees `*reply`, which may be NULL. */
void cluster_free_reply(Kmw__Reply **reply);

/* True if the certificate of `client` has `role`. */
bool cluster_has_role(struct km_client *client, enum km_role role);

/* True if the certificate of `client` was issued for a JWT. */
bool cluster_is_workload(struct km_client *client);

/* Sends `request`, which must be safe to retry. Sets `*ret` only if the reply is CKR_OK and has the
 * result that call.c lists for the operation, if any. With a NULL `ret`, it drops the reply. The
 * reason ends with the request's id if a server may have executed or refused it. `error` may be
 * NULL. */
enum km_err cluster_try_call(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                             struct km_error *error);

/* Finishes cluster_try_call for a `request` that was sent inside another one. Takes `reply`. */
enum km_err cluster_accept_reply(const Kmw__Request *request, Kmw__Reply *reply, Kmw__Reply **ret,
                                 struct km_error *error);

/* The type of cluster_try_call. */
typedef enum km_err (*call_fn)(struct km_client *client, Kmw__Request *request, Kmw__Reply **ret,
                               struct km_error *error);

/* What a program adds to each request. It may change this only while no other thread sends one. */
extern struct call_hooks {
    /* Runs on the thread of the request, and calls `send` for each attempt. It may be NULL. */
    enum km_err (*wrap)(call_fn send, struct km_client *client, Kmw__Request *request,
                        Kmw__Reply **ret, struct km_error *error);

    const char *approval_remedy; /* for KM_ERR_PENDING; it may be NULL */
    bool is_dry_run_due; /* `wrap` makes the next change a dry run, which needs no session */
} call_hooks;

/* True if `err` is one of the refusals above. */
bool cluster_is_refusal(enum km_err err);

/* Registers a client session, and fills `ret` for its first change. */
enum km_err cluster_try_register(struct km_client *client, Kmw__Change *ret,
                                 struct km_error *error);

/* Returns the number of the first change in the session that a ClientRegister has opened. */
Kmw__Change cluster_first_change(const Kmw__Reply *registration);

/* True if two errors have the same reason, apart from the request ids. */
bool cluster_is_same_error(const struct km_error *a, const struct km_error *b);

/* Finds the token with `label`. `*ret` points into `*ret_reply`, and its id has 16 bytes. */
enum km_err call_find_token(struct km_client *client, const char *label, Kmw__Reply **ret_reply,
                            Kmw__TokenInfo **ret, struct km_error *error);
