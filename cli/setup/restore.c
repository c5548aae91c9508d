/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot restore. With --server-config, keymoot-admin does all the work. Otherwise this first sets
 * up the machine as `cluster create` does, but without a master key or data, and starts the server
 * afterwards. admin/ is updated only after the restore, which asks the old servers that are listed
 * there whether they still run. Main thread.
 */
#include "cli/core/daemon.h"
#include "cli/setup/cluster_create.h"

#include "cli/pki/invitation.h"
#include "common/backup/file.h"
#include "common/backup/needs.h"
#include "common/config/offline.h"
#include "common/program/process.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <string.h>
#include <unistd.h>

#define ARGUMENTS_MAX 24

struct job {
    struct km_offline_options options;
    struct member_options member;
    struct setup setup;
    struct km_backup backup;
    struct km_issuer ca;
    bool has_changed; /* according to the JSON result of keymoot-admin */
};

/* --- running keymoot-admin --- */

struct arguments {
    const char *words[ARGUMENTS_MAX]; /* end with NULL */
    size_t n;
};

/* Each adds nothing if its last argument is false or NULL. */
static void add_flag(struct arguments *arguments, const char *name, bool is_given)
{
    if (is_given)
        arguments->words[arguments->n++] = name;
}

static void add_option(struct arguments *arguments, const char *name, const char *value)
{
    add_flag(arguments, name, value != NULL);
    add_flag(arguments, value, value != NULL);
}

/* Makes the JSON result in `fd` a part of this command's. */
static void adopt_result(struct job *job, int fd)
{
    json_t *result = lseek(fd, 0, SEEK_SET) == 0 ? json_loadfd(fd, 0, NULL) : NULL;
    const json_t *error = json_object_get(result, "error");

    job->has_changed = json_is_true(json_object_get(result, "changed"));
    if (json_string_value(json_object_get(error, "message")))
        km_result_set_error(km_json_text(error, "message"), km_json_text(error, "remedy"), NULL);
    if (result)
        km_result_merge(result);
}

/* `operand` may be NULL. Returns the exit status of keymoot-admin, which reports its own errors. */
static enum cli_exit run_admin(struct job *job, struct arguments arguments, const char *operand)
{
    const struct setup_path config = setup_path(&job->setup, "server.conf");
    KM_CLEANUP(memory_file_close) struct memory_file output = {0};
    struct km_error error = {0};

    if (cli_options.is_json)
        KM_TRY(memory_file_open(km_text_bytes(""), &output));

    add_flag(&arguments, "--json", cli_options.is_json);
    add_option(&arguments, "--server-config", config.text);
    add_option(&arguments, "--", operand);
    fflush(stdout);

    pid_t pid = km_program_spawn(arguments.words, (struct km_streams){.out = output.fd}, &error);
    if (pid < 0)
        return cli_fail(CLI_FAILED, &error);

    int status = km_program_wait(pid);
    if (status < 0)
        return KM_LOG_FAILURE(
            CLI_FAILED, KM_ADMIN_PROGRAM " ended with signal %d" KM_REMEDY "repeat this command",
            -status);

    if (cli_options.is_json)
        adopt_result(job, output.fd);
    return status;
}

/* Writes a request and returns CLI_PENDING if the backup needs key sets, and the HSM has none. */
static enum cli_exit request_key_sets(struct job *job)
{
    const struct arguments arguments = {{KM_ADMIN_PROGRAM, "hsm", "join", "--new-machine"}, 4};
    uint32_t numbers[KM_KEYSETS_MAX];
    struct km_error error = {0};

    if (!job->setup.needs_key_set || job->options.allow_unusable_keys ||
        km_backup_needed_sets(job->backup.header, numbers) == 0)
        return CLI_OK;

    enum cli_exit code = run_admin(job, arguments, NULL);
    if (code != CLI_PENDING)
        return code;

    km_error_set(&error, "the restore is pending until the HSM has the key set" KM_REMEDY
                         "take these two steps with the spare HSM, and repeat this command");
    return cli_fail(CLI_PENDING, &error);
}

static enum cli_exit restore_data(struct job *job)
{
    const struct km_offline_options *options = &job->options;
    const struct setup_path key = setup_path(&job->setup, "server/master.key");
    struct arguments arguments = {{KM_ADMIN_PROGRAM, "restore", "--alone", "--new-machine"}, 4};

    add_option(&arguments, "--master-key", job->backup.header->has_master_key ? key.text : NULL);
    add_option(&arguments, "--protection", job->setup.options.protection);
    add_option(&arguments, "--fingerprint", options->fingerprint);
    add_option(&arguments, "--ca", options->ca);
    add_flag(&arguments, "--ignore-running", options->ignore_running);
    add_flag(&arguments, "--allow-unusable-keys", options->allow_unusable_keys);
    add_flag(&arguments, "--yes", options->confirm.yes);

    return run_admin(job, arguments, options->from);
}

/* --- the machine --- */

/* A new CA would shut out every application, so it is never created in passing. */
static enum cli_exit open_ca(struct job *job)
{
    const struct setup *setup = &job->setup;
    const struct setup_path dir = setup_path(setup, "admin/pki");

