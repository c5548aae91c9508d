/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses Vault's requests. An option that is not implemented is an error, because ignoring one such
 * as `context` would give less protection than the client asked for. No state; any thread.
 */
#include "config.h"

#include "agent/vault/request.h"

#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <ctype.h>
#include <openssl/crypto.h>
#include <sodium.h>
#include <stdlib.h>
#include <string.h>

#define DIGITS "0123456789"
#define PARAMETER_NAME_MAX 40

/* Returns what follows `prefix` in `text`, or NULL. `text` may be NULL. */
static const char *skip(const char *text, const char *prefix)
{
    size_t len = strlen(prefix);

    return text && strncmp(text, prefix, len) == 0 ? text + len : NULL;
}

/* Returns what follows a decimal number, or NULL. `text` may be NULL. */
static const char *skip_number(const char *text, uint32_t *ret)
{
    size_t len = text ? strspn(text, DIGITS) : 0;
    if (len == 0)
        return NULL;

    unsigned long long number = strtoull(text, NULL, 10);
    if (number > UINT32_MAX)
        return NULL;

    *ret = (uint32_t)number;
    return text + len;
}

static bool is_number(const char *text, uint32_t *ret)
{
    const char *rest = skip_number(text, ret);

    return rest && rest[0] == '\0';
}

/* Returns a new string of the bytes that `text` encodes, or NULL if it is malformed. */
static json_t *decode_base64(const char *text, bool is_url)
{
    int variant =
        is_url ? sodium_base64_VARIANT_URLSAFE_NO_PADDING : sodium_base64_VARIANT_ORIGINAL;
    size_t text_len = strlen(text);
    json_t *result = NULL;
    size_t len = 0;

    /* libsodium 1.0.18 takes bytes outside ASCII for digits, so refuse them here. */
    for (size_t i = 0; i < text_len; i++)
        if (!isascii(text[i]))
            return NULL;

    /* Vault skips line breaks, which base64(1) writes. */
    uint8_t *bytes = OPENSSL_malloc(text_len + 1);
    if (bytes &&
        sodium_base642bin(bytes, text_len, text, text_len, "\r\n", &len, NULL, variant) == 0)
        result = json_stringn_nocheck((const char *)bytes, len);

    OPENSSL_clear_free(bytes, text_len);
    return result;
}

json_t *agent_decode_versioned(const char *text, bool is_url, uint32_t *ret_version)
{
    text = skip(skip_number(skip(text, AGENT_CIPHERTEXT_PREFIX), ret_version), ":");
    if (!text || *ret_version == 0)
        return NULL;

    return decode_base64(text, is_url);
}

/* --- parameters ---
 *
 * Each conversion returns a new reference, or NULL if the value does not fit the type. */

/* The other scalar types are parsed from this text, so that 1, "1" and true mean the same. */
static json_t *to_text(json_t *value)
{
    if (json_is_integer(value))
        return json_sprintf("%" JSON_INTEGER_FORMAT, json_integer_value(value));
    if (json_is_boolean(value))
        return json_sprintf("%d", json_is_true(value));
    if (json_is_string(value) && strlen(json_string_value(value)) == json_string_length(value))
        return json_incref(value);
    return NULL;
}

static json_t *to_bytes(json_t *value)
{
    json_auto_t *text = to_text(value);

    return text ? decode_base64(json_string_value(text), false /* is_url */) : NULL;
}

static json_t *parse_flag(const char *text)
{
    if (strcmp(text, "1") == 0 || strcasecmp(text, "true") == 0)
        return json_true();
    if (strcmp(text, "0") == 0 || strcasecmp(text, "false") == 0 || text[0] == '\0')
        return json_false();
    return NULL;
}

static json_t *to_flag(json_t *value)
{
    json_auto_t *text = to_text(value);

    return text ? parse_flag(json_string_value(text)) : NULL;
}

static json_t *to_number(json_t *value)
{
    json_auto_t *text = to_text(value);
    uint32_t number = 0;

    if (!text || (json_string_length(text) > 0 && !is_number(json_string_value(text), &number)))
        return NULL;
    return json_integer(number);
}

