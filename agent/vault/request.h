/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses a request of Vault's HTTP API. docs/reference/vault.md lists the endpoints. No state; any
 * thread.
 */
#pragma once

#include "common/program/values.h"
#include "common/util/error.h"

#include <jansson.h>
#include <protobuf-c/protobuf-c.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define AGENT_CIPHERTEXT_PREFIX "vault:v" /* then the key's version, ':' and base64 */

/* An HTTP request as it arrived, with percent-encoding removed. */
struct agent_input {
    const char *method;
    const char *path;
    const char *token;   /* the bearer token that was sent, or NULL */
    const char *version; /* the query parameter, or NULL */
    const char *list;    /* likewise */
    const char *body;    /* may be NULL if `body_len` is 0 */
    size_t body_len;
    int fd; /* the connection's socket (borrowed) */
};

/* Each type accepts the spellings that Vault does, and has one form after conversion. */
enum agent_type {
    AGENT_TEXT,    /* a string without NUL */
    AGENT_BYTES,   /* base64; becomes a string of the decoded bytes */
    AGENT_FLAG,    /* a boolean; also "true" or 1 */
    AGENT_NUMBER,  /* an integer from 0 to UINT32_MAX; also "1" */
    AGENT_NUMBERS, /* an array of those; also one alone, or "1,2" */
    AGENT_OBJECT,
    AGENT_ARRAY,
    AGENT_ANY, /* not checked; for a parameter that it is safe to ignore */
};

struct agent_parameter {
    const char *name; /* NULL ends a table */
    enum agent_type type;
};

struct agent;
struct agent_request;

/* A path below /v1/ at which a token is served. */
struct agent_mount {
    char *path;          /* without a slash at either end; NULL ends a table */
    struct agent *agent; /* of the token */
};

/* A member of a handler's result that moves to the response envelope. It is an array of texts. */
#define AGENT_WARNINGS ".warnings"

/* Executes a request. `*ret` becomes the member `data` of Vault's response envelope, also after an
 * error. After success, json_null() stands for status 204, and NULL for a lack of memory. The
 * errors are those of login_try_call, from which answer.c chooses the status. */
typedef enum km_err agent_handler_fn(struct agent *agent, const struct agent_request *request,
                                     json_t **ret, struct km_error *error);

/* An endpoint. The first row that matches is used. */
struct agent_route {
    const char *method; /* NULL ends a table. POST includes PUT, and LIST includes ?list=true. */
    const char *path;   /* after /v1/; '@' is a mount, and one '*' is a name that is not empty */
    agent_handler_fn *handle;
    const struct agent_parameter *parameters; /* may be NULL */
};

struct agent_request {
    const struct agent_input *input;
    const struct agent_route *route;
    const struct agent_mount *mount; /* what '@' matched, or else the first one */
    char *name;         /* what '*' matched, or an empty string; it may contain slashes */
    json_t *parameters; /* the result of agent_convert for the body, or for a GET's query */
};

/* Finds the request's route in `tables`, which ends with NULL, and converts its parameters. Borrows
 * `input`. Call agent_request_fini afterwards, also after a failure. The reason never quotes a
 * value. Errors: KM_ERR_NOT_FOUND (no such endpoint), KM_ERR_UNSUPPORTED (not with this method),
 * KM_ERR_ARG, KM_ERR_NOMEM. */
enum km_err agent_request_parse(const struct agent_input *input, const struct agent_mount *mounts,
                                const struct agent_route *const *tables, struct agent_request *ret,
                                struct km_error *error) KM_CHECKED;

/* Frees the members of `request`. The agent makes Jansson wipe all that it frees. */
void agent_request_fini(struct agent_request *request);

/* Converts the members of `object` in place to their types in `table`, which may be NULL, and
 * removes those that are null. Other members must be false, zero or empty, as the defaults are that
 * clients send unasked. Handlers call this for nested objects. Errors: KM_ERR_ARG. */
enum km_err agent_convert(json_t *object, const struct agent_parameter *table,
                          struct km_error *error) KM_CHECKED;

/* These return a member of a converted object (borrowed). One that is absent is empty, false or 0;
 * json_object_get tells the difference. For a string, use km_json_text. */
ProtobufCBinaryData agent_bytes(const json_t *object, const char *name);
bool agent_flag(const json_t *object, const char *name);
uint32_t agent_number(const json_t *object, const char *name);

/* Decodes vault:vVERSION:BASE64, the form of ciphertexts and signatures. With `is_url`, it expects
 * unpadded base64url. Returns a new string of the bytes, or NULL if `text` has another form. */
json_t *agent_decode_versioned(const char *text, bool is_url, uint32_t *ret_version);

/* True if `name`, which may be NULL, is a number, as the names of MariaDB's keys are. */
bool agent_is_mariadb_name(const char *name);

/* True if `input` looks like a read of such a secret, which is all that a running MariaDB sends.
 * This is for a request without a route, as with a wrong token or mount. */
bool agent_may_be_mariadb_read(const struct agent_input *input);

/* The same after agent_request_parse. It is exact if that has found the route. */
bool agent_is_mariadb_read(const struct agent_request *request);
