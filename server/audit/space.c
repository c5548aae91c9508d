/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the audit logs within their retention, their quota and the disk, and reports how close they
 * are. As the disk's free space falls:
 *
 *   below 1.5 reserves   the oldest records are dropped, if the policy allows that
 *   below the reserve    applications are refused, and no copies are accepted
 *   below FLOOR_BYTES    only emergencies are admitted, and the file `reserve` is deleted
 *
 * The maintenance runs on one thread; the checks are lock-free.
 */
#include "common/audit/segment.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "server/audit/audit_private.h"

#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>
#include <sys/statvfs.h>
#include <unistd.h>

#define MIB (UINT64_C(1024) * 1024)
#define FLOOR_BYTES (5 * MIB) /* Raft refuses commands below KM_REPLICA_RESERVE_KIB */
#define RESERVE_FILE_BYTES (8 * MIB)
#define DISK_PER_RESERVE 20 /* the reserve is 1/20 of the disk, within these limits */
#define RESERVE_MIN (8 * MIB)
#define RESERVE_MAX (256 * MIB)
#define DISK_WARNING_MAX (2048 * MIB) /* warn when the reserve is this near, or 1/5 of the disk */
#define WARNING_PERCENT 75

#define SEGMENTS_PER_LOG 16 /* at least, so that dropping one loses little */
#define KEEP_NONE UINT64_MAX
#define COMPRESSED_BYTES_PER_ROUND (4 * KM_SEGMENT_BYTES_MAX)

#define DAMAGE_WARNING_MS (30 * KM_DAY_MS)
#define LOG_REPEAT_MS (3600 * 1000)

static double mib(uint64_t bytes)
{
    return (double)bytes / MIB;
}

/* --- the disk --- */

void km_audit_measure_disk(struct km_audit *audit)
{
    struct statvfs fs;

    if (statvfs(audit->log->dir, &fs) != 0 || fs.f_blocks == 0)
        return;

    audit->disk_bytes = (uint64_t)fs.f_blocks * fs.f_frsize;
    audit->free_bytes = (uint64_t)fs.f_bavail * fs.f_frsize;
}

/* The file holds space for emergencies, in case another program fills the disk. */
static void keep_reserve_file(struct km_audit *audit)
{
    char path[PATH_MAX];

    snprintf(path, sizeof(path), "%.*s/reserve", KM_AUDIT_DIR_LEN_MAX, audit->log->dir);
    if (audit->free_bytes < FLOOR_BYTES && unlink(path) == 0) {
        km_log(KM_LOG_ERROR, "audit: the disk is full; deleted %s to make space for administration",
               path);
        km_audit_measure_disk(audit);
    }

    if (audit->free_bytes < audit->reserve_bytes + 2 * RESERVE_FILE_BYTES)
        return;

    int fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (fd < 0)
        return;

    if (posix_fallocate(fd, 0, RESERVE_FILE_BYTES) != 0)
        km_log(KM_LOG_WARN, "audit: cannot allocate the space of %s", path);
    close(fd);
}

void km_audit_watch_disk(struct km_audit *audit, uint64_t raft_bytes)
{
    km_audit_measure_disk(audit);
    audit->reserve_bytes =
        MIN(MAX(audit->disk_bytes / DISK_PER_RESERVE, RESERVE_MIN), RESERVE_MAX) + raft_bytes;
    keep_reserve_file(audit);
}

bool km_audit_has_space(const struct km_audit *audit, enum km_audit_priority priority,
                        struct km_error *error)
{
    bool is_application = priority == KM_AUDIT_APPLICATION;
    uint64_t needed = is_application ? audit->reserve_bytes : FLOOR_BYTES;

    if (audit->free_bytes < needed) {
        km_error_set(error,
                     "this server's disk is almost full: %.1f MiB are free, and the audit log "
                     "leaves %.1f MiB to Raft" KM_REMEDY "free some space",
                     mib(audit->free_bytes), mib(needed));
        return false;
    }

