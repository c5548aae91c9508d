/* SPDX-License-Identifier: Apache-2.0
 *
 * Declares the operations, one for each row of dispatch.def, and includes the headers that most of
 * them need. The operations are defined in ops/ and called only by pipeline.c.
 */
#ifndef KM_SERVICE_OPERATIONS_H
#define KM_SERVICE_OPERATIONS_H

#include "server/service/approval_subject.h"
#include "server/service/call.h"
#include "server/service/call_audit.h"
#include "server/service/call_memory.h"
#include "server/service/call_result.h"
#include "server/service/call_sync.h"
#include "server/service/change.h"
#include "server/service/draft.h"
#include "server/service/effects.h"
#include "server/service/reply.h"
#include "server/service/resolve.h"
#include "server/service/service_private.h"

#define KM_OP(op, name, action, kind, flags, functions) \
    extern const struct km_op functions;                \
    extern km_effects_fn *const functions##_effects;
#include "server/service/dispatch.def"
#undef KM_OP

#endif
