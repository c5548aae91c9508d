/* SPDX-License-Identifier: Apache-2.0
 *
 * The state that the files of server/audit share: audit.c writes the records, damage.c looks
 * for damage, space.c applies the limits, and copy.c keeps other servers' records.
 */
#pragma once

#include "server/audit/copy.h"
#include "server/audit/log.h"
#include "server/audit/refusals.h"

#define KM_AUDIT_DIR_LEN_MAX 3800
#define KM_AUDIT_RECENT_RECORDS 1024

struct km_audit_buffer {
    uint8_t *data; /* records: 32-bit length, then the JSON */
    size_t len;
    size_t cap;
    uint64_t n;
};

/* Damage whose record has not been written yet. */
struct km_audit_report {
    bool is_pending;
    struct km_error cause;
    struct km_audit_chain last; /* the last true record; zeros: the head */
};

/* The newest "audit.damage" record. */
struct km_audit_damage {
    uint64_t sequence; /* 0: there is none */
    uint64_t utc_ms;
    struct km_error cause;
    bool is_own; /* this process wrote it; one that was found on the disk may be forged */
};

/* A verification of the whole log, in small steps. */
struct km_audit_verifier {
    struct km_audit_reader *reader; /* NULL: none is in progress */
    int64_t next_ms;                /* when the next one is due */
    uint64_t from;                  /* the damage record at which it began, or 0 */
    struct km_audit_chain chain;    /* the last record that was read */
    struct km_audit_chain target;   /* the head when it began */
    uint64_t unexplained; /* the records up to this one are absent, without an "audit.drop" yet */
};

/* The recent records, by which share.c estimates how well a new one compresses, and the last
 * identity that neared the end of its share. The buckets are in km_audit_refusals.budgets. */
struct km_audit_shares {
    uint64_t recent[KM_AUDIT_RECENT_RECORDS]; /* hashes of records */
    size_t recent_bytes;                      /* of the records since `recent` was cleared */
    char limited[KM_IDENTITY_MAX];            /* the identity that the warning names */
    int64_t limited_until_ms;
};

struct km_audit_copy {
    uint64_t server;
    struct km_audit_log *log;
    pthread_mutex_t lock; /* held while appending; protects `head` */
    struct km_audit_chain head;
};

/* How long the server has run. */
struct km_audit_uptime {
    char path[PATH_MAX];
    uint64_t *hours; /* the UTC at the end of each, in milliseconds and little endian */
    size_t n;
    int64_t next_ms; /* when the current hour ends; km_boot_ms */
};

struct km_audit {
    uint64_t server_id;
    enum km_audit_class class;
    struct km_audit_log *log;
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t has_work;
    pthread_cond_t is_durable;

    /* Protected by `lock`. */
    bool is_closing;
    struct km_audit_buffer queue; /* records not yet taken by the writer thread */
    uint64_t queued;              /* records queued since the log was opened */
    uint64_t durable;             /* how many of them are on disk */
    uint64_t awaited;             /* the newest record that a caller waits for */
    struct km_audit_refusals refusals;
    struct km_audit_shares shares;
    size_t emergency_bytes;          /* queued since the disk last had space for other records */
    struct km_audit_chain head;      /* the last durable record; only the writer changes it */
    struct km_audit_chain published; /* the last head that is known to be true */
    struct km_audit_report reported;
    struct km_audit_damage damage;
    struct km_audit_limits limits; /* zeros before the first maintenance */

    atomic_bool is_compared; /* with the committed head; set with the lock held */
    atomic_int write_errno;  /* why the last write failed, or 0 */
    atomic_llong since_ms;   /* when the oldest record that is not durable was queued, or 0 */
    atomic_ullong disk_bytes;
    atomic_ullong free_bytes;
    atomic_ullong reserve_bytes;
    atomic_ullong stop_bytes; /* the size of the log at which applications are refused */
    atomic_ullong early_drops;
    atomic_ullong unprotected_bytes; /* of the segments that are older than limits.protect_ms */

    /* Entries are added with `copies_lock` held, and never removed. */
    pthread_mutex_t copies_lock;
    struct km_audit_copy copies[KM_AUDIT_COPIES_MAX];
    atomic_size_t n_copies;

