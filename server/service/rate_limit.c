/* SPDX-License-Identifier: Apache-2.0
 *
 * A call is counted before it is executed, so that concurrent calls cannot exceed a limit together.
 * Runs on the call's thread.
 */
#include "server/service/rate_limit.h"

#include "common/util/clock.h"
#include "common/util/duration.h"
#include "server/service/call.h"
#include "server/service/call_result.h"
#include "server/service/service_private.h"

#include <inttypes.h>

/* No limit may keep the officers from correcting the policy. */
static bool is_exempt(const struct km_call *call, const struct km_query *query)
{
    return call->identity->role == KM_ROLE_OFFICER && (query->permission == KM_PERMISSION_POLICY ||
                                                       query->permission == KM_PERMISSION_INSPECT);
}

static bool applies_to(const struct km_rate_limit *limit, const struct km_call *call)
{
    for (size_t i = 0; i < call->n_queries; i++)
        if (!is_exempt(call, &call->queries[i]) &&
            km_selector_matches(&limit->selector, &call->queries[i]))
            return true;
    return false;
}

static struct km_rate rate_of(const struct km_rate_limit *limit, const struct km_call *call)
{
    return (struct km_rate){call->identity->who, limit->id, limit->count, limit->period_ms};
}

static enum km_flow deny(struct km_call *call, const struct km_rate_limit *limit)
{
    struct km_error error = {0};
    char period[KM_DURATION_TEXT_MAX];

    km_error_set(&error,
                 "this identity is over its rate limit of %" PRIu64 " in %s; try again later "
                 "(rule %s)",
                 limit->count, km_duration_text(limit->period_ms, period), limit->id);

    call->service->n_rate_limited++;
    call->rule = limit->id;
    call->out.is_policy_denial = true;
    return km_call_rv(call, CKR_FUNCTION_FAILED, error.reason);
}

enum km_flow km_rate_limit_charge(struct km_call *call)
{
    const struct km_document *document = call->document;

    for (; call->n_limits_charged < document->n_rate_limits; call->n_limits_charged++) {
        const struct km_rate_limit *limit = &document->rate_limits[call->n_limits_charged];
        struct km_rate rate = rate_of(limit, call);

        if (!applies_to(limit, call))
            continue;

        enum km_err err = km_rate_count(call->service->rate_counters, &rate, km_now_ms());
        if (!err)
            continue;

        km_rate_limit_refund(call);
        if (err == KM_ERR_BUSY)
            return deny(call, limit);

        return km_call_err(call, err, "counting the request");
    }

    return KM_FLOW_CONTINUE;
}

void km_rate_limit_refund(struct km_call *call)
{
    while (call->n_limits_charged > 0) {
        const struct km_rate_limit *limit = &call->document->rate_limits[--call->n_limits_charged];
        struct km_rate rate = rate_of(limit, call);

        if (applies_to(limit, call))
            km_rate_uncount(call->service->rate_counters, &rate, 1);
    }
}
