/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the parser of the agent's requests. An input has four lines (method, path, and the values
 * of `version` and `list`), followed by the body.
 */
#include "config.h"

#include "tests/fuzz/fuzz.h"

#include "agent/vault/request.h"
#include "common/util/sanitize.h"

#include <stdlib.h>
#include <string.h>

/* The real tables would link the handlers. These have each type and each form of path. */
static const struct agent_parameter parameters[] = {
    {"ciphertext", AGENT_TEXT},   {"plaintext", AGENT_BYTES},  {"prehashed", AGENT_FLAG},
    {"version", AGENT_NUMBER},    {"versions", AGENT_NUMBERS}, {"data", AGENT_OBJECT},
    {"batch_input", AGENT_ARRAY}, {"options", AGENT_ANY},      {0},
};
static const struct agent_route routes[] = {
    {"GET", "sys/mounts/@/tune", NULL, NULL}, {"LIST", "@/metadata", NULL, NULL},
    {"POST", "@/keys/*/rotate", NULL, NULL},  {"GET", "@/*", NULL, parameters},
    {"POST", "@/*", NULL, parameters},        {0},
};
static const struct agent_route *const tables[] = {routes, NULL};
static const struct agent_mount mounts[] = {{.path = "db"}, {.path = "team/kv"}, {0}};

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static const char *const texts[] = {
        "GET\n/v1/sys/mounts/db/tune\n\n\n",
        "GET\n/v1/db/config\n\n\n",
        "GET\n/v1/db/data/1\n4294967295\n\n",
        "GET\n/v1/db/metadata/a/b\n\ntrue\n",
        "LIST\n/v1/db/metadata\n\n\n",
        "LIST\n/v1/team/kv/metadata\n\n\n",
        "POST\n/v1/db/keys/k/rotate\n\n\n{\"a\":\"0s\",\"b\":null,\"c\":[],\"d\":1}",
        "POST\n/v1/db/a\n\n\n{\"versions\":\"1,2\",\"prehashed\":\"true\",\"version\":true}",
        "POST\n/v1/db/a\n\n\n{\"versions\":[1,\"2\"],\"batch_input\":[{}]}",
        "DELETE\n/v1/db/data/a\n\n\n",
        "POST\n/v1/db/data/a\n\n\n{\"options\":{\"cas\":1},\"data\":{\"a\":[1,\"b\"]}}",
        "PUT\n/v1/db/encrypt/k\n\n\n{\"plaintext\":\"YQ==\"}",
        "PUT\n/v1/db/encrypt/k\n\n\n{\"plaintext\":\"\"}",
        "PUT\n/v1/db/encrypt/k\n\n\n{\"batch_input\":[{\"plaintext\":\"YQ==\"},1]}",
        "PUT\n/v1/db/verify/k\n\n\n{\"ciphertext\":\"vault:v1:a-b_cw\"}",
        "PUT\n/v1/db/decrypt/k\n\n\n{\"ciphertext\":\"vault:v2:"
        "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
        "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\"}",
    };

    for (size_t i = 0; i < ARRAY_LEN(texts); i++)
        add(texts[i], strlen(texts[i]));
}

/* Removes a line from the front of the input, and returns a copy of it. */
static char *take_line(const uint8_t **data, size_t *len)
{
    const uint8_t *end = memchr(*data, '\n', *len);
    size_t line_len = end ? (size_t)(end - *data) : *len;
    size_t taken = end ? line_len + 1 : line_len;
    char *line = strndup((const char *)*data, line_len);

    assert(line);
    *data += taken;
    *len -= taken;
    return line;
}

static void check(const struct agent_request *request, size_t body_len)
{
    const char *text = km_json_text(request->parameters, "ciphertext");
    const json_t *versions = json_object_get(request->parameters, "versions");
    uint32_t version = 0;

    assert(km_is_printable(request->name));
    assert((request->name[0] != '\0') == (strchr(request->route->path, '*') != NULL));
    assert(agent_bytes(request->parameters, "plaintext").len <= body_len);
    assert(agent_bytes(request->parameters, "ciphertext").len == strlen(text));

    for (size_t i = 0; i < json_array_size(versions); i++)
        assert(json_is_integer(json_array_get(versions, i)));

    for (int is_url = 0; is_url <= 1; is_url++) {
        json_auto_t *bytes = agent_decode_versioned(text, is_url, &version);

        assert(!bytes || (version > 0 && json_string_length(bytes) < strlen(text)));
    }

    /* The transit API converts each item of a batch like a body. */
    const json_t *batch = json_object_get(request->parameters, "batch_input");
    for (size_t i = 0; i < json_array_size(batch); i++) {
        struct km_error error = {0};

        if (agent_convert(json_array_get(batch, i), parameters, &error) != KM_OK)
            assert(error.cause[0] != '\0');
    }
}

int fuzz_input(const uint8_t *data, size_t len)
{
    struct agent_request request;
    struct km_error error = {0};
    char *lines[4];

    for (size_t i = 0; i < ARRAY_LEN(lines); i++)
        lines[i] = take_line(&data, &len);

    const struct agent_input input = {
        .method = lines[0],
        .path = lines[1],
        .version = lines[2][0] != '\0' ? lines[2] : NULL,
        .list = lines[3][0] != '\0' ? lines[3] : NULL,
        .body = (const char *)data,
        .body_len = len,
    };

    if (agent_request_parse(&input, mounts, tables, &request, &error) == KM_OK)
        check(&request, len);
    else
        assert(error.cause[0] != '\0');

    (void)agent_is_mariadb_read(&request);
    agent_request_fini(&request);
    for (size_t i = 0; i < ARRAY_LEN(lines); i++)
        free(lines[i]);
    return 0;
}
