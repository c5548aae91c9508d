/* SPDX-License-Identifier: Apache-2.0
 *
 * The REQ side of nng's wire protocol (SP) over one TCP socket, without libnng. After an 8-byte
 * greeting, each message is a 64-bit big-endian length and a payload that starts with a 32-bit
 * request id. See the specifications sp-tcp-mapping-01 and sp-request-reply-01.
 *
 * Connecting never blocks, so two servers can be dialed at once. An open connection blocks until
 * a deadline (km_now_ms) at most. No SIGPIPE is raised, and the socket is closed on exec. One
 * thread at a time.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>

#define KM_SP_GREETING_LEN 8   /* bytes that each side sends first */
#define KM_SP_LENGTH_LEN 8     /* bytes of the length before each message */
#define KM_SP_ID_LEN 4         /* bytes of the request id at the start of a message */
#define KM_SP_LAST_ID_BIT 0x80 /* in the first byte of the last request id */

/* The greetings of a REQ socket and a REP socket. */
extern const uint8_t km_sp_greeting_req[KM_SP_GREETING_LEN];
extern const uint8_t km_sp_greeting_rep[KM_SP_GREETING_LEN];

/* Encodes the length that precedes a message. */
void km_sp_put_length(uint8_t ret[KM_SP_LENGTH_LEN], uint64_t len);

/* Decodes the length that precedes a message. */
uint64_t km_sp_get_length(const uint8_t at[KM_SP_LENGTH_LEN]);

/* Encodes a request id. The top bit is set, which marks the last id of SP's backtrace. */
void km_sp_put_id(uint8_t ret[KM_SP_ID_LEN], uint32_t id);

/* Splits "host:port" or "[IPv6]:port". `*ret_port` points into `address`. Returns false if the
 * address has neither form or `host` is too small. */
bool km_address_split(const char *address, char *host, size_t host_len, const char **ret_port);

/* The states of a connection. After any failure the caller closes it.
 *
 *   km_sp_dial -> DIALING -- TCP connected -> GREETING -- greeting received -> OPEN */
enum km_sp_state { KM_SP_DIALING, KM_SP_GREETING, KM_SP_OPEN };

struct km_sp {
    int fd;
    uint32_t inode; /* km_socket_inode(fd) when the socket was created */
    enum km_sp_state state;
    uint32_t request_id;
    unsigned timeout_ms; /* the current SO_RCVTIMEO */
    uint8_t greeting[KM_SP_GREETING_LEN];
    size_t n_greeting;
    uint8_t *buf; /* the last message received, with its headers */
    size_t cap;
    size_t n_received; /* bytes of the current message received so far */
    int sys_errno;     /* the cause of KM_ERR_NET; 0 if the peer closed the connection */
};
#define KM_SP_CLOSED ((struct km_sp){.fd = -1})

/* Returns the inode number of the socket that `fd` refers to, or 0 if it refers to none. */
uint32_t km_socket_inode(int fd);

/* True if the descriptor still refers to this connection's socket. An application may close all
 * descriptors and reuse their numbers, so check this whenever it has had control. */
bool km_sp_owns_fd(const struct km_sp *sp);

/* Starts connecting to `addr`. Errors: KM_ERR_NET, with `sp` closed and sys_errno set. */
enum km_err km_sp_dial(struct km_sp *sp, const struct sockaddr *addr,
                       socklen_t addr_len) KM_CHECKED;

/* Returns the poll events to wait for until the state is KM_SP_OPEN. */
short km_sp_events(const struct km_sp *sp);

/* Continues connecting after poll has reported an event. Errors: KM_ERR_NET; KM_ERR_PROTO if the
 * peer is not a REP socket. */
enum km_err km_sp_advance(struct km_sp *sp) KM_CHECKED;

/* Checks that a keymoot server answers the greeting at `address` (HOST:PORT) within `timeout_ms`,
 * not counting the lookup of the host. Errors: KM_ERR_NET, KM_ERR_TIMEOUT, KM_ERR_PROTO. */
enum km_err km_sp_probe(const char *address, unsigned timeout_ms,
                        struct km_error *error) KM_CHECKED;

/* Sends one request. It need not wait for the peer's greeting. Even after a failure, the peer may
 * have received the request. Errors: KM_ERR_NET, KM_ERR_TIMEOUT. */
enum km_err km_sp_send(struct km_sp *sp, const uint8_t *data, size_t len,
                       int64_t deadline) KM_CHECKED;

/* Waits for the reply, which has at most `reply_max` bytes and is valid until the next call. After
 * KM_ERR_TIMEOUT it may be called again. Other errors: KM_ERR_NET, KM_ERR_PROTO, KM_ERR_NOMEM. */
enum km_err km_sp_receive(struct km_sp *sp, size_t reply_max, int64_t deadline, const uint8_t **ret,
                          size_t *ret_len) KM_CHECKED;

/* As km_sp_receive, for a reply that another one follows. km_sp_receive then returns that. */
enum km_err km_sp_receive_first(struct km_sp *sp, size_t reply_max, int64_t deadline,
                                const uint8_t **ret, size_t *ret_len) KM_CHECKED;

/* As km_sp_receive, for one of several replies to the same request. It leaves the later ones
 * unread, and must not be called again after an error. */
enum km_err km_sp_receive_next(struct km_sp *sp, size_t reply_max, int64_t deadline,
                               const uint8_t **ret, size_t *ret_len) KM_CHECKED;

/* Waits until one of two connections, either of which may be NULL, is readable or closed.
 * Returns 0 for `first`, 1 for `second`, or -1 at the deadline. */
int km_sp_wait_readable(const struct km_sp *first, const struct km_sp *second, int64_t deadline);

/* True if the connection is open and has nothing to read. Does not block. */
bool km_sp_is_idle(const struct km_sp *sp);

/* Returns the kernel's minimum round-trip time in microseconds, or 0 if it is unknown. */
unsigned km_sp_rtt_us(const struct km_sp *sp);

/* Sets whether the connection may be waiting in a server's queue. Closing it then sends a TCP
 * reset, also at the end of the process, so that the server skips it. And keepalive probes begin
 * sooner, because nothing else would show that the server's host has restarted. */
void km_sp_set_waiting(const struct km_sp *sp, bool is_waiting);

/* If `is_limited` is set, the connection fails with ETIMEDOUT when the peer's kernel has not
 * acknowledged data or a keepalive probe for a second plus two round trips. Unlike a late reply,
 * that shows a dropped connection and not a busy server. Otherwise TCP's usual limits apply. */
void km_sp_limit_ack_wait(const struct km_sp *sp, bool is_limited);

/* Closes the socket, if km_sp_owns_fd, without writing to it, and frees the buffer. */
void km_sp_close(struct km_sp *sp);
