/* SPDX-License-Identifier: Apache-2.0
 *
 * One record of an audit log, as a line of JSON that can be verified by itself:
 *
 *   {"seq":N,"prev":"<hash of record N-1>","server":S,"time_ms":T,...,"hash":"<hash>"}
 *
 * The hash is the SHA-256 of the line up to, and without, `,"hash":`. No state; any thread.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_AUDIT_HASH_LEN 32
#define KM_AUDIT_REQUEST_LEN 16       /* hexadecimal digits of a request's id */
#define KM_AUDIT_NUMBER_MAX 20        /* decimal digits of a number */
#define KM_AUDIT_LINE_MAX (64 * 1024) /* bytes, including the newline */
#define KM_AUDIT_VALUE_MAX 128        /* longer attribute values are truncated */
#define KM_AUDIT_COPIES_MAX 64        /* of other servers' logs, on one server */

/* How a record holds text; docs/formats/audit.md describes both formats. */
#define KM_AUDIT_UNICODE_LEVEL 4   /* the feature level from which servers write format 2 */
#define KM_AUDIT_TEXT_MAX 1024     /* bytes of a text that format 2 keeps whole */
#define KM_AUDIT_OLD_LABEL_MAX 128 /* bytes of a label that format 1 keeps */

/* Bytes of a record without its braces, `seq`, `prev` and `hash`. */
#define KM_AUDIT_BODY_MAX (63 * 1024)

/* The last record of a hash chain. All zeros for an empty chain. */
struct km_audit_chain {
    uint64_t sequence;
    uint8_t hash[KM_AUDIT_HASH_LEN];
};

/* The fields that every record has. */
struct km_audit_link {
    uint64_t server;
    uint64_t time_ms;
    struct km_audit_chain previous; /* `seq` minus 1, and `prev` */
    struct km_audit_chain self;     /* `seq` and `hash` */
};

/* Parses the `len` bytes of `line`, which end with its newline, and verifies its own hash. The
 * other members are not checked to be JSON. Errors: KM_ERR_CORRUPT. */
enum km_err km_audit_line_parse(const char *line, size_t len, struct km_audit_link *ret,
                                struct km_error *error) KM_CHECKED;

/* As km_audit_line_parse, but also verifies that the line directly follows `chain`, and advances
 * `chain` to it. Errors: KM_ERR_CORRUPT. */
enum km_err km_audit_line_check(const char *line, size_t len, struct km_audit_chain *chain,
                                struct km_error *error) KM_CHECKED;

/* Writes `value` in decimal, without a NUL, and returns the end of its digits. printf would take
 * several times as long. */
char *km_audit_put_number(char *to, uint64_t value);

/* Writes the next record of `chain`, with the JSON members in `body`, to `line`
 * (KM_AUDIT_LINE_MAX bytes) and advances `chain`. Returns the length, including the newline. */
size_t km_audit_line_make(struct km_audit_chain *chain, const char *body, size_t body_len,
                          char *line);

/* Returns the sequence number with which a line begins, or 0. Verifies nothing else. */
uint64_t km_audit_line_sequence(const char *line, size_t len);

/* True if `line` has the form of a record, with the number after that of the line `before`, and its
 * `hash` as `prev`. Neither hash is verified. */
bool km_audit_line_follows(const char *line, size_t len, const char *before, size_t before_len);

/* Removes `prev` and `hash` from a line that km_audit_line_parse or km_audit_line_follows accepts.
 * Returns its length. */
size_t km_audit_line_shorten(char *line, size_t len);

/* If `line` is a shortened line that follows `chain`, writes its full form to `ret`
 * (KM_AUDIT_LINE_MAX bytes), advances `chain` and returns the length. Otherwise returns 0. */
size_t km_audit_line_expand(const char *line, size_t len, struct km_audit_chain *chain, char *ret);

/* Sets link->server and link->time_ms from a line that km_audit_line_expand has made. Returns false
 * if km_audit_line_parse would refuse the line. */
bool km_audit_line_read_stamp(const char *line, size_t len, struct km_audit_link *link);

/* Writes what a record has in common with its repeats to `ret` (KM_AUDIT_BODY_MAX bytes), and
 * returns the length: its members from `op` on, without `hash` and the digits of `request`. The
 * line is one that km_audit_line_parse accepts. */
size_t km_audit_line_content(const char *line, size_t len, char *ret);

/* True if the record has this `op`. */
bool km_audit_line_has_op(const char *line, size_t len, const char *op);

/* True if both have the same sequence number and hash. */
bool km_audit_chain_equal(const struct km_audit_chain *a, const struct km_audit_chain *b);
