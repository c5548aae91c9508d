/* SPDX-License-Identifier: Apache-2.0
 *
 * A listener for nng's request/reply protocol over TCP (sp-tcp-mapping-01, sp-request-reply-01). As
 * in nng, a connection is called a pipe.
 *
 * It is built on nng's stream API. A REP socket reports a connection only after the other end has
 * sent the SP greeting, so it cannot count, limit or evict connections that stay silent;
 * tests/unit/test_nng_sockets.c demonstrates this.
 *
 * A pipe has one request in progress at a time, which ends with km_pipe_send, km_pipe_skip_reply or
 * km_pipe_close. A second request before then closes the pipe, unless the listener has
 * `is_reply_optional`.
 */
#pragma once

#include "server/net/overflow.h"

#include <stdbool.h>
#include <stddef.h>

/* Bytes of request ids: the client's, and those of up to seven nng devices in between. */
#define KM_PIPE_HEADER_MAX 32

/* Bytes in the body of a pipe's first request. It holds a ClientHello of the largest size. */
#define KM_PIPE_FIRST_BODY_MAX (17u * 1024)

#define KM_LISTENER_TICK_MS 250

struct km_pipe;
struct km_listener;

/* The request ids that precede a request's body. The reply must repeat them. */
struct km_pipe_header {
    uint8_t bytes[KM_PIPE_HEADER_MAX];
    size_t len;
};

/* Sends a further reply to the request with this header, or closes the pipe. */
typedef void (*km_pipe_sender)(void *pipe_arg, const struct km_pipe_header *header);

struct km_listener_conf {
    const char *address;      /* host:port */
    const char *thread_name;  /* of the I/O threads; at most 15 characters */
    unsigned n_threads;       /* I/O threads, 1 to 32, and the limit for ungrouped pipes */
    unsigned n_group_threads; /* further I/O threads, 0 to 32, and the limit for each group */
    bool borrows_threads;     /* nng's threads may act as I/O threads for pipes in a group */
    size_t body_max;          /* bytes in the body of a request */
    bool is_reply_optional;   /* a request is complete when on_message returns */

    /* If set, a flood cannot keep these sources out. It gets the listener's `arg`, and runs on the
     * acceptor thread. */
    km_preferred_sources get_preferred_sources;
};

/* The events of one pipe never run concurrently. */
struct km_pipe_events {
    /* A connection was accepted. Returns the `pipe_arg` of the pipe's other events, and then owns
     * one reference to `pipe`. Returning NULL closes the pipe without further events. Runs on the
     * acceptor thread. */
    void *(*on_open)(void *arg, struct km_pipe *pipe, const struct sockaddr *from);

    /* A request has arrived. `header` and `body` are borrowed for the call. Runs on an I/O thread
     * or, with `borrows_threads`, on one of nng's. */
    void (*on_message)(void *pipe_arg, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len);

    /* The pipe's last event; a request may still be in progress. `violation` is static text that
     * names the protocol violation or lack of memory that closed the pipe, or NULL. I/O thread. */
    void (*on_end)(void *pipe_arg, const char *violation);

    /* Runs on the acceptor thread every KM_LISTENER_TICK_MS. */
    void (*on_tick)(void *arg);
};

/* Starts listening. `conf` and `events` are copied. Errors, with `error`: KM_ERR_NET,
 * KM_ERR_NOMEM. */
enum km_err km_listener_open(const struct km_listener_conf *conf,
                             const struct km_pipe_events *events, void *arg,
                             struct km_listener **ret, struct km_error *error) KM_CHECKED;

/* Returns the number of I/O threads that suits this machine if requests are CPU-bound. */
unsigned km_listener_threads(void);

/* Stops accepting, and waits for on_open and on_tick to return. Existing pipes stay open. */
void km_listener_stop(struct km_listener *listener);

/* Joins the I/O threads and frees the listener. on_end must have been called for every pipe.
 * `listener` may be NULL. */
void km_listener_close(struct km_listener *listener);

/* Replies to the request in progress, without blocking. `frame` is borrowed until the pipe's next
 * event. Does nothing if the pipe is closed. Any thread. */
void km_pipe_send(struct km_pipe *pipe, const struct km_pipe_header *header, const uint8_t *frame,
                  size_t len);

/* As km_pipe_send, but more replies to the same request follow. Once this one has been written,
 * `send_next` runs as the pipe's next event, on an I/O thread, unless the pipe is closed. The pipe
 * reads nothing meanwhile. Call it only during on_message or `send_next`. */
void km_pipe_send_more(struct km_pipe *pipe, const struct km_pipe_header *header,
                       const uint8_t *frame, size_t len, km_pipe_sender send_next);

/* Ends the request in progress without a reply. Call it only during on_message. */
void km_pipe_skip_reply(struct km_pipe *pipe);

/* Moves the pipe to the group `name`. The groups take turns on the I/O threads, with the ungrouped
 * pipes as one more. Requires n_group_threads. Call it only during on_message. */
void km_pipe_set_group(struct km_pipe *pipe, const char *name);

/* Sets whether the pipe's later messages are mostly handled before those of its group's ordinary
 * pipes. Call it only during on_open or on_message. */
void km_pipe_prioritize(struct km_pipe *pipe, bool is_prioritized);

/* Whether the message has waited for over a second, and many others are still waiting. Valid only
 * during on_message. */
bool km_pipe_is_overdue(const struct km_pipe *pipe);

/* Whether a message of the pipe waits for an I/O thread. Any thread, until on_end returns. */
bool km_pipe_is_queued(const struct km_pipe *pipe);

/* Whether the other end has reset the connection. Makes a system call. Any thread. */
bool km_pipe_is_reset(const struct km_pipe *pipe);

/* Closes the connection. on_end follows, but never inside this call. Any thread. */
void km_pipe_close(struct km_pipe *pipe);

/* Releases a reference. `pipe` may be NULL. Any thread except nng's. */
void km_pipe_unref(struct km_pipe *pipe);