    if (is_application && audit->log->bytes >= audit->stop_bytes) {
        km_error_set(error,
                     "this server's audit log has filled its %.1f MiB of the quota, and the policy "
                     "says `when_full: stop`" KM_REMEDY "raise `audit.quota`",
                     mib(audit->stop_bytes));
        return false;
    }

    return true;
}

/* --- dropping --- */

/* The limits of one log. */
struct allowance {
    uint64_t utc_ms;     /* 0: unknown */
    uint64_t expired_ms; /* earlier records are past their retention */
    uint64_t fresh_ms;   /* earlier records are older than KM_AUDIT_FRESH_MS */
    uint64_t quota_bytes;
    uint64_t disk_bytes;
    bool may_drop_early;
};

static void apply_allowance(struct km_audit_log *log, const struct allowance *allowance)
{
    uint64_t bytes = MIN(allowance->quota_bytes, allowance->disk_bytes);

    if (allowance->quota_bytes < log->share)
        log->bytes_at_reduction = log->bytes;
    if (log->bytes <= allowance->quota_bytes)
        log->bytes_at_reduction = 0;
    log->share = allowance->quota_bytes;

    log->segment_bytes =
        MIN(MAX(bytes / SEGMENTS_PER_LOG, KM_SEGMENT_BYTES_MIN), KM_SEGMENT_BYTES_MAX);
    if (allowance->may_drop_early)
        bytes = MIN(MAX(allowance->quota_bytes, log->bytes_at_reduction), allowance->disk_bytes);
    log->limit_bytes = bytes;
}

/* Returns when segment `i` was last written, or 0 if there is none. A date in the future comes from
 * a wrong clock and would hold up all later segments, so the next plausible date replaces it. */
static uint64_t written_ms(struct km_audit_log *log, size_t i, uint64_t utc_ms)
{
    struct km_segment segment;
    uint64_t time_ms = 0;

    while (km_audit_log_segment(log, i++, &segment)) {
        time_ms = segment.modified_ms;
        if (time_ms <= utc_ms || utc_ms == 0)
            break;
    }

    return time_ms;
}

/* Returns why segment `i` must go while the log has `bytes`, or NULL. After the quota was lowered,
 * fresh records only make room for new ones. A segment expires only if the next is not fresh
 * either, so that the remaining records show a verifier that the drop was due. */
static const char *cause_to_drop(struct km_audit_log *log, size_t i, uint64_t bytes,
                                 const struct allowance *allowance)
{
    uint64_t time_ms = written_ms(log, i, allowance->utc_ms);

    if (time_ms < allowance->expired_ms &&
        written_ms(log, i + 1, allowance->utc_ms) < allowance->fresh_ms)
        return "retention";
    if (!allowance->may_drop_early)
        return NULL;
    if (bytes > allowance->quota_bytes &&
        (time_ms < allowance->fresh_ms || bytes > log->bytes_at_reduction))
        return "quota";

    return bytes > allowance->disk_bytes ? "disk" : NULL;
}

/* Returns how many of the oldest segments must go for one cause. Each has a successor that begins
 * with `keep_from` at the latest; with KEEP_NONE, the last one may go too once it is compressed. */
static size_t count_excess(struct km_audit_log *log, const struct allowance *allowance,
                           uint64_t keep_from, const char **ret_cause)
{
    uint64_t bytes = log->bytes;
    struct km_segment segment;
    struct km_segment next;
    size_t n = 0;

    for (; km_audit_log_segment(log, n, &segment); n++) {
        bool has_next = km_audit_log_segment(log, n + 1, &next);
        const char *cause = cause_to_drop(log, n, bytes, allowance);
        bool may_go =
            has_next ? next.first <= keep_from : keep_from == KEEP_NONE && segment.is_compressed;

        if (!cause || !may_go || (n > 0 && cause != *ret_cause))
            break;

        *ret_cause = cause;
        bytes -= MIN(segment.bytes, bytes);
    }

    return n;
}

