/* SPDX-License-Identifier: Apache-2.0
 *
 * Learns which audit logs exist, and where they end. It asks the servers of client.conf, and every
 * member that one of them names, so that no single server can hide another one's log.
 */
#include "cli/audit/cluster.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/audit/line.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define TIMEOUT_S 5
#define PAUSE_FACTOR 5     /* the pause after a failed call, in multiples of its duration */
#define GAPS_MAX 100       /* that are kept; all are logged */
#define COMMITTED_MAX 1024 /* as many as a server's store holds */

/* --- sources --- */

static struct audit_source *add_source(struct audit_cluster *cluster,
                                       const struct km_client_server *server)
{
    for (size_t i = 0; i < cluster->n_sources; i++)
        if (strcmp(cluster->sources[i].server.name, server->name) == 0)
            return &cluster->sources[i];

    if (cluster->n_sources == AUDIT_SOURCES_MAX || server->name[0] == '\0')
        return NULL;

    cluster->sources[cluster->n_sources].server = *server;
    return &cluster->sources[cluster->n_sources++];
}

static void add_members(struct audit_cluster *cluster, const Kmw__AuditHeadsReply *heads)
{
    for (size_t i = 0; i < heads->n_members; i++) {
        struct km_client_server server = cluster_address_of(heads->members[i]);
        struct audit_source *source = add_source(cluster, &server);

        if (!source)
            continue;

        /* Ids only grow when a name is used again. */
        source->member_id = MAX(source->member_id, heads->members[i]->id);

        if (!source->is_up && strcmp(source->server.address, server.address) != 0) {
            km_client_free(source->client);
            source->client = NULL;
            source->server = server;
            source->retry_ms = 0;
        }
    }
}

static void warn_once(struct audit_source *source)
{
    if (!source->has_warned)
        km_log(KM_LOG_WARN, "server %s: %s", source->server.name, KM_ERROR_TEXT(&source->error));
    source->has_warned = true;
}

void audit_source_fail(struct audit_source *source, const char *constant)
{
    km_error_set_constant(&source->error, constant);
    audit_source_fail_from(source, &source->error);
}

void audit_source_fail_from(struct audit_source *source, const struct km_error *cause)
{
    km_error_copy(&source->error, cause);
    source->is_up = false;
    warn_once(source);
}

/* A server that is slow to fail is asked less often, so that it does not delay the others. */
static Kmw__Reply *call(struct audit_source *source, Kmw__Request *request)
{
    int64_t start_ms = km_now_ms();
    Kmw__Reply *reply = NULL;

    request->timeout_ms = 1000 * (cli_options.timeout_s ? cli_options.timeout_s : TIMEOUT_S);
    if (!source->client)
        source->client = cluster_open_server(cli_options.config, &source->server,
                                             request->timeout_ms, true /* is_pinned */);

    source->code = CLI_CONF;
    source->error.rv = 0;
    if (source->client)
        source->code =
            cli_status_of(cluster_try_call(source->client, request, &reply, &source->error));
    if (source->error.rv != 0 && !cli_is_refusal(source->code))
        source->code = CLI_REFUSED;
    else if (source->code == CLI_UNREACHABLE)
        km_error_set(&source->error,
                     "it is down or has no lease" KM_REMEDY "see `keymoot cluster status`");
    if (!reply)
        source->retry_ms = km_now_ms() + PAUSE_FACTOR * (km_now_ms() - start_ms);

    return reply;
}

Kmw__Reply *audit_source_call(struct audit_source *source, Kmw__Request *request)
{
    Kmw__Reply *reply = call(source, request);

    if (!reply)
        audit_source_fail_from(source, &source->error);
    return reply;
}

static bool are_valid(Kmw__AuditPosition *const *positions, size_t n, size_t n_max)
{
    for (size_t i = 0; i < n; i++)
        if (!positions[i] || positions[i]->server == 0 || positions[i]->server > INT64_MAX ||
            positions[i]->sequence > INT64_MAX || positions[i]->hash.len != KM_AUDIT_HASH_LEN)
            return false;
    return n <= n_max;
}

