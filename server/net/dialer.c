/* SPDX-License-Identifier: Apache-2.0
 *
 * Connects an nng socket to a libuv loop. nng's callbacks only record what has happened and wake
 * the loop, which starts every operation. Closing a socket blocks, so it runs on a short-lived
 * thread, during which the loop starts no operation.
 */
#define _GNU_SOURCE /* pthread_cond_clockwait */
#include "server/net/dialer.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/sp.h"
#include "server/net/nng_support.h"
#include "server/util/thread.h"

#include <nng/protocol/reqrep0/req.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define RETRY_MIN_MS 20 /* nng's back-off between attempts to connect */
#define RETRY_MAX_MS 200
#define REMOVAL_MS 1000 /* wait for nng to remove the pipe before the socket is closed */
#define WATCHDOG_TICK_MS 1000
#define WATCHDOG_TICKS 60       /* counted, so that a suspended process does not time out */
#define LAST_ID_BIT 0x80000000u /* marks the last request id in a header */

/* Bits of km_dialer.pending. */
enum {
    CONNECTED = 1 << 0,
    SENT = 1 << 1,
    RECEIVED = 1 << 2,
    DISCONNECTED = 1 << 3,
    CLOSED = 1 << 4,
};

struct km_dialer {
    nng_socket socket;
    nng_dialer nng_dialer;
    nng_aio *send_aio;
    nng_aio *receive_aio;

    /* Used only on the event loop thread. */
    const struct km_dialer_events *events;
    void *arg;
    uv_async_t wakeup;
    uv_timer_t watchdog;
    unsigned watchdog_ticks;
    uint32_t request_id;
    bool is_sending;
    nng_msg *next_request; /* waits for the send in progress */
    bool is_closing;
    bool has_closer;
    pthread_t closer;

    pthread_mutex_t lock; /* protects the fields below */
    pthread_cond_t removed;
    unsigned pending; /* events that the loop has not handled */
    nng_msg *reply;   /* received, and not yet taken by the loop */
    nng_pipe pipe;    /* the first pipe; all later ones are rejected */
    bool has_pipe;
    bool is_removed;
    bool is_draining; /* replies are discarded */
};

/* --- nng's callbacks */

static void post(struct km_dialer *dialer, unsigned event)
{
    pthread_mutex_lock(&dialer->lock);
    dialer->pending |= event;
    uv_async_send(&dialer->wakeup);
    pthread_mutex_unlock(&dialer->lock);
}

static void on_pipe_removed(struct km_dialer *dialer)
{
    km_nng_prevent_reconnect(dialer->nng_dialer);

    pthread_mutex_lock(&dialer->lock);
    dialer->is_removed = true;
    pthread_cond_signal(&dialer->removed);
    pthread_mutex_unlock(&dialer->lock);

    post(dialer, DISCONNECTED);
}

static void on_pipe_event(nng_pipe pipe, nng_pipe_ev event, void *arg)
{
    struct km_dialer *dialer = arg;

    pthread_mutex_lock(&dialer->lock);
    if (event == NNG_PIPE_EV_ADD_PRE && !dialer->has_pipe) {
        dialer->pipe = pipe;
        dialer->has_pipe = true;
    }

    bool is_first = nng_pipe_id(pipe) == nng_pipe_id(dialer->pipe);
    pthread_mutex_unlock(&dialer->lock);

    /* nng would reconnect by itself, but the caller's TLS session belongs to this connection. */
    if (!is_first && event == NNG_PIPE_EV_ADD_PRE)
        (void)nng_pipe_close(pipe);
    else if (is_first && event == NNG_PIPE_EV_ADD_POST)
        post(dialer, CONNECTED);
    else if (is_first && event == NNG_PIPE_EV_REM_POST)
        on_pipe_removed(dialer);
}

static void on_send_done(void *arg)
{
    struct km_dialer *dialer = arg;

    if (nng_aio_result(dialer->send_aio) != 0) {
        nng_msg_free(nng_aio_get_msg(dialer->send_aio));
        post(dialer, DISCONNECTED);
        return;
    }

    post(dialer, SENT);
}

static void on_receive_done(void *arg)
{
    struct km_dialer *dialer = arg;

    if (nng_aio_result(dialer->receive_aio) != 0) {
        post(dialer, DISCONNECTED);
        return;
    }

    nng_msg *reply = nng_aio_get_msg(dialer->receive_aio);

    pthread_mutex_lock(&dialer->lock);
    bool is_draining = dialer->is_draining;
    if (!is_draining)
        dialer->reply = reply;
    pthread_mutex_unlock(&dialer->lock);

    if (is_draining) {
        nng_msg_free(reply);
        nng_recv_aio(dialer->socket, dialer->receive_aio);
    } else {
        post(dialer, RECEIVED);
    }
}

