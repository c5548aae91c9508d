/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster status: what one server knows of the cluster.
 */
#include "cli/cluster.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"

#include <inttypes.h>
#include <libsmartcols.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static const struct cli_column columns[] = {
    {"ID", "id", SCOLS_JSON_NUMBER, true},
    {"NAME", "name", SCOLS_JSON_STRING, false},
    {"ZONE", "zone", SCOLS_JSON_STRING, false},
    {"ROLE", "role", SCOLS_JSON_STRING, false},
    {"LEADER", "leader", SCOLS_JSON_BOOLEAN, false},
    {"UP", "up", SCOLS_JSON_BOOLEAN, false},
    {"SERVING", "serving", SCOLS_JSON_BOOLEAN, false},
    {"APPLIED", "applied", SCOLS_JSON_NUMBER, true},
    {"LEVEL", "feature_level", SCOLS_JSON_NUMBER, true},
    {"HSM", "hsm", SCOLS_JSON_STRING, false},
    {"ADDRESS", "address", SCOLS_JSON_STRING, false},
    {"PEER ADDRESS", "peer_address", SCOLS_JSON_STRING, false},
    {NULL, "problem", SCOLS_JSON_STRING, false},
    {NULL, "warning", SCOLS_JSON_STRING, false},
};

#define JSON_ONLY_COLUMNS 2 /* the last ones */

static const char *absence_reason(const Kmw__Server *server)
{
    return server->problem[0] != '\0' ? server->problem : "not heard of";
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

    cli_table_cell(table, "%" PRIu64, server->id);
    cli_table_cell(table, "%s", server->name);
    cli_table_cell(table, "%s", server->zone);
    cli_table_cell(table, "%s", server->role);
    cli_table_cell(table, "%s", server->is_leader ? "yes" : "no");
    cli_table_cell(table, "%s", server->is_up ? "yes" : "no");
    cli_table_cell(table, "%s", problem[0] == '\0' ? "yes" : "no");
    cli_table_cell(table, "%" PRIu64, server->applied);
    cli_table_cell(table, "%u", server->feature_level);
    if (own)
        add_hsm(table, server->name, own->hsm, reasons);
    else
        cli_table_cell(table, "?");

    cli_table_cell(table, "%s", server->address);
    cli_table_cell(table, "%s", server->peer_address);

    if (!reasons)
        cli_table_cell(table, "%s", problem);
    else if (server->is_up && problem[0] != '\0')
        fprintf(reasons, "not serving: %s: %s\n", server->name, problem);

    const char *warning = own ? own->master_key_warning : "";
    if (!reasons)
        cli_table_cell(table, "%s", warning);
    else if (warning[0] != '\0')
        fprintf(reasons, "warning: %s: %s\n", server->name, warning);
}

/* Asks each server about itself. Explanations would make the table too wide, so they go to
 * `reasons`; for JSON, `reasons` is NULL and they go into the table. */
static void fill(struct cli_table *table, const char *config, const Kmw__ClusterStatusReply *status,
                 FILE *reasons)
{
    for (size_t i = 0; i < status->n_servers; i++) {
        const Kmw__Server *server = status->servers[i];
        Kmw__Reply *reply = server->is_up ? cluster_ask_server(config, server) : NULL;

        add_row(table, server, reply ? reply->cluster_status : NULL, reasons);
        kmw__reply__free_unpacked(reply, NULL);
    }
}

static uint64_t backup_age_s(const Kmw__ClusterStatusReply *status)
{
    uint64_t now_ms = (uint64_t)km_utc_ms();

    return now_ms > status->backup_time_ms ? (now_ms - status->backup_time_ms) / 1000 : 0;
}

