/* SPDX-License-Identifier: Apache-2.0
 *
 * One outgoing connection to an SP REP endpoint, with its events delivered on a libuv loop. The
 * dialer retries until the connection is established; a connection that is lost is not reopened.
 * All functions and events run on the event loop thread, and no event runs inside a call.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <uv.h>

struct km_dialer;

/* If an event handler returns false, the dialer is closed. */
struct km_dialer_events {
    /* The connection is established, and the other end is an SP REP endpoint. */
    bool (*on_connect)(void *arg);

    /* A reply has arrived. `body` is borrowed for the call. */
    bool (*on_message)(void *arg, const uint8_t *body, size_t len);

    /* All requests of km_dialer_send have been written. */
    bool (*on_sent)(void *arg);

    /* The last event, after km_dialer_close or a lost connection. The dialer is then invalid. */
    void (*on_close)(void *arg);
};

/* Starts connecting to `address`. A reply of more than `body_max` bytes ends the connection.
 * `events` is borrowed until on_close. Errors, with `error`: KM_ERR_NET, KM_ERR_NOMEM. */
enum km_err km_dialer_open(uv_loop_t *loop, const struct sockaddr *address, size_t body_max,
                           const struct km_dialer_events *events, void *arg, struct km_dialer **ret,
                           struct km_error *error) KM_CHECKED;

/* Sends a copy of `body` as a request. Returns false if memory is short, the connection is not
 * established or is closing, or two requests are still being written. */
bool km_dialer_send(struct km_dialer *dialer, const uint8_t *body, size_t len);

/* Whether on_sent is due. */
bool km_dialer_is_sending(const struct km_dialer *dialer);

/* Starts closing; the only event that follows is on_close. Further calls have no effect. */
void km_dialer_close(struct km_dialer *dialer);