/* A record that frees space must be durable. Any other is an emergency and never fails. */
static enum km_err write_system_record(struct km_audit *audit, const char *operation,
                                       const struct km_audit_arg *args, size_t n_args,
                                       bool frees_space)
{
    const struct km_audit_event event = {
        .utc_ms = km_utc_ms(),
        .identity = "system",
        .operation = operation,
        .args = args,
        .n_args = n_args,
        .outcome = "answer",
        .wait = KM_AUDIT_WAIT_ALWAYS,
        .frees_space = frees_space,
        .priority = frees_space ? KM_AUDIT_ADMINISTRATION : KM_AUDIT_EMERGENCY,
    };

    return km_audit_write(audit, &event);
}

/* The record of the gap is durable before the files go. The committed record always stays, so that
 * the next start can compare the log with it. */
static void drop_own_excess(struct km_audit *audit, const struct allowance *allowance)
{
    char hash[KM_HEX_SIZE(KM_AUDIT_HASH_LEN)] = "";
    const char *cause = NULL;
    struct km_segment oldest;
    struct km_segment kept;
    struct km_audit_link link;

    size_t n = count_excess(audit->log, allowance, audit->committed, &cause);
    if (n == 0 || !km_audit_log_segment(audit->log, 0, &oldest) ||
        !km_audit_log_segment(audit->log, n, &kept))
        return;

    const struct km_audit_arg args[] = {
        {.name = "first", .number = oldest.first},
        {.name = "last", .number = kept.first - 1},
        {.name = "last_hash", .text = hash},
        {.name = "cause", .text = cause},
    };
    if (km_segment_first_link(audit->log->dir, kept.first, &link))
        km_hex_encode(link.previous.hash, KM_AUDIT_HASH_LEN, hash, sizeof(hash));
    if (write_system_record(audit, "audit.drop", args, KM_COUNT(args), true /* frees_space */) !=
        KM_OK)
        return;

    km_audit_log_drop(audit->log, n);
    audit->dropped = kept.first - 1;
    if (strcmp(cause, "retention") != 0)
        audit->early_drops += n;
}

/* Returns false if more segments wait to be compressed, so that the log's size means little. */
static bool compress(struct km_audit *audit, struct km_audit_log *log)
{
    struct km_error error = {0};
    enum km_err err = KM_OK;

    /* Wait for free space, because the compressed file exists before the plain one is removed. */
    if (!km_audit_has_space(audit, KM_AUDIT_ADMINISTRATION, NULL))
        return true;

    for (uint64_t done = 0; !err && done < COMPRESSED_BYTES_PER_ROUND; done += log->segment_bytes)
        err = km_audit_log_compress(log, &error);

    if (err && err != KM_ERR_NOT_FOUND && km_now_ms() >= audit->next_error_ms) {
        km_log(KM_LOG_ERROR, "audit: cannot compress a segment: %s", KM_ERROR_TEXT(&error));
        audit->next_error_ms = km_now_ms() + LOG_REPEAT_MS;
    }

    return err != KM_OK;
}

/* --- one round --- */

static uint64_t copy_bytes(const struct km_audit *audit, size_t *ret_n)
{
    uint64_t bytes = 0;

    *ret_n = 0;
    for (size_t i = 0; i < audit->n_copies; i++) {
        bytes += audit->copies[i].log->bytes;
        *ret_n += audit->copies[i].log->bytes > 0;
    }

    return bytes;
}

/* Returns what the disk allows logs that now have `used` bytes. It is at least a tenth of the disk,
 * so that a program that fills the disk does not erase them. */
static uint64_t disk_allowance(const struct km_audit *audit, uint64_t used)
{
    uint64_t kept_free = audit->reserve_bytes / 2 * 3;

    if (audit->disk_bytes == 0)
        return UINT64_MAX;

    uint64_t available = used + audit->free_bytes;
    return MAX(available - MIN(kept_free, available), audit->disk_bytes / 10);
}

