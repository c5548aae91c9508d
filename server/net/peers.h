/* SPDX-License-Identifier: Apache-2.0
 *
 * The way to the other servers over SP and TLS: implements struct km_link. Each server dials each
 * other one for what it sends, and listens on its peer address for what it receives. Only
 * certificates of role server whose name is a member's are let in, and only as that member, with
 * its member key and of the same history (hello.h).
 */
#ifndef KM_NET_PEERS_H
#define KM_NET_PEERS_H

#include "common/wire/channel.h"
#include "server/raft/link.h"

#include <uv.h>

/* Listens on `address` (host:port). Events run on `loop`'s thread. The process has to ignore
 * SIGPIPE, as libuv asks. `member_key` is referenced. Errors: KM_ERR_NET, KM_ERR_CRYPTO,
 * KM_ERR_NOMEM, with `error`. */
enum km_err km_peers_open(uv_loop_t *loop, uint64_t self_id, EVP_PKEY *member_key,
                          const char *address, struct km_tls *server_tls, struct km_tls *client_tls,
                          struct km_link **ret, struct km_error *error) KM_CHECKED;
/* Takes renewed certificates for new connections, and reconnects if the key is new. Loop thread.
 * Errors: KM_ERR_CRYPTO; nothing has changed then. */
enum km_err km_peers_set_tls(struct km_link *link, struct km_tls *server_tls,
                             struct km_tls *client_tls) KM_CHECKED;
/* Loop thread; `cb` runs there when everything is closed and freed. */
void km_peers_close(struct km_link *link, void (*cb)(void *arg), void *arg);

#endif
