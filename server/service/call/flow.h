/* SPDX-License-Identifier: Apache-2.0
 *
 * Control flow between the steps that process a request.
 */
#ifndef KM_SERVICE_CALL_FLOW_H
#define KM_SERVICE_CALL_FLOW_H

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

#endif
