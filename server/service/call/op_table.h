/* SPDX-License-Identifier: Apache-2.0
 *
 * The control flow between the steps that process a request, and the types behind dispatch.def, the
 * table of operations.
 */
#pragma once

#include "common/wire/wire.pb-c.h"
#include "server/policy/effect.h"
#include "server/store/log.pb-c.h"

struct km_call;

/* How a call continues. A step that fails stores the error in call->out and returns
 * KM_FLOW_REPLY. */
enum km_flow {
    KM_FLOW_CONTINUE,       /* go on with the next step */
    KM_FLOW_REPLY,          /* call->out is the reply */
    KM_FLOW_NEEDS_WORKER,   /* too slow for this thread; continue on the compute or HSM pool */
    KM_FLOW_NEEDS_BLOCKING, /* has to block; start again on a blocking pool */
    KM_FLOW_PENDING,        /* another thread replies, and may already have freed the call */
};

/* Runs a step, and returns from the calling function unless the call continues. */
#define KM_STEP(step)                  \
    do {                               \
        enum km_flow flow_ = (step);   \
        if (flow_ != KM_FLOW_CONTINUE) \
            return flow_;              \
    } while (0)

enum km_op_kind {
    KM_KIND_LOCAL,    /* uses only this server's own state */
    KM_KIND_READ,     /* reads the store after catching up with the leader */
    KM_KIND_LOOKUP,   /* like READ, but the lease suffices if a client finds what it asks for */
    KM_KIND_USE,      /* uses a key or a login; needs a lease before and after; rarely blocks */
    KM_KIND_BLOCKING, /* may write to the log, but is not deduplicated */
    KM_KIND_CHANGE,   /* is applied exactly once, by its client session and number */
};

enum km_row_flag {
    KM_ROW_TOKEN = 1 << 0,         /* works in the token that the request names */
    KM_ROW_TICKET = 1 << 1,        /* takes the request's login into account */
    KM_ROW_AUDITED = 1 << 2,       /* every outcome is audited, not only denials */
    KM_ROW_REVOKES = 1 << 3,       /* replies only when no server can still use the old state */
    KM_ROW_RERUNS = 1 << 4,        /* is run again at once if it conflicts with another change */
    KM_ROW_HAS_MEMBERS = 1 << 5,   /* only carries other requests, which are decided one by one */
    KM_ROW_INVITED = 1 << 6,       /* is open to a client's invitation */
    KM_ROW_JOINING = 1 << 7,       /* is open to a server's invitation */
    KM_ROW_RENEWS_TICKET = 1 << 8, /* ends the request's login, and replies with a new one */
    KM_ROW_URGENT = 1 << 9,        /* may use the reserves of an audit log that is full */

    /* Is served without a lease, and so possibly to an identity that has been revoked. Only for
     * what is needed to diagnose and end an outage; docs/security/access.md lists these. */
    KM_ROW_NO_LEASE = 1 << 10,

    KM_ROW_ANONYMOUS = 1 << 11, /* is open to a caller without a certificate */
    KM_ROW_SUSPENDED = 1 << 12, /* is open to a suspended approver, who needs it for a vote */

    /* Accepts Request.dry_run, which skips approval. So until its handler calls
     * km_call_audit_proposal, it must neither change anything nor use a key or a PIN. */
    KM_ROW_DRY_RUN = 1 << 13,

    KM_ROW_KMIP = 1 << 14, /* is open to a KMIP client, through its gateway */
};

/* The index of each operation in dispatch.def. */
enum {
#define KM_OP(op, ...) KM_OP_##op,
#include "server/service/call/dispatch.def"
#undef KM_OP
    KM_N_OPS
};

struct km_subject;

/* Adds everything that a prepared call would do to `effects`. See effects.h. */
typedef void km_effects_fn(struct km_call *call, struct km_effects *effects);

/* The functions of an operation, in the order in which the pipeline calls them. Only `execute` is
 * required. */
struct km_op {
    /* Checks the request's fields, and names its operation, mechanism, keys and audit arguments. */
    enum km_flow (*parse)(struct km_call *call);
    /* Drafts the objects to be created or changed. The keys are resolved, but nothing is authorized
     * yet. */
    enum km_flow (*prepare)(struct km_call *call);
    /* Refuses an authorized call that is invalid, before anybody is asked to approve it. */
    enum km_flow (*check)(struct km_call *call);
    /* Tells approvers what the authorized call would do, if one of its effects needs votes; see
     * approval_subject.h. NULL: km_subject_describe_arguments. */
    void (*describe)(struct km_subject *subject);
    /* The handler: does the authorized work and fills call->out. */
    enum km_flow (*execute)(struct km_call *call);
    /* The handler is too slow for a network thread; see km_call_run_on_worker. */
    bool runs_on_worker;
    /* Builds the reply to a committed change or its retry. NULL: an empty reply. */
    enum km_flow (*reply)(struct km_call *call, const Kml__Result *result);
};

/* Defines an operation: its km_effects_fn, followed by the members of its struct km_op. The effects
 * are a symbol of their own, so that the server cannot be built without them. */
#define KM_DEFINE_OP(name, effects, ...)           \
    km_effects_fn *const name##_effects = effects; \
    const struct km_op name = {__VA_ARGS__}

/* A row of dispatch.def. */
struct km_op_row {
    Kmw__Request__OpCase op;
    const char *name;                 /* in metrics */
    enum km_operation_type operation; /* `parse` and `prepare` may choose a more specific one */
    enum km_op_kind kind;
    unsigned flags; /* enum km_row_flag */
    const struct km_op *functions;
    km_effects_fn *const *effects;
};
