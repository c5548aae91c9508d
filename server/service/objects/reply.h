/* SPDX-License-Identifier: Apache-2.0
 *
 * Puts objects and servers into call->out. Everything passed in must live as long as the call.
 * Errors: out of memory, unless stated otherwise.
 */
#pragma once

#include "server/raft/replica.h"
#include "server/service/call/call.h"

/* Replies with the `len` bytes at `data`, which are malloc'ed. The call takes them in any case. */
enum km_flow km_reply_bytes(struct km_call *call, uint8_t *data, size_t len);

/* Returns "client/app" for "spiffe://prod/client/app", and any other text as it is, in the call's
 * memory. NULL: out of memory. */
char *km_call_who_of(struct km_call *call, const char *uri);

/* Begins a reply with room for `n` objects. */
enum km_flow km_reply_objects(struct km_call *call, size_t n);

/* Appends an object's attributes and state, and the secret attributes in `secrets` (NULL: none). */
enum km_flow km_reply_object(struct km_call *call, const struct km_policy_object *object,
                             const Kmw__Template *secrets);

/* Appends a new session object, with its blob if `record` has a seal. */
enum km_flow km_reply_session_object(struct km_call *call, const Kml__Metadata *metadata,
                                     const Kml__Object *record);

/* Answers a committed change with the objects that it made, except those destroyed since. Errors:
 * CKR_USER_NOT_LOGGED_IN if a retry lacks the login to see them. */
enum km_flow km_reply_result(struct km_call *call, const Kml__Result *result);

/* Returns the members in the call's memory, or NULL when out of memory. */
struct km_members *km_call_members(struct km_call *call);

/* Initializes `server` with the id, name, zone and address of `member`, which it borrows. */
void km_server_init(Kmw__Server *server, struct km_member *member);
