/* SPDX-License-Identifier: Apache-2.0
 *
 * Combines the states of the server's parts into one health status, for requests, background jobs
 * and monitoring. A function may wait only for the key process. Any thread.
 */
#include "server/service/state/health.h"

#include "common/util/log.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "server/service/state/state_private.h"

bool km_service_is_operational(struct km_service *service, struct km_error *error)
{
    if (!km_master_keys_update(service->master_keys, error))
        return false;
    if (!km_replica_check_clock(service->replica, error))
        return false;

    if (!service->is_backend_up) {
        km_error_set(error, "this server's back end is unavailable");
        return false;
    }

    return true;
}

static bool is_hsm_up(struct km_backend *hsm, struct km_error *error)
{
    struct km_hsm_status status;

    km_hsm_status(hsm, &status);
    if (status.state == KM_HSM_UP)
        return true;

    km_error_set(error, "this server serves only keys outside HSMs: its HSM is %s%s%s",
                 km_hsm_state_name(status.state), status.reason[0] != '\0' ? ": " : "",
                 status.reason);
    return false;
}

bool km_service_is_healthy(struct km_service *service, struct km_error *error)
{
    struct km_backend *hsm = km_router_hsm(service->backend);

    /* The lease comes first: the other checks compare with a state that may be out of date. */
    if (!km_replica_has_lease(service->replica)) {
        km_replica_explain_no_lease(service->replica, error);
        return false;
    }

    return km_service_is_operational(service, error) &&
           km_audit_admits(service->audit, KM_AUDIT_APPLICATION, error) &&
           (!hsm || is_hsm_up(hsm, error));
}
