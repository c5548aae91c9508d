/* SPDX-License-Identifier: Apache-2.0
 *
 * A header and a packed message, each way in one system call where it fits; longer ones in packets
 * that the receiver has room for. The buffers may hold secrets, so what was used of them is wiped.
 */
#define _GNU_SOURCE /* dup3 */
#include "server/backend/pkcs11/ipc/channel.h"

#include "common/util/sanitize.h"
#include "common/util/secret.h"
#include "server/backend/pkcs11/ipc/hsm.pb-c.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

#define HEADER sizeof(struct header)
#define BUFFER_MIN KM_PACKET_MAX
#define BUFFER_KEPT (1u << 20)
#define PACKET_MAX 65536        /* after the first one, which fits into BUFFER_MIN */
#define STALL_MAX_MS 4000       /* within one message */
#define MESSAGE_MAX (80u << 20) /* over the longest message that a program may have signed */

_Static_assert(KM_TRAY_MAX <= BUFFER_MIN, "a message from a tray fits into every buffer");

struct header {
    uint32_t len, number;
};

void km_talk_init(struct km_talk *talk, int fd)
{
    *talk = (struct km_talk){.fd = fd};
}

void km_talk_fini(struct km_talk *talk)
{
    if (talk->fd >= 0)
        close(talk->fd);
    km_trays_fini(&talk->trays);
    free(talk->buffer);
    *talk = (struct km_talk){.fd = -1};
}

void km_talk_renew(struct km_talk *talk, int fd)
{
    while (dup3(fd, talk->fd, O_CLOEXEC) < 0 && errno == EINTR)
        ;
    close(fd);
    talk->patience = 0;
}

void km_talk_patience(struct km_talk *talk, unsigned ms)
{
    struct timeval t = {ms / 1000, (suseconds_t)(ms % 1000) * 1000};

    if (talk->patience != ms)
        setsockopt(talk->fd, SOL_SOCKET, SO_RCVTIMEO, &t, sizeof(t));
    talk->patience = ms;
}

/* Nothing is in the buffer when it grows but what was received, which moves along. */
static enum km_err need(struct km_talk *talk, size_t size, size_t used)
{
    uint8_t *grown;

    if (size <= talk->size)
        return KM_OK;
    if (size > MESSAGE_MAX)
        return KM_ERR_TOO_LARGE;

    size = size > BUFFER_MIN ? size : BUFFER_MIN;
    grown = malloc(size);
    if (!grown)
        return KM_ERR_NOMEM;
    if (used > 0) {
        memcpy(grown, talk->buffer, used);
        km_wipe(talk->buffer, used);
    }

    free(talk->buffer);
    talk->buffer = grown;
    talk->size = size;
    return KM_OK;
}

static void clean(struct km_talk *talk, size_t used)
{
    km_wipe(talk->buffer, used);
    if (talk->size <= BUFFER_KEPT)
        return;

    free(talk->buffer);
    talk->buffer = NULL;
    talk->size = 0;
}

enum km_err km_talk_send(struct km_talk *talk, const ProtobufCMessage *message)
{
    size_t len = protobuf_c_message_get_packed_size(message);
    size_t done = 0;
    struct header header = {(uint32_t)len, talk->number};
    enum km_err err = need(talk, HEADER + len, 0);

    if (err != KM_OK)
        return err;

    memcpy(talk->buffer, &header, HEADER);
    protobuf_c_message_pack(message, talk->buffer + HEADER);
    if (km_trays_put(&talk->trays, talk->buffer, HEADER + len))
        done = HEADER + len;

    while (done < HEADER + len && err == KM_OK) {
        size_t left = HEADER + len - done;
        size_t max = done == 0 ? BUFFER_MIN : PACKET_MAX;
        ssize_t n = send(talk->fd, talk->buffer + done, left < max ? left : max, MSG_NOSIGNAL);
        if (n > 0)
            done += (size_t)n;
        else if (errno != EINTR)
            err = KM_ERR_CLOSED;
    }

    clean(talk, HEADER + len);
    return err;
}

void km_talk_hurry(struct km_talk *talk, bool is_alone)
{
    talk->is_alone = is_alone;
}

static enum km_err fill(struct km_talk *talk, size_t *ret_used)
{
    struct header header = {0, 0};
    enum km_err err = need(talk, BUFFER_MIN, 0);
    unsigned stalled_ms = 0;

    *ret_used = 0;
    while (err == KM_OK && (*ret_used < HEADER || *ret_used < HEADER + header.len)) {
        ssize_t n = *ret_used == 0 && talk->is_alone
                        ? (ssize_t)km_trays_watch(&talk->trays, talk->buffer)
                        : 0;
        if (n == 0)
            n = recv(talk->fd, talk->buffer + *ret_used, talk->size - *ret_used, 0);
        if (n < 0 && errno == EINTR)
            continue;
        if (n < 0 && errno == EAGAIN &&
            *ret_used > 0) { /* a timeout now would lose the first packets */
            stalled_ms += talk->patience;
            if (stalled_ms >= STALL_MAX_MS)
                return KM_ERR_PROTO;
            continue;
        }

        if (n <= 0)
            return n < 0 && (errno == EAGAIN || errno == EWOULDBLOCK) ? KM_ERR_TIMEOUT
                                                                      : KM_ERR_CLOSED;

        *ret_used += (size_t)n;
        if (*ret_used >= HEADER && header.len == 0) {
            memcpy(&header, talk->buffer, HEADER);
            err = need(talk, HEADER + header.len, *ret_used);
        }
    }

    talk->number = header.number;
    return err == KM_OK && *ret_used != HEADER + header.len ? KM_ERR_PROTO : err;
}

enum km_err km_talk_receive(struct km_talk *talk, const ProtobufCMessageDescriptor *type,
                            ProtobufCMessage **ret)
{
    size_t used;
    enum km_err err = fill(talk, &used);

    if (err == KM_OK) {
        *ret = protobuf_c_message_unpack(type, NULL, used - HEADER, talk->buffer + HEADER);
        err = *ret ? KM_OK : KM_ERR_PROTO;
    }

    /* The text in an answer comes from the vendor's library. */
    if (err == KM_OK && type == &kmh__answer__descriptor && km_sanitize_message(*ret) != KM_OK) {
        protobuf_c_message_free_unpacked(*ret, NULL);
        *ret = NULL;
        err = KM_ERR_PROTO;
    }

    if (used > 0)
        clean(talk, used);
    return err;
}

bool km_packet_pack(struct km_packet *packet, const ProtobufCMessage *message)
{
    size_t len = protobuf_c_message_get_packed_size(message);

    if (len > sizeof(packet->body))
        return false;

    packet->len = (uint32_t)protobuf_c_message_pack(message, packet->body);
    return true;
}

bool km_packet_send(struct km_packet *packet, int fd)
{
    size_t len = HEADER + packet->len;
    ssize_t n;

    do
        n = send(fd, packet, len, MSG_DONTWAIT | MSG_NOSIGNAL);
    while (n < 0 && errno == EINTR);
    km_wipe(packet, len);
    return n == (ssize_t)len;
}
