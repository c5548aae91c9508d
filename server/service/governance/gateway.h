/* SPDX-License-Identifier: Apache-2.0
 *
 * The requests that a gateway makes for its KMIP clients. Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* Returns the identity that `client` describes in `ret`. Errors: CKR_ARGUMENTS_BAD. */
enum km_flow km_gateway_parse_client(struct km_call *call, const Kmw__KmipClient *client,
                                     struct km_identity *ret);

/* Makes the request's KMIP client the caller, if the authenticated peer may speak for it. Errors:
 * CKR_USER_TYPE_INVALID if the client is not admitted to the token; denials of the peer. */
enum km_flow km_gateway_assume_client(struct km_call *call);

/* Checks that the call's policy allows the peer `relay` in `token`. Errors: its denial. */
enum km_flow km_gateway_authorize(struct km_call *call, const struct km_token *token);
