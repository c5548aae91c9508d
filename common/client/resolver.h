/* SPDX-License-Identifier: Apache-2.0
 *
 * Looks up host names with the system's resolver, but with a short timeout. Any thread.
 */
#pragma once

#include <netinet/in.h>
#include <stdbool.h>

#define KM_ADDRESSES_MAX 8
#define KM_RESOLVE_NUMERIC 0 /* as `timeout_s`: accept only a numeric address */

/* Unused bytes are zero. */
union km_address {
    struct sockaddr any;
    struct sockaddr_in ipv4;
    struct sockaddr_in6 ipv6;
};

struct km_address_list {
    unsigned n;
    union km_address items[KM_ADDRESSES_MAX];
};

/* Writes the addresses of "host:port" or "[IPv6]:port" to `ret`, at most half of KM_ADDRESSES_MAX
 * for each family. Each name server is asked once and has `timeout_s` to reply. Returns false,
 * leaving `ret` unchanged, if none was found. */
bool km_resolve(const char *address, int timeout_s, struct km_address_list *ret);

/* Returns the position of `address` in `list`, or -1. */
int km_address_list_find(const struct km_address_list *list, const union km_address *address);
