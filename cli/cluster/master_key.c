/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot master-key status, rotate and retire (docs/reference/master-key.md). The commands see
 * only check values, never a key. They keep no state, so an interrupted one can be repeated. Main
 * thread.
 */
#include "cli/client/cluster.h"
#include "cli/core/daemon.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/seal/master_key_file.h"

#include <inttypes.h>
#include <string.h>
#include <unistd.h>

#define SERVERS_MAX 32
#define CHECK_TEXT_SIZE KM_HEX_SIZE(16)
#define POLL_US 250000
#define PRINT_MS 2000
#define STALL_S 60
#define STEP_MS 45000 /* a server first checks that a restart would work */

struct member {
    const Kmw__Server *server;
    Kmw__Reply *reply;
    const Kmw__MasterKeyStatusReply *keys; /* within `reply`; NULL if the server did not answer */
};

/* The members' reports about the master key and their key files. */
struct survey {
    const Kmw__ClusterStatusReply *cluster;
    struct member members[SERVERS_MAX];
    size_t n_members;
    const Kmw__MasterKeyStatusReply *state; /* from a member with a lease, if there is one */
};

struct check_text {
    char text[CHECK_TEXT_SIZE];
};

static struct check_text format_check(ProtobufCBinaryData check)
{
    struct check_text ret = {"none"};

    if (check.len > 0)
        km_hex_encode(check.data, check.len, ret.text, sizeof(ret.text));
    return ret;
}

static bool is_same_key(ProtobufCBinaryData a, ProtobufCBinaryData b)
{
    return a.len > 0 && km_bytes_equal(a, b);
}

/* --- requests --- */

/* Returns NULL if the reply is incomplete. */
static const Kmw__MasterKeyStatusReply *keys_of(const Kmw__Reply *reply)
{
    const Kmw__MasterKeyStatusReply *keys = reply->master_key_status;

    return keys->file && keys->next_file ? keys : NULL;
}

/* Has `server` reread its key files. The caller frees the result's `reply`. */
static struct member fetch_key_status(const Kmw__Server *server)
{
    Kmw__MasterKeyStatus body = KMW__MASTER_KEY_STATUS__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct member ret = {.server = server};

    body.reads_files = true;
    if (server->is_up)
        request.timeout_ms = CLUSTER_STEP_S * 1000;
    if (cluster_try_call_server(server, &request, &ret.reply, NULL) == CLI_OK)
        ret.keys = keys_of(ret.reply);
    return ret;
}

static Kmw__MasterKeyChange change_of(Kmw__MasterKeyChange__Step step, ProtobufCBinaryData check)
{
    Kmw__MasterKeyChange body = KMW__MASTER_KEY_CHANGE__INIT;

    body.step = step;
    body.check = check;
    return body;
}

/* Logs a failure. The caller frees `*ret`, unless `ret` is NULL. */
static enum cli_exit run_step(const Kmw__Server *server, Kmw__MasterKeyChange__Step step,
                              ProtobufCBinaryData check, Kmw__Reply **ret)
{
    Kmw__MasterKeyChange body = change_of(step, check);
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};

    request.timeout_ms = STEP_MS;

    enum cli_exit code = cluster_try_call_server(server, &request, ret, &error);
    if (code != CLI_OK)
        cli_fail_in(code, &error, "server %s", server->name);
    else if (step == KMW__MASTER_KEY_CHANGE__STEP__PREPARE)
        printf("Server %s has the new key on its disk.\n", server->name);
    return code;
}

/* Has any server make `target` the master key. Logs a failure. */
static enum cli_exit switch_key(ProtobufCBinaryData target)
{
    Kmw__MasterKeyChange body = change_of(KMW__MASTER_KEY_CHANGE__STEP__SWITCH, target);
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;

