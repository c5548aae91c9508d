/* SPDX-License-Identifier: Apache-2.0
 *
 * Host name lookups. getaddrinfo is used because it finds the same hosts as every other program on
 * the machine (nsswitch.conf). It blocks, and its asynchronous form starts threads, so the only way
 * to limit it is the resolver's own timeout. Any thread.
 */
#include "common/client/resolver.h"

#include "common/util/broker.h"
#include "common/util/fork_barrier.h"
#include "common/wire/sp.h"

#include <netdb.h>
#include <resolv.h>
#include <string.h>

/* getaddrinfo takes its timeouts from this thread's _res, which belongs to the application. The
 * lookup therefore runs with a temporary one. */
static int look_up(const char *host, const char *port, int timeout_s, struct addrinfo **ret)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM,
                                   .ai_flags = AI_NUMERICSERV | AI_ADDRCONFIG};
    const struct __res_state saved = _res;
    int status = EAI_SYSTEM;

    memset(&_res, 0, sizeof(_res));
    if (res_ninit(&_res) == 0) {
        _res.retrans = timeout_s;
        _res.retry = 1;

        km_fork_barrier_suspend();
        status = km_getaddrinfo(host, port, &hints, 1000 * (unsigned)timeout_s, ret);
        km_fork_barrier_resume();
        res_nclose(&_res);
    }

    _res = saved;
    return status;
}

bool km_resolve(const char *address, int timeout_s, struct km_address_list *ret)
{
    const struct addrinfo numeric = {.ai_socktype = SOCK_STREAM,
                                     .ai_flags = AI_NUMERICSERV | AI_NUMERICHOST};
    struct addrinfo *found;
    char host[256];
    const char *port;
    unsigned n_ipv4 = 0;
    unsigned n_ipv6 = 0;

    if (!km_address_split(address, host, sizeof(host), &port))
        return false;

    int status = getaddrinfo(host, port, &numeric, &found);
    if (status != 0 && timeout_s != KM_RESOLVE_NUMERIC)
        status = look_up(host, port, timeout_s, &found);
    if (status != 0)
        return false;

    memset(ret, 0, sizeof(*ret));
    for (const struct addrinfo *at = found; at; at = at->ai_next) {
        unsigned *n = at->ai_family == AF_INET ? &n_ipv4 : &n_ipv6;

        if (at->ai_addrlen <= sizeof(ret->items[0]) && (*n)++ < KM_ADDRESSES_MAX / 2)
            memcpy(&ret->items[ret->n++], at->ai_addr, at->ai_addrlen);
    }

    freeaddrinfo(found);
    return ret->n > 0;
}

int km_address_list_find(const struct km_address_list *list, const union km_address *address)
{
    for (unsigned i = 0; i < list->n; i++)
        if (memcmp(&list->items[i], address, sizeof(*address)) == 0)
            return (int)i;

    return -1;
}
