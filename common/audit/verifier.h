/* SPDX-License-Identifier: Apache-2.0
 *
 * Verifies a sequence of lines, in which the logs of several servers may be interleaved, against
 * anchors. The lines are not trusted, and memory use does not depend on their number. One thread at
 * a time.
 */
#pragma once

#include "common/audit/anchor.h"

/* The kinds of findings: identifier, name, and whether verification fails. */
#define KM_AUDIT_FINDINGS(X)         \
    X(INTACT, "intact", false)       \
    X(UNCOVERED, "uncovered", false) \
    X(DROPPED, "dropped", false)     \
    X(OMITTED, "omitted", false)     \
    X(RESTORED, "restored", false)   \
    X(CHANGED, "changed", true)      \
    X(MISSING, "missing", true)      \
    X(MISPLACED, "misplaced", true)  \
    X(DAMAGED, "damaged", true)

enum km_finding_kind {
#define KM_FINDING_ROW(id, name, is_failure) KM_FINDING_##id,
    KM_AUDIT_FINDINGS(KM_FINDING_ROW)
#undef KM_FINDING_ROW
};

struct km_audit_finding {
    enum km_finding_kind kind;
    uint64_t server; /* 0: unknown */
    uint64_t first;  /* the records concerned; 0: unknown */
    uint64_t last;
    const char *text; /* may contain text from a record; not sanitized */
};

/* Returns the kind's name, a static string. */
const char *km_finding_name(enum km_finding_kind kind);

/* True if the kind means that the records cannot be trusted. */
bool km_finding_is_failure(enum km_finding_kind kind);

struct km_verifier_conf {
    const struct km_audit_anchors *anchors; /* sorted; borrowed until km_verifier_finish */
    uint64_t server;                        /* the only log that is expected; 0: all with anchors */
    bool is_copy;                           /* the log may start late and end early */
    bool is_export;    /* it should have all that was stored at the time of any checkpoint */
    uint64_t since_ms; /* older records may have been left out */

    /* Receives each finding, borrowed for the call. Failures beyond 100 for a log are left out. */
    void (*report)(void *arg, const struct km_audit_finding *finding);
    void *arg;
};

struct km_verifier;

/* Returns a new verifier, or NULL if out of memory. `conf` is copied. */
struct km_verifier *km_verifier_new(const struct km_verifier_conf *conf);

/* Verifies the next line, of `len` arbitrary bytes including its newline. */
void km_verifier_add(struct km_verifier *verifier, const char *line, size_t len);

/* Reports what follows from the end of the input, and frees the verifier. */
void km_verifier_finish(struct km_verifier *verifier);