    /* The command's usual client would give up earlier than the request allows. */
    request.timeout_ms = STEP_MS;
    cli_exit_on_failure(cluster_open(cli_options.config, STEP_MS / 1000, &client));
    return CLI_LOGGED(cluster_try_call, client, &request, NULL);
}

/* Stops at the first member that fails. */
static enum cli_exit run_step_on_all(const struct survey *survey, Kmw__MasterKeyChange__Step step,
                                     ProtobufCBinaryData check)
{
    for (size_t i = 0; i < survey->n_members; i++)
        KM_TRY(run_step(survey->members[i].server, step, check, NULL));
    return CLI_OK;
}

/* Asks all members, or exits. The result lives as long as the process. */
static const struct survey *require_survey(bool needs_lease)
{
    static struct survey survey;
    const Kmw__ClusterStatusReply *cluster = cluster_require_status();

    survey.cluster = cluster;
    for (size_t i = 0; i < cluster->n_servers && i < SERVERS_MAX; i++) {
        struct member member = fetch_key_status(cluster->servers[i]);

        survey.members[survey.n_members++] = member;
        if (member.keys && (member.keys->lease_valid || (!survey.state && !needs_lease)))
            survey.state = member.keys;
    }

    if (survey.state)
        return &survey;

    km_log(KM_LOG_ERROR, "no server knows the current state of the master key" KM_REMEDY
                         "see `keymoot cluster status`");
    cli_exit(CLI_UNREACHABLE);
}

/* --- status --- */

static const char *advice(const struct member *member, ProtobufCBinaryData current)
{
    const Kmw__MasterKeyStatusReply *keys = member->keys;

    if (!keys)
        return "no answer";
    if (keys->file->error[0] != '\0')
        return keys->file->error;
    if (keys->next_file->error[0] != '\0')
        return keys->next_file->error;
    if (current.len == 0 || is_same_key(keys->file->check, current))
        return "";
    if (is_same_key(keys->next_file->check, current))
        return "save the old key, then move next_master_key to master_key";

    return "the cluster's key is in neither file; do not restart; put it back, or rotate";
}

static struct cli_table *member_table(const struct survey *survey)
{
    static const struct cli_column columns[] = {
        {"SERVER", "name"},
        {"MASTER_KEY", "master_key"},
        {"NEXT_MASTER_KEY", "next_master_key"},
        {"NOTE", "note"},
        {0},
    };
    struct cli_table *table = cli_table_new("servers", columns, cli_options.is_json);

    for (size_t i = 0; i < survey->n_members; i++) {
        const struct member *member = &survey->members[i];

        cli_table_cell(table, "%s", member->server->name);
        cli_table_cell(table, "%s",
                       member->keys ? format_check(member->keys->file->check).text : "?");
        cli_table_cell(table, "%s",
                       member->keys ? format_check(member->keys->next_file->check).text : "?");
        cli_table_cell(table, "%s", advice(member, survey->state->check));
    }

    return table;
}

static void print_old_keys(const Kmw__MasterKeyStatusReply *state)
{
    for (size_t i = 0; i < state->n_old_keys; i++)
        km_print(stdout, "Old key:    %s, accepted until it is retired\n",
                 format_check(state->old_keys[i]->check).text);
}

static void print_status(const struct survey *survey)
{
    const Kmw__MasterKeyStatusReply *state = survey->state;
    struct cli_table *table = member_table(survey);

    if (!state->lease_valid)
        km_log(KM_LOG_WARN, "no server has a lease, so this may be out of date");

    if (cli_options.is_json) {
        km_result_set("master_key=%s resealing=%d records_left=%" PRIu64 " old_keys=%zu"
                      " lease_valid=%d",
                      format_check(state->check).text, state->is_resealing, state->records_left,
                      state->n_old_keys, state->lease_valid);
    } else {
        printf("Master key: %s\n", format_check(state->check).text);
        print_old_keys(state);
        if (state->is_resealing)
            printf("Resealing:  %" PRIu64 " records left\n", state->records_left);

        putchar('\n');
    }

    cli_table_print(table);
    cli_table_free(table);
}

