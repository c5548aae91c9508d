/* SPDX-License-Identifier: Apache-2.0
 *
 * The command line of keymootd --restore, --verify, --rehearse and --recover. keymoot has the help
 * texts and checks which options belong to which command. Main thread.
 */
#include "server/recovery/recovery.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/options.h"
#include "server/backend/storage_key.h"
#include "server/config/service_user.h"

#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { EXIT_USAGE = 2, EXIT_CONF = 5 }; /* as in cli/core/cli.h */

struct arguments {
    const char *config;
    struct km_restore_options restore;
    struct km_recover_options recover;
};

bool km_recovery_is_command(const char *argument)
{
    return strcmp(argument, "--restore") == 0 || strcmp(argument, "--verify") == 0 ||
           strcmp(argument, "--rehearse") == 0 || strcmp(argument, "--recover") == 0;
}

static enum km_err parse(int argc, char **argv, struct arguments *ret, struct km_error *error)
{
    const struct km_option options[] = {
        {"config", KM_OPT_TEXT, &ret->config, .placeholder = "FILE"},
        {"from", KM_OPT_TEXT, &ret->restore.from, .placeholder = "FILE"},
        {"ca", KM_OPT_TEXT, &ret->restore.ca, .placeholder = "FILE"},
        {"fingerprint", KM_OPT_TEXT, &ret->restore.fingerprint, .placeholder = "HEX"},
        {"master-key", KM_OPT_TEXT, &ret->restore.master_key, .placeholder = "FILE"},
        {"protection", KM_OPT_TEXT, &ret->restore.protection, .placeholder = "KIND"},
        {"alone", KM_OPT_FLAG, .target = &ret->restore.alone},
        {"allow-unusable-keys", KM_OPT_FLAG, .target = &ret->restore.allow_unusable_keys},
        {"header-only", KM_OPT_FLAG, .target = &ret->restore.header_only},
        {"result-fd", KM_OPT_NUMBER, &ret->restore.result_fd, "FD", .min = 1, .max = INT_MAX},
        {"ignore-running", KM_OPT_FLAG, .target = &ret->recover.ignore_running},
        {"reset-policy", KM_OPT_FLAG, .target = &ret->recover.reset_policy},
        {"yes", KM_OPT_FLAG, .target = &ret->recover.confirm.yes},
        {"dry-run", KM_OPT_FLAG, .target = &ret->recover.confirm.dry_run},
        {0},
    };

    enum km_err err = km_options_parse(options, argc, argv, error);

    ret->restore.ignore_running = ret->recover.ignore_running;
    return err;
}

static enum km_err recover(const struct km_server_conf *conf,
                           const struct km_recover_options *options)
{
    struct km_error error = {0};

    if (km_service_user_enter(conf, false /* creates_dirs */, &error) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_IO, "%s", error.reason);
    return km_recover(conf, options);
}

static enum km_err run(const char *command, const struct km_server_conf *conf,
                       const struct arguments *arguments)
{
    const struct km_restore_options *options = &arguments->restore;
    bool is_restore = strcmp(command, "--restore") == 0;

    if (strcmp(command, "--recover") == 0 && conf)
        return recover(conf, &arguments->recover);
    if (strcmp(command, "--verify") == 0 && options->from && !options->allow_unusable_keys)
        return km_verify_backup(conf, options);
    if (strcmp(command, "--rehearse") == 0 && options->from && options->result_fd != 0 &&
        !options->header_only)
        return km_rehearse_restore(conf, options);
    if (is_restore && conf && options->from && !options->header_only &&
        !arguments->recover.confirm.dry_run)
        return km_restore(conf, options);

    return KM_LOG_FAILURE(KM_ERR_ARG, "missing or unsuitable options for %s; see `keymoot --help`",
                          command);
}

int km_recovery_main(int argc, char **argv)
{
    struct arguments arguments = {0};
    struct km_server_conf conf;
    struct km_error error = {0};

    signal(SIGPIPE, SIG_IGN);
    signal(SIGXFSZ, SIG_IGN);
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (km_log_open("keymoot", "stderr", KM_LOG_WARN) != KM_OK)
        return EXIT_FAILURE;

    if (parse(argc, argv, &arguments, &error) != KM_OK)
        return KM_LOG_FAILURE(EXIT_USAGE, "%s; see `keymoot --help`", error.reason);
    if (arguments.config && km_server_conf_read(arguments.config, &conf, &error) != KM_OK)
        return KM_LOG_FAILURE(EXIT_CONF, "%s (--config takes a server.conf)", error.reason);

    km_storage_configure(NULL, arguments.config);

    enum km_err err = run(argv[0], arguments.config ? &conf : NULL, &arguments);
    if (arguments.config)
        km_server_conf_fini(&conf);

    if (err == KM_ERR_ARG)
        return EXIT_USAGE;
    return err ? EXIT_FAILURE : EXIT_SUCCESS;
}
