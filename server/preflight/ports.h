/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells whether a server can listen at its addresses, and whether it is running already. Main
 * thread.
 */
#ifndef KM_PREFLIGHT_PORTS_H
#define KM_PREFLIGHT_PORTS_H

#include "server/config/conf.h"

/* Makes known to other processes that the server of `conf` is running, and on which ports. That
 * lasts until the returned descriptor is closed. Returns -1 on failure, which affects only
 * `keymootd --check`. */
int km_ports_announce(const struct km_server_conf *conf);

/* True if a running server has announced ports for the data directory of `conf`. */
bool km_ports_are_announced(const struct km_server_conf *conf);

/* Checks that every address of `conf` can be bound, unless the running server has announced its
 * port. Accepts no connection, and does not hinder a server that is starting. Errors: KM_ERR_NET.
 */
enum km_err km_ports_check(const struct km_server_conf *conf, struct km_error *error) KM_CHECKED;

#endif
