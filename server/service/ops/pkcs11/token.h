/* SPDX-License-Identifier: Apache-2.0
 *
 * The steps that an officer's requests for tokens share with C_InitToken.
 */
#pragma once

#include "server/service/call/op_table.h"

/* --- token.c --- */

/* Removes the padding from `label`, a field of the request, checks it, and makes it
 * call->parsed.label. Errors: CKR_ARGUMENTS_BAD. */
enum km_flow km_token_parse_label(struct km_call *call, char *label);

/* Creates a token with the label call->parsed.label for the identity `owner` (a URI), and replies.
 * `slot` must be the free slot, or 0 for whichever that is. `user_pin` may be NULL. Blocks. Errors:
 * as km_change_commit. */
enum km_flow km_token_create(struct km_call *call, uint64_t slot, const char *owner,
                             const ProtobufCBinaryData *so_pin,
                             const ProtobufCBinaryData *user_pin);

/* Replies with the token that `result` names. Errors: CKR_TOKEN_NOT_PRESENT. */
enum km_flow km_token_reply(struct km_call *call, const Kml__Result *result);

/* --- token_erasure.c --- */

/* The km_effects_fn of a request that erases the call's token, if it has one. The command expects
 * the token's version, so it cannot erase an object that is added later. */
void km_token_effects_of_erasure(struct km_call *call, struct km_effects *effects);

/* Describes such a request for approvers. */
void km_token_describe_erasure(struct km_subject *subject);

/* Lists the objects of the call's token whose class has `wait: 0`, as kml.TokenDelete.erased_ids.
 * The store knows no classes. The call owns `*ret`. */
enum km_flow km_token_find_erased_ids(struct km_call *call, ProtobufCBinaryData *ret);
