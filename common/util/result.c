/* SPDX-License-Identifier: Apache-2.0
 *
 * Collects the fields of a command's JSON result. Secrets bypass Jansson and stdio, whose buffers
 * are neither locked nor wiped, so they are the first fields of the printed object.
 */
#include "common/util/result.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static _Thread_local json_t *result; /* NULL: fields are ignored */
static _Thread_local json_t *first_error;
static _Thread_local bool needs_exit_status;
static FILE *stream;
static bool has_secrets;
static bool has_items;
static size_t precision = JSON_REAL_PRECISION(15);

static void require(bool has_succeeded)
{
    if (!has_succeeded)
        exit(KM_LOG_FAILURE(EXIT_FAILURE, "cannot write JSON: %s", strerror(errno)));
}

void km_result_open(void)
{
    result = json_object();
    stream = fdopen(fcntl(STDOUT_FILENO, F_DUPFD_CLOEXEC, 0), "w");
    require(result && stream && dup2(STDERR_FILENO, STDOUT_FILENO) >= 0);
    setvbuf(stdout, NULL, _IOLBF, 0);
}

FILE *km_result_stream(void)
{
    return stream ? stream : stdout;
}

static json_t *text_value(const char *text)
{
    if (!text || text[0] == '\0')
        return json_null();

    char *copy = strdup(text);
    require(copy != NULL);
    km_sanitize_text(copy);

    json_t *value = json_string(copy);
    free(copy);
    return value;
}

json_t *km_result_label(ProtobufCBinaryData label)
{
    if (label.len == 0)
        return json_null();

    /* Many readers of JSON refuse a zero byte, or end the string at it. */
    json_t *exact =
        memchr(label.data, '\0', label.len) ? NULL : json_stringn((char *)label.data, label.len);

    return exact ? exact : json_string(KM_LABEL_TEXT(label));
}

char *km_result_format(const json_t *value, size_t flags)
{
    char *raw = json_dumps(value, flags);
    char *text = NULL;
    size_t text_len = 0;
    FILE *out = open_memstream(&text, &text_len);

    require(raw && out);

    /* Jansson escapes only the C0 controls. The other unprintable characters are below U+10000. */
    for (const char *at = raw, *end = raw + strlen(raw); at < end;) {
        unsigned long code = 0;

        at += fwrite(at, 1, km_printable_len(at, (size_t)(end - at)), out);
        require(!ferror(out));
        if (at == end)
            break;

        at += km_utf8_decode(at, (size_t)(end - at), &code);
        if (code == '\n')
            fputc('\n', out);
        else
            fprintf(out, "\\u%04lX", code);
    }

    free(raw);
    require(fclose(out) == 0);
    return text;
}

static json_t *name_value(const char *text)
{
    return text ? km_result_label((ProtobufCBinaryData){strlen(text), (uint8_t *)text})
                : json_null();
}

/* `format` is a list such as "name=%s count=%u". %d stands for a boolean. */
static json_t *format_fields(const char *format, va_list args)
{
    json_t *fields = json_object();
    char name[32];
    char type[4];

    for (int len = 0; sscanf(format, " %31[^=]=%%%3s%n", name, type, &len) == 2; format += len) {
        json_t *value = NULL;

        if (strcmp(type, "s") == 0)
            value = name_value(va_arg(args, const char *));
        else if (strcmp(type, "d") == 0)
            value = json_boolean(va_arg(args, int));
        else if (strcmp(type, "u") == 0)
            value = json_integer(va_arg(args, unsigned));
        else if (strcmp(type, "zu") == 0)
            value = json_integer((json_int_t)va_arg(args, size_t));
        else if (strcmp(type, PRIu64) == 0)
            value = json_integer((json_int_t)va_arg(args, uint64_t));
        require(json_object_set_new(fields, name, value) == 0);
    }

    /* The fields may describe a change that then fails, which must not look like a success. */
    needs_exit_status = true;
    assert(format[0] == '\0');
    return fields;
}

