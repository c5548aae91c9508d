/* SPDX-License-Identifier: Apache-2.0
 *
 * Speaks the REQ side of nng's wire format (SP) on an nng stream. nng's callbacks only record which
 * operation has completed and wake the loop, which starts every operation and owns every buffer.
 *
 * A REQ socket would do the framing, but it is unsafe when a connection ends under load
 * (docs/internals/workarounds.md).
 *
 *   dial --> send the greeting --> receive the greeting --> open --> closed
 *     ^------------- after any failure -------------'
 */
#include "server/net/dialer.h"

#include "common/util/try.h"
#include "common/wire/sp.h"
#include "server/net/nng_support.h"

#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

/* The delay between attempts to connect doubles up to the maximum. */
#define RETRY_MIN_MS 10u
#define RETRY_MAX_MS 100u

/* The number of closed stream dialers that free_later keeps, at about 1.5 KiB each. */
#define CLOSED_DIALERS_MAX 1024

#define HEADER_LEN (KM_SP_LENGTH_LEN + KM_SP_ID_LEN)

/* Bits of km_dialer.completed. */
enum {
    DIALED = 1 << 0,
    WRITTEN = 1 << 1,
    READ = 1 << 2,
};

struct output {
    size_t len;
    size_t written;
    uint8_t bytes[];
};

struct km_dialer {
    atomic_uint completed; /* operations that the loop has not handled; set by nng's threads */
    uv_async_t wakeup;

    const struct km_dialer_events *events;
    void *arg;
    bool is_open; /* the greetings have been exchanged */
    bool is_closing;

    nng_stream_dialer *stream_dialer;
    nng_aio *dial_aio;
    bool is_dialing;
    uv_timer_t retry_timer;
    unsigned retry_ms;
    nng_stream *stream;

    nng_aio *write_aio;
    struct output *output;      /* being written */
    struct output *next_output; /* waits for that write */
    uint32_t request_id;
    bool has_write_failed; /* no operation may start on the closed stream: it might not complete */

    nng_aio *read_aio;
    size_t in_len;
    size_t in_cap; /* the largest reply with its header */
    uint8_t in[];
};

/* --- nng's callbacks */

static void post(struct km_dialer *dialer, unsigned operation)
{
    atomic_fetch_or(&dialer->completed, operation);
    uv_async_send(&dialer->wakeup);
}

static void on_dialed(void *dialer)
{
    post(dialer, DIALED);
}

static void on_written(void *dialer)
{
    post(dialer, WRITTEN);
}

static void on_read(void *dialer)
{
    post(dialer, READ);
}

/* --- starting operations */

static struct output *output_new(size_t len)
{
    struct output *output = malloc(sizeof(*output) + len);

    if (output)
        *output = (struct output){.len = len};
    return output;
}

static void start_write(struct km_dialer *dialer)
{
    struct output *output = dialer->output;
    nng_iov rest = {output->bytes + output->written, output->len - output->written};

    (void)nng_aio_set_iov(dialer->write_aio, 1, &rest);
    nng_stream_send(dialer->stream, dialer->write_aio);
}

static void start_read(struct km_dialer *dialer)
{
    nng_iov space = {dialer->in + dialer->in_len, dialer->in_cap - dialer->in_len};

    (void)nng_aio_set_iov(dialer->read_aio, 1, &space);
    nng_stream_recv(dialer->stream, dialer->read_aio);
}

static void start_dial(uv_timer_t *retry_timer)
{
    struct km_dialer *dialer = retry_timer->data;

    dialer->is_dialing = true;
    nng_stream_dialer_dial(dialer->stream_dialer, dialer->dial_aio);
}

/* Ends an attempt to connect. Requires that no operation is in progress. */
static void retry_later(struct km_dialer *dialer)
{
    if (dialer->stream)
        nng_stream_free(dialer->stream);
    dialer->stream = NULL;
    free(dialer->output);
    dialer->output = NULL;
    dialer->in_len = 0;

    dialer->retry_ms = MIN(MAX(2 * dialer->retry_ms, RETRY_MIN_MS), RETRY_MAX_MS);
    (void)uv_timer_start(&dialer->retry_timer, start_dial, dialer->retry_ms, 0);
}

/* --- completed operations. These functions return false if the connection must end. */

