/* SPDX-License-Identifier: Apache-2.0
 *
 * Declares the operations, one for each row of dispatch.def, and includes the headers that most of
 * them need. The operations are defined in ops/ and called only by pipeline.c.
 */
#pragma once

#include "server/service/call/audit.h"
#include "server/service/call/call.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/call/sync.h"
#include "server/service/governance/approval_subject.h"
#include "server/service/objects/change.h"
#include "server/service/objects/draft.h"
#include "server/service/objects/effects.h"
#include "server/service/objects/reply.h"
#include "server/service/objects/resolve.h"
#include "server/service/state/state_private.h"

#define KM_OP(op, name, operation, kind, flags, functions) \
    extern const struct km_op functions;                   \
    extern km_effects_fn *const functions##_effects;
#include "server/service/call/dispatch.def"
#undef KM_OP
