/* SPDX-License-Identifier: Apache-2.0
 *
 * Audit: this server's append-only log of identity did what, each record chained to the one before
 * by a SHA-256 (design D14). JSON lines in files of data_dir/audit, named after the sequence number
 * of their first record; PROTOCOL.md gives the format. One writer thread commits groups. Never a
 * PIN, a secret or a plaintext.
 *
 * Threads: all functions on any thread; open and close on one.
 */
#ifndef KM_AUDIT_AUDIT_H
#define KM_AUDIT_AUDIT_H

#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_AUDIT_HASH_LEN 32
#define KM_AUDIT_FILE_MAX \
    (16u * 1024 * 1024) /* a file that has grown beyond this is followed by a new one */
#define KM_AUDIT_STUCK_MS \
    1500 /* a record that is not durable after this takes the log out of service */
#define KM_AUDIT_DENIALS_PER_S \
    10 /* refusals of one kind that are written out; more are counted in one record */

enum km_audit_class {
    KM_AUDIT_BATCHED, /* a power loss may take the last 10 ms */
    KM_AUDIT_EACH,    /* durable before the reply */
};

/* Whether km_audit_write waits until the record is on disk. */
enum km_audit_wait {
    KM_AUDIT_WAIT_BY_CLASS,
    KM_AUDIT_WAIT_ALWAYS, /* before a change is proposed */
    KM_AUDIT_WAIT_NEVER,  /* a refusal on a thread that must not block */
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

/* One thing that was asked. Strings and ids are borrowed for the call; NULL: not known. */
struct km_audit_event {
    uint64_t utc_ms;
    const char *identity;                  /* identity from the certificate */
    const char *program;                   /* claimed */
    uint32_t uid;                          /* claimed */
    const char *operation;                 /* "use.sign" */
    const uint8_t *token;                  /* 16 bytes */
    const char *user;                      /* "user", "so" or NULL */
    const struct km_audit_object *objects; /* the principal one first */
    size_t n_objects;
    const struct km_audit_arg *args;
    size_t n_args;
    const char *mechanism;
    uint64_t session, number; /* of the change; 0: none */
    const char *outcome;      /* "answer", "retry_other", "undecided", "busy", "proposed" */
    uint64_t rv;
    const char *rule; /* the policy rule that denied the request */
    const char *reason;
    bool is_mandatory; /* exempt from the rate limit on refusals */
    enum km_audit_wait wait;
};

struct km_audit;

/* Opens (or begins) the log in folder `dir`, which it makes if need be, and verifies its newest
 * file. A torn tail, as a power loss leaves one, is moved aside to FILE.torn and noted as a record
 * of its own. Errors: KM_ERR_IO, KM_ERR_CORRUPT, KM_ERR_NOMEM with `error`. */
enum km_err km_audit_open(const char *dir, uint64_t server_id, enum km_audit_class class,
                          struct km_audit **ret, struct km_error *error) KM_CHECKED;
/* Writes what waits, then frees. */
void km_audit_close(struct km_audit *audit);

/* True if record writing must wait for the disk (class each): not in a network callback. */
bool km_audit_is_synchronous(const struct km_audit *audit);

/* False within 2 s of the log having become unwritable; then no key may be used here. A few loads.
 */
bool km_audit_is_ok(const struct km_audit *audit);

/* Takes one record, and waits until it is durable if event->wait says so. Refusals (outcome answer
 * with an rv other than CKR_OK, or another outcome) of one kind beyond KM_AUDIT_DENIALS_PER_S are
 * only counted; the count is written as one record each second. Errors: KM_ERR_IO (the log is out
 * of service), KM_ERR_BUSY (too much waits already). */
enum km_err km_audit_write(struct km_audit *audit, const struct km_audit_event *event) KM_CHECKED;

/* The last durable record: its number (0: none) and hash. */
void km_audit_head(struct km_audit *audit, uint64_t *ret_sequence,
                   uint8_t ret_hash[KM_AUDIT_HASH_LEN]);

/* Verifies every file in folder `dir`: chain, numbers, hashes. `ret_sequence` and `ret_hash` are
 * those of the last record. Errors: KM_ERR_IO, KM_ERR_CORRUPT with `error` ("FILE: record 17:
 * ..."). */
enum km_err km_audit_verify(const char *dir, uint64_t *ret_sequence,
                            uint8_t ret_hash[KM_AUDIT_HASH_LEN], struct km_error *error) KM_CHECKED;

#endif
