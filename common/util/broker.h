/* SPDX-License-Identifier: Apache-2.0
 *
 * Opens configured files and resolves host names. A sandboxed process can do neither by itself, and
 * sets a broker that asks another process. Any thread.
 */
#pragma once

#include <netdb.h>
#include <sys/types.h>

#define KM_LOG_FILE_MODE 0640 /* the log is the only file that a broker creates */

/* The functions return what km_open and km_getaddrinfo do. The broker chooses a file's flags. */
struct km_broker {
    int (*open_file)(const char *path);
    int (*resolve)(const char *host, const char *port, const struct addrinfo *hints,
                   unsigned timeout_ms, struct addrinfo **ret);
};

/* Sets the broker, which is borrowed forever. Call it before the process has threads. */
void km_broker_set(const struct km_broker *broker);

/* As open(2), but asks the broker if access is denied. */
int km_open(const char *path, int flags, mode_t mode);

/* As getaddrinfo(3) for SOCK_STREAM and a numeric port. A broker gets `timeout_ms`; 0: no limit. */
int km_getaddrinfo(const char *host, const char *port, const struct addrinfo *hints,
                   unsigned timeout_ms, struct addrinfo **ret);
