/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks a peer's TLS handshake messages before a library works on them (docs/internals/input.md).
 */
#pragma once

#include "common/wire/x509.h"

#include <openssl/ssl.h>

/* True if a message is cheap to process. `version` is TLS1_2_VERSION or TLS1_3_VERSION, `type` is
 * the HandshakeType, and `body` is what follows the length (RFC 8446 4). */
bool km_handshake_check(int version, unsigned type, ProtobufCBinaryData body,
                        struct km_error *error);

/* Like SSL_CTX_new, but a connection fails at a message that km_handshake_check refuses. */
SSL_CTX *km_handshake_context_new(const SSL_METHOD *method);

/* If this thread's last call of libssl failed for such a message, returns the reason, which is
 * valid until OpenSSL's errors are cleared. Otherwise returns NULL. */
const char *km_handshake_refusal(void);
