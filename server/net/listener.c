/* SPDX-License-Identifier: Apache-2.0
 *
 * Accepts connections using nng's streams, and exchanges messages on them in nng's wire format,
 * the Scalability Protocols (SP).
 *
 * nng's task threads are shared by the whole process. A complete message therefore goes to the
 * listener's own I/O threads, so that a busy client port cannot delay the links between servers.
 * But waking a thread costs more than a signature, so while no other message waits, up to half of
 * nng's threads handle the message that they have assembled. A separate acceptor thread admits
 * connections and runs the tick.
 *
 * A pipe's input is in exactly one place at a time, and its buffer needs no lock:
 *
 *   nng receive --> advance() --> ready queue --> I/O thread: on_message --> advance() ...
 *                      |                                 \--> on_end, if the pipe is closed
 *                      |--> on_message on the same thread --> advance() ...
 *                      \--> parked until the previous reply has been written
 */
#define _GNU_SOURCE /* pthread_cond_clockwait */
#include "server/net/listener.h"

#include "common/util/clock.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/sp.h"
#include "server/net/nng_support.h"
#include "server/net/ready_queue.h"
#include "server/util/thread.h"

#include <netdb.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* Bytes of input buffer that a pipe keeps. Most requests and a TLS ClientHello fit. */
#define SMALL_BUFFER 2048u

#define THREADS_PER_CORE 2
#define THREADS_MIN 2
#define THREADS_MAX 32
#define BORROWED_MAX 4 /* and at most one for each core; nng has two for each, up to 16 */

struct km_listener {
    struct km_listener_conf conf; /* without its strings */
    struct km_pipe_events events;
    void *arg;
    nng_stream_listener *stream_listener;
    nng_aio *accept_aio;
    unsigned n_untuned; /* waiting connections that need km_nng_tune_stream; acceptor thread */
    struct km_overflow overflow;
    pthread_t acceptor;
    bool has_acceptor;
    pthread_t threads[2 * THREADS_MAX];
    unsigned n_threads;
    struct km_ready_queue *ready;

    pthread_mutex_t lock; /* protects the fields below */
    pthread_cond_t acceptor_wakeup;
    bool is_accept_done;
    bool is_stopping; /* ends the acceptor thread */
};

struct km_pipe {
    struct km_ready_entry entry; /* first, so that handle_ready can cast it */
    atomic_int refs;             /* the user's, and the listener's until on_end */
    nng_stream *stream;
    nng_aio *receive_aio;
    nng_aio *send_aio;
    nng_aio *direct_aio; /* see write_at_once */
    void *arg;

    /* The input; see the diagram above. */
    struct km_listener *listener; /* valid until on_end */
    uint8_t *in;
    size_t in_len;
    size_t in_cap;
    bool is_greeted;
    size_t body_max;
    size_t message_len; /* of the complete message at the start of `in`, with its prefix; or 0 */
    struct km_pipe_header header;
    const char *violation;
    km_pipe_sender send_next; /* if set, it takes the place of the next message */

    pthread_mutex_t lock; /* protects the fields below */
    enum { IDLE, IN_PROGRESS, SENDING } state;
    bool is_parked;
    bool is_closed; /* no operation may start on a closed stream, since it might never complete */
    uint8_t prefix[KM_SP_LENGTH_LEN + KM_PIPE_HEADER_MAX];
    nng_iov unsent[2];
};

static void advance(struct km_pipe *pipe);

/* --- pipe lifetime */

void km_pipe_unref(struct km_pipe *pipe)
{
    if (!pipe || atomic_fetch_sub(&pipe->refs, 1) != 1)
        return;

    /* These wait for callbacks that are still running. */
    km_pipe_close(pipe);
    nng_aio_free(pipe->receive_aio);
    nng_aio_free(pipe->send_aio);
    nng_aio_free(pipe->direct_aio);

    nng_stream_free(pipe->stream);
    pthread_mutex_destroy(&pipe->lock);
    free(pipe->in);
    free(pipe);
}

static void close_locked(struct km_pipe *pipe)
{
    /* The pipe may have ended, and its listener may be gone. */
    if (pipe->is_closed)
        return;

    pipe->is_closed = true;
    nng_stream_close(pipe->stream);

    /* It ends without waiting for its turn, or evicted pipes would pile up with their sockets. */
    km_ready_end_early(pipe->listener->ready, &pipe->entry);
}