static json_t *to_numbers(json_t *value)
{
    json_auto_t *numbers = json_array();
    json_auto_t *text = to_text(value);
    const char *rest = json_string_value(text);

    if (!text && !json_is_array(value))
        return NULL;

    for (size_t i = 0; i < json_array_size(value); i++)
        if (json_array_append_new(numbers, to_number(json_array_get(value, i))) != 0)
            return NULL;

    while (rest && rest[0] != '\0') {
        uint32_t number = 0;

        rest = skip_number(rest + (rest[0] == ','), &number);
        if (!rest || json_array_append_new(numbers, json_integer(number)) != 0)
            return NULL;
    }

    return json_incref(numbers);
}

static json_t *to_object(json_t *value)
{
    return json_is_object(value) ? json_incref(value) : NULL;
}

static json_t *to_array(json_t *value)
{
    return json_is_array(value) ? json_incref(value) : NULL;
}

static const struct type {
    json_t *(*convert)(json_t *value);
    const char *description;
} types[] = {
    [AGENT_TEXT] = {to_text, "a string"},
    [AGENT_BYTES] = {to_bytes, "base64"},
    [AGENT_FLAG] = {to_flag, "true or false"},
    [AGENT_NUMBER] = {to_number, "an integer from 0 to 4294967295"},
    [AGENT_NUMBERS] = {to_numbers, "a list of integers from 0 to 4294967295"},
    [AGENT_OBJECT] = {to_object, "an object"},
    [AGENT_ARRAY] = {to_array, "an array"},
    [AGENT_ANY] = {json_incref, "a value"},
};

static const struct type *type_of(const struct agent_parameter *table, const char *name)
{
    for (; table && table->name; table++)
        if (strcmp(table->name, name) == 0)
            return &types[table->type];
    return NULL;
}

/* True for a value that leaves an option off. Vault writes a duration of zero as "0s". */
static bool is_off(json_t *value)
{
    if (json_is_object(value) || json_is_array(value))
        return json_object_size(value) + json_array_size(value) == 0;
    if (json_string_length(value) == 2 && strcmp(json_string_value(value), "0s") == 0)
        return true;
    return to_flag(value) == json_false();
}

static enum km_err refuse_parameter(const char *name, struct km_error *error)
{
    size_t len = strspn(name, "abcdefghijklmnopqrstuvwxyz_");

    /* A malformed body can have a secret in place of a name, so quote only what looks like one. */
    if (name[len] != '\0' || len > PARAMETER_NAME_MAX)
        name = "...";
    return km_fail(error, KM_ERR_ARG,
                   "the agent does not implement the parameter `%s`" KM_REMEDY "omit it", name);
}

enum km_err agent_convert(json_t *object, const struct agent_parameter *table,
                          struct km_error *error)
{
    const char *name = NULL;
    json_t *value = NULL;
    void *next = NULL;

    if (!json_is_object(object))
        return km_fail(error, KM_ERR_ARG, "the parameters are not a valid JSON object");

    json_object_foreach_safe(object, next, name, value)
    {
        const struct type *type = type_of(table, name);

        if (json_is_null(value) || (!type && is_off(value)))
            (void)json_object_del(object, name);
        else if (!type)
            return refuse_parameter(name, error);
        else if (json_object_set_new(object, name, type->convert(value)) != 0)
            return km_fail(error, KM_ERR_ARG, "`%s` must be %s", name, type->description);
    }

    return KM_OK;
}

ProtobufCBinaryData agent_bytes(const json_t *object, const char *name)
{
    return km_bytes(km_json_text(object, name), json_string_length(json_object_get(object, name)));
}

bool agent_flag(const json_t *object, const char *name)
{
    return json_object_get(object, name) == json_true();
}

uint32_t agent_number(const json_t *object, const char *name)
{
    return (uint32_t)json_integer_value(json_object_get(object, name));
}

/* --- routes --- */

/* Vault treats PUT as POST, and GET with list=true as LIST. */
static const char *method_of(const struct agent_input *input)
{
    if (strcmp(input->method, "PUT") == 0)
        return "POST";
    if (strcmp(input->method, "GET") == 0 && input->list && parse_flag(input->list) == json_true())
        return "LIST";
    return input->method;
}

