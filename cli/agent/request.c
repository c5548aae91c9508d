/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses Vault's requests. An option that is not implemented is an error, because ignoring one such
 * as `context` would give less protection than the client asked for. No state; any thread.
 */
#include "cli/agent/request.h"

#include "common/util/array.h"
#include "common/util/sanitize.h"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <stdlib.h>
#include <string.h>

#define DIGITS "0123456789"
#define BASE64_DIGITS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz" DIGITS "+/"

/* A path is `before`, the mount and `after`, followed by a name if `after` ends with a slash. */
static const struct route {
    const char *method;
    const char *before;
    const char *after;
    enum agent_operation operation;
} routes[] = {
    {"GET", "/v1/sys/mounts/", "", AGENT_MOUNT},   {"GET", "/v1/sys/mounts/", "/tune", AGENT_MOUNT},
    {"GET", "/v1/", "/config", AGENT_CONFIG},      {"GET", "/v1/", "/data/", AGENT_READ},
    {"POST", "/v1/", "/data/", AGENT_WRITE},       {"DELETE", "/v1/", "/data/", AGENT_DELETE},
    {"GET", "/v1/", "/metadata/", AGENT_METADATA}, {"LIST", "/v1/", "/metadata", AGENT_LIST},
    {"LIST", "/v1/", "/metadata/", AGENT_LIST},    {"POST", "/v1/", "/encrypt/", AGENT_ENCRYPT},
    {"POST", "/v1/", "/decrypt/", AGENT_DECRYPT},
};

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

/* Vault treats PUT as POST, and GET with list=true as LIST. */
static const char *method_of(const struct agent_input *input)
{
    if (strcmp(input->method, "PUT") == 0)
        return "POST";
    if (strcmp(input->method, "GET") == 0 && input->list && strcmp(input->list, "true") == 0)
        return "LIST";
    return input->method;
}

/* Returns the name in `path`, which may be empty, or NULL if the path is not the route's. */
static const char *match(const struct route *route, const char *path, const char *mount)
{
    const char *name = skip(skip(skip(path, route->before), mount), route->after);
    size_t len = strlen(route->after);
    bool takes_name = len > 0 && route->after[len - 1] == '/';

    if (!name || (!takes_name && name[0] != '\0'))
        return NULL;
    if (takes_name && name[0] == '\0' && route->operation != AGENT_LIST)
        return NULL;
    return name;
}

static enum km_err parse_path(const struct agent_input *input, const char *mount,
                              struct agent_request *request, struct km_error *error)
{
    bool is_known = false;

    if (!km_is_printable(input->path))
        return km_fail(error, KM_ERR_ARG, "the path contains control characters or invalid UTF-8");

    for (size_t i = 0; i < KM_COUNT(routes); i++) {
        const char *name = match(&routes[i], input->path, mount);

        is_known = is_known || name;
        if (name && strcmp(routes[i].method, method_of(input)) == 0) {
            request->operation = routes[i].operation;
            request->name = name;
            return KM_OK;
        }
    }

    if (is_known)
        return km_fail(error, KM_ERR_UNSUPPORTED, "this path does not support the method");
    return km_fail(error, KM_ERR_NOT_FOUND, "no such path; this agent serves the mount '%s'",
                   mount);
}

static enum km_err decode_base64(const char *text, struct agent_request *request,
                                 struct km_error *error)
{
    size_t len = strlen(text);
    size_t n_digits = strspn(text, BASE64_DIGITS);
    size_t n_padding = strspn(text + n_digits, "=");

    if (len % 4 != 0 || n_padding > 2 || n_digits + n_padding != len)
        return km_fail(error, KM_ERR_ARG, "invalid base64");

    request->data = OPENSSL_malloc(len / 4 * 3 + 1);
    if (!request->data)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    (void)EVP_DecodeBlock(request->data, (const uint8_t *)text, (int)len);
    request->len = len / 4 * 3 - n_padding;
    return KM_OK;
}

