/* SPDX-License-Identifier: Apache-2.0
 *
 * Relates the token objects of this server's HSM to the store. Any thread.
 */
#ifndef KM_SERVICE_OPS_CLUSTER_HSM_OBJECTS_H
#define KM_SERVICE_OPS_CLUSTER_HSM_OBJECTS_H

#include "server/backend/hsm.h"
#include "server/service/call/call.h"

/* Classifies a listed object. A native key younger than `min_age_s` seconds is not an orphan. */
Kmw__HsmObject__Kind km_hsm_object_kind(struct km_service *service, const Kmw__HsmObject *object,
                                        uint32_t min_age_s);

/* Checks that the request names an object, and adds its names to the audit records. Errors:
 * CKR_ARGUMENTS_BAD. */
enum km_flow km_call_name_hsm_object(struct km_call *call, const Kmw__HsmObject *object);

/* Checks that this server has an HSM. Errors: CKR_FUNCTION_FAILED. */
enum km_flow km_call_require_hsm(struct km_call *call);

/* As km_call_backend, for a request that only this server can answer: the verdict is BUSY
 * instead of RETRY_OTHER. */
enum km_flow km_call_local_hsm_result(struct km_call *call, enum km_backend_result result,
                                      struct km_error *error);

#endif
