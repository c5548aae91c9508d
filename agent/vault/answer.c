/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs a request's handler and chooses the status. A request that fails has changed nothing, unless
 * its reply says so. MariaDB never gets an error status for a key, because it aborts if that
 * happens while it writes; if the connection is closed instead, it uses the keys in its cache. Any
 * thread.
 */
#include "agent/vault/agent.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/log_limiter.h"

#include <microhttpd.h>
#include <string.h>

static unsigned status_of(enum km_err err)
{
    switch (err) {
    case KM_ERR_ARG:
    case KM_ERR_ALGORITHM:
    case KM_ERR_EXISTS:
        return MHD_HTTP_BAD_REQUEST;
    case KM_ERR_DENIED:
    case KM_ERR_IDENTITY:
    case KM_ERR_NAME_TAKEN:
    case KM_ERR_PENDING:
    case KM_ERR_PROHIBITED:
        return MHD_HTTP_FORBIDDEN;
    case KM_ERR_NOT_FOUND:
        return MHD_HTTP_NOT_FOUND;
    case KM_ERR_UNSUPPORTED:
        return MHD_HTTP_METHOD_NOT_ALLOWED;
    case KM_ERR_TOO_LARGE:
        return MHD_HTTP_CONTENT_TOO_LARGE;
    case KM_ERR_UNDECIDED:
        return MHD_HTTP_GATEWAY_TIMEOUT;
    default:
        return MHD_HTTP_SERVICE_UNAVAILABLE;
    }
}

static struct agent_response refuse(const struct agent_input *input, unsigned status,
                                    enum km_err err, const char *reason)
{
    /* Unauthenticated clients have their own limit, so that they cannot suppress other lines. */
    if (err == KM_ERR_IDENTITY)
        KM_LOG_LIMITED(KM_LOG_WARN, "refused a request: %s", reason);
    else if (status != MHD_HTTP_NOT_FOUND && err != KM_ERR_CLOSED)
        KM_LOG_LIMITED(KM_LOG_WARN, "%.16s %.256s: %s", input->method, input->path, reason);

    return (struct agent_response){status, json_pack("{s:[s]}", "errors", reason)};
}

struct agent_response agent_refuse(const struct agent_input *input, enum km_err err,
                                   const char *reason)
{
    unsigned status = agent_may_be_mariadb_read(input) ? AGENT_NO_STATUS : status_of(err);

    return refuse(input, status, err, reason);
}

enum km_err agent_check_cluster(struct agent *agent, struct km_error *error)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__Object *object = NULL;

    /* Any search will do, whatever it finds. */
    bool has_failed = login_try_find(agent->login, CKO_DATA, "1", &reply, &object, error) != KM_OK;
    bool is_unavailable = has_failed && login_is_unavailable(error);

    agent->is_cluster_unavailable = is_unavailable;
    return is_unavailable ? KM_ERR_NET : KM_OK;
}

/* Returns Vault's response envelope around `data`, or NULL if memory runs out. */
static json_t *envelope_of(const struct agent_route *route, json_t *data)
{
    json_auto_t *body = json_pack("{s:s, s:s, s:b, s:i, s:O, s:n, s:n, s:n}", "request_id", "",
                                  "lease_id", "", "renewable", false, "lease_duration", 0, "data",
                                  data, "wrap_info", "warnings", "auth");
    json_t *warnings = json_object_get(data, AGENT_WARNINGS);

    if (warnings && (json_object_set(body, "warnings", warnings) != 0 ||
                     json_object_del(data, AGENT_WARNINGS) != 0))
        return NULL;

    /* Below sys/, Vault has some members at the top, some in `data`, and some in both places. The
     * reply with a token has all of them at the top, and its null replaces `data`. */
    bool is_at_top = strncmp(route->path, "sys/", strlen("sys/")) == 0 ||
                     strcmp(route->path, "auth/token/create") == 0;
    if (is_at_top && json_object_update(body, data) != 0)
        return NULL;
    return KM_TAKE(body);
}

/* For a handler that has failed with `err` after sending a change. It may send several requests, so
 * even a definite refusal concerns only the last one. */
static enum km_err report_change(enum km_err err, struct km_error *error)
{
    if (status_of(err) != MHD_HTTP_SERVICE_UNAVAILABLE)
        return km_fail_amended(error, err, "the request has taken effect in part: %s",
                               error->cause);

    return km_fail_amended(error, KM_ERR_UNDECIDED, "the outcome is unknown: %s", error->cause);
}

struct agent_response agent_answer(struct agent_server *server, const struct agent_input *input)
{
    static const struct agent_route *const tables[] = {agent_sys_routes, agent_kv_routes,
                                                       agent_transit_routes, NULL};
    struct agent_request request;
    struct km_error error = {0};
    json_auto_t *data = NULL;
    json_t *body = NULL;

    enum km_err err = agent_request_parse(input, server->mounts, tables, &request, &error);
    if (!err)
        err = request.route->handle(request.mount->agent, &request, &data, &error);
    if (json_is_object(data))
        body = envelope_of(request.route, data);

    if (!err && !body && !json_is_null(data))
        err = km_fail(&error, KM_ERR_NOMEM, "out of memory");
    if (login_may_have_changed() && err)
        err = report_change(err, &error);

    unsigned error_status = agent_is_mariadb_read(&request) ? AGENT_NO_STATUS : status_of(err);
    agent_request_fini(&request);

    if (!err && json_is_null(data))
        return (struct agent_response){MHD_HTTP_NO_CONTENT, NULL};
    if (!err)
        return (struct agent_response){MHD_HTTP_OK, body};

    /* A failed handler may still have a body, such as the results of a batch. */
    struct agent_response response = refuse(input, error_status, err, KM_ERROR_TEXT(&error));
    if (body) {
        json_decref(response.body);
        response.body = body;
    }

    return response;
}
