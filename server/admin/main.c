/* SPDX-License-Identifier: Apache-2.0
 *
 * The entry point of keymoot-admin, which works on a server's files and HSM without being a server.
 * keymoot passes it the offline commands with their words and options unchanged. keymootd, its
 * systemd units and keymoot also run it as the helper of storage_key.h.
 */
#include "server/admin/ceremony.h"
#include "server/admin/init.h"
#include "server/admin/storage_key.h"
#include "server/backend/process/child_spawn.h"
#include "server/recovery/recovery.h"
#include "server/util/program.h"

#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/terminal.h"

#include <config.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static int run(const struct km_offline_options *options)
{
    if (options->command == KM_OFFLINE_INIT)
        return km_init_run(options);
    if (options->command >= KM_OFFLINE_HSM_CHECK)
        return km_ceremony_run(options);
    return km_recovery_run(options);
}

/* `argv` begins with the command's last word. `name` may be "". */
static int parse_and_run(const char *group, const char *name, int argc, char **argv)
{
    struct km_offline_options options;
    struct km_option table[KM_OPTIONS_MAX];
    struct km_error error = {0};

    km_terminal_open();
    if (km_log_open("keymoot", "stderr", KM_LOG_WARN) != KM_OK)
        return EXIT_FAILURE;

    km_offline_options_init(&options, km_offline_find(group, name), table);
    enum km_err err = km_options_parse(table, argc, argv, &error);

    if (err ? km_arguments_have(argv, "--json") : options.is_json)
        km_result_open();
    if (!err)
        return km_program_end(run(&options));

    km_error_advise(&error, "see `keymoot %s%s%s --help`", group, name[0] != '\0' ? " " : "", name);
    return km_program_end(KM_LOG_REASON(KM_EXIT_USAGE, &error));
}

int main(int argc, char **argv)
{
    char hsm[PATH_MAX] = KM_KEPT_HSM_PATH;

    if (!km_program_begin("keymoot"))
        return EXIT_FAILURE;

    if (argc == 0 || strcmp(argv[0], KM_KEPT_ADMIN) != 0)
        km_program_path(KM_HSM_PROGRAM, hsm);
    km_storage_keep_programs("/proc/self/exe", hsm);
    km_hsm_program_keep(hsm);

    if (argc == 4 && strcmp(argv[1], KM_STORAGE_OPTION) == 0)
        return km_storage_main(argv[2], argv[3]);
    if (argc == 3 && strcmp(argv[1], KM_RESTART_OPTION) == 0)
        return km_check_restart_main(argv[2]);
    if (argc > 1 && km_offline_find(argv[1], "") < KM_OFFLINE_COMMANDS)
        return parse_and_run(argv[1], "", argc - 1, argv + 1);
    if (argc > 2 && km_offline_find(argv[1], argv[2]) < KM_OFFLINE_COMMANDS)
        return parse_and_run(argv[1], argv[2], argc - 2, argv + 2);

    fputs(KM_ADMIN_PROGRAM " " PACKAGE_VERSION " is for internal use by keymoot\n", stderr);
    return KM_EXIT_USAGE;
}
