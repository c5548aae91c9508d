/* SPDX-License-Identifier: Apache-2.0
 *
 * The restore rehearsal. keymoot-admin restores the backup in its own memory, so shares and
 * keys never reach this process or a file. This file reports its result, and asks the cluster, as a
 * client, which keys the backup lacks. Main thread.
 */
#define _GNU_SOURCE /* memfd_create, pipe2 */
#include "cli/client/key.h"
#include "cli/drill/drill.h"
#include "common/program/process.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "common/util/log.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <termios.h>
#include <unistd.h>

#define ID_LEN 16    /* of an object, and of a history */
#define NAMES_MAX 10 /* of newer keys, and of keys that do not work */

/* The result of keymoot-admin; see km_rehearse_restore. */
struct rehearsal {
    json_t *json; /* owns the strings */
    const char *cluster;
    const char *fingerprint;
    const char *history;
    const char *ids_hex;
    json_int_t index;
    json_int_t time_ms;
    json_int_t working;
    json_int_t unusable;
    json_int_t unchecked;
    json_int_t restore_ms;
    json_int_t shares_ms;

    struct km_error error; /* why there is no result */
};

/* The keys of the cluster that are not in the backup. */
struct comparison {
    struct drill_result *result;
    uint8_t *ids; /* of the backup's keys, sorted */
    size_t n_ids;
    uint64_t n_newer;
};

/* --- running keymoot-admin --- */

/* Returns as km_program_spawn. */
static pid_t start_rehearsal(const struct drill_options *options, const char *ca, int result_fd,
                             struct km_error *error)
{
    char pid_text[16];
    const char *values[][2] = {
        {"--parent", pid_text},
        {"--ca", ca},
        {"--fingerprint", options->fingerprint},
        {"--master-key", options->master_key},
        {"--server-config", options->server_config},
    };
    const char *arguments[2 * KM_COUNT(values) + 7] = {"keymoot-admin", "drill", "restore",
                                                       "--json"};
    size_t n = 4; /* the other three of the seven are "--", the file and NULL */

    snprintf(pid_text, sizeof(pid_text), "%d", (int)getpid());
    for (size_t i = 0; i < KM_COUNT(values); i++) {
        if (values[i][1]) {
            arguments[n++] = values[i][0];
            arguments[n++] = values[i][1];
        }
    }

    arguments[n++] = "--"; /* the file's name may begin with a dash */
    arguments[n] = options->from;
    return km_program_spawn(arguments, (struct km_streams){.out = result_fd}, error);
}

static void name_failed_keys(const json_t *problems, struct drill_result *result)
{
    for (size_t i = 0, n = 0; i < json_array_size(problems) && n < NAMES_MAX; i++) {
        const json_t *problem = json_array_get(problems, i);
        const char *verdict = km_json_text(problem, "verdict");

        if (strcmp(verdict, "unusable") != 0 && strcmp(verdict, "not in this HSM") != 0)
            continue;

        drill_add_fact(result, "Problem", "%s", km_json_text(problem, "message"));
        n++;
    }
}

static bool read_result(struct rehearsal *ret, struct drill_result *result)
{
    name_failed_keys(json_object_get(ret->json, "problems"), result);
    km_error_set(&ret->error, "%s", km_json_text(json_object_get(ret->json, "error"), "message"));

    /* clang-format off */
    return json_unpack(ret->json, "{s:s, s:s, s:s, s:s, s:I, s:I, s:I, s:I, s:I, s:I, s:I}",
                       "cluster", &ret->cluster,
                       "fingerprint", &ret->fingerprint,
                       "history", &ret->history,
                       "ids", &ret->ids_hex,
                       "index", &ret->index,
                       "time_ms", &ret->time_ms,
                       "working", &ret->working,
                       "unusable", &ret->unusable,
                       "unchecked", &ret->unchecked,
                       "restore_ms", &ret->restore_ms,
                       "shares_ms", &ret->shares_ms) == 0;
    /* clang-format on */
}

/* Returns false if keymoot-admin did not get as far as testing the keys. */
static bool rehearse(const struct drill_options *options, const char *ca, struct rehearsal *ret,
                     struct drill_result *result)
{
    struct termios terminal;
    const bool is_terminal = tcgetattr(STDIN_FILENO, &terminal) == 0;
    int output[2] = {-1, -1};
    pid_t pid = -1;

