/* SPDX-License-Identifier: Apache-2.0
 *
 * Combines the states of the server's parts into one health status, for requests, background jobs
 * and monitoring. No function waits for I/O. Any thread.
 */
#include "server/service/health.h"

#include "common/util/log.h"
#include "server/service/service_private.h"

bool km_service_lacks_majority(struct km_service *service, struct km_error *error)
{
    char missing[120];
    bool is_lost = km_replica_lacks_majority(service->replica, missing, sizeof(missing));

    if (is_lost)
        km_error_set(error, "the majority of the servers is lost: missing %s", missing);
    else
        km_error_set(error, "this server may be out of date");

    return is_lost;
}

bool km_service_is_operational(struct km_service *service, struct km_error *error)
{
    if (!km_master_keys_update(service->master_keys, error))
        return false;
    if (!km_replica_check_clock(service->replica, error))
        return false;

    if (!km_audit_is_ok(service->audit)) {
        km_error_set(error, "this server cannot write its audit log");
        return false;
    }

    if (!service->is_backend_up) {
        km_error_set(error, "this server's back end is unavailable");
        return false;
    }

    return true;
}

bool km_service_is_healthy(struct km_service *service, struct km_error *error)
{
    if (km_replica_has_lease(service->replica))
        return km_service_is_operational(service, error);

    (void)km_service_lacks_majority(service, error);
    return false;
}

void km_service_set_backend_up(struct km_service *service, bool is_up)
{
    bool was_up = atomic_exchange(&service->is_backend_up, is_up);

    if (is_up && !was_up)
        km_log(KM_LOG_WARN, "the back end is available again");
    if (!is_up && was_up)
        km_log(KM_LOG_ERROR, "the back end is unavailable; this server cannot use keys");
}
