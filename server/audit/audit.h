/* SPDX-License-Identifier: Apache-2.0
 *
 * This server's append-only audit log. Records are JSON lines, each chained to the previous one
 * by a SHA-256 hash. The files are in data_dir/audit and are named after the sequence number of
 * their first record; PROTOCOL.md specifies the format. A record never contains a PIN, a secret
 * or a plaintext.
 *
 * All functions may run on any thread. km_audit_close must not run concurrently with another
 * one.
 */
#ifndef KM_AUDIT_AUDIT_H
#define KM_AUDIT_AUDIT_H

#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_AUDIT_HASH_LEN 32
#define KM_AUDIT_FILE_MAX (16u * 1024 * 1024) /* bytes after which a new file is started */

/* The log is out of service while a record has waited this long to become durable. */
#define KM_AUDIT_STUCK_MS 1500

/* Refusals of one kind that are logged individually each second. Further ones are only counted. */
#define KM_AUDIT_DENIALS_PER_S 10

enum km_audit_class {
    KM_AUDIT_BATCHED, /* a power loss may lose the last 10 ms */
    KM_AUDIT_EACH,    /* each record is durable before the reply is sent */
};

/* Whether km_audit_write waits until the record is on disk. */
enum km_audit_wait {
    KM_AUDIT_WAIT_BY_CLASS, /* only with KM_AUDIT_EACH */
    KM_AUDIT_WAIT_ALWAYS,   /* before a change is proposed */
    KM_AUDIT_WAIT_NEVER,    /* a refusal on a thread that must not block */
};

/* An object that a request involves. */
struct km_audit_object {
    const char *role; /* "key", "other", "target", "copy" or "new" */
    uint8_t id[16];
    const Kmw__Template *attributes; /* as requested, or NULL; secret values are never written */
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
    const char *program;                   /* as claimed by the client; not verified */
    uint32_t uid;                          /* as claimed by the client; not verified */
    const char *operation;                 /* such as "use.sign" */
    const uint8_t *token;                  /* 16 bytes */
    const char *user;                      /* "user", "so" or NULL */
    const struct km_audit_object *objects; /* the main object first */
    size_t n_objects;
    const struct km_audit_arg *args;
    size_t n_args;
    const char *mechanism;
    uint64_t session;    /* the client session of a change, or 0 */
    uint64_t number;     /* the request's number in that session */
    const char *outcome; /* "answer", "retry_other", "undecided", "busy", "proposed" */
    uint64_t rv;
    const char *rule; /* the policy rule that denied the request */
    const char *reason;
    bool is_mandatory; /* exempt from the rate limit on refusals */
    enum km_audit_wait wait;
};

struct km_audit;

/* Opens the log in the directory `dir`, creating it if necessary, verifies the newest file and
 * starts the writer thread. An incomplete tail, as left by a power loss, is moved to FILE.torn,
 * and a record reports that. Errors: KM_ERR_IO, KM_ERR_CORRUPT, KM_ERR_NOMEM. */
enum km_err km_audit_open(const char *dir, uint64_t server_id, enum km_audit_class class,
                          struct km_audit **ret, struct km_error *error) KM_CHECKED;

/* Writes the queued records, stops the writer thread and frees the log. Accepts NULL. */
void km_audit_close(struct km_audit *audit);

/* True with KM_AUDIT_EACH. km_audit_write then waits for the disk by default, so it must not be
 * called on an I/O thread. */
bool km_audit_is_synchronous(const struct km_audit *audit);

/* Returns false within 2 s after the log became unwritable. The server must then refuse to use
 * keys. `error`, which may be NULL, gets the cause. Lock-free. */
bool km_audit_is_ok(const struct km_audit *audit, struct km_error *error);

/* Queues one record, and waits until it is durable if event->wait requires that. A refusal is an
 * event whose rv is not CKR_OK or whose outcome is not "answer". Refusals of one kind beyond
 * KM_AUDIT_DENIALS_PER_S are only counted, and the count is logged once per second. Errors:
 * KM_ERR_IO (the log is out of service), KM_ERR_BUSY (the queue is full). */
enum km_err km_audit_write(struct km_audit *audit, const struct km_audit_event *event) KM_CHECKED;

/* Returns the sequence number (0: the log is empty) and hash of the last durable record. */
void km_audit_head(struct km_audit *audit, uint64_t *ret_sequence,
                   uint8_t ret_hash[KM_AUDIT_HASH_LEN]);

/* Verifies the sequence numbers and the hash chain of all files in `dir`, and returns the number
 * and hash of the last record. Errors: KM_ERR_IO, KM_ERR_NOMEM, KM_ERR_CORRUPT (the reason names
 * the file and the record). */
enum km_err km_audit_verify(const char *dir, uint64_t *ret_sequence,
                            uint8_t ret_hash[KM_AUDIT_HASH_LEN], struct km_error *error) KM_CHECKED;

#endif
