/* SPDX-License-Identifier: Apache-2.0
 *
 * Serves KMIP over mutual TLS. docs/reference/limits.md lists the limits. Call these from one
 * thread.
 */
#pragma once

#include "common/net/kmip_tls.h"
#include "common/program/status.h"
#include "libclient/login.h"

struct kmip_listener;

/* Starts serving, and fills in settings->address. Borrows `login` and the strings. The threads
 * inherit the caller's signal mask, and SIGPIPE must be ignored. Logs errors. */
enum cli_exit kmip_listener_open(struct login *login, struct kmip_settings *settings,
                                 struct kmip_listener **ret);

/* Records for the metrics whether the token can be used. */
void kmip_listener_set_available(struct kmip_listener *listener, bool is_available);

/* Answers the messages in progress, closes all connections and frees `listener`. Accepts NULL. */
void kmip_listener_close(struct kmip_listener *listener);
