/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of the cluster's status that other operations use.
 */
#pragma once

#include "common/wire/wire.pb-c.h"
#include "server/service/call/op_table.h"

#include <stdbool.h>

/* Returns the status of this server's HSM in the call's memory. NULL: no HSM, or out of memory. */
Kmw__HsmStatus *km_hsm_report(struct km_call *call);

/* Lists the signed revocations of removed servers. The call owns `*ret`. False: out of memory. */
bool km_call_list_revocations(struct km_call *call, ProtobufCBinaryData **ret, size_t *ret_n);

/* Returns the settings in the call's arena, or NULL if there are none yet or memory is short. */
Kmw__ClusterSettings *km_call_settings(struct km_call *call);

/* Returns the protocol's name for one of libraft's roles, such as "voter". */
const char *km_member_role_text(int role);