    if (pipe2(output, O_CLOEXEC) == 0)
        pid = start_rehearsal(options, ca, output[1], &ret->error);
    else
        km_error_set(&ret->error, "cannot start keymoot-admin: %s", strerror(errno));
    close(output[1]);

    if (pid > 0) {
        km_wait_announce("keymoot-admin to restore the backup in memory");

        /* This returns when the child exits, or when a signal interrupts the drill. */
        if (!drill_interrupts)
            ret->json = json_loadfd(output[0], 0, NULL);
        kill(pid, SIGKILL);
        km_program_wait(pid);
    }

    /* The prompt for a share turns the echo off. */
    if (is_terminal && drill_interrupts)
        tcsetattr(STDIN_FILENO, TCSAFLUSH, &terminal);

    close(output[0]);
    return pid > 0 && read_result(ret, result);
}

/* --- comparing the backup with the cluster --- */

static int by_id(const void *a, const void *b)
{
    return memcmp(a, b, ID_LEN);
}

static void compare_key(struct comparison *comparison, const char *token, const Kmw__KeyInfo *key)
{
    if (key->class_ == CKO_PUBLIC_KEY || key->id.len != ID_LEN ||
        bsearch(key->id.data, comparison->ids, comparison->n_ids, ID_LEN, by_id))
        return;

    if (comparison->n_newer++ < NAMES_MAX)
        drill_add_fact(comparison->result, "Newer key", "'%.*s' on token '%s'",
                       (int)MIN(key->label.len, 128),
                       key->label.len > 0 ? (const char *)key->label.data : "", token);
}

static bool compare_token(struct comparison *comparison, struct km_client *client,
                          const Kmw__TokenInfo *token)
{
    const struct key_selector keys = {0};
    const struct key_selector secrets = {.wants_secrets = true};
    struct key_list list = {0};

    bool is_listed = key_find_in(client, token->id, &keys, &list) == CLI_OK &&
                     key_find_in(client, token->id, &secrets, &list) == CLI_OK;
    for (size_t i = 0; i < list.n; i++)
        compare_key(comparison, token->label, list.keys[i]);

    key_list_free(&list);
    return is_listed;
}

static bool compare_tokens(struct comparison *comparison, struct km_client *client)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    if (cluster_list_tokens(client, &reply) != CLI_OK)
        return false;

    for (size_t i = 0; i < reply->token_list->n_tokens; i++) {
        const Kmw__TokenInfo *token = reply->token_list->tokens[i];

        if (token->objects > 0 && (drill_interrupts || !compare_token(comparison, client, token)))
            return false;
    }

    return true;
}

/* The cluster's own count includes what the policy hides from the caller, but it refers to the
 * last backup. Returns that count if this backup is no newer, and otherwise 0. */
static uint64_t count_by_status(const Kmw__ClusterStatusReply *status,
                                const struct rehearsal *rehearsal)
{
    char history[KM_HEX_SIZE(ID_LEN)];

    km_hex_encode(status->history.data, status->history.len, history, sizeof(history));
    if (strcmp(history, rehearsal->history) != 0 ||
        status->backup_index < (uint64_t)rehearsal->index)
        return 0;
    return status->keys_since_backup;
}

/* Returns the number of newer keys, or -1 if that is not known. */
static json_int_t count_newer_keys(const struct rehearsal *rehearsal, struct drill_result *result)
{
    const size_t n_ids = strlen(rehearsal->ids_hex) / 2 / ID_LEN;
    KM_CLEANUP(km_freep) uint8_t *ids = km_calloc(n_ids + 1, ID_LEN);
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct comparison comparison = {result, ids, .n_ids = n_ids};

    if (!km_hex_decode(rehearsal->ids_hex, ids, n_ids * ID_LEN) ||
        cluster_open(cli_options.config, cli_options.timeout_s, &client) != CLI_OK ||
        cluster_fetch_status(client, &reply) != CLI_OK)
        return -1;
    if (strcmp(reply->cluster_status->cluster, rehearsal->cluster) != 0)
        return KM_LOG_FAILURE(-1,
                              "drill: this is a backup of cluster %s, not of %s" KM_REMEDY
                              "add --offline, or the --context of its cluster",
                              rehearsal->cluster, reply->cluster_status->cluster);

    qsort(ids, n_ids, ID_LEN, by_id);
    if (!compare_tokens(&comparison, client))
        return -1;
    return (json_int_t)MAX(comparison.n_newer, count_by_status(reply->cluster_status, rehearsal));
}

