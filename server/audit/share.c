/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps one identity from displacing the records of the protected period. Nothing is counted until
 * those records fill half of the log. That is measured on the files, so a restart does not reset
 * it. From then on, each identity has a leaky bucket that holds a sixteenth of the log and drains
 * four times in a period. One identity can therefore fill 1/2 + 1/16 + 4/16 of the log in a period.
 *
 * Any thread; audit_private.h says which functions need the lock.
 */
#include "config.h"

#include "server/audit/audit_private.h"

#include "common/util/clock.h"
#include "common/util/sha256.h"

#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define BUCKETS_PER_LOG 16
#define BUCKETS_PER_PERIOD 4

/* A bucket counts fractions of its size, because the log's limit varies with the disk's space. */
#define BUCKET_UNITS (UINT64_C(1) << 32)

/* A record that repeats one within this distance compresses by more than this factor. */
#define REPEAT_DISTANCE_BYTES (256 * 1024)
#define REPEAT_FACTOR 8

#define WARNING_MS (3600 * 1000) /* how long the warning names an identity */

static uint64_t protected_bytes(const struct km_audit *audit)
{
    uint64_t bytes = audit->log->bytes;
    uint64_t unprotected = audit->unprotected_bytes;

    return bytes - MIN(unprotected, bytes);
}

static bool is_rationed(const struct km_audit *audit)
{
    return protected_bytes(audit) > audit->log->limit_bytes / 2;
}

static struct km_rate bucket_of(const struct km_audit *audit, const char *identity)
{
    return (struct km_rate){identity, "audit bytes", BUCKET_UNITS,
                            audit->limits.protect_ms / BUCKETS_PER_PERIOD};
}

/* `when_full: stop` and `audit = each` both promise a record of each request. */
static bool allows_summaries(const struct km_audit *audit)
{
    return !audit->limits.stops_when_full && audit->class != KM_AUDIT_EACH;
}

/* Returns an upper estimate of the record's size after compression. */
static uint64_t estimate_bytes(struct km_audit *audit, const char *json, size_t len)
{
    struct km_audit_shares *shares = &audit->shares;
    uint64_t hash[KM_SHA256_LEN / sizeof(uint64_t)];

    /* The time and the request's id, which always differ, come before the identity. */
    const char *rest = memmem(json, len, "\"identity\"", strlen("\"identity\""));
    if (!rest)
        return len;

    km_sha256(rest, (size_t)(json + len - rest), (uint8_t *)hash);
    if (shares->recent_bytes >= MIN(audit->log->segment_bytes, REPEAT_DISTANCE_BYTES)) {
        memset(shares->recent, 0, sizeof(shares->recent));
        shares->recent_bytes = 0;
    }

    uint64_t *slot = &shares->recent[hash[0] % KM_AUDIT_RECENT_RECORDS];
    shares->recent_bytes += len;
    if (*slot == hash[1])
        return len / REPEAT_FACTOR;

    *slot = hash[1];
    return len;
}

bool km_audit_share_allows(struct km_audit *audit, const struct km_audit_event *event,
                           bool has_budget)
{
    if (!event->identity || audit->limits.protect_ms == 0 || !is_rationed(audit))
        return true;

    /* The second half of the bucket is kept for the records that no summary can replace. */
    struct km_rate bucket = bucket_of(audit, event->identity);
    uint64_t level = km_rate_level(audit->refusals.budgets, &bucket, km_now_ms());
    if (level < BUCKET_UNITS / 2)
        return true;

    snprintf(audit->shares.limited, sizeof(audit->shares.limited), "%s", event->identity);
    audit->shares.limited_until_ms = km_now_ms() + WARNING_MS;

    /* Refusals never fill the bucket, so that retries do not prolong them. */
    if (has_budget)
        return level < BUCKET_UNITS / 4 * 3;

    return !event->may_summarize || !allows_summaries(audit);
}

void km_audit_share_charge(struct km_audit *audit, const struct km_audit_event *event,
                           const char *json, size_t len)
{
    if (!event->identity || audit->limits.protect_ms == 0 || !is_rationed(audit))
        return;

    struct km_rate bucket = bucket_of(audit, event->identity);
    uint64_t bucket_bytes = audit->log->limit_bytes / BUCKETS_PER_LOG + 1;
    uint64_t units = estimate_bytes(audit, json, len) * BUCKET_UNITS / bucket_bytes + 1;

    km_rate_add(audit->refusals.budgets, &bucket, MIN(units, BUCKET_UNITS), km_now_ms());
}

bool km_audit_is_over_share(struct km_audit *audit, const char *identity, bool may_summarize)
{
    if (!is_rationed(audit))
        return false;

    pthread_mutex_lock(&audit->lock);
    struct km_rate bucket = bucket_of(audit, identity);
    bool is_exempt = audit->limits.protect_ms == 0 || (may_summarize && allows_summaries(audit));
    pthread_mutex_unlock(&audit->lock);

    return !is_exempt &&
           km_rate_level(audit->refusals.budgets, &bucket, km_now_ms()) >= BUCKET_UNITS;
}

void km_audit_share_measure(struct km_audit *audit, uint64_t protect_ms)
{
    uint64_t now_ms = km_utc_ms();
    uint64_t bytes = 0;
    struct km_segment segment;

    if (protect_ms == 0) {
        audit->unprotected_bytes = UINT64_MAX;
        return;
    }

    for (size_t i = 0; km_audit_log_segment(audit->log, i, &segment); i++) {
        if (segment.modified_ms + protect_ms >= now_ms)
            break;
        bytes += segment.bytes;
    }

    audit->unprotected_bytes = bytes;
}

bool km_audit_share_warn(struct km_audit *audit, struct km_error *ret)
{
    if (protected_bytes(audit) <= audit->log->limit_bytes / 8 * 3)
        return false;

    pthread_mutex_lock(&audit->lock);
    if (km_now_ms() < audit->shares.limited_until_ms)
        km_error_set(ret,
                     "%s is using up its share of the audit log, so its requests are summarized or "
                     "will be refused" KM_REMEDY "stop it, or raise `audit.quota`",
                     audit->shares.limited);
    else
        km_error_set(ret, "recent records fill over 3/8 of the audit log, and from one half on, "
                          "each identity is limited to a share" KM_REMEDY
                          "raise `audit.quota` or enlarge the disk");
    pthread_mutex_unlock(&audit->lock);
    return true;
}