void km_result_merge(json_t *fields)
{
    require(!result || json_object_update(result, fields) == 0);
    json_decref(fields);
}

void km_result_set(const char *format, ...)
{
    va_list args;

    va_start(args, format);
    km_result_merge(format_fields(format, args));
    va_end(args);
}

void km_result_append(const char *list, const char *format, ...)
{
    va_list args;

    if (!result)
        return;
    if (!json_object_get(result, list))
        km_result_merge(json_pack("{s:[]}", list));

    va_start(args, format);
    require(json_array_append_new(json_object_get(result, list), format_fields(format, args)) == 0);
    va_end(args);
}

bool km_result_write_secret(const char *name, const void *text, size_t len)
{
    if (!stream)
        return km_file_write_all(STDOUT_FILENO, text, len);

    const unsigned char *bytes = text;
    const int fd = fileno(stream);
    bool is_written = dprintf(fd, "%c\n  \"%s\": \"", has_secrets ? ',' : '{', name) > 0;

    has_secrets = true;
    for (size_t i = 0; i < len && is_written; i++) {
        if (bytes[i] < ' ' || bytes[i] == '"' || bytes[i] == '\\')
            is_written = dprintf(fd, "\\u%04x", bytes[i]) > 0;
        else
            is_written = km_file_write_all(fd, &bytes[i], 1);
    }

    return is_written && km_file_write_all(fd, "\"", 1);
}

void km_result_write_item(const char *list, const json_t *item)
{
    FILE *out = km_result_stream();
    char *text = km_result_format(item, JSON_INDENT(2));

    assert(!has_secrets);
    if (has_items)
        fputc(',', out);
    else
        fprintf(out, "{\n  \"%s\": [", list);
    has_items = true;

    for (char *rest = text; rest;)
        fprintf(out, "\n    %s", strsep(&rest, "\n"));
    free(text);
}

void km_result_set_precision(size_t flag)
{
    precision = flag;
}

static json_t *id_value(uint64_t id)
{
    return id != 0 ? json_sprintf("%016" PRIx64, id) : json_null();
}

void km_result_set_error(const char *message, const char *remedy,
                         const struct km_failed_request *request)
{
    static const struct km_failed_request none;

    if (!result || first_error)
        return;
    if (!request)
        request = &none;

    /* clang-format off */
    first_error = json_pack("{s:n, s:o, s:o, s:o, s:o, s:o}",
                            "code",
                            "message", text_value(message),
                            "remedy", text_value(remedy),
                            "rule", text_value(request->rule),
                            "approval_id", id_value(request->approval_id),
                            "request_id", id_value(request->id));
    /* clang-format on */
    require(first_error != NULL);
}

void km_result_log_error(const struct km_error *error)
{
    km_result_set_error(KM_ERROR_TEXT(error), km_error_remedy(error), &error->request);
    km_log(KM_LOG_ERROR, "%s", KM_ERROR_TEXT(error));
}

bool km_result_close(int exit_status, const char *error_code)
{
    FILE *out = km_result_stream();

    if (result && error_code) {
        km_result_set_error("" /* the command has explained itself otherwise */, NULL, NULL);
        require(json_object_set_new(first_error, "code", json_string(error_code)) == 0);
        km_result_merge(json_pack("{s:O}", "error", first_error));
    }
    if (exit_status != 0 && (needs_exit_status || has_secrets))
        km_result_set("exit_status=%u", (unsigned)exit_status);

    if (has_items)
        fputs(json_object_size(result) > 0 ? "\n  ]" : "\n  ]\n}\n", out);
    if (json_object_size(result) > 0) {
        char *text = km_result_format(result, JSON_EMBED | JSON_INDENT(2) | precision);

        fprintf(out, "%c%s}\n", has_secrets || has_items ? ',' : '{', text);
        free(text);
    }

    json_decref(first_error);
    json_decref(result);
    result = first_error = NULL;
    has_items = false;
    return fflush(out) == 0 && !ferror(out);
}