enum cli_exit cli_master_key_status(void)
{
    cli_parse(NULL /* options */,
              "Each server rereads its key files. Keys are identified by check values, which "
              "reveal nothing about them.",
              "--context prod-operator");

    print_status(require_survey(false /* needs_lease */));
    return CLI_OK;
}

/* --- rotate --- */

/* Returns the key that has replaced the current one in every member's master_key, or an empty
 * value. */
static ProtobufCBinaryData find_replacement(const struct survey *survey)
{
    static const ProtobufCBinaryData none = {0, NULL};
    ProtobufCBinaryData replacement = survey->state->file->check;

    for (size_t i = 0; i < survey->n_members; i++) {
        const Kmw__MasterKeyStatusReply *keys = survey->members[i].keys;

        if (keys && !is_same_key(keys->file->check, replacement))
            return none;
    }

    return is_same_key(replacement, survey->state->check) ? none : replacement;
}

/* Returns the key to rotate to: a new one, else the current one if its rotation is being repeated,
 * else an empty value. */
static ProtobufCBinaryData find_target(const struct survey *survey)
{
    ProtobufCBinaryData current = survey->state->check;
    bool is_repeated = survey->state->is_resealing;

    for (size_t i = 0; i < survey->n_members; i++) {
        const Kmw__MasterKeyStatusReply *keys = survey->members[i].keys;

        if (!keys || keys->next_file->check.len == 0)
            continue;
        if (!is_same_key(keys->next_file->check, current))
            return keys->next_file->check;
        is_repeated |= !is_same_key(keys->file->check, current); /* only in next_master_key */
    }

    return is_repeated ? current : find_replacement(survey);
}

/* Returns whether the member has answered, and logs an error if not. */
static bool answers(const struct member *member)
{
    if (!member->keys)
        km_log(KM_LOG_ERROR,
               "server %s does not answer" KM_REMEDY "start it or remove it from the cluster",
               member->server->name);
    return member->keys != NULL;
}

/* Returns whether the member has the key `target`, and logs the reason if not. */
static bool is_ready(const struct member *member, ProtobufCBinaryData target)
{
    const char *name = member->server->name;

    if (!answers(member))
        return false;

    const Kmw__MasterKeyFile *file = member->keys->next_file;
    if (is_same_key(member->keys->file->check, target) || is_same_key(file->check, target))
        return true;

    if (file->error[0] != '\0')
        km_log(KM_LOG_ERROR, "server %s: %s", name, file->error);
    else if (file->check.len == 0 || target.len == 0)
        km_log(KM_LOG_ERROR,
               "server %s has no new master key" KM_REMEDY "install it as %s, or use --generate",
               name, file->source);
    else
        km_log(KM_LOG_ERROR,
               "server %s has key %s in %s, but another server has %s" KM_REMEDY
               "install the same key on all",
               name, format_check(file->check).text, file->source, format_check(target).text);
    return false;
}

static enum cli_exit prepare_members(const struct survey *survey, ProtobufCBinaryData target)
{
    bool are_ready = true;

    /* A repeated command finds that the switch has happened. */
    if (is_same_key(target, survey->state->check))
        return CLI_OK;

    for (size_t i = 0; i < survey->n_members; i++)
        are_ready &= is_ready(&survey->members[i], target);
    if (!are_ready)
        return CLI_REFUSED;

    return run_step_on_all(survey, KMW__MASTER_KEY_CHANGE__STEP__PREPARE, target);
}

