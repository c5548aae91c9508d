/* SPDX-License-Identifier: Apache-2.0
 *
 * The types behind dispatch.def, the table of operations.
 */
#ifndef KM_SERVICE_OP_TABLE_H
#define KM_SERVICE_OP_TABLE_H

#include "common/wire/wire.pb-c.h"
#include "server/policy/policy.h"
#include "server/service/flow.h"
#include "server/store/log.pb-c.h"

enum km_op_kind {
    KM_KIND_LOCAL,    /* uses only this server's own state */
    KM_KIND_READ,     /* reads the store after catching up with the leader */
    KM_KIND_USE,      /* uses a key or a login; needs a lease before and after; rarely blocks */
    KM_KIND_BLOCKING, /* may write to the log, but is not deduplicated */
    KM_KIND_CHANGE,   /* is applied exactly once, by its client session and number */
};

enum km_row_flag {
    KM_ROW_TOKEN = 1 << 0,   /* works in the token that the request names */
    KM_ROW_TICKET = 1 << 1,  /* takes the request's login into account */
    KM_ROW_AUDITED = 1 << 2, /* every outcome is audited, not only denials */
    KM_ROW_REVOKES = 1 << 3, /* replies only when no server can still use the old state */

    /* Is served without a lease, and so possibly to an identity that has been revoked. Only for
     * what is needed to diagnose and end an outage; SECURITY.md lists these operations. */
    KM_ROW_NO_LEASE = 1 << 8,
};

/* The index of each operation in dispatch.def. */
enum {
#define KM_OP(op, ...) KM_OP_##op,
#include "server/service/dispatch.def"
#undef KM_OP
    KM_N_OPS
};

/* The functions of an operation, in the order in which the pipeline calls them. Only `execute` is
 * required. */
struct km_op {
    /* Checks the request's fields, and names its action, mechanism, keys and audit arguments. */
    enum km_flow (*parse)(struct km_call *call);
    /* Drafts the objects to be created or changed. The keys are resolved, but nothing is authorized
     * yet. */
    enum km_flow (*prepare)(struct km_call *call);
    /* The handler: does the authorized work and fills call->out. */
    enum km_flow (*execute)(struct km_call *call);
    /* Builds the reply to a committed change or its retry. NULL: an empty reply. */
    enum km_flow (*reply)(struct km_call *call, const Kml__Result *result);
};

/* A row of dispatch.def. */
struct km_op_row {
    Kmw__Request__OpCase op;
    const char *name;      /* in metrics */
    enum km_action action; /* `parse` and `prepare` may choose a more specific one */
    enum km_op_kind kind;
    unsigned flags; /* enum km_row_flag */
    const struct km_op *functions;
};

#endif