void km_pipe_close(struct km_pipe *pipe)
{
    pthread_mutex_lock(&pipe->lock);
    close_locked(pipe);
    pthread_mutex_unlock(&pipe->lock);
}

static bool is_closed(struct km_pipe *pipe)
{
    pthread_mutex_lock(&pipe->lock);
    bool closed = pipe->is_closed;
    pthread_mutex_unlock(&pipe->lock);
    return closed;
}

/* --- sending */

static void note_written(struct km_pipe *pipe, size_t written)
{
    for (int i = 0; i < 2 && written > 0; i++) {
        size_t n = MIN(written, pipe->unsent[i].iov_len);

        pipe->unsent[i].iov_buf = (uint8_t *)pipe->unsent[i].iov_buf + n;
        pipe->unsent[i].iov_len -= n;
        written -= n;
    }
}

/* Writes what the socket takes without waiting. This aio has no callback, so none of nng's threads
 * is woken for it. An error shows again when the rest is written. */
static void write_at_once(struct km_pipe *pipe)
{
    (void)nng_aio_set_iov(pipe->direct_aio, 2, pipe->unsent);
    nng_stream_send(pipe->stream, pipe->direct_aio);
    nng_aio_cancel(pipe->direct_aio);
    nng_aio_wait(pipe->direct_aio);
    note_written(pipe, nng_aio_count(pipe->direct_aio));
}

static bool has_unsent(const struct km_pipe *pipe)
{
    return !pipe->is_closed && pipe->unsent[0].iov_len + pipe->unsent[1].iov_len > 0;
}

/* Writes pipe->unsent. Returns true if on_written will continue with a rest. Requires the pipe's
 * lock. */
static bool start_write(struct km_pipe *pipe)
{
    if (has_unsent(pipe))
        write_at_once(pipe);

    pipe->state = has_unsent(pipe) ? SENDING : IDLE;
    if (pipe->state == IDLE)
        return false;

    (void)nng_aio_set_iov(pipe->send_aio, 2, pipe->unsent);
    nng_stream_send(pipe->stream, pipe->send_aio);
    return true;
}

static void on_written(void *arg)
{
    struct km_pipe *pipe = arg;
    bool was_parked = false;

    pthread_mutex_lock(&pipe->lock);
    if (nng_aio_result(pipe->send_aio) != 0)
        close_locked(pipe);

    note_written(pipe, nng_aio_count(pipe->send_aio));
    if (!start_write(pipe)) {
        was_parked = pipe->is_parked;
        pipe->is_parked = false;
    }

    pthread_mutex_unlock(&pipe->lock);
    if (was_parked)
        advance(pipe);
}

void km_pipe_send(struct km_pipe *pipe, const struct km_pipe_header *header, const uint8_t *frame,
                  size_t len)
{
    pthread_mutex_lock(&pipe->lock);
    if (pipe->state == SENDING) { /* a second reply to the same request */
        close_locked(pipe);
    } else {
        km_sp_put_length(pipe->prefix, header->len + len);
        memcpy(pipe->prefix + KM_SP_LENGTH_LEN, header->bytes, header->len);
        pipe->unsent[0] = (nng_iov){pipe->prefix, KM_SP_LENGTH_LEN + header->len};
        pipe->unsent[1] = (nng_iov){(void *)frame, len};
        start_write(pipe);
    }

    pthread_mutex_unlock(&pipe->lock);
}

void km_pipe_send_more(struct km_pipe *pipe, const struct km_pipe_header *header,
                       const uint8_t *frame, size_t len, km_pipe_sender send_next)
{
    pipe->send_next = send_next;
    km_pipe_send(pipe, header, frame, len);
}

void km_pipe_skip_reply(struct km_pipe *pipe)
{
    pthread_mutex_lock(&pipe->lock);
    pipe->state = IDLE;
    pthread_mutex_unlock(&pipe->lock);
}

static void send_greeting(struct km_pipe *pipe)
{
    pthread_mutex_lock(&pipe->lock);
    memcpy(pipe->prefix, km_sp_greeting_rep, KM_SP_GREETING_LEN);
    pipe->unsent[0] = (nng_iov){pipe->prefix, KM_SP_GREETING_LEN};
    start_write(pipe);
    pthread_mutex_unlock(&pipe->lock);
}

