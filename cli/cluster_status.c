/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster status: prints the leader's view of the cluster, and what each server reports
 * about its own health and HSM. Main thread.
 */
#include "cli/cluster.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const struct cli_column columns[] = {
    {"ID", "id"},           {"NAME", "name"},       {"ZONE", "zone"},
    {"ROLE", "role"},       {"LEADER", "leader"},   {"UP", "up"},
    {"SERVING", "serving"}, {"APPLIED", "applied"}, {"LEVEL", "feature_level"},
    {"HSM", "hsm"},         {"ADDRESS", "address"}, {"PEER ADDRESS", "peer_address"},
    {NULL, "problem"},      {NULL, "warning"},      {0},
};

static const char *absence_reason(const Kmw__Server *server)
{
    return server->problem[0] != '\0' ? server->problem : "no contact";
}

static void add_hsm(struct cli_table *table, const char *name, const Kmw__HsmStatus *hsm,
                    FILE *reasons)
{
    if (!hsm) {
        cli_table_cell(table, "none");
    } else if (hsm->reason[0] == '\0') {
        cli_table_cell(table, "%s", hsm->state);
    } else if (reasons) {
        cli_table_cell(table, "%s", hsm->state);
        fprintf(reasons, "HSM of %s: %s: %s\n", name, hsm->state, hsm->reason);
    } else {
        cli_table_cell(table, "%s: %s", hsm->state, hsm->reason);
    }
}

/* `own` is the status that `server` itself reported, or NULL if it did not answer. */
static void add_row(struct cli_table *table, const Kmw__Server *server,
                    const Kmw__ClusterStatusReply *own, FILE *reasons)
{
    const char *problem = own ? own->problem : "no answer at its client address";

    if (!server->is_up)
        problem = absence_reason(server);

    cli_table_number(table, server->id);
    cli_table_cell(table, "%s", server->name);
    cli_table_cell(table, "%s", server->zone);
    cli_table_cell(table, "%s", server->role);
    cli_table_bool(table, server->is_leader);
    cli_table_bool(table, server->is_up);
    cli_table_bool(table, problem[0] == '\0');
    cli_table_number(table, server->applied);
    cli_table_number(table, server->feature_level);
    if (own)
        add_hsm(table, server->name, own->hsm, reasons);
    else
        cli_table_cell(table, "?");

    cli_table_cell(table, "%s", server->address);
    cli_table_cell(table, "%s", server->peer_address);

    const char *warning = own ? own->master_key_warning : "";
    cli_table_cell(table, "%s", problem);
    cli_table_cell(table, "%s", warning);

    if (reasons && server->is_up && problem[0] != '\0')
        fprintf(reasons, "not serving: %s: %s\n", server->name, problem);
    if (reasons && warning[0] != '\0')
        fprintf(reasons, "warning: %s: %s\n", server->name, warning);
}

/* Asks each server about itself. Explanations would make the table too wide, so they go to
 * `reasons`; for JSON, `reasons` is NULL and they go into the table. */
static void fill(struct cli_table *table, const char *config, const Kmw__ClusterStatusReply *status,
                 FILE *reasons)
{
    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];
        Kmw__Reply *reply = server->is_up ? cluster_fetch_server_status(config, server) : NULL;

        add_row(table, server, reply ? reply->cluster_status : NULL, reasons);
        kmw__reply__free_unpacked(reply, NULL);
    }
}

static uint64_t backup_age_s(const Kmw__ClusterStatusReply *status)
{
    uint64_t now_ms = (uint64_t)km_utc_ms();

    return now_ms > status->backup_time_ms ? (now_ms - status->backup_time_ms) / 1000 : 0;
}

static json_t *last_backup_json(const Kmw__ClusterStatusReply *status)
{
    if (status->backup_index == 0)
        return json_null();

    /* clang-format off */
    return json_pack("{s:I, s:I, s:I}",
                     "index", (json_int_t)status->backup_index,
                     "time_ms", (json_int_t)status->backup_time_ms,
                     "age_s", (json_int_t)backup_age_s(status));
    /* clang-format on */
}

static void print_backup(const Kmw__ClusterStatusReply *status)
{
    uint64_t minutes = backup_age_s(status) / 60;

    if (status->backup_index == 0) {
        printf("last backup: none; keys without a backup: %" PRIu64 "\n",
               status->keys_since_backup);
        return;
    }

    printf("last backup: ");
    if (minutes >= 48 * 60)
        printf("%" PRIu64 " days", minutes / (24 * 60));
    else if (minutes >= 2 * 60)
        printf("%" PRIu64 " hours", minutes / 60);
    else
        printf("%" PRIu64 " min", minutes);

    printf(" ago (index %" PRIu64 "); newer keys: %" PRIu64 "\n", status->backup_index,
           status->keys_since_backup);

    if (status->backup_needs_old_master_key)
        puts("warning: the last backup needs an earlier master key; take a new backup");
}

static void print_history(const Kmw__ClusterStatusReply *status)
{
    char hex[KM_HEX_SIZE(16)];

    if (status->history.len > 0)
        printf("history id: %s\n",
               km_hex_encode(status->history.data, status->history.len, hex, sizeof(hex)));
}