static bool finish_dial(struct km_dialer *dialer)
{
    dialer->is_dialing = false;
    if (nng_aio_result(dialer->dial_aio) != 0)
        return false;

    dialer->stream = nng_aio_get_output(dialer->dial_aio, 0);
    dialer->output = output_new(KM_SP_GREETING_LEN);
    if (!dialer->output)
        return false;

    memcpy(dialer->output->bytes, km_sp_greeting_req, KM_SP_GREETING_LEN);
    start_write(dialer);
    return true;
}

static bool finish_write(struct km_dialer *dialer)
{
    /* The last reply before a disconnection may be the reason for it, so an open connection ends
     * only when its read has completed too. */
    if (nng_aio_result(dialer->write_aio) != 0) {
        dialer->has_write_failed = dialer->is_open;
        nng_stream_close(dialer->stream);
        return dialer->is_open;
    }

    dialer->output->written += nng_aio_count(dialer->write_aio);
    if (dialer->output->written == dialer->output->len) {
        free(dialer->output);
        dialer->output = dialer->next_output;
        dialer->next_output = NULL;
    }

    if (dialer->output)
        start_write(dialer);
    else if (!dialer->is_open)
        start_read(dialer);
    else
        return dialer->events->on_sent(dialer->arg);
    return true;
}

static void consume_input(struct km_dialer *dialer, size_t len)
{
    dialer->in_len -= len;
    memmove(dialer->in, dialer->in + len, dialer->in_len);
}

static bool accept_greeting(struct km_dialer *dialer)
{
    if (memcmp(dialer->in, km_sp_greeting_rep, KM_SP_GREETING_LEN) != 0)
        return false;

    consume_input(dialer, KM_SP_GREETING_LEN);
    dialer->is_open = true;
    return dialer->events->on_connect(dialer->arg) && !dialer->is_closing;
}

static bool deliver_replies(struct km_dialer *dialer)
{
    while (dialer->in_len >= KM_SP_LENGTH_LEN) {
        uint64_t len = km_sp_get_length(dialer->in);

        if (len < KM_SP_ID_LEN || len > dialer->in_cap - KM_SP_LENGTH_LEN)
            return false;
        if (dialer->in_len < KM_SP_LENGTH_LEN + len)
            break;

        /* Like its request, a reply has only one id. */
        if (!(dialer->in[KM_SP_LENGTH_LEN] & KM_SP_LAST_ID_BIT))
            return false;
        if (!dialer->events->on_message(dialer->arg, dialer->in + HEADER_LEN,
                                        (size_t)len - KM_SP_ID_LEN) ||
            dialer->is_closing)
            return false;

        consume_input(dialer, KM_SP_LENGTH_LEN + (size_t)len);
    }

    return true;
}

static bool finish_read(struct km_dialer *dialer)
{
    if (nng_aio_result(dialer->read_aio) != 0)
        return false;

    dialer->in_len += nng_aio_count(dialer->read_aio);
    if (!dialer->is_open && dialer->in_len >= KM_SP_GREETING_LEN && !accept_greeting(dialer))
        return false;
    if (dialer->is_open && !deliver_replies(dialer))
        return false;
    if (dialer->has_write_failed)
        return false;

    start_read(dialer);
    return true;
}

static void on_wakeup(uv_async_t *wakeup)
{
    struct km_dialer *dialer = wakeup->data;
    unsigned completed = atomic_exchange(&dialer->completed, 0);
    bool is_ok = true;

    if (completed & DIALED)
        is_ok = finish_dial(dialer);
    if (completed & WRITTEN)
        is_ok = finish_write(dialer);
    if ((completed & READ) && is_ok && !dialer->is_closing)
        is_ok = finish_read(dialer);
    if (is_ok)
        return;

    /* The caller's TLS session belongs to the open connection, so that one is not replaced. */
    if (dialer->is_open)
        km_dialer_close(dialer);
    else
        retry_later(dialer);
}

/* --- sending */

bool km_dialer_send(struct km_dialer *dialer, const uint8_t *body, size_t len)
{
    if (!dialer->is_open || dialer->is_closing || dialer->next_output)
        return false;

    struct output *request = output_new(HEADER_LEN + len);
    if (!request)
        return false;

    km_sp_put_length(request->bytes, KM_SP_ID_LEN + len);
    km_sp_put_id(request->bytes + KM_SP_LENGTH_LEN, ++dialer->request_id);
    memcpy(request->bytes + HEADER_LEN, body, len);

    /* A reply can reach the loop before nng has reported its request as written. */
    if (dialer->output) {
        dialer->next_output = request;
    } else {
        dialer->output = request;
        start_write(dialer);
    }

    return true;
}

