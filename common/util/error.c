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

static void set_reason(struct km_error *error, const char *format, va_list args)
    __attribute__((format(printf, 2, 0)));

static void set_reason(struct km_error *error, const char *format, va_list args)
{
    char reason[KM_ERROR_REASON_MAX];
    int saved_errno = errno;

    if (!error)
        return;

    /* The arguments may point into error->reason. */
    vsnprintf(reason, sizeof(reason), format, args);
    memcpy(error->reason, reason, strlen(reason) + 1);
    errno = saved_errno;
}

void km_error_set(struct km_error *error, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    set_reason(error, format, args);
    va_end(args);
}

enum km_err km_fail(struct km_error *error, enum km_err err, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    set_reason(error, format, args);
    va_end(args);
    return err;
}

unsigned long km_fail_rv(struct km_error *error, unsigned long rv, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    set_reason(error, format, args);
    va_end(args);

    if (error)
        error->rv = rv;
    return rv;
}

int km_cause_len(const char *reason)
{
    const char *separator = strstr(reason, REMEDY_SEPARATOR);

    return (int)(separator ? (size_t)(separator - reason) : strlen(reason));
}

const char *km_remedy_of(const char *reason)
{
    const char *rest = reason + km_cause_len(reason);

    return rest[0] != '\0' ? rest + strlen(REMEDY_SEPARATOR) : NULL;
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
