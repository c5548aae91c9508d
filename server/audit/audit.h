/* SPDX-License-Identifier: Apache-2.0
 *
 * This server's append-only audit log. Records are JSON lines, each chained to the previous one
 * by a SHA-256 hash. docs/reference/audit.md describes the records, their storage and the detection
 * of damage. A record never contains a PIN, a secret or a plaintext.
 *
 * All functions may run on any thread, unless they say otherwise. km_audit_close must not run
 * concurrently with another one.
 */
#pragma once

#include "common/audit/line.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The log is out of service while a record has waited this long to become durable. */
#define KM_AUDIT_STUCK_MS 1500

/* Refusals of one kind that are logged individually each second. Further ones are only counted. */
#define KM_AUDIT_DENIALS_PER_S 10

#define KM_AUDIT_ID_LEN 16

enum km_audit_class {
    KM_AUDIT_BATCHED, /* a crash may lose the last 10 ms of records that nobody waits for */
    KM_AUDIT_EACH,    /* each record is durable before the reply is sent */
};

/* Whether km_audit_write waits until the record is on disk. */
enum km_audit_wait {
    KM_AUDIT_WAIT_BY_CLASS, /* only with KM_AUDIT_EACH */
    KM_AUDIT_WAIT_ALWAYS,   /* before a change is proposed, or a secret is sent */
    KM_AUDIT_WAIT_NEVER,    /* it joins the next batch */
};

/* What a record is about. As space runs out, the server refuses these in this order. */
enum km_audit_priority {
    KM_AUDIT_APPLICATION,    /* a request of an application */
    KM_AUDIT_ADMINISTRATION, /* any other request, or an action of the server itself */
    KM_AUDIT_EMERGENCY,      /* it stops a misuse or ends the shortage, and is never refused */
};

/* Which of an identity's budgets a record is charged to. Beyond it, events are only counted. */
enum km_audit_budget {
    KM_AUDIT_BUDGET_REFUSALS, /* if it is a refusal; otherwise none */
    KM_AUDIT_BUDGET_NONE,     /* a change or a key use, even if it failed */
    KM_AUDIT_BUDGET_READS,    /* a success that neither changes anything nor uses a key */
    KM_AUDIT_BUDGET_BARRED,   /* a refusal of a certificate that may not make any request */
};

/* An object that a request involves. */
struct km_audit_object {
    const char *role; /* "key", "other", "target", "copy" or "new" */
    uint8_t id[16];
    bool has_fingerprint;
    uint8_t fingerprint[16];         /* equal for all copies of a key */
    ProtobufCBinaryData label;       /* CKA_LABEL; empty if unknown */
    const char *class;               /* the key class of the policy, or NULL */
    const Kmw__Template *attributes; /* as requested, or NULL; secret values are never written */
    bool is_session;
    bool is_unresolved; /* `id` is only what the request says */
};

/* An argument of a request. */
struct km_audit_arg {
    const char *name;
    const char *text; /* NULL: the value is `number` */
    uint64_t number;
};

/* One audited request or action. Strings and ids are borrowed for the call, and NULL if unknown. */
struct km_audit_event {
    uint64_t utc_ms;
    const char *identity;                  /* from the certificate */
    const char *serial;                    /* of the certificate, in hex */
    const char *issuer;                    /* of a workload's JWT, as issuer/NAME */
    const char *workload;                  /* the pod or job */
    const uint8_t *address;                /* the connection's source; KM_ADDRESS_LEN bytes */
    uint64_t request_id;                   /* as claimed by the client, or 0 */
    const char *gateway;                   /* of a KMIP client, as ROLE/NAME */
    const char *program;                   /* as claimed by the client; not verified */
    uint32_t uid;                          /* as claimed by the client; not verified */
    const char *operation;                 /* such as "use.sign" */
    const char *actions;                   /* of the policy, separated by spaces */
    const uint8_t *token;                  /* 16 bytes */
    const char *token_label;               /* NULL: unresolved; trailing blanks are left out */
    const char *user;                      /* "user", "so" or NULL */
    const struct km_audit_object *objects; /* the main object first */
    size_t n_objects;
    const struct km_audit_arg *args;
    size_t n_args;
    const char *mechanism;
    uint64_t session;    /* the client session of a change, or 0 */
    uint64_t number;     /* the request's number in that session */
    const char *outcome; /* "answer", "retry_other", "undecided", "busy", "proposed", "dry_run" */
    uint64_t rv;
    const char *rule;       /* the policy rule that decided on the request */
    bool is_denied;         /* `rule` denied it */
    const char *would_deny; /* the rule by which the policy in report-only mode would deny it */
    bool has_policy_version;
    uint64_t policy_version;
    const char *reason;
    uint32_t feature_level; /* of the cluster, which decides the format of text; 0: unknown */
    enum km_audit_budget budget;
    bool may_summarize; /* it is only counted once the identity has used half of its share */
    bool frees_space;   /* files are deleted once it is durable, so it is written on a full disk */
    enum km_audit_wait wait;
    enum km_audit_priority priority;
};