bool km_dialer_is_sending(const struct km_dialer *dialer)
{
    return dialer->is_open && dialer->output;
}

/* --- closing */

static void on_timer_closed(uv_handle_t *handle)
{
    struct km_dialer *dialer = handle->data;

    if (dialer->events)
        dialer->events->on_close(dialer->arg);

    free(dialer->output);
    free(dialer->next_output);
    free(dialer);
}

static void on_wakeup_closed(uv_handle_t *handle)
{
    struct km_dialer *dialer = handle->data;

    uv_close((uv_handle_t *)&dialer->retry_timer, on_timer_closed);
}

static void stop_dialing(struct km_dialer *dialer)
{
    nng_stream_dialer_close(dialer->stream_dialer);
    nng_aio_stop(dialer->dial_aio);

    /* The attempt may have succeeded since the loop last woke up. */
    if (dialer->is_dialing && nng_aio_result(dialer->dial_aio) == 0)
        dialer->stream = nng_aio_get_output(dialer->dial_aio, 0);
}

/* nng 1.10 frees a stream dialer without waiting for a thread that is just completing its name
 * lookup or connection, and offers no way to wait for that thread. So this keeps a closed stream
 * dialer, which has no descriptor, and frees the one that was closed longest ago. */
static void free_later(nng_stream_dialer *stream_dialer)
{
    static _Atomic(nng_stream_dialer *) closed[CLOSED_DIALERS_MAX];
    static atomic_uint n_closed;

    unsigned slot = atomic_fetch_add(&n_closed, 1) % CLOSED_DIALERS_MAX;
    nng_stream_dialer *oldest = atomic_exchange(&closed[slot], stream_dialer);
    if (oldest)
        nng_stream_dialer_free(oldest);
}

void km_dialer_close(struct km_dialer *dialer)
{
    if (dialer->is_closing)
        return;

    dialer->is_closing = true;
    (void)uv_timer_stop(&dialer->retry_timer);
    if (dialer->stream_dialer)
        stop_dialing(dialer);
    if (dialer->stream)
        nng_stream_close(dialer->stream);

    /* These wait for nng's callbacks, which never block, but not for the network. */
    nng_aio_free(dialer->dial_aio);
    nng_aio_free(dialer->write_aio);
    nng_aio_free(dialer->read_aio);

    if (dialer->stream)
        nng_stream_free(dialer->stream);
    if (dialer->stream_dialer)
        free_later(dialer->stream_dialer);
    uv_close((uv_handle_t *)&dialer->wakeup, on_wakeup_closed);
}

/* --- opening */

/* Returns 0 or an nng error number. */
static int allocate_nng_objects(struct km_dialer *dialer, const struct sockaddr *address)
{
    char url[KM_NNG_URL_MAX];

    if (!km_nng_url(address, url))
        return NNG_EADDRINVAL;

    KM_TRY(km_nng_init());
    KM_TRY(nng_aio_alloc(&dialer->dial_aio, on_dialed, dialer));
    KM_TRY(nng_aio_alloc(&dialer->write_aio, on_written, dialer));
    KM_TRY(nng_aio_alloc(&dialer->read_aio, on_read, dialer));
    KM_TRY(nng_stream_dialer_alloc(&dialer->stream_dialer, url));
    return nng_stream_dialer_set_bool(dialer->stream_dialer, NNG_OPT_TCP_NODELAY, true);
}

enum km_err km_dialer_open(uv_loop_t *loop, const struct sockaddr *address, size_t body_max,
                           const struct km_dialer_events *events, void *arg, struct km_dialer **ret,
                           struct km_error *error)
{
    struct km_dialer *dialer = calloc(1, sizeof(*dialer) + HEADER_LEN + body_max);

    if (!dialer || uv_async_init(loop, &dialer->wakeup, on_wakeup) != 0) {
        free(dialer);
        return km_fail(error, KM_ERR_NOMEM, "cannot connect: out of memory");
    }

    (void)uv_timer_init(loop, &dialer->retry_timer);
    dialer->wakeup.data = dialer;
    dialer->retry_timer.data = dialer;
    dialer->in_cap = HEADER_LEN + body_max;

    int rv = allocate_nng_objects(dialer, address);
    if (rv != 0) {
        km_dialer_close(dialer); /* without events, since they are not set yet */
        return km_fail(error, KM_ERR_NET, "cannot connect: %s", nng_strerror(rv));
    }

    dialer->events = events;
    dialer->arg = arg;
    start_dial(&dialer->retry_timer);
    *ret = dialer;
    return KM_OK;
}