/* --- parsing */

static void consume_input(struct km_pipe *pipe, size_t n)
{
    memmove(pipe->in, pipe->in + n, pipe->in_len - n);
    pipe->in_len -= n;
    if (pipe->in_cap <= SMALL_BUFFER || pipe->in_len > SMALL_BUFFER)
        return;

    uint8_t *small = malloc(SMALL_BUFFER);
    if (!small)
        return;

    memcpy(small, pipe->in, pipe->in_len);
    free(pipe->in);
    pipe->in = small;
    pipe->in_cap = SMALL_BUFFER;
}

static bool reserve_input(struct km_pipe *pipe, size_t size)
{
    if (size <= pipe->in_cap)
        return true;

    uint8_t *grown = realloc(pipe->in, size);
    if (!grown)
        return false;

    pipe->in = grown;
    pipe->in_cap = size;
    return true;
}

/* Request ids have 32 bits each, and the last one has its top bit set (sp-request-reply-01). */
static bool parse_header(const uint8_t *message, size_t len, struct km_pipe_header *ret)
{
    for (size_t n = KM_SP_ID_LEN; n <= len && n <= KM_PIPE_HEADER_MAX; n += KM_SP_ID_LEN) {
        if (message[n - KM_SP_ID_LEN] & KM_SP_LAST_ID_BIT) {
            memcpy(ret->bytes, message, n);
            ret->len = n;
            return true;
        }
    }

    return false;
}

/* Sets pipe->message_len if the input starts with a complete message. Returns the protocol
 * violation or "out of memory", or NULL. */
static const char *parse_input(struct km_pipe *pipe)
{
    static const char too_large[] = "message exceeds the size limit";
    size_t body_max = pipe->body_max;

    if (!pipe->is_greeted) {
        if (memcmp(pipe->in, km_sp_greeting_req, MIN(pipe->in_len, KM_SP_GREETING_LEN)) != 0)
            return "invalid SP greeting";
        if (pipe->in_len < KM_SP_GREETING_LEN)
            return NULL;

        pipe->is_greeted = true;
        consume_input(pipe, KM_SP_GREETING_LEN);
    }

    if (pipe->in_len < KM_SP_LENGTH_LEN)
        return NULL;

    uint64_t len = km_sp_get_length(pipe->in);
    if (len > body_max + KM_PIPE_HEADER_MAX)
        return too_large;
    if (!reserve_input(pipe, KM_SP_LENGTH_LEN + (size_t)len))
        return "out of memory";
    if (pipe->in_len < KM_SP_LENGTH_LEN + len)
        return NULL;

    if (!parse_header(pipe->in + KM_SP_LENGTH_LEN, (size_t)len, &pipe->header))
        return "message has no request id";
    if (len - pipe->header.len > body_max)
        return too_large;

    pipe->message_len = KM_SP_LENGTH_LEN + (size_t)len;
    return NULL;
}

/* --- receiving */

/* Whether the complete message in the input was sent without waiting for the previous reply, or is
 * followed by another. A message that fills the input buffer has nothing after it, so the large
 * parts of a streamed request do not count. Requires the pipe's lock. */
static bool is_pipelined(const struct km_pipe *pipe)
{
    return !pipe->listener->conf.is_reply_optional && pipe->message_len > 0 &&
           (pipe->state == IN_PROGRESS || pipe->in_len > pipe->message_len);
}

enum input_state { WAITING, READY, ENDED };

/* Passes the pipe's input to nng for more bytes, or parks it, unless the pipe has an event. */
static enum input_state examine_input(struct km_pipe *pipe)
{
    const char *violation = parse_input(pipe);
    enum input_state state = WAITING;

    pthread_mutex_lock(&pipe->lock);
    if (!violation && is_pipelined(pipe))
        violation = "second request before the reply to the first";
    if (violation && !pipe->is_closed) {
        pipe->violation = violation;
        close_locked(pipe);
    }