/* --- the report --- */

static void report_loss(const struct drill_options *options, const struct rehearsal *rehearsal,
                        struct drill_result *result)
{
    const uint64_t age_ms = km_utc_ms() - MIN(km_utc_ms(), (uint64_t)rehearsal->time_ms);
    const bool is_future = (uint64_t)rehearsal->time_ms > km_utc_ms() + KM_CLOCK_TOLERANCE_MS;
    char limit[KM_DURATION_TEXT_MAX];
    char age[KM_TIME_SIZE];
    char newer[32] = "unknown";

    km_format_age(age_ms, age);
    if (options->max_age_ms != 0)
        drill_add_objective(result, "max_age", "Age of the backup (RPO)",
                            !is_future && age_ms <= options->max_age_ms,
                            km_duration_text(options->max_age_ms, limit), "%s",
                            is_future ? "unknown: dated in the future" : age);

    const json_int_t n_newer = options->is_offline ? -1 : count_newer_keys(rehearsal, result);
    if (n_newer >= 0)
        snprintf(newer, sizeof(newer), "%lld", (long long)n_newer);
    drill_add_fact(result, "Would lose", "the changes of the last %s; newer keys and secrets: %s",
                   age, newer);

    json_object_update_new(result->details,
                           json_pack("{s:I, s:o?}", "age_s", (json_int_t)(age_ms / 1000),
                                     "newer_keys", n_newer >= 0 ? json_integer(n_newer) : NULL));
}

static void report_restore(const struct rehearsal *rehearsal, struct drill_result *result)
{
    char time[KM_TIME_SIZE];

    km_format_time((uint64_t)rehearsal->time_ms, time);
    snprintf(result->cluster, sizeof(result->cluster), "%s", rehearsal->cluster);
    drill_add_fact(result, "Taken", "%s (index %lld, fingerprint %.16s)", time,
                   (long long)rehearsal->index, rehearsal->fingerprint);
    drill_add_fact(result, "Duration",
                   "%.2f s to restore and test the keys, and %.0f s waiting for shares",
                   (double)rehearsal->restore_ms / 1000, (double)rehearsal->shares_ms / 1000);
    drill_add_objective(
        result, "keys", "Every key works", rehearsal->unusable == 0 && rehearsal->unchecked == 0,
        "", "%lld working, %lld unusable, %lld not checked%s", (long long)rehearsal->working,
        (long long)rehearsal->unusable, (long long)rehearsal->unchecked,
        rehearsal->unchecked > 0 ? "; name their HSM with --server-config" : "");

    /* clang-format off */
    json_object_update_new(result->details,
        json_pack("{s:{s:s, s:I, s:s}, s:{s:I, s:I, s:I}, s:I, s:I}",
            "backup",
                "time", time,
                "index", rehearsal->index,
                "fingerprint", rehearsal->fingerprint,
            "keys",
                "working", rehearsal->working,
                "unusable", rehearsal->unusable,
                "unchecked", rehearsal->unchecked,
            "restore_ms", rehearsal->restore_ms,
            "shares_ms", rehearsal->shares_ms));
    /* clang-format on */
}

void drill_run_restore(const struct drill_options *options, struct drill_result *ret)
{
    struct rehearsal rehearsal = {0};
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    const char *ca = options->ca;

    if (!ca && !options->fingerprint && !options->server_config &&
        cluster_read_conf(cli_options.config, &conf) == CLI_OK)
        ca = conf.ca;

    drill_add_fact(ret, "Backup", "%s", options->from);
    if (rehearse(options, ca, &rehearsal, ret)) {
        drill_add_objective(ret, "restore", "The backup restores", true, "", "yes");
        report_restore(&rehearsal, ret);
        report_loss(options, &rehearsal, ret);
    } else {
        const char *reason = rehearsal.error.cause[0] != '\0' ? km_error_flatten(&rehearsal.error)
                                                              : "keymoot-admin failed";

        drill_add_objective(ret, "restore", "The backup restores", false, "", "%s",
                            drill_interrupts ? "interrupted" : reason);
    }

    json_decref(rehearsal.json);
}
