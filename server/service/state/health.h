/* SPDX-License-Identifier: Apache-2.0
 *
 * Whether this server can serve requests, and if not, why. Any thread.
 */
#ifndef KM_SERVICE_STATE_HEALTH_H
#define KM_SERVICE_STATE_HEALTH_H

#include "common/util/error.h"

#include <stdbool.h>

struct km_service;

/* True if applications can use all keys on this server now. Otherwise `error`, which may be NULL,
 * gets the reason. This is what /health and `keymoot cluster status` report. */
bool km_service_is_healthy(struct km_service *service, struct km_error *error);

/* As km_service_is_healthy, but ignores the lease, the audit log and the HSM: checks only the
 * master key, the clock and the built-in back end. */
bool km_service_is_operational(struct km_service *service, struct km_error *error);

#endif
