/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster add and replace: a server that was prepared with `cluster init --join` becomes a
 * voter, or a standby, once it has caught up. The cluster's status decides what is reported, so the
 * commands can be repeated.
 */
#include "cli/cluster.h"

#include "common/util/identity.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <limits.h>
#include <stdarg.h>
#include <string.h>
#include <time.h>

#define DEADLINE_S 60
#define CAUGHT_UP 1000 /* entries that a new server may still lack */
#define TOLD_MAX 400
#define GONE_ASKS \
    20 /* of 200 ms: by then the leader has missed a server that was stopped just before */

struct joining {
    const Kmw__Server *server;
    char *told; /* the last line about it, TOLD_MAX bytes */
};

/* How far it is, or why it is not: once, not with each question. */
__attribute__((format(printf, 2, 3))) static void tell(const struct joining *joining,
                                                       const char *format, ...)
{
    char line[TOLD_MAX];

    va_list args;
    va_start(args, format);
    vsnprintf(line, sizeof(line), format, args);
    va_end(args);
    if (strcmp(line, joining->told) == 0)
        return;

    memcpy(joining->told, line, sizeof(line));
    fprintf(stderr, "server %s (%" PRIu64 "): %s\n", joining->server->name, joining->server->id,
            line);
}

static enum cluster_standing standing(const Kmw__ClusterStatusReply *status, const void *arg)
{
    const struct joining *joining = arg;
    const Kmw__Server *wanted = joining->server;
    const Kmw__Server *s = cluster_find(status, wanted->id);

    if (!s)
        return CLUSTER_NOT_BEGUN;
    if (strcmp(s->name, wanted->name) != 0 || strcmp(s->zone, wanted->zone) != 0 ||
        strcmp(s->address, wanted->address) != 0 ||
        strcmp(s->peer_address, wanted->peer_address) != 0) {
        tell(joining, "is a member with another name, zone or address (`keymoot cluster status`): "
                      "remove it first, and "
                      "add it under a new number");
        return CLUSTER_IMPOSSIBLE;
    }

    if (strcmp(s->role, wanted->role) == 0 &&
        (strcmp(s->role, "voter") == 0 ||
         (s->is_up && s->applied + CAUGHT_UP >= status->commit_index)))
        return CLUSTER_DONE;
    if (!s->is_up)
        tell(joining, "%s, not heard of: %s", s->role,
             s->problem[0] != '\0' ? s->problem : "does it run?");
    else
        tell(joining, "%s, has %" PRIu64 " of %" PRIu64 " entries", s->role, s->applied,
             status->commit_index);
    return CLUSTER_PENDING;
}

static bool is_name(const char *name)
{
    char uri[KM_IDENTITY_MAX];
    struct km_identity id;
    return snprintf(uri, sizeof(uri), "spiffe://c/server/%s", name) < (int)sizeof(uri) &&
           km_identity_parse(uri, &id) == KM_OK;
}

static bool is_address(const char *address)
{
    const char *colon = strrchr(address, ':');
    size_t digits = colon ? strspn(colon + 1, "0123456789") : 0;

    return colon && colon > address && digits > 0 && digits <= 5 && colon[1 + digits] == '\0' &&
           !strpbrk(address, " ;/") &&
           strlen(address) < sizeof(((struct km_client_server *)0)->address);
}

static bool are_values_good(const char *name, const char *zone, const char *address,
                            const char *peer)
{
    const char *const names[] = {name, zone};
    const char *const addresses[] = {address, peer};

    for (size_t i = 0; i < 2; i++) {
        if (is_name(names[i]))
            continue;

        km_log(KM_LOG_ERROR, "'%s' cannot be a name: expected 1 to %d of a-z 0-9 . - _", names[i],
               KM_NAME_MAX);
        return false;
    }

    for (size_t i = 0; i < 2; i++) {
        if (is_address(addresses[i]))
            continue;

        km_log(KM_LOG_ERROR, "'%s' is no address: expected HOST:PORT", addresses[i]);
        return false;
    }

    return true;
}

