/* SPDX-License-Identifier: Apache-2.0
 *
 * Negotiates with ALPN (RFC 7301) what a sender need not wait for: the later parts of a long
 * message follow each other without acknowledgments, and an early request travels in the client's
 * last handshake frame (docs/formats/wire.md). One thread at a time uses a channel.
 */
#pragma once

#include "common/wire/channel.h"

/* Makes the servers' channels of `ctx` accept an offer of streaming. */
void km_streaming_accept(SSL_CTX *ctx);

/* Makes a client's channel, whose handshake has not begun, offer streaming. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_streaming_offer(struct km_channel *channel) KM_CHECKED;

/* True if the receiver acknowledges a MORE frame on the open `channel`. With streaming, it does so
 * only for the first part of a message. */
bool km_streaming_needs_acknowledgment(const struct km_channel *channel, bool is_first_part);

/* True if both ends have agreed on early requests. Known from the server's first flight on. */
bool km_streaming_allows_early_request(const struct km_channel *channel);