/* Returns the start of the name in `path`, or NULL if the path does not match `pattern`. */
static const char *match(const char *pattern, const char *path, const char *mount, size_t *ret_len)
{
    path = skip(path, "/v1/");
    for (; path && *pattern != '\0' && *pattern != '*'; pattern++) {
        const char literal[] = {*pattern, '\0'};

        path = skip(path, *pattern == '@' ? mount : literal);
    }

    if (!path)
        return NULL;

    /* Clients differ in whether they end a path with a slash. */
    *ret_len = 0;
    if (*pattern == '\0')
        return path[0] == '\0' || strcmp(path, "/") == 0 ? path : NULL;

    const char *suffix = pattern + 1;
    if (strlen(path) <= strlen(suffix))
        return NULL;

    *ret_len = strlen(path) - strlen(suffix);
    return strcmp(path + *ret_len, suffix) == 0 ? path : NULL;
}

/* As match, with the first of `mounts` that fits, which becomes request->mount. */
static const char *match_any(const char *pattern, const struct agent_mount *mounts,
                             struct agent_request *request, size_t *ret_len)
{
    for (request->mount = mounts; request->mount->path; request->mount++) {
        const char *name = match(pattern, request->input->path, request->mount->path, ret_len);
        if (name)
            return name;
    }

    return NULL;
}

static enum km_err find_route(const struct agent_route *const *tables,
                              const struct agent_mount *mounts, struct agent_request *request,
                              struct km_error *error)
{
    bool is_known = false;

    for (; *tables; tables++) {
        for (const struct agent_route *route = *tables; route->method; route++) {
            size_t len = 0;
            const char *name = match_any(route->path, mounts, request, &len);

            is_known = is_known || name;
            if (!name || strcmp(route->method, method_of(request->input)) != 0)
                continue;

            request->route = route;
            request->name = strndup(name, len);
            return request->name ? KM_OK : km_fail(error, KM_ERR_NOMEM, "out of memory");
        }
    }

    if (is_known)
        return km_fail(error, KM_ERR_UNSUPPORTED, "this path does not support the method");
    return km_fail(error, KM_ERR_NOT_FOUND,
                   "no such path or mount" KM_REMEDY
                   "see `vault secrets list` and docs/reference/vault.md");
}

/* Returns NULL if the input is malformed. Jansson's own message would quote the body. */
static json_t *parameters_of(const struct agent_input *input, const struct agent_route *route)
{
    bool takes_body = strcmp(route->method, "POST") == 0 || strcmp(route->method, "PATCH") == 0;
    size_t flags = JSON_REJECT_DUPLICATES | JSON_ALLOW_NUL | JSON_DECODE_ANY;

    if (!takes_body && input->version && type_of(route->parameters, "version"))
        return json_pack("{s:s}", "version", input->version);
    if (!takes_body || input->body_len == 0)
        return json_object();

    /* Vault's Go client sends null if there are no parameters. */
    json_t *body = json_loadb(input->body, input->body_len, flags, NULL);
    return json_is_null(body) ? json_object() : body;
}

enum km_err agent_request_parse(const struct agent_input *input, const struct agent_mount *mounts,
                                const struct agent_route *const *tables, struct agent_request *ret,
                                struct km_error *error)
{
    *ret = (struct agent_request){.input = input};

    if (!km_is_printable(input->path))
        return km_fail(error, KM_ERR_ARG, "the path contains control characters or invalid UTF-8");

    KM_TRY(find_route(tables, mounts, ret, error));

    ret->parameters = parameters_of(input, ret->route);
    return agent_convert(ret->parameters, ret->route->parameters, error);
}

void agent_request_fini(struct agent_request *request)
{
    json_decref(request->parameters);
    free(request->name);
    *request = (struct agent_request){0};
}

bool agent_is_mariadb_name(const char *name)
{
    uint32_t key_id = 0;

    return is_number(name, &key_id);
}

bool agent_may_be_mariadb_read(const struct agent_input *input)
{
    const char *mount = skip(input->path, "/v1/");
    const char *name = mount ? skip(strstr(mount, "/data/"), "/data/") : NULL;

    return strcmp(input->method, "GET") == 0 && agent_is_mariadb_name(name);
}

bool agent_is_mariadb_read(const struct agent_request *request)
{
    const struct agent_route *route = request->route;

    if (!route)
        return agent_may_be_mariadb_read(request->input);

    return strcmp(route->method, "GET") == 0 && strcmp(route->path, "@/data/*") == 0 &&
           agent_is_mariadb_name(request->name);
}
