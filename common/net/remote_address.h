/* SPDX-License-Identifier: Apache-2.0
 *
 * The remote address of a connection, for logging and for limits per source, and a listener's own.
 */
#pragma once

#include "common/util/error.h"

#include <netinet/in.h>
#include <stdint.h>
#include <sys/socket.h>

#define KM_REMOTE_ADDRESS_MAX 64 /* bytes, including the NUL */

/* The unit that limits apply to: an IPv4 address or an IPv6 /64 prefix. Compare with memcmp. */
struct km_remote_source {
    uint8_t bytes[9];
};

/* Returns the source of `address`. All addresses of other families have the same source. */
struct km_remote_source km_remote_source_of(const struct sockaddr *address);

/* Returns the host of `address` as an IPv6 address, mapping IPv4. Other families give zeros. */
struct in6_addr km_remote_host_of(const struct sockaddr *address);

/* Writes "host:port", "[host]:port" or "unknown address". */
void km_remote_address_format(const struct sockaddr *address, char ret[KM_REMOTE_ADDRESS_MAX]);

/* Looks up the socket address that a listener for `address` binds. Errors: KM_ERR_NET. */
enum km_err km_listener_resolve(const char *address, struct sockaddr_storage *ret,
                                struct km_error *error) KM_CHECKED;
