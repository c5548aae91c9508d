/* SPDX-License-Identifier: Apache-2.0
 *
 * Resolves the address of another server in the background. getaddrinfo cannot be canceled, and
 * blocks for many seconds if a name server is silent. Each lookup therefore has a detached thread
 * of its own, which holds a reference to the km_lookup. In a shared pool such as libuv's, a few
 * silent names would delay all others and the process's exit.
 */
#include "server/net/lookup.h"

#include "common/util/broker.h"
#include "common/util/clock.h"
#include "common/wire/sp.h"
#include "server/util/thread.h"

#include <netdb.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define LOOKUP_INTERVAL_MS 1000

struct km_lookup {
    atomic_int refs;
    char host[256];
    char port[8];
    bool needs_lookup;
    unsigned n_lookups;
    int64_t started_ms; /* of the last lookup */
    atomic_bool is_running;

    pthread_mutex_t lock;   /* protects `found` */
    struct addrinfo *found; /* the last answer, or NULL */
};

/* Keeps the previous answer on failure. */
static bool resolve(struct km_lookup *lookup, int flags)
{
    const struct addrinfo hints = {.ai_socktype = SOCK_STREAM, .ai_flags = AI_NUMERICSERV | flags};
    struct addrinfo *found;

    if (km_getaddrinfo(lookup->host, lookup->port, &hints, 0 /* timeout_ms */, &found) != 0)
        return false;

    pthread_mutex_lock(&lookup->lock);
    if (lookup->found)
        freeaddrinfo(lookup->found);
    lookup->found = found;
    pthread_mutex_unlock(&lookup->lock);
    return true;
}

struct km_lookup *km_lookup_new(const char *address)
{
    struct km_lookup *lookup = calloc(1, sizeof(*lookup));
    const char *port;

    if (!lookup)
        return NULL;

    atomic_init(&lookup->refs, 1);
    pthread_mutex_init(&lookup->lock, NULL);

    if (km_address_split(address, lookup->host, sizeof(lookup->host), &port)) {
        snprintf(lookup->port, sizeof(lookup->port), "%s", port);
        lookup->needs_lookup = !resolve(lookup, AI_NUMERICHOST);
    }

    return lookup;
}

void km_lookup_free(struct km_lookup *lookup)
{
    if (!lookup || atomic_fetch_sub(&lookup->refs, 1) != 1)
        return;

    if (lookup->found)
        freeaddrinfo(lookup->found);
    pthread_mutex_destroy(&lookup->lock);
    free(lookup);
}

static void *run_lookup(void *arg)
{
    struct km_lookup *lookup = arg;

    (void)resolve(lookup, 0 /* flags */);
    lookup->is_running = false;
    km_lookup_free(lookup);
    return NULL;
}

void km_lookup_refresh(struct km_lookup *lookup)
{
    int64_t now_ms = km_now_ms();
    pthread_t thread;

    if (!lookup->needs_lookup || lookup->is_running)
        return;
    if (lookup->n_lookups > 0 && now_ms - lookup->started_ms < LOOKUP_INTERVAL_MS)
        return;

    lookup->n_lookups++;
    lookup->started_ms = now_ms;
    lookup->is_running = true;
    atomic_fetch_add(&lookup->refs, 1);

    if (km_thread_start(&thread, NULL, "km-lookup", run_lookup, lookup)) {
        pthread_detach(thread);
    } else {
        lookup->is_running = false;
        atomic_fetch_sub(&lookup->refs, 1);
    }
}

bool km_lookup_is_pending(struct km_lookup *lookup, unsigned within_ms)
{
    return lookup->n_lookups == 1 && lookup->is_running &&
           km_now_ms() - lookup->started_ms < within_ms;
}

bool km_lookup_get(struct km_lookup *lookup, unsigned index, struct sockaddr_storage *ret)
{
    pthread_mutex_lock(&lookup->lock);
    const struct addrinfo *at = lookup->found;

    for (unsigned i = 0; i < index && at; i++)
        at = at->ai_next;
    if (at)
        memcpy(ret, at->ai_addr, at->ai_addrlen);

    pthread_mutex_unlock(&lookup->lock);
    return at != NULL;
}
