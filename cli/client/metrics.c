/* SPDX-License-Identifier: Apache-2.0
 *
 * The Metrics request.
 */
#include "cli/client/metrics.h"

static const Kmw__Metrics empty_body = KMW__METRICS__INIT;

static Kmw__Request metrics_request(void)
{
    Kmw__Request request = KMW__REQUEST__INIT;

    request.op_case = KMW__REQUEST__OP_METRICS;
    request.metrics = (Kmw__Metrics *)&empty_body;
    return request;
}

/* Hands `reply` over to `*ret` if it has metrics, and frees it otherwise. */
static enum cli_exit take_reply(Kmw__Reply *reply, Kmw__Reply **ret, struct km_error *error)
{
    if (reply->result_case == KMW__REPLY__RESULT_METRICS) {
        *ret = reply;
        return CLI_OK;
    }

    kmw__reply__free_unpacked(reply, NULL);
    km_error_set(error, "the server's reply contains no metrics");
    return CLI_FAILED;
}

enum cli_exit metrics_fetch(const char *config, const Kmw__Server *server, Kmw__Reply **ret,
                            struct km_error *error)
{
    Kmw__Request request = metrics_request();
    Kmw__Reply *reply = NULL;
    enum cli_exit code = cluster_try_call_server(config, server, &request, &reply, error);

    return code == CLI_OK ? take_reply(reply, ret, error) : code;
}
