/* SPDX-License-Identifier: Apache-2.0
 *
 * The network links between servers, as a struct km_link. Each server sends on the connections
 * that it opens and receives on those that it accepts. A peer must have a server certificate
 * with a member's name, that member's key, and the same history as this server (hello.h).
 */
#pragma once

#include "common/wire/channel.h"
#include "server/raft/link.h"

#include <uv.h>

/* Listens on `address` (host:port). The link's functions and events run on `loop`'s thread.
 * Takes references to `member_key` and both TLS contexts. Errors, with `error`: KM_ERR_NET,
 * KM_ERR_CRYPTO, KM_ERR_NOMEM. */
enum km_err km_peers_open(uv_loop_t *loop, uint64_t self_id, EVP_PKEY *member_key,
                          const char *address, struct km_tls *server_tls, struct km_tls *client_tls,
                          struct km_link **ret, struct km_error *error) KM_CHECKED;

/* Makes new connections use renewed certificates, and reconnects if the key has changed or a CA
 * was removed. Loop thread. */
void km_peers_set_tls(struct km_link *link, struct km_tls *server_tls, struct km_tls *client_tls);

/* Closes all connections and frees the link, then calls `cb`. Event loop thread. */
void km_peers_close(struct km_link *link, void (*cb)(void *arg), void *arg);
