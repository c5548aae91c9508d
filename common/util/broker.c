/* SPDX-License-Identifier: Apache-2.0
 *
 * Opens files and looks up names, with the C library or through the broker, which asks a process
 * outside the sandbox. The broker never changes once there are threads.
 */
#include "common/util/broker.h"

#include <errno.h>
#include <fcntl.h>

static const struct km_broker *current;

void km_broker_set(const struct km_broker *broker)
{
    current = broker;
}

int km_open(const char *path, int flags, mode_t mode)
{
    int fd = open(path, flags, mode);

    if (fd < 0 && errno == EACCES && current)
        return current->open_file(path);
    return fd;
}

int km_getaddrinfo(const char *host, const char *port, const struct addrinfo *hints,
                   unsigned timeout_ms, struct addrinfo **ret)
{
    if (current)
        return current->resolve(host, port, hints, timeout_ms, ret);
    return getaddrinfo(host, port, hints, ret);
}
