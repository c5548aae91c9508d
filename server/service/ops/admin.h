/* SPDX-License-Identifier: Apache-2.0
 *
 * Cluster membership data that other operations include in their replies.
 */
#ifndef KM_SERVICE_OPS_ADMIN_H
#define KM_SERVICE_OPS_ADMIN_H

#include "common/wire/wire.pb-c.h"
#include "server/service/flow.h"

#include <stdbool.h>

/* Lists the signed revocations of removed servers. The call owns `*ret`. False: out of memory. */
bool km_call_list_revocations(struct km_call *call, ProtobufCBinaryData **ret, size_t *ret_n);

#endif