static void note_limits(struct km_audit *audit, const struct km_audit_limits *limits)
{
    const struct km_audit_arg args[] = {
        {.name = "retention_s", .number = limits->retention_ms / 1000},
        {.name = "quota_bytes", .number = limits->quota_bytes},
        {.name = "when_full", .text = limits->stops_when_full ? "stop" : "drop-oldest"},
        {.name = "old_retention_s", .number = audit->limits.retention_ms / 1000},
        {.name = "old_quota_bytes", .number = audit->limits.quota_bytes},
        {.name = "protect_s", .number = limits->protect_ms / 1000},
    };
    bool is_changed = limits->retention_ms != audit->limits.retention_ms ||
                      limits->quota_bytes != audit->limits.quota_bytes ||
                      limits->protect_ms != audit->limits.protect_ms ||
                      limits->stops_when_full != audit->limits.stops_when_full;

    if (is_changed && audit->limits.quota_bytes != 0) {
        km_log(KM_LOG_WARN,
               "audit: the policy now has a retention of %" PRIu64
               " days, a quota of %.1f MiB and `when_full: %s`",
               limits->retention_ms / KM_DAY_MS, mib(limits->quota_bytes), args[2].text);
        if (write_system_record(audit, "audit.settings", args, KM_COUNT(args),
                                false /* frees_space */) != KM_OK)
            km_log(KM_LOG_ERROR, "audit: cannot record the change of the settings");
    }

    pthread_mutex_lock(&audit->lock);
    audit->limits = *limits;
    pthread_mutex_unlock(&audit->lock);
}

/* Describes a shortage of space that is coming. Returns false if there is none. */
static bool describe_shortage(const struct km_audit *audit, const struct km_audit_limits *limits,
                              struct km_error *ret)
{
    uint64_t bytes = audit->log->bytes;
    uint64_t limit = audit->log->limit_bytes;
    uint64_t reserve = audit->reserve_bytes;

    if (limit != UINT64_MAX && bytes >= limit / 100 * WARNING_PERCENT) {
        km_error_set(ret,
                     "the audit log uses %.1f of the %.1f MiB that the quota and the disk allow "
                     "it, and at that limit, %s" KM_REMEDY
                     "raise `audit.quota` or enlarge the disk",
                     mib(bytes), mib(limit),
                     limits->stops_when_full ? "this server stops serving keys"
                                             : "records are dropped before their retention ends");
        return true;
    }

    if (audit->free_bytes < reserve + MIN(audit->disk_bytes / 5, DISK_WARNING_MAX)) {
        km_error_set(ret,
                     "the disk of the audit log has %.1f MiB free, and below %.1f MiB, this server "
                     "stops serving keys" KM_REMEDY "free some space",
                     mib(audit->free_bytes), mib(reserve));
        return true;
    }

    return false;
}

static void log_shortage(struct km_audit *audit)
{
    struct km_error error = {0};

    if (km_now_ms() >= audit->next_share_warning_ms && km_audit_share_warn(audit, &error)) {
        audit->next_share_warning_ms = km_now_ms() + LOG_REPEAT_MS;
        km_log(KM_LOG_WARN, "audit: %s", KM_ERROR_TEXT(&error));
    }

    bool is_full = !km_audit_has_space(audit, KM_AUDIT_APPLICATION, &error);
    if (!is_full && !describe_shortage(audit, &audit->limits, &error))
        return;
    if (km_now_ms() < audit->next_warning_ms[is_full])
        return;

    audit->next_warning_ms[is_full] = km_now_ms() + LOG_REPEAT_MS;
    km_log(is_full ? KM_LOG_ERROR : KM_LOG_WARN, "audit: %s%s",
           is_full ? "refusing applications: " : "", KM_ERROR_TEXT(&error));
}