struct km_audit;

/* Opens the log in the directory `dir`, creating it if necessary, verifies the newest segment and
 * starts the writer thread. An incomplete tail, as left by a power loss, is moved to FILE.torn, and
 * a record reports that. Damage is reported but is not an error. Until km_audit_compare has been
 * called, records stay in the queue unless a caller waits for one. Errors: KM_ERR_IO,
 * KM_ERR_NOMEM. */
enum km_err km_audit_open(const char *dir, uint64_t server_id, enum km_audit_class class,
                          struct km_audit **ret, struct km_error *error) KM_CHECKED;

/* Writes the queued records, stops the writer thread and frees the log. Accepts NULL. */
void km_audit_close(struct km_audit *audit);

/* True with KM_AUDIT_EACH. km_audit_write then waits for the disk by default, so it must not be
 * called on an I/O thread. */
bool km_audit_is_synchronous(const struct km_audit *audit);

/* Returns false, with the cause, if the server must refuse an action of this priority: the log has
 * not been compared with the committed head yet, has no space for it, or has been unwritable for up
 * to 2 s. `error` may be NULL. Lock-free. */
bool km_audit_admits(const struct km_audit *audit, enum km_audit_priority priority,
                     struct km_error *error);

/* True if the caller must refuse a request, because `identity` has used up its share of the log.
 * The arguments are those of the request's km_audit_event. */
bool km_audit_is_over_share(struct km_audit *audit, const char *identity, bool may_summarize);

/* Queues one record, and waits until it is durable if event->wait requires that. A refusal is an
 * event whose rv is not CKR_OK or whose outcome is not "answer". An event that has a budget is only
 * counted if it exceeds that or the log is full; see refusals.h. Errors: KM_ERR_IO (the log
 * is unwritable, or the rest of the disk is Raft's), KM_ERR_BUSY (the queue is full). An emergency
 * never fails: if its record is not durable, it is written to the server's log. */
enum km_err km_audit_write(struct km_audit *audit, const struct km_audit_event *event) KM_CHECKED;

/* Returns the sequence number and hash of the last durable record. The number is 0 while the log is
 * empty or has not been found to continue the committed head. */
void km_audit_head(struct km_audit *audit, uint64_t *ret_sequence,
                   uint8_t ret_hash[KM_AUDIT_HASH_LEN]);

/* --- maintenance; one thread only, which these functions block --- */

/* The settings of the policy. */
struct km_audit_limits {
    uint64_t retention_ms;
    uint64_t quota_bytes; /* for this server's log and its copies of others */
    bool stops_when_full; /* false: the oldest records are dropped */
    uint64_t protect_ms;  /* no identity may displace younger records; 0: no shares */
};

/* Compares the log with the head that the cluster has committed for this server (zeros: none), and
 * reports damage if the log does not continue it. Call it at the start, as soon as the store is
 * current, and then with each round of maintenance. Returns false if the log could not be read. */
bool km_audit_compare(struct km_audit *audit, const struct km_audit_chain *committed);

/* Measures the disk's free space, of which a reserve and `raft_bytes` more are kept free. */
void km_audit_watch_disk(struct km_audit *audit, uint64_t raft_bytes);

/* Does one short round of maintenance: compresses, drops what exceeds `limits`, and looks for
 * damage. `utc_ms` is the cluster's time, or 0, which expires no record. Requires a successful
 * km_audit_compare. */
void km_audit_maintain(struct km_audit *audit, const struct km_audit_limits *limits,
                       uint64_t utc_ms);

/* --- monitoring --- */

#define KM_AUDIT_WARNINGS_MAX 3

struct km_audit_status {
    uint64_t bytes;       /* of this server's own log */
    uint64_t limit_bytes; /* what the quota and the disk allow it; 0: not known yet */
    uint64_t copy_bytes;
    uint64_t disk_bytes;    /* the size of the disk; 0: not known yet */
    uint64_t free_bytes;    /* on the disk */
    uint64_t reserve_bytes; /* applications are refused below this much free space */
    uint64_t early_drops;   /* segments dropped before their retention ended, since the start */
    uint64_t damage_ms;     /* when damage was last found (UTC), or 0 */
    uint64_t damage_record; /* the newest "audit.damage" record, or 0 */
    size_t n_warnings;
    struct km_error warnings[KM_AUDIT_WARNINGS_MAX]; /* about space, shares and damage */
};

/* Reads the state of the log. Does not wait for the disk. */
void km_audit_status(struct km_audit *audit, struct km_audit_status *ret);
