/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot token set: changes a token's consistency mode, and how long its keys stay usable after
 * the quorum is lost. Main thread.
 */
#include "cli/cluster.h"

#include "common/util/log.h"

#include <stdlib.h>
#include <string.h>

#define GRACE_MAX_MS (24 * 3600 * 1000u)

static bool read_consistency(const char *text, bool *ret_is_strict)
{
    *ret_is_strict = strcmp(text, "strict") == 0;
    if (*ret_is_strict || strcmp(text, "lease") == 0)
        return true;

    km_log(KM_LOG_ERROR, "--consistency takes lease or strict, not '%s'", text);
    return false;
}

/* Parses "refuse" or a duration such as 90s, 10m or 2h. The default unit is minutes. */
static bool read_degraded(const char *text, uint64_t *ret_grace_ms)
{
    static const struct {
        const char *unit;
        uint64_t ms;
    } units[] = {{"s", 1000}, {"m", 60000}, {"", 60000}, {"h", 3600000}};

    size_t digits = strspn(text, "0123456789");
    *ret_grace_ms = 0;
    if (strcmp(text, "refuse") == 0)
        return true;

    for (size_t i = 0; i < sizeof(units) / sizeof(units[0]) && digits > 0 && digits < 6; i++)
        if (strcmp(text + digits, units[i].unit) == 0)
            *ret_grace_ms = strtoul(text, NULL, 10) * units[i].ms;
    if (*ret_grace_ms != 0 && *ret_grace_ms <= GRACE_MAX_MS)
        return true;

    km_log(KM_LOG_ERROR,
           "--degraded takes refuse or a duration such as 90s or 10m, at most 24h, not '%s'", text);
    return false;
}

enum cli_exit cli_token_set(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    const char *label = NULL;
    const char *consistency = NULL;
    const char *degraded = NULL;
    unsigned timeout_s = 0;
    const struct km_option options[] = {
        {"token", KM_OPT_TEXT, &label, "LABEL", .help = "token label", .is_required = true},
        {"consistency", KM_OPT_TEXT, &consistency, "MODE",
         .help = "lease: a server uses keys while its lease is valid; strict: a quorum confirms "
                 "each use"},
        {"degraded", KM_OPT_TEXT, &degraded, "refuse|TIME",
         .help = "how long keys stay usable after the quorum is lost, such as 90s or 10m"},
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&timeout_s),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Settings that are not given stay unchanged. The command requires an operator or officer "
        "certificate.\n"
        "With --degraded TIME, revoking a key of this token waits up to TIME for unreachable "
        "servers, because they may still be using it. A strict token cannot have such a period.",
        "--token web --consistency strict",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;
    Kmw__TokenSet set = KMW__TOKEN_SET__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    uint8_t id[16];
    bool is_strict;

    code = cluster_open(config, timeout_s, &client);
    if (code == CLI_OK)
        code = cluster_find_token(client, label, &reply, &token);
    if (code != CLI_OK)
        goto out;

    memcpy(id, token->id.data, sizeof(id));
    is_strict = token->is_strict;
    set.grace_ms = token->grace_ms;
    if ((consistency && !read_consistency(consistency, &is_strict)) ||
        (degraded && !read_degraded(degraded, &set.grace_ms))) {
        code = CLI_USAGE;
        goto out;
    }

    set.is_strict = is_strict;
    request.op_case = KMW__REQUEST__OP_TOKEN_SET;
    request.token_set = &set;
    request.token = (ProtobufCBinaryData){sizeof(id), id};
    kmw__reply__free_unpacked(reply, NULL);
    reply = NULL;

    code = cluster_call_once(client, &request, &reply);
    if (code == CLI_OK)
        printf("token %s was updated\n", label);

out:
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
