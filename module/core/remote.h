/* SPDX-License-Identifier: Apache-2.0
 *
 * What goes to the servers: the ticket, the number of a change, and what an answer means. No lock
 * of the module is held by these functions while they wait, except the caller's session's.
 */
#ifndef KM_MODULE_CORE_REMOTE_H
#define KM_MODULE_CORE_REMOTE_H

#include "module/core/handle.h"

/* timeout_ms of a request that one server computes for seconds: another one would only begin
 * again. At most the whole call's. */
#define KM_SLOW_TIMEOUT_MS UINT32_MAX

#define KM_ATTEMPT_LEN \
    16 /* random bytes that name an attempt at a PIN: its retry is not counted as a second one */

/* The client through which all requests go. The first C_Initialize sets it; it is never freed. */
extern struct km_client *km_remote_client;

enum km_remote_kind {
    KM_REMOTE_READ,   /* uses and reads */
    KM_REMOTE_CHANGE, /* written to the log: executed exactly once, however often it is sent (design
                       D9) */
    KM_REMOTE_NO_TICKET, /* without ticket */
};

/* Sends `request` for `token` (NULL: for none) and returns the answer with the result `expected`
 * (NOT_SET: any); freed with km_reply_free. The caller's request is borrowed; token, ticket and
 * change are filled in here. Renews a ticket that is past key_class of its life; a ticket that a
 * server calls dead makes the token's sessions public. CK_RV of the answer, or by km_err_rv when
 * there is none. */
CK_RV km_remote_call(struct km_token_entry *token, Kmw__Request *request, enum km_remote_kind kind,
                     Kmw__Reply__ResultCase expected, Kmw__Reply **ret);
void km_reply_free(Kmw__Reply *reply);

/* One Use with the operation's key. `data` is borrowed. */
CK_RV km_remote_use(struct km_session *session, struct km_operation *op, const uint8_t *data,
                    size_t len, bool is_digest, bool is_part, const uint8_t *signature,
                    size_t signature_len, Kmw__Reply **ret);

/* The Key that names what `cached` shows; borrows from it. */
Kmw__Key km_remote_key(const struct km_cached_object *cached);

/* The object's attributes: what is kept, or one ObjectGet. `may_be_stale`: for what never changes
 * in an object. The caller unrefs. CKR_OBJECT_HANDLE_INVALID. */
CK_RV km_remote_get_object(struct km_session *session, CK_OBJECT_HANDLE handle, bool may_be_stale,
                           struct km_cached_object **ret);

/* The same for reading attributes. Those that never change are answered from what is kept while the
 * object was known to be there KM_CACHE_VALID_MS ago; `is_exact`: as they are now, which costs a
 * round trip for objects on the token. */
CK_RV km_remote_read_attributes(struct km_session *session, CK_OBJECT_HANDLE handle, bool is_exact,
                                struct km_cached_object **ret);

/* The object with the secret attributes that may be seen, in `reply->objects->objects[0]`; the
 * caller frees with km_reply_free_secret. */
CK_RV km_remote_get_secrets(struct km_session *session, const struct km_cached_object *cached,
                            Kmw__Reply **ret);
void km_reply_free_secret(Kmw__Reply *reply);

/* Handles for the objects of an answer, in order; `n` must be what came. */
CK_RV km_remote_add_objects(struct km_session *session, Kmw__Reply *reply, size_t n,
                            CK_OBJECT_HANDLE *const *ret);

/* The list of tokens and mechanisms: those of some back end on every server, or `hsm_mechanisms`
 * those of the HSMs. */
CK_RV km_remote_token_list(bool hsm_mechanisms, Kmw__Reply **ret);

/* In a child: changes are numbered under a registration of its own. */
void km_remote_after_fork(void);

/* A wire value of `len` bytes: borrowed, for requests. */
ProtobufCBinaryData km_bytes(const void *data, size_t len);

#endif