    if (!setup_has_file(setup, "admin/pki/ca.crt"))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s has no CA for the server's certificate" KM_REMEDY
                              "put your copy of admin/ there; if the CA is lost, see \"Restoring "
                              "without the CA\" in docs/reference/backup.md",
                              dir.text);
    return founder_open_ca(setup, &job->ca);
}

static enum cli_exit set_up_machine(struct job *job)
{
    struct setup *setup = &job->setup;
    const char *copy = job->options.master_key;

    if (copy && km_backup_read_master_key(job->backup.header, copy, &setup->master_key, NULL))
        return CLI_FAILED;

    KM_TRY(open_ca(job));
    if (!setup->has_conf) {
        KM_TRY(founder_mark_unfinished(setup));
        KM_TRY(founder_certify_server(setup, &job->ca));
        KM_TRY(setup_finish(setup, NULL /* members */, 0));
    }

    return copy ? setup_store_master_key(setup) : CLI_OK;
}

static enum cli_exit restore_on_new_machine(struct job *job)
{
    struct setup *setup = &job->setup;
    bool is_started = false;
    Kmw__Server server;

    if (job->options.master_key_only)
        return KM_LOG_FAILURE(CLI_USAGE, "--master-key-only needs --server-config");

    KM_TRY(member_options_read(&job->member, &server));
    if (km_backup_read(job->options.from, &job->backup) != KM_OK)
        return CLI_FAILED;
    if (!km_is_name(job->backup.header->cluster))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s names no valid cluster" KM_REMEDY "use another backup",
                              job->options.from);

    KM_TRY(setup_open(setup, job->backup.header->cluster, &server));
    KM_TRY(set_up_machine(job));
    KM_TRY(request_key_sets(job));
    KM_TRY(restore_data(job));
    KM_TRY(founder_create_administrators(setup, &job->ca));
    KM_TRY(founder_protect_administrators(setup));
    founder_add_contexts(setup);

    KM_TRY(setup_start(setup, &is_started));
    km_result_set("started=%d changed=%d", is_started, job->has_changed);
    return is_started ? setup_await_listening(setup) : CLI_OK;
}

/* --- the command --- */

/* Fills the zeroed `ret` with the options of keymoot-admin, and those for a new machine. */
static void list_options(struct job *job, struct km_option ret[KM_OPTIONS_MAX])
{
    const struct km_option for_machine[] = {
        MEMBER_OPTIONS(&job->member, "server", false),
        SETUP_OPTIONS(&job->setup.options),
        {0},
    };
    struct km_option for_admin[KM_OPTIONS_MAX];

    km_offline_options_init(&job->options, KM_OFFLINE_RESTORE, for_admin);
    for (const struct km_option *row = for_admin; row->target; row++) {
        if (row->target == &job->options.protection || row->target == &job->options.is_json)
            continue;

        *ret = *row;
        ret++->is_required &= row->target != &job->options.config;
    }

    for (const struct km_option *row = for_machine; row->target; row++) {
        *ret = *row;
        ret->alternatives = row->is_required ? "master-key-only" : NULL;
        ret++->is_required = false;
    }
}

static bool names_server_config(void)
{
    return km_arguments_have(cli_invocation.argv, "--server-config") && !cli_asks_for_help() &&
           !cli_invocation.complete;
}

enum cli_exit cli_restore(void)
{
    struct job job = {.setup.is_restore = true};
    struct km_option options[KM_OPTIONS_MAX] = {0};

    if (names_server_config() && km_arguments_have(cli_invocation.argv, "--server")) {
        cli_open_unparsed_result(cli_invocation.argv);
        return KM_LOG_FAILURE(CLI_USAGE, "give either --server or --server-config");
    }
    if (names_server_config())
        return cli_exec_admin();

    list_options(&job, options);
    cli_parse(options,
              "Stop all old servers. Put your copy of admin/ into /etc/keymoot on ONE new machine, "
              "and run this there as root, with --server, --zone and --host. It sets up and starts "
              "a server with the backup's data. Then run `keymoot cluster review`, and add the "
              "others with `keymoot cluster invite` and `join`. If the HSM lacks the key set, the "
              "command writes a request for it, and exits with status 13.\n"
              "With --server-config instead, it only writes the data and the master key of a "
              "server that is set up. Without --alone, [members] must then list the backup's "
              "members, and each of them must be restored. If only a master key's file is lost, or "
              "the HSM or TPM that encrypts it, add --master-key-only, which keeps all data.\n"
              "Without --fingerprint, the command shows the backup's signer and date, and asks for "
              "confirmation. It reads the shares from standard input, one per line, and tests "
              "every key before it writes any data. It never replaces a server's data. Repeat it "
              "if it is interrupted.",
              "monday.kmb --server a --zone a --host 192.0.2.1");

    enum cli_exit code = restore_on_new_machine(&job);

    km_issuer_fini(&job.ca);
    setup_close(&job.setup);
    km_backup_fini(&job.backup);
    return code;
}