/* Adds `server` and says how that went. */
static enum cli_exit add(struct km_client *client, const char *config, Kmw__Server *server,
                         unsigned deadline_s)
{
    Kmw__ClusterAdd add = KMW__CLUSTER_ADD__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    add.server = server;
    request.op_case = KMW__REQUEST__OP_CLUSTER_ADD;
    request.cluster_add = &add;

    char told[TOLD_MAX] = "";
    enum cli_exit code = cluster_settle(client, config, &request, deadline_s, standing,
                                        &(struct joining){server, told});
    if (code == CLI_OK)
        printf("server %s (%" PRIu64 ") is a %s\n", server->name, server->id, server->role);
    else if (code == CLI_UNREACHABLE && told[0] != '\0')
        fprintf(
            stderr,
            "mend what is said above and repeat the command; `keymoot cluster remove --id %" PRIu64
            "` takes the server out again\n",
            server->id);
    return code;
}

enum cli_exit cli_cluster_add(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    const char *name = NULL;
    const char *zone = NULL;
    const char *address = NULL;
    const char *peer = NULL;
    unsigned id = 0;
    unsigned deadline_s = DEADLINE_S;
    bool is_standby = false;
    const struct cli_option options[] = {
        {"id", CLI_NUMBER, &id, "ID", .help = "its number, never used before", .is_required = true,
         .min = 1, .max = UINT_MAX},
        {"name", CLI_TEXT, &name, "NAME", .help = "its name, as in its certificate",
         .is_required = true},
        {"zone", CLI_TEXT, &zone, "ZONE", .help = "where it stands", .is_required = true},
        {"address", CLI_TEXT, &address, "HOST:PORT", .help = "where programs reach it",
         .is_required = true},
        {"peer", CLI_TEXT, &peer, "HOST:PORT", .help = "where the other servers reach it",
         .is_required = true},
        {"standby", CLI_FLAG, &is_standby, NULL,
         .help = "it serves programs and has no vote: capacity, and a successor"},
        {"timeout", CLI_NUMBER, &deadline_s, "SECONDS",
         .help = "how long to wait until it has caught up: 60 unless told", .min = 1, .max = 86400},
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "First, on the new server's machine: `keymoot cluster init --join`, then start "
        "keymootd. It needs an operator's certificate.\n"
        "Repeating it does no harm.",
        "--id 4 --name d --zone d --address 10.0.4.1:7000 --peer 10.0.4.1:7001"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;
    if (!are_values_good(name, zone, address, peer))
        return CLI_USAGE;

    Kmw__Server server = KMW__SERVER__INIT;
    server.id = id;
    server.name = (char *)name;
    server.zone = (char *)zone;
    server.address = (char *)address;
    server.peer_address = (char *)peer;
    server.role = is_standby ? "standby" : "voter";

    struct km_client *client = NULL;
    if ((code = cluster_open(config, deadline_s < CLUSTER_STEP_S ? deadline_s : CLUSTER_STEP_S,
                             &client)) == CLI_OK)
        code = add(client, config, &server, deadline_s);
    km_client_free(client);
    return code;
}

/* The status once the server is not up any more, or at last. */
static enum cli_exit ask_until_gone(struct km_client *client, const char *config, unsigned id,
                                    Kmw__Reply **ret)
{
    const struct timespec pause = {.tv_nsec = 200 * 1000 * 1000};

    for (int asks = 1;; asks++) {
        enum cli_exit code = cluster_ask_status(client, config, ret);
        const Kmw__Server *server =
            code == CLI_OK ? cluster_find((*ret)->cluster_status, id) : NULL;
        if (!server || !server->is_up || asks == GONE_ASKS)
            return code;

        kmw__reply__free_unpacked(*ret, NULL);
        *ret = NULL;
        nanosleep(&pause, NULL);
    }
}

/* The new server takes over what is not said otherwise. A name stands for one member: where it
 * stays the same, the old one has to go first. */
static enum cli_exit replace(struct km_client *client, const char *config, const Kmw__Server *old,
                             Kmw__Server *new, unsigned deadline_s)
{
    bool is_same = strcmp(old->name, new->name) == 0;
    enum cli_exit code = is_same ? cluster_remove(client, config, old, deadline_s) : CLI_OK;

    if (code == CLI_OK)
        code = add(client, config, new, deadline_s);
    if (code == CLI_OK && !is_same)
        code = cluster_remove(client, config, old, deadline_s);
    if (code != CLI_OK)
        fprintf(stderr, "the replacement is not complete; repeat this command to continue\n");
    return code;
}

enum cli_exit cli_cluster_replace(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    const char *name = NULL;
    const char *zone = NULL;
    const char *address = NULL;
    const char *peer = NULL;
    unsigned id = 0;
    unsigned by = 0;
    unsigned deadline_s = DEADLINE_S;
    struct km_confirm_options confirm = {0};
    const struct cli_option options[] = {
        {"id", CLI_NUMBER, &id, "ID", .help = "the server that goes", .is_required = true, .min = 1,
         .max = UINT_MAX},
        {"by", CLI_NUMBER, &by, "ID", .help = "number of the new one, never used before",
         .is_required = true, .min = 1, .max = UINT_MAX},
        {"name", CLI_TEXT, &name, "NAME", .help = "its name, if it is not the old one's"},
        {"zone", CLI_TEXT, &zone, "ZONE", .help = "where it stands, likewise"},
        {"address", CLI_TEXT, &address, "HOST:PORT", .help = "where programs reach it, likewise"},
        {"peer", CLI_TEXT, &peer, "HOST:PORT",
         .help = "where the other servers reach it, likewise"},
        CLI_CONFIRM_OPTIONS(&confirm),
        {"timeout", CLI_NUMBER, &deadline_s, "SECONDS",
         .help = "how long to wait for each step: 60 unless told", .min = 1, .max = 86400},
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "For a server that is lost, or whose disk was refused. First, on the new server's "
        "machine, with the new id in\nserver.conf, a certificate with a new key and an empty data "
        "directory: `keymoot "
        "cluster init --join`, then start keymootd.",
        "--id 3 --by 4"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    if ((code = cluster_open(config, deadline_s < CLUSTER_STEP_S ? deadline_s : CLUSTER_STEP_S,
                             &client)) != CLI_OK ||
        (code = name ? cluster_ask_status(client, config, &reply)
                     : ask_until_gone(client, config, id, &reply)) != CLI_OK)
        goto out;

    const Kmw__Server *old = cluster_find_any(reply->cluster_status, id);
    code = CLI_REFUSED;
    if (!old) {
        km_log(KM_LOG_ERROR,
               "the cluster has no server %u; `keymoot cluster status` shows what it has", id);
        goto out;
    }

    /* A member with the new id and name is left from an interrupted run. */
    const Kmw__Server *taken = cluster_find_any(reply->cluster_status, by);
    if (taken &&
        (taken == old || taken->is_revoked || strcmp(taken->name, name ? name : old->name) != 0)) {
        km_log(KM_LOG_ERROR,
               "server %u is or was a member already: a new server needs a new number", by);
        goto out;
    }

    Kmw__Server new = KMW__SERVER__INIT;
    new.role = old->role;
    new.id = by;
    new.name = name ? (char *)name : old->name;
    new.zone = zone ? (char *)zone : old->zone;
    new.address = address ? (char *)address : old->address;
    new.peer_address = peer ? (char *)peer : old->peer_address;
    if (strcmp(new.role, "spare") == 0)
        new.role = "standby";
    if (!are_values_good(new.name, new.zone, new.address, new.peer_address)) {
        code = CLI_USAGE;
        goto out;
    }

    if (old->is_up && strcmp(old->name, new.name) == 0) {
        km_log(KM_LOG_ERROR,
               "server %s (%u) is up: stop it first, or give the new one another --name", old->name,
               id);
        goto out;
    }

    cluster_print_removal(client, reply->cluster_status, old);
    printf("To add: server %s (%u), %s at %s, peer address %s\n", new.name, by, new.role,
           new.address, new.peer_address);
    code = cli_confirm(&confirm, "Replace this server?");
    if (code == CLI_GO)
        code = replace(client, config, old, &new, deadline_s);

out:
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
