/* SPDX-License-Identifier: Apache-2.0
 *
 * Classifies and formats remote addresses. No state; any thread.
 */
#include "server/net/remote_address.h"

#include <arpa/inet.h>
#include <stdio.h>
#include <string.h>

struct km_remote_source km_remote_source_of(const struct sockaddr *address)
{
    const struct sockaddr_in *v4 = (const void *)address;
    const struct sockaddr_in6 *v6 = (const void *)address;
    struct km_remote_source source = {{0}};

    if (address->sa_family == AF_INET) {
        source.bytes[0] = 4;
        memcpy(source.bytes + 1, &v4->sin_addr, 4);
    } else if (address->sa_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&v6->sin6_addr)) {
        /* An IPv4 client of a listener on [::]. All of these have the same /64 prefix. */
        source.bytes[0] = 4;
        memcpy(source.bytes + 1, v6->sin6_addr.s6_addr + 12, 4);
    } else if (address->sa_family == AF_INET6) {
        source.bytes[0] = 6;
        memcpy(source.bytes + 1, &v6->sin6_addr, 8);
    }

    return source;
}

void km_remote_address_format(const struct sockaddr *address, char ret[KM_REMOTE_ADDRESS_MAX])
{
    const struct sockaddr_in *v4 = (const void *)address;
    const struct sockaddr_in6 *v6 = (const void *)address;
    char host[INET6_ADDRSTRLEN] = "?";

    if (address->sa_family == AF_INET) {
        inet_ntop(AF_INET, &v4->sin_addr, host, sizeof(host));
        snprintf(ret, KM_REMOTE_ADDRESS_MAX, "%s:%u", host, (unsigned)ntohs(v4->sin_port));
    } else if (address->sa_family == AF_INET6) {
        inet_ntop(AF_INET6, &v6->sin6_addr, host, sizeof(host));
        snprintf(ret, KM_REMOTE_ADDRESS_MAX, "[%s]:%u", host, (unsigned)ntohs(v6->sin6_port));
    } else {
        snprintf(ret, KM_REMOTE_ADDRESS_MAX, "unknown address");
    }
}
