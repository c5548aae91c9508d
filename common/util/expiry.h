/* SPDX-License-Identifier: Apache-2.0
 *
 * When to warn that a certificate expires. Logs, `cluster status`, `doctor`, the console and the
 * alert rules all follow this definition. Any thread.
 */
#pragma once

#include <stdbool.h>
#include <sys/param.h>

#define KM_EXPIRY_NOTICE_MIN_S (7 * 24 * 3600)
#define KM_EXPIRY_NOTICE_MAX_S (90 * 24 * 3600)

/* A certificate's period of validity, in Unix times. */
struct km_validity {
    long long start_s;
    long long end_s;
};

/* True from the last tenth of the period on, within the limits above. The notice never exceeds a
 * quarter of the period, so that a short certificate is renewed before it causes a warning. */
static inline bool km_expiry_is_near(struct km_validity validity, long long now_s)
{
    long long lifetime_s = MAX(validity.end_s - validity.start_s, 0);
    long long notice_s = MAX(lifetime_s / 10, KM_EXPIRY_NOTICE_MIN_S);
    long long limit_s = MIN(lifetime_s / 4, KM_EXPIRY_NOTICE_MAX_S);

    return validity.end_s - now_s < MIN(notice_s, limit_s);
}