/* --- closing */

/* nng notices the end of the stream only while its replies are being received. */
static void drain_until_removed(struct km_dialer *dialer)
{
    struct timespec deadline = km_clock_after(CLOCK_MONOTONIC, REMOVAL_MS);
    int rv = 0;

    nng_aio_cancel(dialer->receive_aio);
    nng_aio_wait(dialer->receive_aio);

    pthread_mutex_lock(&dialer->lock);
    dialer->is_draining = true;
    nng_recv_aio(dialer->socket, dialer->receive_aio);
    while (!dialer->is_removed && rv == 0)
        rv = pthread_cond_clockwait(&dialer->removed, &dialer->lock, CLOCK_MONOTONIC, &deadline);
    pthread_mutex_unlock(&dialer->lock);
}

/* Blocks. No nng callback runs after it returns. */
static void *close_socket(void *arg)
{
    struct km_dialer *dialer = arg;

    if (dialer->send_aio)
        nng_aio_stop(dialer->send_aio);

    pthread_mutex_lock(&dialer->lock);
    bool is_connected = dialer->has_pipe && !dialer->is_removed;
    nng_pipe pipe = dialer->pipe;
    pthread_mutex_unlock(&dialer->lock);

    if (is_connected && km_nng_prepare_close(pipe))
        drain_until_removed(dialer);

    if (dialer->receive_aio)
        nng_aio_stop(dialer->receive_aio);
    if (nng_socket_id(dialer->socket) > 0)
        (void)nng_close(dialer->socket);

    post(dialer, CLOSED);
    return NULL;
}

/* If nng cannot close a socket, its reaper thread is blocked and the process would slowly run out
 * of descriptors. Exiting lets the service manager restart it. */
static void on_watchdog(uv_timer_t *timer)
{
    struct km_dialer *dialer = timer->data;

    if (++dialer->watchdog_ticks < WATCHDOG_TICKS)
        return;

    km_log(KM_LOG_ERROR, "nng %s hangs while closing a socket; exiting", nng_version());
    _exit(EXIT_FAILURE);
}

void km_dialer_close(struct km_dialer *dialer)
{
    if (dialer->is_closing)
        return;

    dialer->is_closing = true;
    (void)uv_timer_start(&dialer->watchdog, on_watchdog, WATCHDOG_TICK_MS, WATCHDOG_TICK_MS);

    dialer->has_closer = km_thread_start(&dialer->closer, NULL, "km-close", close_socket, dialer);
    if (!dialer->has_closer)
        close_socket(dialer);
}

static void on_watchdog_closed(uv_handle_t *handle)
{
    struct km_dialer *dialer = handle->data;

    if (dialer->events)
        dialer->events->on_close(dialer->arg);

    nng_msg_free(dialer->reply);
    nng_msg_free(dialer->next_request);
    nng_aio_free(dialer->send_aio);
    nng_aio_free(dialer->receive_aio);
    pthread_cond_destroy(&dialer->removed);
    pthread_mutex_destroy(&dialer->lock);
    free(dialer);
}

static void on_wakeup_closed(uv_handle_t *handle)
{
    struct km_dialer *dialer = handle->data;

    uv_close((uv_handle_t *)&dialer->watchdog, on_watchdog_closed);
}

static void finish_closing(struct km_dialer *dialer)
{
    if (dialer->has_closer)
        pthread_join(dialer->closer, NULL);

    uv_close((uv_handle_t *)&dialer->wakeup, on_wakeup_closed);
}

/* --- the loop */

static void start_sending(struct km_dialer *dialer, nng_msg *request)
{
    dialer->is_sending = true;
    km_nng_ignore_leak(request);
    nng_aio_set_msg(dialer->send_aio, request);
    nng_send_aio(dialer->socket, dialer->send_aio);
}

static bool continue_sending(struct km_dialer *dialer)
{
    nng_msg *request = dialer->next_request;

    dialer->is_sending = false;
    if (!request)
        return dialer->events->on_sent(dialer->arg);

    dialer->next_request = NULL;
    start_sending(dialer, request);
    return true;
}

static bool deliver_reply(struct km_dialer *dialer)
{
    pthread_mutex_lock(&dialer->lock);
    nng_msg *reply = dialer->reply;
    dialer->reply = NULL;
    pthread_mutex_unlock(&dialer->lock);

    if (!reply)
        return true;

    /* Receive again first, so that the answer to anything the handler sends finds a receiver. */
    nng_recv_aio(dialer->socket, dialer->receive_aio);

    bool is_ok = dialer->events->on_message(dialer->arg, nng_msg_body(reply), nng_msg_len(reply));
    nng_msg_free(reply);
    return is_ok;
}

