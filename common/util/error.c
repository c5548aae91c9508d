/* SPDX-License-Identifier: Apache-2.0
 *
 * The texts of the error codes, and the functions that fill struct km_error. No state; any
 * thread.
 */
#define KM_DEFINING_ERROR
#include "common/util/error.h"

#include "common/util/array.h"

#include <errno.h>
#include <openssl/err.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>

#define REMEDY_SEPARATOR "; "

static const char *const texts[] = {[KM_OK] = "success",
#define KM_ERR_ROW(name, text) [KM_ERR_##name] = text,
                                    KM_ERRORS(KM_ERR_ROW)
#undef KM_ERR_ROW
};

/* Returns the offset of the separator in a text of the program itself, or 0 if it has none. */
static uint32_t find_separator(const char *constant)
{
    const char *separator = strstr(constant, REMEDY_SEPARATOR);

    return separator ? (uint32_t)(separator - constant) : 0;
}

/* Returns the cause_len of `reason`, which was made from `format` and `args`. It formats the text
 * again without the semicolons of the format and of the previous reason, which may be an argument.
 * The first byte that differs is then the separator, whatever the other arguments contain. */
__attribute__((format(printf, 3, 0))) static uint32_t
measure_cause(struct km_error *error, const char *reason, const char *format, va_list args)
{
    char other_format[KM_ERROR_REASON_MAX];
    char other[KM_ERROR_REASON_MAX];
    uint32_t at = find_separator(format);

    snprintf(other_format, sizeof(other_format), "%s", format);
    if (at > 0 && at < strlen(other_format))
        other_format[at] = ',';
    if (km_error_remedy(error))
        error->reason[error->cause_len] = ',';

#pragma GCC diagnostic push
#pragma GCC diagnostic ignored "-Wformat-nonliteral"
    vsnprintf(other, sizeof(other), other_format, args);
#pragma GCC diagnostic pop

    for (uint32_t i = 0; reason[i] != '\0'; i++)
        if (reason[i] != other[i])
            return i;
    return 0;
}

void km_error_vset(struct km_error *error, const char *format, va_list args)
{
    char reason[KM_ERROR_REASON_MAX];
    int saved_errno = errno;
    va_list copy;

    if (!error)
        return;

    /* The arguments may point into error->reason. */
    va_copy(copy, args);
    vsnprintf(reason, sizeof(reason), format, copy);
    va_end(copy);
    km_error_copy(error, reason, measure_cause(error, reason, format, args));
    errno = saved_errno;
}

void km_error_copy(struct km_error *error, const char *reason, uint32_t cause_len)
{
    size_t len = strnlen(reason, KM_ERROR_REASON_MAX - 1);

    if (!error)
        return;

    memmove(error->reason, reason, len);
    error->reason[len] = '\0';
    error->cause_len = cause_len;
}

void km_error_set_constant(struct km_error *error, const char *constant)
{
    km_error_copy(error, constant, find_separator(constant));
}

enum km_err km_fail_from(struct km_error *error, enum km_err err, const struct km_error *cause)
{
    km_error_copy(error, cause->reason, cause->cause_len);
    return err;
}

void km_error_set(struct km_error *error, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    km_error_vset(error, format, args);
    va_end(args);
}

enum km_err km_fail(struct km_error *error, enum km_err err, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    km_error_vset(error, format, args);
    va_end(args);
    return err;
}

unsigned long km_fail_rv(struct km_error *error, unsigned long rv, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    km_error_vset(error, format, args);
    va_end(args);

    if (error)
        error->rv = rv;
    return rv;
}

int km_error_cause_len(const struct km_error *error)
{
    return (int)(km_error_remedy(error) ? error->cause_len : strlen(error->reason));
}

const char *km_error_remedy(const struct km_error *error)
{
    uint64_t start = (uint64_t)error->cause_len + strlen(REMEDY_SEPARATOR);

    /* The reason may have been truncated or cleared, and cause_len may be from another process. */
    if (error->cause_len == 0 || start > strlen(error->reason))
        return NULL;
    return error->reason + start;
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
