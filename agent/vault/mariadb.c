/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads MariaDB's keys. It sends two kinds of requests, which need opposite handling in an outage.
 *
 * It asks for the current version before it writes a page, and uses its cache if there is no
 * answer. These requests must fail at once, or writes would stall.
 *
 * It asks for a specific version only if it does not have it, and marks the table as corrupted if
 * there is no answer. These requests must wait. Any thread.
 */
#include "config.h"

#include "agent/vault/kv.h"

#include "common/util/log_limiter.h"

#include <poll.h>
#include <string.h>

#define RETRY_INTERVAL_MS 1000
#define WAITING_MAX 256u /* a third of the connections */

/* MariaDB aborts if it gets anything but an AES key in hexadecimal. */
enum km_err agent_mariadb_check_key(const char *name, json_t *fields, struct km_error *error)
{
    json_t *key = json_object_get(fields, KV_PLAIN_FIELD);
    const char *text = json_is_string(key) ? json_string_value(key) : "";
    size_t len = json_string_length(key);

    if (len > 0 && text[len - 1] == '\n')
        len--;

    if ((len != 32 && len != 48 && len != 64) || strspn(text, "0123456789abcdefABCDEF") != len)
        return km_fail(
            error, KM_ERR_ARG,
            "a secret whose name is a number is a key for MariaDB, and must be 32, 48 or 64 "
            "hexadecimal digits" KM_REMEDY
            "use another name, or add a version with `keymoot secret put %s --generate hex`",
            name);

    if (json_string_setn(key, text, len) != 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return KM_OK;
}

/* During an outage only the main thread contacts the cluster, and logs the reason. */
static enum km_err read_once(struct agent *agent, const char *name, uint32_t version, json_t **ret,
                             struct km_error *error)
{
    json_auto_t *body = NULL;

    if (agent->is_cluster_unavailable)
        return km_fail(error, KM_ERR_CLOSED, "the token is unavailable");

    enum km_err err = kv_read(agent->login, name, version, &body, error);
    if (err == KM_ERR_NO_ACCESS || err == KM_ERR_REFUSED || (err && login_is_unavailable(error)))
        agent->is_cluster_unavailable = true;
    if (err)
        return err;

    KM_TRY(agent_mariadb_check_key(name, json_object_get(body, "data"), error));
    *ret = KM_TAKE(body);
    return KM_OK;
}

/* A version that is missing or malformed stays so. An outage or a refusal can end. */
static bool is_temporary(enum km_err err)
{
    return err != KM_OK && err != KM_ERR_NOT_FOUND && err != KM_ERR_ARG;
}

/* Sleeps until the next attempt. Returns false if the connection ends first. */
static bool wait_to_retry(int fd)
{
    struct pollfd connection = {.fd = fd, .events = POLLRDHUP};

    return poll(&connection, 1, RETRY_INTERVAL_MS) == 0;
}

enum km_err agent_mariadb_read(struct agent *agent, const struct agent_request *request,
                               json_t **ret, struct km_error *error)
{
    uint32_t version = agent_number(request->parameters, "version");

    enum km_err err = read_once(agent, request->name, version, ret, error);
    if (version == SECRET_CURRENT || !is_temporary(err))
        return err;

    if (++agent->server->n_waiting <= WAITING_MAX) {
        KM_LOG_LIMITED(KM_LOG_WARN, "MariaDB is waiting for version %u of key %s: %s", version,
                       request->name, KM_ERROR_TEXT(error));

        while (is_temporary(err) && wait_to_retry(request->input->fd)) {
            *error = (struct km_error){0};
            err = read_once(agent, request->name, version, ret, error);
        }
    }

    agent->server->n_waiting--;
    return err;
}