/* Returns false if the dialer must be closed. */
static bool deliver_events(struct km_dialer *dialer, unsigned pending)
{
    if ((pending & CONNECTED) && !dialer->events->on_connect(dialer->arg))
        return false;

    if ((pending & SENT) && (dialer->is_closing || !continue_sending(dialer)))
        return false;

    /* The last reply before a disconnection may be the reason for it. */
    if (pending & DISCONNECTED) {
        nng_aio_cancel(dialer->receive_aio);
        nng_aio_wait(dialer->receive_aio);
    }

    if (dialer->is_closing || !deliver_reply(dialer))
        return false;

    return !(pending & DISCONNECTED);
}

static void on_wakeup(uv_async_t *wakeup)
{
    struct km_dialer *dialer = wakeup->data;

    pthread_mutex_lock(&dialer->lock);
    unsigned pending = dialer->pending;
    dialer->pending = 0;
    pthread_mutex_unlock(&dialer->lock);

    if (pending & CLOSED)
        finish_closing(dialer);
    else if (!dialer->is_closing && !deliver_events(dialer, pending))
        km_dialer_close(dialer);
}

bool km_dialer_send(struct km_dialer *dialer, const uint8_t *body, size_t len)
{
    nng_msg *request;

    if (dialer->is_closing || dialer->next_request || nng_msg_alloc(&request, len) != 0)
        return false;

    memcpy(nng_msg_body(request), body, len);
    if (nng_msg_header_append_u32(request, ++dialer->request_id | LAST_ID_BIT) != 0) {
        nng_msg_free(request);
        return false;
    }

    /* A reply can reach the loop before nng has reported its request as sent. */
    if (dialer->is_sending)
        dialer->next_request = request;
    else
        start_sending(dialer, request);
    return true;
}

bool km_dialer_is_sending(const struct km_dialer *dialer)
{
    return dialer->is_sending;
}

/* --- opening */

/* Returns 0 or an nng error number. */
static int dial(struct km_dialer *dialer, const struct sockaddr *address, size_t body_max)
{
    static const nng_pipe_ev pipe_events[] = {NNG_PIPE_EV_ADD_PRE, NNG_PIPE_EV_ADD_POST,
                                              NNG_PIPE_EV_REM_POST};
    char url[KM_NNG_URL_MAX];

    int rv = km_nng_url(address, url) ? km_nng_init() : NNG_EADDRINVAL;
    if (rv == 0)
        rv = nng_aio_alloc(&dialer->send_aio, on_send_done, dialer);
    if (rv == 0)
        rv = nng_aio_alloc(&dialer->receive_aio, on_receive_done, dialer);
    if (rv == 0)
        rv = nng_req0_open_raw(&dialer->socket);
    if (rv == 0)
        rv = nng_socket_set_size(dialer->socket, NNG_OPT_RECVMAXSZ, KM_SP_ID_LEN + body_max);
    if (rv == 0)
        rv = nng_socket_set_ms(dialer->socket, NNG_OPT_RECONNMINT, RETRY_MIN_MS);
    if (rv == 0)
        rv = nng_socket_set_ms(dialer->socket, NNG_OPT_RECONNMAXT, RETRY_MAX_MS);

    for (size_t i = 0; i < sizeof(pipe_events) / sizeof(pipe_events[0]) && rv == 0; i++)
        rv = nng_pipe_notify(dialer->socket, pipe_events[i], on_pipe_event, dialer);
    if (rv == 0)
        rv = nng_dialer_create(&dialer->nng_dialer, dialer->socket, url);
    if (rv != 0)
        return rv;

    nng_recv_aio(dialer->socket, dialer->receive_aio);
    return nng_dialer_start(dialer->nng_dialer, NNG_FLAG_NONBLOCK);
}

enum km_err km_dialer_open(uv_loop_t *loop, const struct sockaddr *address, size_t body_max,
                           const struct km_dialer_events *events, void *arg, struct km_dialer **ret,
                           struct km_error *error)
{
    struct km_dialer *dialer = calloc(1, sizeof(*dialer));

    if (!dialer || uv_async_init(loop, &dialer->wakeup, on_wakeup) != 0) {
        free(dialer);
        km_error_set(error, "cannot connect: out of memory");
        return KM_ERR_NOMEM;
    }

    (void)uv_timer_init(loop, &dialer->watchdog);
    dialer->wakeup.data = dialer;
    dialer->watchdog.data = dialer;
    pthread_mutex_init(&dialer->lock, NULL);
    pthread_cond_init(&dialer->removed, NULL);

    int rv = dial(dialer, address, body_max);
    if (rv != 0) {
        km_error_set(error, "cannot connect: %s", nng_strerror(rv));
        km_dialer_close(dialer); /* without events, since they are not set yet */
        return KM_ERR_NET;
    }

    dialer->events = events;
    dialer->arg = arg;
    *ret = dialer;
    return KM_OK;
}