void km_audit_maintain(struct km_audit *audit, const struct km_audit_limits *limits,
                       uint64_t utc_ms)
{
    size_t n_copies;

    note_limits(audit, limits);
    km_audit_look_for_damage(audit);
    km_audit_uptime_advance(&audit->uptime, utc_ms);

    bool is_compressed = compress(audit, audit->log);

    km_audit_measure_disk(audit);
    uint64_t used = audit->log->bytes + copy_bytes(audit, &n_copies);
    uint64_t divisor = n_copies > 0 ? 2 : 1; /* the copies together get half of the space */
    struct allowance own = {
        .utc_ms = utc_ms,
        .expired_ms = km_audit_uptime_cutoff_ms(&audit->uptime, utc_ms,
                                                MAX(limits->retention_ms, KM_AUDIT_FRESH_MS)),
        .fresh_ms = km_audit_uptime_cutoff_ms(&audit->uptime, utc_ms, KM_AUDIT_FRESH_MS),
        .quota_bytes = limits->quota_bytes / divisor,
        .disk_bytes = disk_allowance(audit, used) / divisor,
        .may_drop_early = !limits->stops_when_full,
    };

    apply_allowance(audit->log, &own);
    audit->stop_bytes = limits->stops_when_full ? own.quota_bytes : UINT64_MAX;
    if (is_compressed)
        drop_own_excess(audit, &own);
    km_audit_share_measure(audit, limits->protect_ms);

    struct allowance copy = own;
    copy.quota_bytes /= MAX(n_copies, 1);
    copy.disk_bytes /= MAX(n_copies, 1);
    copy.may_drop_early = true;

    for (size_t i = 0; i < audit->n_copies; i++) {
        struct km_audit_log *log = audit->copies[i].log;
        const char *cause = NULL;

        apply_allowance(log, &copy);
        if (compress(audit, log))
            km_audit_log_drop(log, count_excess(log, &copy, KEEP_NONE, &cause));
    }

    log_shortage(audit);
}

/* --- monitoring --- */

void km_audit_status(struct km_audit *audit, struct km_audit_status *ret)
{
    size_t n_copies;
    char time[KM_UTC_TEXT_MAX];

    pthread_mutex_lock(&audit->lock);
    struct km_audit_limits limits = audit->limits;
    struct km_audit_damage damage = audit->damage;
    if (audit->reported.is_pending)
        damage = (struct km_audit_damage){.utc_ms = km_utc_ms(), .cause = audit->reported.cause};
    pthread_mutex_unlock(&audit->lock);

    *ret = (struct km_audit_status){
        .bytes = audit->log->bytes,
        .limit_bytes = audit->log->limit_bytes == UINT64_MAX ? 0 : audit->log->limit_bytes,
        .copy_bytes = copy_bytes(audit, &n_copies),
        .disk_bytes = audit->disk_bytes,
        .free_bytes = audit->disk_bytes == 0 ? 0 : audit->free_bytes,
        .reserve_bytes = audit->reserve_bytes,
        .early_drops = audit->early_drops,
        .damage_ms = damage.utc_ms,
        .damage_record = damage.sequence,
    };

    /* Once the space has run out, km_audit_admits gives the reason. */
    if (km_audit_has_space(audit, KM_AUDIT_APPLICATION, NULL))
        ret->n_warnings += describe_shortage(audit, &limits, &ret->warnings[0]);
    if (km_audit_share_warn(audit, &ret->warnings[ret->n_warnings]))
        ret->n_warnings++;
    if (damage.utc_ms != 0 && km_utc_ms() < damage.utc_ms + DAMAGE_WARNING_MS)
        km_error_set(&ret->warnings[ret->n_warnings++],
                     "the audit log was found damaged at %s: %s" KM_REMEDY
                     "run `keymoot audit verify`",
                     km_utc_format_readable(damage.utc_ms, time), KM_ERROR_TEXT(&damage.cause));
}
