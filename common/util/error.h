/* SPDX-License-Identifier: Apache-2.0
 *
 * Error codes and the reasons that accompany them. Each row of KM_ERRORS is a code and its text.
 * common/pkcs11/error_rv.h maps the codes to CK_RV.
 */
#pragma once

#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>

/* Servers send each other these codes by number, so add new ones only at the end. */
#define KM_ERRORS(X)                                                                         \
    X(NOMEM, "out of memory")                                                                \
    X(ARG, "invalid argument")                                                               \
    X(CONF, "invalid configuration")                                                         \
    X(IO, "input/output error")                                                              \
    X(NET, "network error")                                                                  \
    X(TIMEOUT, "deadline passed")                                                            \
    X(PROTO, "malformed message")                                                            \
    X(VERSION, "unknown format version")                                                     \
    X(TLS, "TLS failure")                                                                    \
    X(IDENTITY, "certificate without a valid keymoot identity")                              \
    X(DENIED, "not permitted")                                                               \
    X(NOT_FOUND, "not found")                                                                \
    X(EXISTS, "exists already")                                                              \
    X(NOT_LEADER, "no leader known")                                                         \
    X(NO_LEASE, "this server may be out of date")                                            \
    X(BUSY, "over a limit, try again")                                                       \
    X(UNDECIDED, "proposed, outcome unknown")                                                \
    X(CORRUPT, "stored data is damaged")                                                     \
    X(CRYPTO, "cryptographic failure")                                                       \
    X(UNSUPPORTED, "not supported")                                                          \
    X(TOO_LARGE, "over the size limit")                                                      \
    X(FULL, "no space left")                                                                 \
    X(CLOSED, "closed")                                                                      \
    X(QUORUM, "a server that would vote does not answer")                                    \
    X(TOO_OLD, "written by a build older than 0.1.0-rc1, the first release; use that build") \
    /* Only clients have the rest; libclient/call.h explains them. */                        \
    X(USAGE, "invalid option")                                                               \
    X(REFUSED, "refused")                                                                    \
    X(PROHIBITED, "not possible for this object")                                            \
    X(NO_TOKEN, "no such token")                                                             \
    X(NAME_TAKEN, "the name is taken")                                                       \
    X(ALGORITHM, "algorithm not permitted")                                                  \
    X(NO_ACCESS, "no access to the token")                                                   \
    X(WRONG_PIN, "wrong PIN")                                                                \
    X(PENDING, "waits for approval")

enum km_err {
    KM_OK = 0,
#define KM_ERR_ROW(name, text) KM_ERR_##name,
    KM_ERRORS(KM_ERR_ROW)
#undef KM_ERR_ROW
};

#define KM_CHECKED __attribute__((warn_unused_result))

#define KM_ERROR_REASON_MAX 1024 /* bytes, including the terminating NUL */

/* What a client knows about a request that failed. The texts are empty, and the ids are 0, if they
 * do not apply. */
struct km_failed_request {
    uint64_t id;          /* only if a server may have executed or refused the request */
    uint64_t approval_id; /* of the approval that the request waits for */
    char rule[72];        /* that denied the request */
    char remedy[240];
};

/* What an HSM failed at, from which `keymoot hsm check` chooses another setting. */
struct km_hsm_failure {
    enum km_hsm_failure_kind {
        KM_HSM_OTHER,
        KM_HSM_REFUSAL, /* of a call; another template or mechanism may work */
        KM_HSM_FAULT,   /* such as a crash, a lost connection or a full token */
    } kind;
    enum km_hsm_step {
        KM_HSM_ANY_STEP,
        KM_HSM_KEY_SET,      /* generating, finding or transferring a key set */
        KM_HSM_KEY_SET_TEST, /* the first use of a new key set */
        KM_HSM_TRUST,        /* marking the transport key as trusted */
    } step;
    unsigned long mechanism; /* 0 if it is unknown */
    unsigned long attribute; /* that the HSM refuses or misses; likewise */
    bool is_missing;
};

/* The details of a failure. A function that can explain a failure takes `struct km_error *error` as
 * its last parameter and fills it when it fails. The caller provides it, initialized with {0}.
 * Code decides by the fields, and never by the words of the reason. */
struct km_error {
    unsigned long rv; /* the CK_RV for the application; 0 (CKR_OK) if the function chose none */
    char reason[KM_ERROR_REASON_MAX]; /* one line for a person; never contains a secret */
    uint32_t cause_len; /* if the reason has the form "CAUSE; REMEDY", and otherwise 0 */
    bool lacks_file;    /* a file or directory that the reason names does not exist */
    struct km_failed_request request;
    struct km_hsm_failure hsm;
};

/* Sets the reason, truncating it if necessary. Its remedy starts at the first "; " of `format`, and
 * never in an argument. The exception is error->reason itself, which may be an argument to add
 * context to it, and keeps its remedy. `error` may be NULL. Preserves errno. */
void km_error_set(struct km_error *error, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* As km_error_set, with a va_list. */
void km_error_vset(struct km_error *error, const char *format, va_list args)
    __attribute__((format(printf, 2, 0)));

/* As km_error_set, for a format without conversions that is not a literal, such as from a table. */
void km_error_set_constant(struct km_error *error, const char *constant);

/* Sets the reason to one that was composed elsewhere, with its cause_len. `error` may be NULL. */
void km_error_copy(struct km_error *error, const char *reason, uint32_t cause_len);

/* Copies the reason of `cause` with its remedy, and returns `err`. */
enum km_err km_fail_from(struct km_error *error, enum km_err err, const struct km_error *cause);

/* Sets the reason as km_error_set does, and returns `err`. */
enum km_err km_fail(struct km_error *error, enum km_err err, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Sets the reason as km_error_set does, stores `rv` in error->rv, and returns `rv`. */
unsigned long km_fail_rv(struct km_error *error, unsigned long rv, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Returns the length of the reason without its remedy, in bytes. */
int km_error_cause_len(const struct km_error *error);

/* Returns the remedy at the end of the reason (borrowed), or NULL if it has none. */
const char *km_error_remedy(const struct km_error *error);

/* Returns the text of `err`, a static string. */
const char *km_err_text(enum km_err err);

/* Clears this thread's OpenSSL error queue. It is faster than ERR_clear_error if the queue is
 * empty. */
void km_openssl_clear_errors(void);

/* The static analyzer does not follow calls into other files or into variadic functions. These
 * macros show it that a failure is not a success. */
#if defined(__clang_analyzer__) && !defined(KM_DEFINING_ERROR)
#define km_fail(error, err, ...) (km_error_set(error, __VA_ARGS__), (enum km_err)(err))
#define km_fail_from(error, err, cause) (km_fail_from(error, err, cause), (enum km_err)(err))
#define km_fail_rv(error, rv, ...) (km_error_set(error, __VA_ARGS__), (unsigned long)(rv))
#endif
