/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the protections that a change of the policy gives up. The comparison is cautious: an entry
 * that was rewritten as several others can count as weakened. Any thread.
 */
#pragma once

#include "common/policy/policy.h"

struct km_policy_change {
    const struct km_policy *in_force;
    const struct km_policy *proposed;
    const struct km_policy *base; /* from which the author of `proposed` began, or NULL */
    uint64_t now_ms;

    /* Receives a phrase such as "removes or weakens the class cardholder". */
    void (*report)(void *arg, const char *phrase);
    void *arg;
};

/* Reports each forbid rule, approval, rate limit, alert, class and setting in force that the
 * proposed policy removes or weakens, and returns their number. With a `base`, it reports what
 * undoes the changes since then instead: the loss of a protection that `base` lacked, and the
 * return of an allow rule, a workload or a key that was taken away. */
size_t km_policy_report_weakening(const struct km_policy_change *change);
