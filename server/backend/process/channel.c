/* SPDX-License-Identifier: Apache-2.0
 *
 * Passes messages and descriptors between processes. A message is a 32-bit length in host byte
 * order, followed by the packed protobuf. It is sent as one packet if it fits, and otherwise as
 * several. Messages may contain secrets, so the buffer is wiped after each. One thread per channel.
 */
#define _GNU_SOURCE /* TEMP_FAILURE_RETRY */
#include "server/backend/process/channel.h"

#include "common/util/sanitize.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "server/backend/process/hsm.pb-c.h"
#include "server/util/thread.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

#define HEADER sizeof(uint32_t)
#define BUFFER_MIN 8192         /* also the limit for the first packet of a message */
#define BUFFER_KEPT (1u << 20)  /* a larger buffer is freed after use */
#define PACKET_MAX 65536        /* the limit for later packets */
#define STALL_MAX_MS 4000       /* total waiting time within one message */
#define MESSAGE_MAX (80u << 20) /* more than the largest input that an application may sign */

void km_ipc_init(struct km_ipc_channel *channel, int fd)
{
    *channel = (struct km_ipc_channel){.fd = fd};
}

void km_ipc_fini(struct km_ipc_channel *channel)
{
    if (channel->fd >= 0)
        close(channel->fd);
    free(channel->buffer);
    *channel = (struct km_ipc_channel){.fd = -1};
}

static void set_timeout(struct km_ipc_channel *channel, unsigned ms)
{
    struct timeval t = {ms / 1000, (suseconds_t)(ms % 1000) * 1000};

    if (channel->timeout_ms != ms)
        setsockopt(channel->fd, SOL_SOCKET, SO_RCVTIMEO, &t, sizeof(t));
    channel->timeout_ms = ms;
}

/* Grows the buffer to `size` bytes, keeping the first `used`. */
static enum km_err reserve(struct km_ipc_channel *channel, size_t size, size_t used)
{
    if (size <= channel->size)
        return KM_OK;
    if (size > MESSAGE_MAX)
        return KM_ERR_TOO_LARGE;

    size = size > BUFFER_MIN ? size : BUFFER_MIN;
    uint8_t *grown = malloc(size);
    if (!grown)
        return KM_ERR_NOMEM;
    if (used > 0) {
        memcpy(grown, channel->buffer, used);
        km_wipe(channel->buffer, used);
    }

    free(channel->buffer);
    channel->buffer = grown;
    channel->size = size;
    return KM_OK;
}

static void wipe_buffer(struct km_ipc_channel *channel, size_t used)
{
    km_wipe(channel->buffer, used);
    if (channel->size <= BUFFER_KEPT)
        return;

    free(channel->buffer);
    channel->buffer = NULL;
    channel->size = 0;
}

enum km_err km_ipc_send(struct km_ipc_channel *channel, const ProtobufCMessage *message)
{
    size_t len = protobuf_c_message_get_packed_size(message);
    size_t done = 0;
    uint32_t header = (uint32_t)len;
    enum km_err err = KM_OK;

    KM_TRY(reserve(channel, HEADER + len, 0));
    memcpy(channel->buffer, &header, HEADER);
    protobuf_c_message_pack(message, channel->buffer + HEADER);

    while (done < HEADER + len && err == KM_OK) {
        size_t left = HEADER + len - done;
        size_t max = done == 0 ? BUFFER_MIN : PACKET_MAX;
        ssize_t n =
            send(channel->fd, channel->buffer + done, left < max ? left : max, MSG_NOSIGNAL);
        if (n > 0)
            done += (size_t)n;
        else if (errno != EINTR)
            err = KM_ERR_CLOSED;
    }

    wipe_buffer(channel, HEADER + len);
    return err;
}

/* Reads one whole message into the buffer. `*ret_used` is set also on failure. */
static enum km_err fill(struct km_ipc_channel *channel, size_t *ret_used)
{
    enum km_err err = reserve(channel, BUFFER_MIN, 0);
    unsigned stalled_ms = 0;
    uint32_t len = 0;

    *ret_used = 0;
    while (err == KM_OK && *ret_used < HEADER + (uint64_t)len) {
        ssize_t n = recv(channel->fd, channel->buffer + *ret_used, channel->size - *ret_used, 0);

        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0 && errno == EAGAIN) {
            if (*ret_used == 0)
                return KM_ERR_TIMEOUT;

            /* Returning a timeout now would lose the packets that were already read. */
            stalled_ms += channel->timeout_ms;
            if (stalled_ms >= STALL_MAX_MS)
                return KM_ERR_PROTO;
            continue;
        }
        if (n <= 0)
            return KM_ERR_CLOSED;

