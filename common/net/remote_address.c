/* SPDX-License-Identifier: Apache-2.0
 *
 * Classifies, formats and resolves socket addresses. No state; any thread.
 */
#include "common/net/remote_address.h"

#include "common/util/broker.h"
#include "common/wire/sp.h"

#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>

struct in6_addr km_remote_host_of(const struct sockaddr *address)
{
    const struct sockaddr_in *v4 = (const void *)address;
    const struct sockaddr_in6 *v6 = (const void *)address;
    struct in6_addr host = IN6ADDR_ANY_INIT;

    if (address->sa_family == AF_INET6) {
        host = v6->sin6_addr;
    } else if (address->sa_family == AF_INET) {
        memset(host.s6_addr + 10, 0xff, 2); /* ::ffff:a.b.c.d */
        memcpy(host.s6_addr + 12, &v4->sin_addr, 4);
    }

    return host;
}

struct km_remote_source km_remote_source_of(const struct sockaddr *address)
{
    struct in6_addr host = km_remote_host_of(address);
    struct km_remote_source source = {{0}};

    /* The first byte is the IP version. Mapped addresses count as IPv4, since they share a /64. */
    if (IN6_IS_ADDR_V4MAPPED(&host)) {
        source.bytes[0] = 4;
        memcpy(source.bytes + 1, host.s6_addr + 12, 4);
    } else if (address->sa_family == AF_INET6) {
        source.bytes[0] = 6;
        memcpy(source.bytes + 1, host.s6_addr, 8); /* the /64 prefix */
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

enum km_err km_listener_resolve(const char *address, struct sockaddr_storage *ret,
                                struct km_error *error)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM,
                                   .ai_flags = AI_PASSIVE | AI_NUMERICSERV};
    struct addrinfo *found;
    char host[256];
    const char *port;
    int rv = EAI_NONAME;

    if (km_address_split(address, host, sizeof(host), &port))
        rv = km_getaddrinfo(host, port, &hints, 0 /* timeout_ms */, &found);
    if (rv != 0)
        return km_fail(error, KM_ERR_NET, "%s: %s", address, gai_strerror(rv));

    memset(ret, 0, sizeof(*ret));
    memcpy(ret, found->ai_addr, found->ai_addrlen);
    freeaddrinfo(found);
    return KM_OK;
}
