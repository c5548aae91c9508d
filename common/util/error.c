/* SPDX-License-Identifier: Apache-2.0
 *
 * The texts of the error codes, and the functions that fill struct km_error. No state; any
 * thread.
 */
#define KM_DEFINING_ERROR
#include "common/util/error.h"

#include "common/util/array.h"
#include "common/util/sanitize.h"

#include <errno.h>
#include <openssl/err.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define SEPARATOR "; " /* before a remedy, when texts are joined for a reader */

static const char *const texts[] = {[KM_OK] = "success",
#define KM_ERR_ROW(name, text) [KM_ERR_##name] = text,
                                    KM_ERRORS(KM_ERR_ROW)
#undef KM_ERR_ROW
};

/* Writes as much of `text` as fits at offset `at` of a buffer, and returns the new length. */
static size_t put(char *buffer, size_t size, size_t at, const char *text)
{
    size_t len = MIN(strlen(text), size - 1 - at);

    memmove(buffer + at, text, len);
    buffer[at + len] = '\0';
    return at + len;
}

static void add_remedy(struct km_error *error, const char *remedy)
{
    size_t len = strlen(error->remedy);

    if (len > 0 && remedy[0] != '\0')
        len = put(error->remedy, sizeof(error->remedy), len, SEPARATOR);
    put(error->remedy, sizeof(error->remedy), len, remedy);
}

static size_t count_marks(const char *text)
{
    size_t n = 0;

    for (const char *at = text; (at = strstr(at, KM_REMEDY)); at++)
        n++;
    return n;
}

char *km_resolve_remedy(char *text, const char *format)
{
    char *first = strstr(text, KM_REMEDY);
    bool is_intended = first && count_marks(text) == count_marks(format);

    for (char *at = first; at; at = strstr(at, KM_REMEDY))
        *at = SEPARATOR[0];
    return is_intended ? first + strlen(KM_REMEDY) : NULL;
}

/* Replaces the cause, and adds the remedy. */
static void store(struct km_error *error, char *text, const char *format)
{
    char *remedy = km_resolve_remedy(text, format);

    if (remedy) {
        add_remedy(error, remedy);
        *(remedy - strlen(KM_REMEDY)) = '\0';
    }
    put(error->cause, sizeof(error->cause), 0, text);
}

enum mode { REPLACE, AMEND, ADVISE };

__attribute__((format(printf, 3, 0))) static void
write_error(struct km_error *error, enum mode mode, const char *format, va_list args)
{
    char text[4 * KM_ERROR_CAUSE_MAX]; /* so that a long cause does not displace the remedy */
    int saved_errno = errno;

    if (!error)
        return;

    vsnprintf(text, sizeof(text), format, args);
    if (mode == REPLACE)
        km_error_assign(error, "", "");
    if (mode == ADVISE) {
        km_resolve_remedy(text, format);
        add_remedy(error, text);
    } else {
        store(error, text, format);
    }
    errno = saved_errno;
}

#define WRITE_ERROR(error, mode, format)        \
    do {                                        \
        va_list args;                           \
                                                \
        va_start(args, format);                 \
        write_error(error, mode, format, args); \
        va_end(args);                           \
    } while (0)

void km_error_set(struct km_error *error, const char *format, ...)
{
    WRITE_ERROR(error, REPLACE, format);
}

void km_error_vset(struct km_error *error, const char *format, va_list args)
{
    write_error(error, REPLACE, format, args);
}

void km_error_set_constant(struct km_error *error, const char *constant)
{
    char text[KM_ERROR_TEXT_MAX];

    if (!error)
        return;

    put(text, sizeof(text), 0, constant);
    km_error_assign(error, "", "");
    store(error, text, text);
}

void km_error_amend(struct km_error *error, const char *format, ...)
{
    WRITE_ERROR(error, AMEND, format);
}

void km_error_advise(struct km_error *error, const char *format, ...)
{
    WRITE_ERROR(error, ADVISE, format);
}

void km_error_assign(struct km_error *error, const char *cause, const char *remedy)
{
    if (!error)
        return;

    put(error->cause, sizeof(error->cause), 0, cause);
    put(error->remedy, sizeof(error->remedy), 0, remedy);
    error->request.reference[0] = '\0';
}

void km_error_assign_text(struct km_error *error, const char *text, size_t remedy_len)
{
    size_t len = strlen(text);
    bool has_remedy = remedy_len > 0 && remedy_len < len && len - remedy_len > strlen(SEPARATOR);

    km_error_assign(error, text, has_remedy ? text + len - remedy_len : "");
    if (error && has_remedy && len - remedy_len - strlen(SEPARATOR) < sizeof(error->cause))
        error->cause[len - remedy_len - strlen(SEPARATOR)] = '\0';
}

void km_error_copy(struct km_error *error, const struct km_error *from)
{
    if (!error || error == from)
        return;

    km_error_assign(error, from->cause, from->remedy);
    put(error->request.reference, sizeof(error->request.reference), 0, from->request.reference);
}

void km_error_sanitize(struct km_error *error)
{
    km_sanitize_text(error->cause);
    km_sanitize_text(error->remedy);
    km_sanitize_text(error->request.reference);
}

enum km_err km_fail_from(struct km_error *error, enum km_err err, const struct km_error *from)
{
    km_error_copy(error, from);
    return err;
}

enum km_err km_fail(struct km_error *error, enum km_err err, const char *format, ...)
{
    WRITE_ERROR(error, REPLACE, format);
    return err;
}

enum km_err km_fail_amended(struct km_error *error, enum km_err err, const char *format, ...)
{
    WRITE_ERROR(error, AMEND, format);
    return err;
}

unsigned long km_fail_rv(struct km_error *error, unsigned long rv, const char *format, ...)
{
    WRITE_ERROR(error, REPLACE, format);
    if (error)
        error->rv = rv;
    return rv;
}

char *km_error_text(const struct km_error *error, char ret[KM_ERROR_TEXT_MAX])
{
    size_t len = put(ret, KM_ERROR_TEXT_MAX, 0, error->cause);

    if (km_error_remedy(error)) {
        len = put(ret, KM_ERROR_TEXT_MAX, len, SEPARATOR);
        len = put(ret, KM_ERROR_TEXT_MAX, len, error->remedy);
    }
    if (len > 0 && error->request.reference[0] != '\0') {
        len = put(ret, KM_ERROR_TEXT_MAX, len, " ");
        put(ret, KM_ERROR_TEXT_MAX, len, error->request.reference);
    }
    return ret;
}

char *km_error_flatten(struct km_error *error)
{
    km_error_assign(error, KM_ERROR_TEXT(error), "");
    return error->cause;
}

const char *km_error_remedy(const struct km_error *error)
{
    return error->cause[0] != '\0' && error->remedy[0] != '\0' ? error->remedy : NULL;
}

const char *km_err_text(enum km_err err)
{
    return (unsigned)err < KM_COUNT(texts) ? texts[err] : "unknown error";
}

void km_openssl_clear_errors(void)
{
    if (ERR_peek_error() != 0)
        ERR_clear_error();
}
