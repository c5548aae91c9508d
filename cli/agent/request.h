/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses a request of Vault's HTTP API. docs/databases.md lists the endpoints. No state; any
 * thread.
 */
#ifndef KM_CLI_AGENT_REQUEST_H
#define KM_CLI_AGENT_REQUEST_H

#include "cli/client/wrapped_key.h"
#include "common/util/error.h"

#include <jansson.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define AGENT_TAG_LEN 16
#define AGENT_VAULT_IV_LEN 12
#define AGENT_VAULT_OVERHEAD (AGENT_VAULT_IV_LEN + AGENT_TAG_LEN) /* in a ciphertext of Vault */

#define AGENT_OVERHEAD (sizeof(struct wrapped_key) + AGENT_TAG_LEN) /* bytes, in a ciphertext */
#define AGENT_CIPHERTEXT_PREFIX "vault:v" /* then the key's version, ':' and base64 */

/* An HTTP request as it arrived, with percent-encoding removed. */
struct agent_input {
    const char *method;
    const char *path;
    const char *version; /* the query parameter, or NULL */
    const char *list;    /* likewise */
    const char *body;    /* may be NULL if `body_len` is 0 */
    size_t body_len;
};

enum agent_operation {
    AGENT_MOUNT,
    AGENT_CONFIG,
    AGENT_READ,
    AGENT_WRITE,
    AGENT_DELETE,
    AGENT_METADATA,
    AGENT_LIST,
    AGENT_ENCRYPT,
    AGENT_DECRYPT,
};

struct agent_request {
    enum agent_operation operation;
    const char *name; /* of a secret, directory or key; points into the input's path */

    /* READ: 0 for the current version. WRITE: the version to check. DECRYPT: the key's version. */
    uint32_t version;
    bool checks_version; /* WRITE */

    json_t *fields; /* WRITE: an object that is not empty */
    uint8_t *data;  /* ENCRYPT: the plaintext. DECRYPT: IV, ciphertext and tag. */
    size_t len;
};

/* Parses a request for the token with the label `mount`. Call agent_request_fini afterwards, also
 * after a failure. The reason never quotes the body. Errors: KM_ERR_NOT_FOUND (no such endpoint),
 * KM_ERR_UNSUPPORTED (not with this method), KM_ERR_ARG, KM_ERR_NOMEM. */
enum km_err agent_request_parse(const struct agent_input *input, const char *mount,
                                struct agent_request *ret, struct km_error *error) KM_CHECKED;

/* Wipes and frees the members of `request`. */
void agent_request_fini(struct agent_request *request);

/* True for a read of a secret whose name is a number, in any mount. That is all that a running
 * MariaDB sends. */
bool agent_is_mariadb_read(const struct agent_input *input);

#endif
