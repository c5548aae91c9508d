/* SPDX-License-Identifier: Apache-2.0
 *
 * The socket addresses of one HOST:PORT. A host name is looked up in the background, and the last
 * answer stays in use while the name service fails. No function blocks. One thread at a time.
 */
#pragma once

#include <stdbool.h>
#include <sys/socket.h>

struct km_lookup;

/* Returns NULL if memory is short. An invalid `address` never resolves. */
struct km_lookup *km_lookup_new(const char *address);

/* Does not wait for a lookup in progress. `lookup` may be NULL. */
void km_lookup_free(struct km_lookup *lookup);

/* Starts a lookup, unless the host is numeric, or a lookup is running or has just been made. */
void km_lookup_refresh(struct km_lookup *lookup);

/* True if the first lookup started less than `within_ms` ago and has not finished. */
bool km_lookup_is_pending(struct km_lookup *lookup, unsigned within_ms);

/* Gets address number `index`, counting from 0. Returns false if there is no such address. */
bool km_lookup_get(struct km_lookup *lookup, unsigned index, struct sockaddr_storage *ret);
