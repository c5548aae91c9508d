/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates a socket's file. The agent leaves the file behind when it stops, so that no other user
 * can take its name, and replaces it at the next start. Main thread.
 */
#include "config.h"

#include "agent/core/unix_socket.h"

#include "common/util/log.h"
#include "common/util/try.h"

#include <libgen.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>

#define SOCKET_FLAGS (SOCK_NONBLOCK | SOCK_CLOEXEC)

static bool is_stale_socket(const struct sockaddr_un *address)
{
    struct stat st;

    if (lstat(address->sun_path, &st) != 0 || !S_ISSOCK(st.st_mode))
        return false;

    KM_CLEANUP(km_closep) int fd = socket(AF_UNIX, SOCK_STREAM | SOCKET_FLAGS, 0);
    return fd >= 0 && connect(fd, (const struct sockaddr *)address, sizeof(*address)) != 0 &&
           errno == ECONNREFUSED;
}

/* The file gets the socket's mode less the umask, so it is never more open than `mode`. */
static bool bind_with_mode(int fd, const struct sockaddr_un *address, mode_t mode)
{
    mode_t mask = umask(0);
    bool is_bound =
        fchmod(fd, mode) == 0 && bind(fd, (const struct sockaddr *)address, sizeof(*address)) == 0;

    umask(mask);
    return is_bound;
}

enum km_err unix_socket_listen(const char *path, mode_t mode, int *ret_fd, struct km_error *error)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    struct stat st;

    if (strlen(path) >= sizeof(address.sun_path))
        return km_fail(error, KM_ERR_ARG, "the path is too long for a socket");
    memcpy(address.sun_path, path, strlen(path));

    if (is_stale_socket(&address))
        (void)unlink(path);

    int fd = socket(AF_UNIX, SOCK_STREAM | SOCKET_FLAGS, 0);
    if (fd < 0 || !bind_with_mode(fd, &address, mode) || listen(fd, SOMAXCONN) != 0) {
        const int cause = errno;

        km_closep(&fd);
        if (cause == EADDRINUSE)
            return km_fail(error, KM_ERR_EXISTS,
                           "another program listens there, or it is not a socket of this user");
        return km_fail(error, KM_ERR_IO, "%s", strerror(cause));
    }

    /* Only warn, because a pod's private volume has this mode too. */
    if (stat(dirname(address.sun_path), &st) == 0 && (st.st_mode & S_IWOTH))
        km_log(KM_LOG_WARN,
               "every user can write to the directory of %s, and so impersonate the agent; "
               "choose a private directory",
               path);

    *ret_fd = fd;
    return KM_OK;
}