static void print_backup_json(const Kmw__ClusterStatusReply *status)
{
    if (status->backup_index == 0)
        printf("   \"last_backup\": null,\n");
    else
        printf("   \"last_backup\": {\"index\": %" PRIu64 ", \"time_ms\": %" PRIu64
               ", \"age_s\": %" PRIu64 "},\n",
               status->backup_index, status->backup_time_ms, backup_age_s(status));

    printf("   \"backup_needs_old_master_key\": %s,\n",
           status->backup_needs_old_master_key ? "true" : "false");
    printf("   \"keys_since_backup\": %" PRIu64 ",\n", status->keys_since_backup);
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

static void print_history(const Kmw__ClusterStatusReply *status, bool is_json)
{
    char hex[KM_HEX_SIZE(16)];

    km_hex_encode(status->history.data, status->history.len, hex, sizeof(hex));
    if (is_json)
        printf("   \"history\": \"%s\",\n", hex);
    else if (hex[0] != '\0')
        printf("history %s\n", hex);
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

    printf("{\n   \"cluster\": ");
    cli_json_text(status->cluster);
    printf(",\n   \"term\": %" PRIu64 ",\n   \"commit_index\": %" PRIu64 ",\n   \"leader_id\": ",
           status->term, status->commit_index);
    if (status->leader != 0)
        printf("%" PRIu64, status->leader);
    else
        printf("null");

    printf(",\n   \"reported_by\": %" PRIu64
           ",\n   \"lease_valid\": %s,\n   \"feature_level\": %u,\n   \"digest\": \"",
           status->answered_by, status->lease_valid ? "true" : "false", status->feature_level);
    fputs(km_hex_encode(status->digest.data, status->digest.len, digest, sizeof(digest)), stdout);
    printf("\",\n");
    print_history(status, true /* is_json */);
    printf("   \"auto_promote_voters\": %u,\n   \"auto_promote_after_s\": %u,\n",
           status->auto_promote_voters, status->auto_promote_after_s);
    print_backup_json(status);
    cli_table_print_member(table);
    printf("\n}\n");
}

static const char *name_of(const Kmw__ClusterStatusReply *status, uint64_t id)
{
    const Kmw__Server *server = cluster_find(status, id);
    return server ? server->name : id == 0 ? "none" : "a server outside the configuration";
}

/* Who is missing and why, and whether that is a majority: nobody should have to count. */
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

    if (2 * n_up <= n_voters && n_missing > 0)
        printf("The MAJORITY IS LOST: until %zu more voter%s back, nothing can be changed, and "
               "keys are used only in "
               "their tokens' grace\n",
               n_voters / 2 + 1 - n_up, n_voters / 2 + 1 - n_up == 1 ? " is" : "s are");
    if (n_missing > 0)
        printf("\n");
}

static void print_people(const Kmw__ClusterStatusReply *status, struct cli_table *table,
                         const char *reasons)
{
    printf("cluster %s, leader %s, term %" PRIu64 ", commit index %" PRIu64 ", feature level %u\n",
           status->cluster, name_of(status, status->leader), status->term, status->commit_index,
           status->feature_level);
    print_backup(status);
    print_history(status, false /* is_json */);
    if (status->auto_promote_voters > 0)
        printf("automatic promotion: target of %u voters, replaced after being down for %u s\n",
               status->auto_promote_voters, status->auto_promote_after_s);

    printf("answered by %s, which is %s\n\n", name_of(status, status->answered_by),
           status->lease_valid ? "fresh"
                               : "NOT fresh: this may be out of date, and it serves no keys now");
    print_missing(status);
    print_unfinished_removals(status);
    if (reasons[0] != '\0')
        printf("%s\n", reasons);

    cli_table_print(table, false /* bare */);
    if (cluster_common_level(status) > status->feature_level)
        printf("\nevery server knows feature level %u now: `keymoot cluster upgrade` takes it into "
               "use\n",
               cluster_common_level(status));
}

enum cli_exit cli_cluster_status(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    unsigned deadline_s = 0;
    bool is_json = false;
    const struct cli_option options[] = {
        CLUSTER_CONFIG_OPTION(&config),
        CLUSTER_TIMEOUT_OPTION(&deadline_s),
        CLI_JSON_OPTION(&is_json),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The leader answers if it can be reached: up and applied are what it knows. It "
        "needs an operator's certificate.",
        "--config operator.conf"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_GO)
        return code;

    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    if ((code = cluster_open(config, deadline_s, &client)) != CLI_OK)
        goto out;
    if ((code = cluster_ask_status(client, config, &reply)) != CLI_OK)
        goto out;

    size_t n_columns = sizeof(columns) / sizeof(columns[0]) - (is_json ? 0 : JSON_ONLY_COLUMNS);
    struct cli_table *table = cli_table_new("servers", columns, n_columns, is_json);
    char *reasons = NULL;
    size_t reasons_len = 0;
    FILE *stream = is_json ? NULL : open_memstream(&reasons, &reasons_len);

    fill(table, config, reply->cluster_status, stream);
    if (stream)
        fclose(stream);
    if (is_json)
        print_json(reply->cluster_status, table);
    else
        print_people(reply->cluster_status, table, reasons ? reasons : "");

    free(reasons);
    cli_table_free(table);

out:
    if (reply)
        kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}