    /* Used only by the writer thread. */
    struct km_audit_buffer batch; /* the records being written */
    int64_t took_ms;              /* how long the last batch took to write and sync */
    char *lines;
    size_t lines_cap;

    /* Used only by the maintenance. */
    uint64_t committed; /* the sequence number of the committed head */
    uint64_t dropped;   /* the last record that this process has dropped */
    struct km_audit_verifier verifier;
    struct km_audit_uptime uptime;
    int64_t next_file_check_ms;
    int64_t next_warning_ms[2]; /* that space is short, and that it has run out */
    int64_t next_share_warning_ms;
    int64_t next_error_ms;
};

/* --- audit.c --- */

/* Lets km_audit_head return the head, if it is known to be true. The caller holds the lock. */
void km_audit_publish_head(struct km_audit *audit);

/* --- event.c --- */

/* Writes `event` of server `server_id` to `ret` (KM_AUDIT_BODY_MAX bytes) as JSON members,
 * without braces or a terminating NUL. A `count` other than 0 means that the record summarizes that
 * many events. Returns the length. */
size_t km_audit_event_json(uint64_t server_id, const struct km_audit_event *event, uint64_t count,
                           char *ret);

/* --- damage.c --- */

/* Finds the newest damage record in a log that has just been opened. */
void km_audit_load_damage(struct km_audit *audit);

/* Logs damage, and makes the writer record it before any other record. `last` is the last record
 * that is known to be true, or NULL for the head. The caller does not hold the lock. */
void km_audit_report_damage(struct km_audit *audit, const char *reason,
                            const struct km_audit_chain *last);

/* Writes the record of any reported damage. Returns false with errno set. Writer thread. */
bool km_audit_write_damage(struct km_audit *audit);

/* Checks the files for changes, and continues the verification of the whole log. Maintenance. */
void km_audit_look_for_damage(struct km_audit *audit);

/* --- share.c --- */

/* Returns false if the event must only be counted in a summary. The caller holds the lock. */
bool km_audit_share_allows(struct km_audit *audit, const struct km_audit_event *event,
                           bool has_budget);

/* Charges a queued record to its event's identity, if any. The caller holds the lock. */
void km_audit_share_charge(struct km_audit *audit, const struct km_audit_event *event,
                           const char *json, size_t len);

/* Updates `unprotected_bytes`. Maintenance. */
void km_audit_share_measure(struct km_audit *audit, uint64_t protect_ms);

/* Returns true, with a warning, if shares apply or soon will. Takes the lock. */
bool km_audit_share_warn(struct km_audit *audit, struct km_error *ret);

/* --- space.c --- */

/* Updates the disk's size and free space. */
void km_audit_measure_disk(struct km_audit *audit);

/* Returns false, with the cause, if the quota or the disk has no space for this priority. */
bool km_audit_has_space(const struct km_audit *audit, enum km_audit_priority priority,
                        struct km_error *error);

/* --- copy.c --- */

/* Opens the copies that exist. One that cannot be opened is logged and left out. */
void km_audit_copies_open(struct km_audit *audit);

/* Logs an error for each copy whose files another process has removed or changed. Maintenance. */
void km_audit_copies_check(struct km_audit *audit);

/* Closes all copies. */
void km_audit_copies_close(struct km_audit *audit);

/* Moves the segments of the own log, which `server` wrote, to the directory of its copy. The log
 * must be opened again afterwards. Errors: KM_ERR_IO. */
enum km_err km_audit_make_copy(struct km_audit *audit, uint64_t server,
                               struct km_error *error) KM_CHECKED;

/* --- uptime.c --- */

/* Fills the zeroed `uptime` from the file in `dir`, if it is readable. The caller frees `hours`. */
void km_audit_uptime_load(struct km_audit_uptime *uptime, const char *dir);

/* Records `utc_ms` durably if another hour has passed, unless it is 0. Logs a failure. */
void km_audit_uptime_advance(struct km_audit_uptime *uptime, uint64_t utc_ms);

/* Returns the UTC before which a record is `age_ms` old, both at `utc_ms` and by the time that the
 * server has run since. Returns 0 if no record is that old. */
uint64_t km_audit_uptime_cutoff_ms(const struct km_audit_uptime *uptime, uint64_t utc_ms,
                                   uint64_t age_ms);