    if (pipe->is_closed) {
        state = ENDED;
    } else if (pipe->message_len == 0 && !pipe->send_next) {
        nng_iov space = {pipe->in + pipe->in_len, pipe->in_cap - pipe->in_len};

        (void)nng_aio_set_iov(pipe->receive_aio, 1, &space);
        nng_stream_recv(pipe->stream, pipe->receive_aio);
    } else if (pipe->state == SENDING) {
        pipe->is_parked = true; /* a fast client can be ahead of on_written */
    } else {
        pipe->state = pipe->listener->conf.is_reply_optional ? IDLE : IN_PROGRESS;
        state = READY;
    }

    pthread_mutex_unlock(&pipe->lock);
    return state;
}

static void queue_event(struct km_pipe *pipe, enum input_state state)
{
    if (state != WAITING)
        km_ready_add(pipe->listener->ready, &pipe->entry, state == ENDED);
}

static void advance(struct km_pipe *pipe)
{
    queue_event(pipe, examine_input(pipe));
}

static void deliver_message(struct km_ready_entry *entry)
{
    struct km_pipe *pipe = (struct km_pipe *)entry;
    size_t body_offset = KM_SP_LENGTH_LEN + pipe->header.len;

    pipe->listener->events.on_message(pipe->arg, &pipe->header, pipe->in + body_offset,
                                      pipe->message_len - body_offset);

    km_wipe_registers();
    consume_input(pipe, pipe->message_len);
    pipe->message_len = 0;
    pipe->body_max = pipe->listener->conf.body_max;
    advance(pipe);
}

static void on_read(void *arg)
{
    struct km_pipe *pipe = arg;

    if (nng_aio_result(pipe->receive_aio) == 0)
        pipe->in_len += nng_aio_count(pipe->receive_aio);
    else
        km_pipe_close(pipe);

    enum input_state state = examine_input(pipe);
    if (state != READY || !km_ready_try_serve(pipe->listener->ready, &pipe->entry, deliver_message))
        queue_event(pipe, state);
}

/* --- I/O threads */

void km_pipe_set_group(struct km_pipe *pipe, const char *name)
{
    km_ready_set_group(pipe->listener->ready, &pipe->entry, name);
}

void km_pipe_prioritize(struct km_pipe *pipe, bool is_prioritized)
{
    pipe->entry.is_prioritized = is_prioritized;
}

bool km_pipe_is_overdue(const struct km_pipe *pipe)
{
    return pipe->entry.is_overdue;
}

bool km_pipe_is_queued(const struct km_pipe *pipe)
{
    return km_ready_has(pipe->listener->ready, &pipe->entry);
}

bool km_pipe_is_reset(const struct km_pipe *pipe)
{
    nng_sockaddr remote;

    return nng_stream_get_addr(pipe->stream, NNG_OPT_REMADDR, &remote) != 0;
}

static void handle_ready(struct km_ready_entry *entry)
{
    struct km_pipe *pipe = (struct km_pipe *)entry;

    if (is_closed(pipe)) {
        pipe->listener->events.on_end(pipe->arg, pipe->violation);
        km_pipe_unref(pipe);
    } else if (pipe->send_next) {
        KM_TAKE(pipe->send_next)(pipe->arg, &pipe->header);
        advance(pipe);
    } else {
        deliver_message(entry);
    }
}

static void *run_io_thread(void *arg)
{
    struct km_listener *listener = arg;

    km_ready_serve(listener->ready, handle_ready);
    return NULL;
}

unsigned km_listener_threads(void)
{
    return MIN(MAX(km_core_count() * THREADS_PER_CORE, THREADS_MIN), THREADS_MAX);
}

/* --- acceptor thread */

/* Takes ownership of `stream`, also on failure. */
static struct km_pipe *pipe_new(struct km_listener *listener, nng_stream *stream)
{
    struct km_pipe *pipe = calloc(1, sizeof(*pipe));

    if (!pipe) {
        nng_stream_free(stream);
        return NULL;
    }

    atomic_init(&pipe->refs, 1);
    pthread_mutex_init(&pipe->lock, NULL);
    pipe->stream = stream;
    pipe->listener = listener;
    pipe->body_max = MIN(listener->conf.body_max, KM_PIPE_FIRST_BODY_MAX);
    pipe->in = malloc(SMALL_BUFFER);
    pipe->in_cap = SMALL_BUFFER;

