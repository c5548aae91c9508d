/* SPDX-License-Identifier: Apache-2.0
 *
 * One SP connection at a listener of ours, the REP side of nng's wire format (sp-tcp-mapping-01,
 * sp-request-reply-01), on plain sockets. nng's own REP socket hands a message through five of its
 * threads, its byte streams through two; here the thread that hears of a request reads, answers and
 * hears of the next. And who stands at the port is known from the first moment.
 *
 * A pipe has one message in work at a time: whoever was given it answers it with km_pipe_send or
 * closes the pipe. One that comes before the answer ends the pipe: no client of ours does that.
 * Where messages need no answer, one that was not answered when on_message returns is done with.
 */
#ifndef KM_NET_LISTENER_H
#define KM_NET_LISTENER_H

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/socket.h>

#define KM_PIPE_HEADER_MAX \
    32 /* bytes of request ids: ours, and those of up to 7 devices in between */
#define KM_LISTENER_TICK_MS 100

struct km_pipe;
struct km_listener;

/* What went before a request's body and comes before its answer's. */
struct km_pipe_header {
    uint8_t bytes[KM_PIPE_HEADER_MAX];
    size_t len;
};

struct km_listener_conf {
    const char *address; /* host:port */
    const char *thread;  /* the name of its threads, at most 15 characters */
    unsigned
        n_threads; /* 1 to 32; each has its share of the pipes, and one message in work at a time */
    size_t body_max;      /* bytes of a message's body at most */
    bool needs_no_answer; /* messages follow each other, answered or not */
};

struct km_pipe_events {
    /* A connection came. Returns the `pipe_arg` of the others, or NULL: it is closed, and nothing
     * more is heard of it. The pipe has one reference, the callee's. */
    void *(*on_open)(void *arg, struct km_pipe *pipe, const struct sockaddr *from);
    /* One whole message, borrowed for the call. */
    void (*on_message)(void *pipe_arg, const struct km_pipe_header *header, const uint8_t *body,
                       size_t len);
    /* The last event; a message may still be in work. `malformed` says what was wrong with the
     * bytes that came, NULL: nothing was. */
    void (*on_end)(void *pipe_arg, const char *malformed);
    /* Each KM_LISTENER_TICK_MS, on the thread of on_open. */
    void (*on_tick)(void *arg);
};

/* A socket that listens on `address` (host:port) and does not block; -1 with the reason in `error`.
 */
int km_listen_on(const char *address, struct km_error *error);

/* Listens; `conf` is copied. Events come on the listener's own threads, all of a pipe's but on_open
 * on the same one. Errors: KM_ERR_NET with `error`, KM_ERR_NOMEM. */
enum km_err km_listener_open(const struct km_listener_conf *conf,
                             const struct km_pipe_events *events, void *arg,
                             struct km_listener **ret, struct km_error *error) KM_CHECKED;
/* How many threads use this machine well where a message's work is cryptography. */
unsigned km_listener_threads(void);
/* Takes no more connections; on_open and on_tick are over. Pipes stay. */
void km_listener_stop(struct km_listener *listener);
/* Ends the threads and frees. Each pipe must have had its on_end. NULL is fine. */
void km_listener_close(struct km_listener *listener);

/* Answers the message in work. `frame` stays borrowed until the pipe's next event. Never blocks.
 * [any thread] */
void km_pipe_send(struct km_pipe *pipe, const struct km_pipe_header *header, const uint8_t *frame,
                  size_t len);
/* Whether 64 or more pipes were waiting when this pipe's thread last polled. Only during
 * on_message. */
bool km_pipe_is_backlogged(const struct km_pipe *pipe);
/* Ends the connection; on_end follows. [any thread] */
void km_pipe_close(struct km_pipe *pipe);
/* Gives the reference back. [any thread] */
void km_pipe_unref(struct km_pipe *pipe);

#endif