static void print_unfinished_removals(const Kmw__ClusterStatusReply *status)
{
    for (size_t i = 0; i < status->n_removed; i++) {
        const Kmw__Server *server = status->removed[i];

        if (server->tls_keys.len > 0 && !server->has_notice)
            printf("applications still accept the removed server %s: repeat `keymoot cluster "
                   "remove --id %" PRIu64 "`\n\n",
                   server->name, server->id);
    }
}

static void print_json(const Kmw__ClusterStatusReply *status, struct cli_table *table)
{
    char digest[KM_HEX_SIZE(32)];
    char history[KM_HEX_SIZE(16)];
    json_t *leader = status->leader != 0 ? json_integer((json_int_t)status->leader) : json_null();

    km_hex_encode(status->digest.data, status->digest.len, digest, sizeof(digest));
    km_hex_encode(status->history.data, status->history.len, history, sizeof(history));

    /* clang-format off */
    cli_json_print(json_pack(
        "{s:s, s:I, s:I, s:o, s:I, s:b, s:I, s:s, s:s, s:I, s:I, s:o, s:b, s:I, s:O}",
        "cluster", status->cluster,
        "term", (json_int_t)status->term,
        "commit_index", (json_int_t)status->commit_index,
        "leader_id", leader,
        "reported_by", (json_int_t)status->answered_by,
        "lease_valid", status->lease_valid,
        "feature_level", (json_int_t)status->feature_level,
        "digest", digest,
        "history", history,
        "auto_promote_voters", (json_int_t)status->auto_promote_voters,
        "auto_promote_after_s", (json_int_t)status->auto_promote_after_s,
        "last_backup", last_backup_json(status),
        "backup_needs_old_master_key", status->backup_needs_old_master_key,
        "keys_since_backup", (json_int_t)status->keys_since_backup,
        "servers", cli_table_get_json(table)));
    /* clang-format on */
}

static const char *name_of(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    const Kmw__Server *server = cluster_find(status, id);

    if (server)
        return server->name;
    return id == 0 ? "none" : "(not a member)";
}

/* Prints each server that is down with the reason, and whether the quorum is lost. */
static void print_missing(const Kmw__ClusterStatusReply *status)
{
    size_t n_voters = 0;
    size_t n_up = 0;
    size_t n_missing = 0;

    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *s = status->servers[i];
        bool is_voter = strcmp(s->role, "voter") == 0;
        n_voters += is_voter;
        n_up += is_voter && s->is_up;
        n_missing += !s->is_up;
        if (!s->is_up)
            printf("missing: %s: %s\n", s->name, absence_reason(s));
    }

    if (2 * n_up <= n_voters && n_missing > 0) {
        size_t n_needed = n_voters / 2 + 1 - n_up;

        printf("QUORUM LOST: %zu more voter%s needed. Changes fail, and keys work only within "
               "their token's --degraded period.\n",
               n_needed, n_needed == 1 ? " is" : "s are");
    }
    if (n_missing > 0)
        printf("\n");
}

static void print_text(const Kmw__ClusterStatusReply *status, struct cli_table *table,
                       const char *reasons)
{
    printf("cluster %s, leader %s, term %" PRIu64 ", commit index %" PRIu64 ", feature level %u\n",
           status->cluster, name_of(status, status->leader), status->term, status->commit_index,
           status->feature_level);
    print_backup(status);
    print_history(status);
    if (status->auto_promote_voters > 0)
        printf("automatic promotion: target of %u voters, each replaced if down for %u s\n",
               status->auto_promote_voters, status->auto_promote_after_s);

    printf("reported by server %s (%s)\n\n", name_of(status, status->answered_by),
           status->lease_valid ? "lease valid"
                               : "NO VALID LEASE: may be out of date, serves no keys");
    print_missing(status);
    print_unfinished_removals(status);
    if (reasons[0] != '\0')
        printf("%s\n", reasons);

    cli_table_print(table);
    if (cluster_common_level(status) > status->feature_level)
        printf(
            "\nall servers support feature level %u; run `keymoot cluster upgrade` to enable it\n",
            cluster_common_level(status));
}

enum cli_exit cli_cluster_status(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    unsigned timeout_s = 0;
    bool is_json = false;
    const struct km_option options[] = {
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&timeout_s),
        CLI_JSON_OPTION(&is_json),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The report comes from the leader if it is reachable. The command requires an operator "
        "certificate.\n"
        "UP: the reporting server is in contact with this one. SERVING: it accepts key "
        "operations. APPLIED: its last applied log index. LEVEL: the highest feature level that "
        "it supports.",
        "--config operator.conf",
    };
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;

    code = cluster_open(config, timeout_s, &client);
    if (code == CLI_OK)
        code = cluster_fetch_status(client, config, &reply);
    if (code != CLI_OK)
        goto out;

    struct cli_table *table = cli_table_new("servers", columns, is_json);
    char *reasons = NULL;
    size_t reasons_len = 0;
    FILE *stream = is_json ? NULL : open_memstream(&reasons, &reasons_len);

    fill(table, config, reply->cluster_status, stream);
    if (stream)
        fclose(stream);
    if (is_json)
        print_json(reply->cluster_status, table);
    else
        print_text(reply->cluster_status, table, reasons ? reasons : "");

    free(reasons);
    cli_table_free(table);

out:
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