static enum km_err parse_write(json_t *body, struct agent_request *request, struct km_error *error)
{
    json_t *fields = NULL;
    json_t *cas = NULL;

    if (json_unpack(body, "{s:o, s?{s?o !} !}", "data", &fields, "options", "cas", &cas) != 0 ||
        json_object_size(fields) == 0)
        return km_fail(error, KM_ERR_ARG,
                       "expected `data` with at least one field, and no option but `cas`");

    json_int_t version = json_integer_value(cas);
    if (cas && (!json_is_integer(cas) || version < 0 || version > UINT32_MAX))
        return km_fail(error, KM_ERR_ARG, "`cas` is not a version number");

    request->fields = json_incref(fields);
    request->checks_version = cas != NULL;
    request->version = (uint32_t)version;
    return KM_OK;
}

static enum km_err parse_encrypt(json_t *body, struct agent_request *request,
                                 struct km_error *error)
{
    const char *text = NULL;

    if (json_unpack(body, "{s:s !}", "plaintext", &text) != 0)
        return km_fail(error, KM_ERR_ARG, "expected `plaintext` and no other parameter");

    return decode_base64(text, request, error);
}

static enum km_err parse_decrypt(json_t *body, struct agent_request *request,
                                 struct km_error *error)
{
    const char *text = NULL;

    if (json_unpack(body, "{s:s !}", "ciphertext", &text) != 0)
        return km_fail(error, KM_ERR_ARG, "expected `ciphertext` and no other parameter");

    text = skip(skip_number(skip(text, AGENT_CIPHERTEXT_PREFIX), &request->version), ":");
    if (!text || request->version == 0)
        return km_fail(error, KM_ERR_ARG, "the ciphertext does not begin with vault:vVERSION:");

    enum km_err err = decode_base64(text, request, error);
    if (!err && request->len < AGENT_VAULT_OVERHEAD)
        return km_fail(error, KM_ERR_ARG,
                       "the ciphertext is too short, or is from another version of keymoot");
    return err;
}

static enum km_err parse_body(const struct agent_input *input,
                              enum km_err (*parse)(json_t *, struct agent_request *,
                                                   struct km_error *),
                              struct agent_request *request, struct km_error *error)
{
    /* Jansson's own message would quote the body. */
    json_t *body = json_loadb(input->body, input->body_len, JSON_REJECT_DUPLICATES, NULL);
    if (!body)
        return km_fail(error, KM_ERR_ARG, "the body is not a valid JSON object");

    enum km_err err = parse(body, request, error);
    json_decref(body);
    return err;
}

enum km_err agent_request_parse(const struct agent_input *input, const char *mount,
                                struct agent_request *ret, struct km_error *error)
{
    *ret = (struct agent_request){0};

    enum km_err err = parse_path(input, mount, ret, error);
    if (err)
        return err;

    switch (ret->operation) {
    case AGENT_READ:
        if (input->version && !is_number(input->version, &ret->version))
            return km_fail(error, KM_ERR_ARG, "`version` is not a version number");
        return KM_OK;
    case AGENT_WRITE:
        return parse_body(input, parse_write, ret, error);
    case AGENT_ENCRYPT:
        return parse_body(input, parse_encrypt, ret, error);
    case AGENT_DECRYPT:
        return parse_body(input, parse_decrypt, ret, error);
    default:
        return KM_OK;
    }
}

void agent_request_fini(struct agent_request *request)
{
    json_decref(request->fields);
    OPENSSL_clear_free(request->data, request->len);
    *request = (struct agent_request){0};
}

bool agent_is_mariadb_read(const struct agent_input *input)
{
    const char *mount = skip(input->path, "/v1/");
    const char *name = mount ? skip(strstr(mount, "/data/"), "/data/") : NULL;
    uint32_t key_id = 0;

    return strcmp(input->method, "GET") == 0 && is_number(name, &key_id);
}
