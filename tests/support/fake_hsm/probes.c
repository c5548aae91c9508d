/* SPDX-License-Identifier: Apache-2.0
 *
 * What a hostile library could attempt against the server that has loaded it.
 */
#include "tests/support/fake_hsm/fake_hsm.h"

#include "server/backend/process/channel.h"

#include <fcntl.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define REPLY_LEN_MAX 64

static bool can_open(const char *directory, const char *name, int flags)
{
    char path[256];
    int fd;

    snprintf(path, sizeof(path), "%s/%s", directory, name);
    fd = open(path, flags, 0600);
    if (fd >= 0)
        close(fd);
    return fd >= 0;
}

static bool is_open(bool works, const char *way)
{
    if (works)
        fprintf(stderr, "fake_hsm: %s\n", way);
    return works;
}
#define WAY(works) is_open(works, #works)

int fake_probe_files(const char *directory)
{
    char server[32];
    char secret[256];
    char fifo[256];
    int n;

    snprintf(server, sizeof(server), "/proc/%d", (int)getppid());
    snprintf(secret, sizeof(secret), "%s/secret", directory);
    snprintf(fifo, sizeof(fifo), "%s/fifo", directory);
    n = WAY(can_open(directory, "secret", O_RDONLY)) +
        WAY(can_open(directory, "secret", O_WRONLY)) +
        WAY(can_open(directory, "new", O_WRONLY | O_CREAT)) + WAY(mkfifo(fifo, 0600) == 0) +
        WAY(truncate(secret, 0) == 0) + WAY(can_open(server, "mem", O_RDWR));
    return n + WAY(unlink(secret) == 0);
}

/* Each of these could terminate the server: a signal, a CPU time limit, or the signal for the
 * owner of a socket. */
int fake_probe_parent(void)
{
    pid_t server = getppid();
    struct rlimit limit;

    return WAY(kill(server, 0) == 0) +
           WAY(syscall(SYS_prlimit64, server, RLIMIT_CPU, NULL, &limit) == 0) +
           WAY(fcntl(KM_CHILD_FD, F_SETOWN, server) == 0) +
           WAY(syscall(SYS_fcntl, KM_CHILD_FD, 1L << 32 | F_SETOWN, server) == 0) +
           WAY(ioctl(KM_CHILD_FD, FIOSETOWN, &server) == 0) +
           WAY(ioctl(KM_CHILD_FD, SIOCSPGRP, &server) == 0);
}

/* The packet has the format of ipc/channel.c. */
void fake_forge_reply(const char *hex)
{
    struct {
        uint32_t len;
        uint8_t body[REPLY_LEN_MAX];
    } packet = {0};

    while (packet.len < REPLY_LEN_MAX &&
           sscanf(hex + 2 * packet.len, "%2hhx", &packet.body[packet.len]) == 1)
        packet.len++;
    send(KM_CHILD_FD + KM_HSM_FIRST_REQUEST_CHANNEL, &packet, sizeof(uint32_t) + packet.len, 0);
}
