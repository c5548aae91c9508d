/* SPDX-License-Identifier: Apache-2.0
 *
 * A blocking channel between two processes of a server. It carries protobuf messages (hsm.proto)
 * over a SOCK_SEQPACKET socket pair. One thread uses each end at a time, and requests and replies
 * alternate.
 *
 * A child is started as `keymoot-hsm --hsm-child N` or `keymoot-keys --key-child N`, with N
 * channels from descriptor 3 on. The first is the control channel, whose first message is the
 * configuration. `keymoot-fetch --fetch-child 1` gets only a FetchRequest.
 */
#pragma once

#include "common/util/error.h"

#include <protobuf-c/protobuf-c.h>

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_HSM_PROGRAM "keymoot-hsm"
#define KM_KEY_PROGRAM "keymoot-keys"
#define KM_FETCH_PROGRAM "keymoot-fetch"
#define KM_FETCH_CHILD "--fetch-child"
#define KM_HSM_CHILD "--hsm-child"
#define KM_KEY_CHILD "--key-child"
#define KM_CHILD_FD 3

/* The further channels of an HSM's process. The first carries no messages, only one byte for each
 * slow call that the HSM has finished. */
#define KM_HSM_PROGRESS_CHANNEL 1
#define KM_HSM_FIRST_REQUEST_CHANNEL 2

struct km_ipc_channel {
    int fd;              /* -1 if closed */
    unsigned timeout_ms; /* for receiving; 0: none */
    uint8_t *buffer;     /* wiped after each message */
    size_t size;
};

/* Initializes `channel`, which takes ownership of `fd` (may be -1). */
void km_ipc_init(struct km_ipc_channel *channel, int fd);

/* Closes the socket and frees the buffer. May be called more than once. */
void km_ipc_fini(struct km_ipc_channel *channel);

/* Sends a message. Errors: KM_ERR_CLOSED, KM_ERR_TOO_LARGE, KM_ERR_NOMEM. */
enum km_err km_ipc_send(struct km_ipc_channel *channel, const ProtobufCMessage *message) KM_CHECKED;

/* Receives a message of `type`, which must begin within `timeout_ms` (0: forever). `ret` points to
 * a pointer to such a message; free it with protobuf_c_message_free_unpacked. Errors:
 * KM_ERR_TIMEOUT (nothing was read, so the call can be repeated), KM_ERR_CLOSED, KM_ERR_PROTO,
 * KM_ERR_TOO_LARGE, KM_ERR_NOMEM. */
enum km_err km_ipc_receive(struct km_ipc_channel *channel, const ProtobufCMessageDescriptor *type,
                           unsigned timeout_ms, void *ret) KM_CHECKED;

/* As km_ipc_receive, without a timeout. Returns NULL on any failure. */
void *km_ipc_next(struct km_ipc_channel *channel, const ProtobufCMessageDescriptor *type);

/* Sends a copy of the descriptor `fd` on the socket `over`. False, with errno, on failure. */
bool km_ipc_send_fd(int over, int fd);

/* Returns the next descriptor from the socket `over`, or -1 with errno: EPIPE if the peer has gone.
 */
int km_ipc_receive_fd(int over);

/* Opens a channel to the process that calls km_ipc_listen on the other end of the socket `over`.
 * Threads may share that socket. Errors, with errno: KM_ERR_CLOSED, KM_ERR_IO. */
enum km_err km_ipc_connect(int over, struct km_ipc_channel *ret) KM_CHECKED;

/* Calls `serve` on a new thread for each channel that is opened, and then closes the channel.
 * Returns when the peer has gone, without waiting for the threads. */
void km_ipc_listen(int over, void (*serve)(void *arg, struct km_ipc_channel *channel), void *arg);