static bool has_valid_heads(const Kmw__Reply *reply)
{
    const Kmw__AuditHeadsReply *heads = reply->audit_heads;

    return reply->result_case == KMW__REPLY__RESULT_AUDIT_HEADS && are_valid(&heads->own, 1, 1) &&
           are_valid(heads->copies, heads->n_copies, KM_AUDIT_COPIES_MAX) &&
           are_valid(heads->committed, heads->n_committed, COMMITTED_MAX) &&
           heads->n_members <= KM_SERVERS_MAX;
}

static void ask_heads(struct audit_cluster *cluster, struct audit_source *source)
{
    Kmw__AuditHeads body = KMW__AUDIT_HEADS__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.wants_checkpoint = cluster->wants_checkpoints;

    kmw__reply__free_unpacked(source->reply, NULL);
    source->reply = call(source, &request);
    source->is_up = source->reply && has_valid_heads(source->reply);

    if (source->is_up) {
        source->has_warned = false;
        add_members(cluster, source->reply->audit_heads);
    } else if (source->reply) {
        source->code = CLI_FAILED;
        km_error_set(&source->error, "its reply is malformed" KM_REMEDY "check its version");
    }
}

/* --- logs --- */

static void add_log(struct audit_cluster *cluster, uint64_t log)
{
    size_t at = 0;

    while (at < cluster->n_logs && cluster->logs[at] < log)
        at++;
    if (at < cluster->n_logs && cluster->logs[at] == log)
        return;

    cluster->logs = reallocarray(cluster->logs, cluster->n_logs + 1, sizeof(log));
    km_check_allocation(cluster->logs != NULL);
    memmove(cluster->logs + at + 1, cluster->logs + at, (cluster->n_logs++ - at) * sizeof(log));
    cluster->logs[at] = log;
}

static void add_logs(struct audit_cluster *cluster, struct audit_source *source)
{
    const Kmw__AuditHeadsReply *heads = source->reply->audit_heads;
    const struct audit_source *owner = audit_log_owner(cluster, heads->own->server);

    if (owner != source) {
        audit_cluster_add_gap(
            cluster, "%s and %s both claim to be server %" PRIu64 "; one may be compromised",
            owner->server.name, source->server.name, heads->own->server);
        cluster->is_incomplete = true;
    }

    add_log(cluster, heads->own->server);
    for (size_t i = 0; i < heads->n_copies; i++)
        add_log(cluster, heads->copies[i]->server);
    for (size_t i = 0; i < heads->n_committed; i++)
        add_log(cluster, heads->committed[i]->server);
}

static const Kmw__AuditPosition *find_position(Kmw__AuditPosition *const *positions, size_t n,
                                               uint64_t log)
{
    for (size_t i = 0; i < n; i++)
        if (positions[i]->server == log)
            return positions[i];
    return NULL;
}

const Kmw__AuditPosition *audit_source_head(const struct audit_source *source, uint64_t log)
{
    if (!source->is_up)
        return NULL;

    const Kmw__AuditHeadsReply *heads = source->reply->audit_heads;
    return heads->own->server == log ? heads->own
                                     : find_position(heads->copies, heads->n_copies, log);
}

struct audit_source *audit_log_owner(const struct audit_cluster *cluster, uint64_t log)
{
    for (size_t i = 0; i < cluster->n_sources; i++)
        if (cluster->sources[i].is_up && cluster->sources[i].reply->audit_heads->own->server == log)
            return &cluster->sources[i];
    return NULL;
}

uint64_t audit_log_committed(const struct audit_cluster *cluster, uint64_t log)
{
    uint64_t committed = 0;

    for (size_t i = 0; i < cluster->n_sources; i++) {
        if (!cluster->sources[i].is_up)
            continue;

        const Kmw__AuditHeadsReply *heads = cluster->sources[i].reply->audit_heads;
        const Kmw__AuditPosition *head = find_position(heads->committed, heads->n_committed, log);
        if (head)
            committed = MAX(committed, head->sequence);
    }

    return committed;
}