/* Has one member generate a key, and all store it. The key reaches them through the log. */
static enum cli_exit generate_key(const struct survey *survey,
                                  uint8_t ret_check[KM_MASTER_CHECK_LEN])
{
    const ProtobufCBinaryData current = survey->state->check;
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    bool have_answered = true;

    for (size_t i = 0; i < survey->n_members; i++)
        have_answered &= answers(&survey->members[i]);
    if (!have_answered)
        return CLI_REFUSED;

    KM_TRY(run_step_on_all(survey, KMW__MASTER_KEY_CHANGE__STEP__OFFER, current));
    KM_TRY(run_step(survey->members[0].server, KMW__MASTER_KEY_CHANGE__STEP__GENERATE, current,
                    &reply));

    if (reply->result_case != KMW__REPLY__RESULT_MASTER_KEY_STATUS ||
        reply->master_key_status->check.len != KM_MASTER_CHECK_LEN ||
        is_same_key(reply->master_key_status->check, current))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "server %s reports an unexpected key" KM_REMEDY
                              "check its version and its log",
                              survey->members[0].server->name);

    memcpy(ret_check, reply->master_key_status->check.data, KM_MASTER_CHECK_LEN);
    return run_step_on_all(survey, KMW__MASTER_KEY_CHANGE__STEP__PREPARE,
                           reply->master_key_status->check);
}

/* A server moves a key that it has generated to master_key soon after the switch. */
static enum cli_exit wait_for_files(const struct survey *survey, ProtobufCBinaryData target,
                                    unsigned timeout_s)
{
    KM_WAITING_FOR("the servers to store the new master key");
    int64_t deadline_ms = km_now_ms() + (int64_t)timeout_s * 1000;

    for (size_t i = 0; i < survey->n_members;) {
        struct member member = fetch_key_status(survey->members[i].server);
        bool is_moved = member.keys && is_same_key(member.keys->file->check, target);

        kmw__reply__free_unpacked(member.reply, NULL);
        if (is_moved)
            i++;
        else if (km_now_ms() < deadline_ms)
            usleep(POLL_US);
        else
            return KM_LOG_FAILURE(CLI_UNREACHABLE,
                                  "server %s has not moved the new key to its master_key" KM_REMEDY
                                  "see its log and `keymoot master-key status`",
                                  member.server->name);
    }

    return CLI_OK;
}

static enum cli_exit wait_for_resealing(unsigned stall_s)
{
    KM_WAITING_FOR("the servers to reseal all keys");
    uint64_t fewest = UINT64_MAX;
    int64_t progress_ms = km_now_ms();
    int64_t next_print_ms = 0;

    while (km_now_ms() - progress_ms < (int64_t)stall_s * 1000) {
        Kmw__MasterKeyStatus body = KMW__MASTER_KEY_STATUS__INIT;
        Kmw__Request request = km_request_of(&body.base);
        KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

        enum cli_exit code =
            cli_status_of(cluster_try_call(cluster_connect(), &request, &reply, NULL));
        const Kmw__MasterKeyStatusReply *keys = code == CLI_OK ? keys_of(reply) : NULL;
        if (keys && !keys->is_resealing)
            return CLI_OK;

        if (keys && keys->records_left < fewest) {
            fewest = keys->records_left;
            progress_ms = km_now_ms();
            if (progress_ms >= next_print_ms) {
                printf("Resealing: %" PRIu64 " records left.\n", fewest);
                next_print_ms = progress_ms + PRINT_MS;
            }
        }

        usleep(POLL_US);
    }

    return KM_LOG_FAILURE(CLI_UNREACHABLE,
                          "resealing made no progress for %u s" KM_REMEDY
                          "see the servers' logs, then repeat this command",
                          stall_s);
}

static enum cli_exit rotate(const struct survey *survey, bool generates, unsigned stall_s)
{
    uint8_t generated[KM_MASTER_CHECK_LEN] = {0};
    ProtobufCBinaryData target = km_bytes(generated, sizeof(generated));
    enum cli_exit code = CLI_OK;

    /* A server cannot test its own TPM, and the timer's result may be 15 minutes old. */
    km_storage_configure(km_find_admin(), NULL);
    km_storage_test_tpm();

