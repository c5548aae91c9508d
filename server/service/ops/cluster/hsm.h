/* SPDX-License-Identifier: Apache-2.0
 *
 * The status of this server's HSM, which several operations include in their replies.
 */
#ifndef KM_SERVICE_OPS_CLUSTER_HSM_H
#define KM_SERVICE_OPS_CLUSTER_HSM_H

#include "common/wire/wire.pb-c.h"
#include "server/service/call/flow.h"

/* Returns the status of this server's HSM in the call's memory. NULL: no HSM, or out of memory. */
Kmw__HsmStatus *km_hsm_report(struct km_call *call);

#endif
