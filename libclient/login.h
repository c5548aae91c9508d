/* SPDX-License-Identifier: Apache-2.0
 *
 * Requests within one token. With a client certificate, a login sends the user PIN, and does so
 * again whenever the login ends. Other roles do not log in. After login_new, any thread may send
 * requests. The caller frees replies with kmw__reply__free_unpacked(reply, NULL).
 */
#pragma once

#include "common/util/secret.h"
#include "libclient/call.h"

struct login;

/* What a login needs from its program. The functions run on the thread of a request. */
struct login_hooks {
    /* Reads the PIN of `token` from `pin_file`, which may be NULL. The login frees `ret`. */
    enum km_err (*read_pin)(const char *token, const char *pin_file, struct km_secret *ret,
                            struct km_error *error);

    /* Learns that a changed PIN file cannot be read. The login keeps the previous PIN. */
    void (*on_unreadable_pin)(const struct km_error *error);

    /* Renews a certificate that the cluster says has ended. After KM_OK, the request is repeated
     * once. It may be NULL. */
    enum km_err (*renew)(void);
};

/* Prepares requests in the token with the label `token`. A client's PIN is read now; the first
 * request finds the token and logs in. A workload needs no PIN where the policy waives it. Takes
 * `client`, also on failure, and borrows the strings. Errors: KM_ERR_NOMEM, those of read_pin. */
enum km_err login_new(struct km_client *client, const char *token, const char *pin_file,
                      const struct login_hooks *hooks, struct login **ret,
                      struct km_error *error) KM_CHECKED;

/* Makes this thread's further requests those of a gateway's `client` (borrowed; NULL: none). They
 * fail with CKR_USER_TYPE_INVALID unless it is admitted. */
void login_act_for(Kmw__KmipClient *client);

/* Wipes the PIN and frees `login`. Accepts NULL. */
void login_close(struct login *login);
KM_DEFINE_CLEANUP(login_closep, struct login, login_close)

/* Returns the label of the token (borrowed). */
const char *login_get_token(const struct login *login);

/* Returns the name (borrowed) of the cluster. */
const char *login_get_cluster(const struct login *login);

/* True if the caller's certificate has the role `client`. */
bool login_is_client(const struct login *login);

/* Lets ObjectFind and key uses reach keys without CKA_PRIVATE, which they otherwise never do. It is
 * for an import that checks what it has stored. Only while no other thread uses `login`. */
void login_trust_all_keys(struct login *login);

/* Sends `request` with the token and the login filled in. A change (`is_change`) is applied exactly
 * once. A PIN that was refused is not sent again unless its file changes. Errors: those of
 * cluster_try_call and of hooks.renew. If the token was not found or the login was refused, the
 * code is KM_ERR_NO_TOKEN, KM_ERR_NO_ACCESS, KM_ERR_WRONG_PIN or KM_ERR_REFUSED, and error->rv is
 * CKR_USER_NOT_LOGGED_IN. If the cluster did not answer, error->rv is CKR_DEVICE_ERROR. */
enum km_err login_try_call(struct login *login, Kmw__Request *request, bool is_change,
                           Kmw__Reply **ret, struct km_error *error);

/* Sends up to KM_LONG_BATCH_MAX key uses or reads in one round trip. Sets the NULL `ret[i]` to the
 * reply to `requests[i]`, for cluster_accept_reply. If it stays NULL, send that request on its own.
 */
void login_send_batch(struct login *login, Kmw__Request *const *requests, size_t n,
                      Kmw__Reply **ret);

/* Returns a number that changes with each new login, after which the token may be another one. */
uint64_t login_get_generation(const struct login *login);

/* True if this thread has made a change, or sent one whose outcome is unknown, since it last called
 * this function. A front end must then not report a plain failure. */
bool login_may_have_changed(void);

/* Returns km_client_longest_call_ms of the login's client. */
unsigned login_longest_call_ms(const struct login *login);

/* Sends a request that changes nothing with `client` instead of the login's own, as to one server.
 * Errors: those of cluster_try_call. */
enum km_err login_try_read_at(struct login *login, struct km_client *client, Kmw__Request *request,
                              Kmw__Reply **ret, struct km_error *error);

/* True if a request failed with `error` because the token cannot be reached, so that any other
 * request would fail too. */
bool login_is_unavailable(const struct km_error *error);

/* For clients: finds the one object of `class` (CKO_*) with `label`. For a key with versions, that
 * is the one that applications find. `*ret` points into `*ret_reply`. Errors: as login_try_call;
 * KM_ERR_NOT_FOUND with CKR_OBJECT_HANDLE_INVALID if there is none, and KM_ERR_ARG with
 * CKR_TEMPLATE_INCOMPLETE if there are several. */
enum km_err login_try_find(struct login *login, uint64_t class, const char *label,
                           Kmw__Reply **ret_reply, Kmw__Object **ret, struct km_error *error);

/* Likewise, with `show` as in kmw.ObjectFind. */
enum km_err login_try_find_and_show(struct login *login, uint64_t class, const char *label,
                                    Kmw__KeyShow *show, Kmw__Reply **ret_reply, Kmw__Object **ret,
                                    struct km_error *error);

/* As login_try_find, for the object with the class, label and CKA_ID of `key`, which errors call
 * `name`. */
enum km_err login_try_find_key(struct login *login, const Kmw__KeyInfo *key, const char *name,
                               Kmw__Reply **ret_reply, Kmw__Object **ret, struct km_error *error);