    if (generates) {
        code = generate_key(survey, generated);
    } else {
        target = find_target(survey);
        code = prepare_members(survey, target);
    }
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "the master key was not changed");

    code = switch_key(target);
    if (code != CLI_OK)
        return KM_LOG_FAILURE(code, "keep both key files until this command has succeeded");

    bool is_repeated = is_same_key(target, survey->state->check);
    printf("The master key is %s %s.\n", is_repeated ? "already" : "now",
           format_check(target).text);
    km_result_set("master_key=%s changed=%d", format_check(target).text, !is_repeated);

    KM_TRY(wait_for_resealing(stall_s));

    puts("All records are sealed under the new key.");
    if (generates)
        puts("Only the servers have that key, so take a backup with --master-key now.");
    else
        puts("Take a backup now, with the new key file as --master-key.\n"
             "Keep a copy of the old key: earlier backups still need it.\n"
             "Then, on each server, move the new key file over the old one.");
    if (!generates && survey->cluster->is_master_key_encrypted)
        puts("If you installed a plain file, encrypt it with `keymoot master-key protect`.");

    puts("Earlier session keys still work, but can no longer wrap, be wrapped, be combined\n"
         "with another key, or create a token object.\n"
         "If a former server or anyone else has the old key, the rotation is complete only\n"
         "after `keymoot master-key retire`.");
    return generates ? wait_for_files(survey, target, stall_s) : CLI_OK;
}

enum cli_exit cli_master_key_rotate(void)
{
    unsigned stall_s = STALL_S;
    bool generates = false;
    const struct km_option options[] = {
        {"generate", KM_OPT_FLAG, &generates, NULL,
         .help = "have the servers generate the new key"},
        {"timeout", KM_OPT_NUMBER, &stall_s, "SECONDS",
         .help = "time to wait without progress (default: 60)", .min = 1, .max = 86400},
        {0},
    };

    cli_parse(options,
              "Without --generate, first install the new key on every server, next to the old key "
              "file and with \".next\" appended to its name. Applications keep running. Repeat the "
              "command if it is interrupted.",
              "--generate --context prod-operator");

    setvbuf(stdout, NULL, _IOLBF, 0);
    return rotate(require_survey(true /* needs_lease */), generates, stall_s);
}

/* --- retire --- */

static enum cli_exit retire(const struct survey *survey)
{
    Kmw__MasterKeyChange body =
        change_of(KMW__MASTER_KEY_CHANGE__STEP__RETIRE, survey->state->check);
    Kmw__Request request = km_request_of(&body.base);

    km_result_set("master_key=%s retired_keys=%zu changed=%d",
                  format_check(survey->state->check).text, survey->state->n_old_keys,
                  survey->state->n_old_keys > 0);
    if (survey->state->n_old_keys > 0) {
        if (survey->state->retire_refusal[0] != '\0')
            return KM_LOG_FAILURE(CLI_REFUSED, "%s", survey->state->retire_refusal);

        print_old_keys(survey->state);
        puts("Retiring destroys the session keys that applications made under these keys.\n"
             "Workloads with a certificate from before the rotation must get a new one.\n"
             "Restoring single keys from an earlier backup will need --reseal.\n"
             "Logins, token objects and PINs are not affected.\n"
             "If an old key was disclosed, also change the PINs, which ends all logins.");

        cluster_confirm_or_exit("Retire the old master keys now?");

        KM_TRY(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, NULL));
    }

    puts("The cluster accepts no old master key.");
    return CLI_OK;
}

enum cli_exit cli_master_key_retire(void)
{
    cli_parse(NULL /* options */,
              "This destroys the session keys that were made under old master keys; logins stay "
              "valid. Use it if an old key was disclosed. The servers never retire a key by "
              "themselves.",
              "--context prod-operator --dry-run");

    return retire(require_survey(true /* needs_lease */));
}