    if (!pipe->in || nng_aio_alloc(&pipe->receive_aio, on_read, pipe) != 0 ||
        nng_aio_alloc(&pipe->send_aio, on_written, pipe) != 0 ||
        nng_aio_alloc(&pipe->direct_aio, NULL, NULL) != 0) {
        km_pipe_unref(pipe);
        return NULL;
    }

    return pipe;
}

static void open_pipe(struct km_listener *listener, nng_stream *stream)
{
    struct km_pipe *pipe = pipe_new(listener, stream);
    nng_sockaddr remote = {0};
    struct sockaddr_storage from;

    if (!pipe)
        return;

    if (listener->n_untuned > 0) {
        listener->n_untuned--;
        km_nng_tune_stream(stream);
    }

    /* This fails if the connection was already reset, which the first read then reports. */
    (void)nng_stream_get_addr(stream, NNG_OPT_REMADDR, &remote);
    km_nng_to_sockaddr(&remote, &from);
    km_ready_entry_init(listener->ready, &pipe->entry, (struct sockaddr *)&from);

    pipe->arg = listener->events.on_open(listener->arg, pipe, (struct sockaddr *)&from);
    if (!pipe->arg) {
        km_pipe_unref(pipe);
        return;
    }

    atomic_fetch_add(&pipe->refs, 1);
    send_greeting(pipe);
    advance(pipe);
}

static void on_accepted(void *arg)
{
    struct km_listener *listener = arg;

    pthread_mutex_lock(&listener->lock);
    listener->is_accept_done = true;
    pthread_cond_signal(&listener->acceptor_wakeup);
    pthread_mutex_unlock(&listener->lock);
}

enum acceptor_event { ACCEPT_DONE, TICK, STOP };

static enum acceptor_event wait_for_acceptor_event(struct km_listener *listener,
                                                   int64_t next_tick_ms)
{
    int64_t wait_ms = MIN(next_tick_ms - km_now_ms(), KM_LISTENER_TICK_MS);
    struct timespec deadline = km_clock_after(CLOCK_MONOTONIC, (unsigned)MAX(wait_ms, 0));
    bool is_tick_due = wait_ms <= 0;
    enum acceptor_event event = ACCEPT_DONE;

    pthread_mutex_lock(&listener->lock);
    while (!listener->is_stopping && !listener->is_accept_done && !is_tick_due)
        is_tick_due = pthread_cond_clockwait(&listener->acceptor_wakeup, &listener->lock,
                                             CLOCK_MONOTONIC, &deadline) != 0;

    if (listener->is_stopping)
        event = STOP;
    else if (is_tick_due)
        event = TICK;
    else
        listener->is_accept_done = false;

    pthread_mutex_unlock(&listener->lock);
    return event;
}

static void *run_acceptor(void *arg)
{
    struct km_listener *listener = arg;
    nng_aio *aio = listener->accept_aio;
    int64_t next_tick_ms = km_now_ms() + KM_LISTENER_TICK_MS;
    enum acceptor_event event = TICK;
    bool is_accepting = false;

    while (event != STOP) {
        /* After an error, such as a lack of descriptors, accepting resumes with the next tick. */
        if (!is_accepting && (event == TICK || nng_aio_result(aio) == 0)) {
            nng_stream_listener_accept(listener->stream_listener, aio);
            is_accepting = true;
        }

        event = wait_for_acceptor_event(listener, next_tick_ms);
        km_overflow_update(&listener->overflow);
        if (event == TICK) {
            listener->events.on_tick(listener->arg);
            next_tick_ms = km_now_ms() + KM_LISTENER_TICK_MS;
        } else if (event == ACCEPT_DONE) {
            is_accepting = false;
            if (nng_aio_result(aio) == 0)
                open_pipe(listener, nng_aio_get_output(aio, 0));
        }
    }

    km_overflow_end(&listener->overflow);
    nng_stream_listener_close(listener->stream_listener);
    nng_aio_stop(aio);
    if (is_accepting && nng_aio_result(aio) == 0)
        nng_stream_free(nng_aio_get_output(aio, 0));
    return NULL;
}

/* --- opening and closing */