/* Prefers the owner's head, so that a copy cannot add records to its log. */
uint64_t audit_log_end(const struct audit_cluster *cluster, uint64_t log)
{
    const struct audit_source *owner = audit_log_owner(cluster, log);
    uint64_t end = 0;

    if (owner)
        return audit_source_head(owner, log)->sequence;

    for (size_t i = 0; i < cluster->n_sources; i++) {
        const Kmw__AuditPosition *head = audit_source_head(&cluster->sources[i], log);

        end = head ? MAX(end, head->sequence) : end;
    }

    return end;
}

bool audit_log_is_current(const struct audit_cluster *cluster, uint64_t log)
{
    for (size_t i = 0; i < cluster->n_sources; i++)
        if (cluster->sources[i].member_id == log)
            return true;
    return false;
}

/* --- the cluster --- */

void audit_cluster_add_gap(struct audit_cluster *cluster, const char *format, ...)
{
    va_list args;

    va_start(args, format);
    json_auto_t *sentence = json_vsprintf(format, args);
    va_end(args);

    if (!cluster->gaps)
        cluster->gaps = json_array();
    km_check_allocation(sentence && cluster->gaps);

    for (size_t i = 0; i < json_array_size(cluster->gaps); i++)
        if (json_equal(json_array_get(cluster->gaps, i), sentence))
            return;

    km_log(KM_LOG_WARN, "%s", json_string_value(sentence));
    if (json_array_size(cluster->gaps) < GAPS_MAX)
        km_check_allocation(json_array_append(cluster->gaps, sentence) == 0);
}

bool audit_cluster_lacks_member(const struct audit_cluster *cluster)
{
    for (size_t i = 0; i < cluster->n_sources; i++)
        if (cluster->sources[i].member_id != 0 && !cluster->sources[i].is_up)
            return true;
    return false;
}

static enum cli_exit report_no_answer(const struct audit_cluster *cluster)
{
    for (size_t i = 0; i < cluster->n_sources; i++)
        if (cluster->sources[i].code != CLI_UNREACHABLE && cluster->sources[i].code != CLI_OK)
            return cli_fail(cluster->sources[i].code, &cluster->sources[i].error);

    return KM_LOG_FAILURE(CLI_UNREACHABLE, "no server that has a lease answers" KM_REMEDY
                                           "see `keymoot cluster status`");
}

enum cli_exit audit_cluster_refresh(struct audit_cluster *cluster)
{
    bool has_answer = false;

    for (size_t i = 0; i < cluster->n_sources; i++)
        cluster->sources[i].member_id = 0;

    /* The second round is for servers whose client add_members has freed, for a new address. */
    for (int round = 0; round < 2; round++) {
        for (size_t i = 0; i < cluster->n_sources; i++) {
            struct audit_source *source = &cluster->sources[i];

            if (round == 0 ? km_now_ms() >= source->retry_ms : !source->client)
                ask_heads(cluster, source);
            has_answer |= source->is_up;
        }
    }

    if (!has_answer)
        return report_no_answer(cluster);

    cluster->n_logs = 0;
    for (size_t i = 0; i < cluster->n_sources; i++) {
        struct audit_source *source = &cluster->sources[i];

        if (source->is_up)
            add_logs(cluster, source);
        else if (source->member_id != 0)
            warn_once(source);
    }

    return CLI_OK;
}

enum cli_exit audit_cluster_open(struct audit_cluster *cluster)
{
    struct km_client_conf conf;

    /* Connect once in the usual way, to learn which servers were removed and are not trusted. */
    km_client_disconnect(cluster_connect());

    KM_TRY(cluster_read_conf(cli_options.config, &conf));

    cluster->sources = km_calloc(AUDIT_SOURCES_MAX, sizeof(*cluster->sources));
    for (size_t i = 0; i < conf.n_servers; i++)
        add_source(cluster, &conf.servers[i]);

    km_client_conf_fini(&conf);
    return audit_cluster_refresh(cluster);
}

enum cli_exit audit_cluster_close(struct audit_cluster *cluster, enum cli_exit code)
{
    for (size_t i = 0; i < cluster->n_sources; i++) {
        km_client_free(cluster->sources[i].client);
        kmw__reply__free_unpacked(cluster->sources[i].reply, NULL);
    }

    free(cluster->sources);
    free(cluster->logs);
    json_decref(cluster->gaps);
    return code == CLI_OK && cluster->is_incomplete ? CLI_UNREACHABLE : code;
}