        *ret_used += (size_t)n;
        if (*ret_used >= HEADER && len == 0) {
            memcpy(&len, channel->buffer, HEADER);
            err = len > MESSAGE_MAX ? KM_ERR_TOO_LARGE : reserve(channel, HEADER + len, *ret_used);
        }
    }

    return err == KM_OK && *ret_used != HEADER + len ? KM_ERR_PROTO : err;
}

enum km_err km_ipc_receive(struct km_ipc_channel *channel, const ProtobufCMessageDescriptor *type,
                           unsigned timeout_ms, void *ret)
{
    ProtobufCMessage *message = NULL;
    size_t used;

    set_timeout(channel, timeout_ms);

    enum km_err err = fill(channel, &used);

    if (err == KM_OK)
        message = protobuf_c_message_unpack(type, NULL, used - HEADER, channel->buffer + HEADER);
    if (used > 0)
        wipe_buffer(channel, used);
    if (!message)
        return err ? err : KM_ERR_PROTO;

    /* The text in a reply comes from the vendor's library. */
    if (type == &kmh__reply__descriptor && km_sanitize_message(message) != KM_OK) {
        protobuf_c_message_free_unpacked(message, NULL);
        return KM_ERR_PROTO;
    }

    *(void **)ret = message;
    return KM_OK;
}

void *km_ipc_next(struct km_ipc_channel *channel, const ProtobufCMessageDescriptor *type)
{
    void *message = NULL;

    return km_ipc_receive(channel, type, 0 /* timeout_ms */, &message) == KM_OK ? message : NULL;
}

/* --- passing descriptors --- */

struct fd_packet {
    struct msghdr header;
    struct iovec data;
    char byte;
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof(int))];
};

static void fd_packet_init(struct fd_packet *packet)
{
    *packet = (struct fd_packet){.data = {&packet->byte, 1}};
    packet->header.msg_iov = &packet->data;
    packet->header.msg_iovlen = 1;
    packet->header.msg_control = packet->control;
    packet->header.msg_controllen = CMSG_LEN(sizeof(int));
}

bool km_ipc_send_fd(int over, int fd)
{
    struct fd_packet packet;

    fd_packet_init(&packet);

    struct cmsghdr *rights = CMSG_FIRSTHDR(&packet.header);
    rights->cmsg_len = CMSG_LEN(sizeof(fd));
    rights->cmsg_level = SOL_SOCKET;
    rights->cmsg_type = SCM_RIGHTS;
    memcpy(CMSG_DATA(rights), &fd, sizeof(fd));
    return TEMP_FAILURE_RETRY(sendmsg(over, &packet.header, MSG_NOSIGNAL)) == 1;
}

int km_ipc_receive_fd(int over)
{
    struct fd_packet packet;
    int fd = -1;

    fd_packet_init(&packet);
    if (TEMP_FAILURE_RETRY(recvmsg(over, &packet.header, MSG_CMSG_CLOEXEC)) <= 0) {
        errno = EPIPE;
        return -1;
    }

    /* The kernel drops the descriptor if this process has too many. */
    const struct cmsghdr *rights = CMSG_FIRSTHDR(&packet.header);
    if (rights && rights->cmsg_type == SCM_RIGHTS && rights->cmsg_len == CMSG_LEN(sizeof(fd)))
        memcpy(&fd, CMSG_DATA(rights), sizeof(fd));
    else
        errno = EMFILE;
    return fd;
}

enum km_err km_ipc_connect(int over, struct km_ipc_channel *ret)
{
    int pair[2];

    if (socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, pair) != 0)
        return KM_ERR_IO;

    bool is_sent = km_ipc_send_fd(over, pair[1]);
    close(pair[1]);
    if (!is_sent) {
        close(pair[0]);
        return errno == EPIPE || errno == ECONNRESET ? KM_ERR_CLOSED : KM_ERR_IO;
    }

    km_ipc_init(ret, pair[0]);
    return KM_OK;
}

struct connection {
    struct km_ipc_channel channel;
    void (*serve)(void *arg, struct km_ipc_channel *channel);
    void *arg;
};

static void *run_connection(void *arg)
{
    struct connection *connection = arg;

    connection->serve(connection->arg, &connection->channel);
    km_ipc_fini(&connection->channel);
    free(connection);
    return NULL;
}

void km_ipc_listen(int over, void (*serve)(void *arg, struct km_ipc_channel *channel), void *arg)
{
    for (int fd; (fd = km_ipc_receive_fd(over)) >= 0 || errno != EPIPE;) {
        pthread_t thread;

        if (fd < 0)
            continue;

        struct connection *connection = malloc(sizeof(*connection));
        if (connection)
            *connection = (struct connection){{.fd = fd}, serve, arg};

        if (connection &&
            km_thread_start(&thread, NULL, "km-channel", run_connection, connection)) {
            pthread_detach(thread);
        } else {
            close(fd);
            free(connection);
        }
    }
}