/* Returns 0 or an nng error number. */
static int listen_at(struct km_listener *listener, const char *url)
{
    KM_TRY(km_nng_init());
    KM_TRY(nng_aio_alloc(&listener->accept_aio, on_accepted, listener));
    KM_TRY(nng_stream_listener_alloc(&listener->stream_listener, url));
    KM_TRY(nng_stream_listener_set_bool(listener->stream_listener, NNG_OPT_TCP_NODELAY, true));
    KM_TRY(nng_stream_listener_set_bool(listener->stream_listener, NNG_OPT_TCP_KEEPALIVE, true));
    return nng_stream_listener_listen(listener->stream_listener);
}

static enum km_err start_listening(struct km_listener *listener, const char *address,
                                   struct km_error *error)
{
    struct sockaddr_storage found;
    char url[KM_NNG_URL_MAX];

    KM_TRY(km_listener_resolve(address, &found, error));
    if (!km_nng_url((struct sockaddr *)&found, url))
        return km_fail(error, KM_ERR_NET, "%s: %s", address, gai_strerror(EAI_FAMILY));

    int rv = listen_at(listener, url);
    if (rv != 0)
        return km_fail(error, KM_ERR_NET, "%s: cannot listen: %s", address, nng_strerror(rv));

    int fd = km_nng_tune_listener(listener->stream_listener);
    km_preferred_sources get_sources = listener->conf.get_preferred_sources;

    listener->n_untuned = km_accept_queue_length(fd);
    km_overflow_init(&listener->overflow, get_sources ? fd : -1, get_sources, listener->arg);
    return KM_OK;
}

static bool start_threads(struct km_listener *listener, const struct km_listener_conf *conf,
                          struct km_error *error)
{
    unsigned total = conf->n_threads + conf->n_group_threads;

    while (listener->n_threads < total &&
           km_thread_start(&listener->threads[listener->n_threads], NULL, conf->thread_name,
                           run_io_thread, listener))
        listener->n_threads++;

    listener->has_acceptor =
        listener->n_threads == total &&
        km_thread_start(&listener->acceptor, NULL, "km-acceptor", run_acceptor, listener);

    if (!listener->has_acceptor)
        km_error_set(error, "%s: cannot start the listener's threads", conf->address);
    return listener->has_acceptor;
}

enum km_err km_listener_open(const struct km_listener_conf *conf,
                             const struct km_pipe_events *events, void *arg,
                             struct km_listener **ret, struct km_error *error)
{
    struct km_listener *listener = calloc(1, sizeof(*listener));
    struct km_ready_queue *ready =
        km_ready_new(conf->n_threads, conf->n_group_threads,
                     conf->borrows_threads ? MIN(km_core_count(), BORROWED_MAX) : 0);

    if (!listener || !ready) {
        free(listener);
        km_ready_free(ready);
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    listener->ready = ready;
    listener->conf = *conf;
    listener->conf.address = NULL;
    listener->conf.thread_name = NULL;
    listener->events = *events;
    listener->arg = arg;
    pthread_mutex_init(&listener->lock, NULL);
    pthread_cond_init(&listener->acceptor_wakeup, NULL);

    if (start_listening(listener, conf->address, error) != KM_OK ||
        !start_threads(listener, conf, error)) {
        km_listener_close(listener);
        return KM_ERR_NET;
    }

    *ret = listener;
    return KM_OK;
}

void km_listener_stop(struct km_listener *listener)
{
    if (!listener->has_acceptor)
        return;

    pthread_mutex_lock(&listener->lock);
    listener->is_stopping = true;
    pthread_cond_signal(&listener->acceptor_wakeup);
    pthread_mutex_unlock(&listener->lock);

    pthread_join(listener->acceptor, NULL);
    listener->has_acceptor = false;
}

void km_listener_close(struct km_listener *listener)
{
    if (!listener)
        return;

    km_listener_stop(listener);

    km_ready_close(listener->ready);
    for (unsigned i = 0; i < listener->n_threads; i++)
        pthread_join(listener->threads[i], NULL);

    nng_aio_free(listener->accept_aio);
    if (listener->stream_listener)
        nng_stream_listener_free(listener->stream_listener);

    km_ready_free(listener->ready);
    pthread_cond_destroy(&listener->acceptor_wakeup);
    pthread_mutex_destroy(&listener->lock);
    free(listener);
}
