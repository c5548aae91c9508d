/* SPDX-License-Identifier: Apache-2.0
 *
 * Error codes and the texts that accompany them. Each row of KM_ERRORS is a code and its text.
 * common/pkcs11/error_rv.h maps the codes to CK_RV.
 */
#pragma once

#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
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

/* In bytes, including the terminating NUL. */
#define KM_ERROR_CAUSE_MAX 1024
#define KM_ERROR_REMEDY_MAX 512
#define KM_REFERENCE_SIZE 128
#define KM_ERROR_TEXT_MAX (KM_ERROR_CAUSE_MAX + KM_ERROR_REMEDY_MAX + KM_REFERENCE_SIZE + 1)

/* In a format, ends the cause and begins the remedy:
 *
 *     km_fail(error, KM_ERR_IO, "%s is open to every user" KM_REMEDY "run chmod o= %s", ...)
 *
 * Only the functions of this file and km_log understand it. */
#define KM_REMEDY "\x1f "

/* What a client knows about a request that failed. The texts are empty, and the ids are 0, if they
 * do not apply. */
struct km_failed_request {
    uint64_t id;          /* only if a server may have executed or refused the request */
    uint64_t approval_id; /* of the approval that the request waits for */
    char rule[72];        /* that denied the request */
    char reference[KM_REFERENCE_SIZE]; /* the id and the rule, as the end of a message */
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
 * Code decides by the fields, and never by the words of a text. The texts are lines for a person,
 * and never contain a secret. */
struct km_error {
    unsigned long rv; /* the CK_RV for the application; 0 (CKR_OK) if the function chose none */
    char cause[KM_ERROR_CAUSE_MAX];   /* names the object; empty if nothing has failed */
    char remedy[KM_ERROR_REMEDY_MAX]; /* may be empty */
    bool lacks_file;                  /* a file or directory that the cause names does not exist */
    struct km_failed_request request;
    struct km_hsm_failure hsm;
};

/* The functions that write an error truncate its texts if necessary, preserve errno, and do nothing
 * if `error` is NULL. Their arguments may point into `error`. */

/* Sets the cause, and the remedy that follows KM_REMEDY in `format`, if any. */
void km_error_set(struct km_error *error, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* As km_error_set, with a va_list. */
void km_error_vset(struct km_error *error, const char *format, va_list args)
    __attribute__((format(printf, 2, 0)));

/* As km_error_set, for a format without conversions that is not a literal, such as from a table. */
void km_error_set_constant(struct km_error *error, const char *constant);

/* Rewords the cause, usually to add context to it. A remedy in `format` follows the present one. */
void km_error_amend(struct km_error *error, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Adds a remedy after the present one. */
void km_error_advise(struct km_error *error, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Sets the two texts, such as from the reply of another process. */
void km_error_assign(struct km_error *error, const char *cause, const char *remedy);

/* Sets the two texts from a message that has the whole text, as km_error_text makes it, and beside
 * it the length of the remedy at its end. */
void km_error_assign_text(struct km_error *error, const char *text, size_t remedy_len);

/* Copies the texts of `from`. */
void km_error_copy(struct km_error *error, const struct km_error *from);

/* Turns each KM_REMEDY in `text`, which was printed with `format`, into "; ". Returns the start of
 * the remedy, or NULL if there is none. An argument cannot add one: if it has brought a KM_REMEDY,
 * all of the text is the cause. */
char *km_resolve_remedy(char *text, const char *format);

/* Applies km_sanitize_text to the texts. */
void km_error_sanitize(struct km_error *error);

/* As km_error_copy, and returns `err`. */
enum km_err km_fail_from(struct km_error *error, enum km_err err, const struct km_error *from);

/* As km_error_set, and returns `err`. */
enum km_err km_fail(struct km_error *error, enum km_err err, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* As km_error_amend, and returns `err`. */
enum km_err km_fail_amended(struct km_error *error, enum km_err err, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* As km_error_set, and also stores `rv` in error->rv, and returns `rv`. */
unsigned long km_fail_rv(struct km_error *error, unsigned long rv, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Writes "CAUSE; REMEDY REFERENCE", without the parts that are empty, to `ret`, and returns that.
 */
char *km_error_text(const struct km_error *error, char ret[KM_ERROR_TEXT_MAX]);

/* The same text, valid until the end of the enclosing block. */
#define KM_ERROR_TEXT(error) km_error_text(error, (char[KM_ERROR_TEXT_MAX]){})

/* Makes the whole text the cause, and returns it, for a message with one field for both. */
char *km_error_flatten(struct km_error *error);

/* Returns the remedy (borrowed), or NULL if there is none. */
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
#define km_fail_amended(error, err, ...) (km_error_amend(error, __VA_ARGS__), (enum km_err)(err))
#define km_fail_from(error, err, from) (km_error_copy(error, from), (enum km_err)(err))
#define km_fail_rv(error, rv, ...) (km_error_set(error, __VA_ARGS__), (unsigned long)(rv))
#endif
