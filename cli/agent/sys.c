/* SPDX-License-Identifier: Apache-2.0
 *
 * The paths with which Vault's clients discover a server. Any thread.
 */
#include "cli/agent/agent.h"

/* MariaDB asks for this when it starts. Failing here stops it before it opens its files. */
static enum km_err describe_mount(struct agent *agent, const struct agent_request *request,
                                  json_t **ret, struct km_error *error)
{
    (void)request;

    enum km_err err = agent_check_cluster(agent, error);
    if (err)
        return err;

    *ret = json_pack("{s:s, s:{s:s}}", "type", "kv", "options", "version", "2");
    return KM_OK;
}

const struct agent_route agent_sys_routes[] = {
    {"GET", "sys/mounts/@", describe_mount, NULL},
    {"GET", "sys/mounts/@/tune", describe_mount, NULL},
    {0},
};
