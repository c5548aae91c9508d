/* SPDX-License-Identifier: Apache-2.0
 *
 * Where the KMIP gateway listens, and TLS between it and its clients. Any thread.
 */
#pragma once

#include "common/net/remote_address.h"
#include "common/util/error.h"

#include <openssl/ssl.h>

#define KMIP_PORT "5696" /* assigned by IANA */

struct kmip_settings {
    const char *certificate_file; /* see kmip_tls_load; it is read again when it changes */
    const char *address;          /* NULL: KMIP_PORT on all addresses */
    const char *metrics_address;  /* may be NULL */
};

/* Reads a PEM file with the gateway's key, its certificate and then that of the clients' CA. The
 * caller frees `*ret`. Errors: KM_ERR_TLS. */
enum km_err kmip_tls_load(const char *path, SSL_CTX **ret, struct km_error *error) KM_CHECKED;

/* Performs the handshake on a non-blocking socket, which blocks afterwards. To end the wait, shut
 * the socket down. Errors: KM_ERR_TLS; KM_ERR_CLOSED, without `error`, if the peer sent nothing. */
enum km_err kmip_tls_accept(SSL *ssl, struct km_remote_source source,
                            struct km_error *error) KM_CHECKED;
