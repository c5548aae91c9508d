/* SPDX-License-Identifier: Apache-2.0
 *
 * Executes keymoot-admin, and uses it to decrypt key files. Main thread.
 */
#include "cli/core/daemon.h"

#include "common/program/command/command.h"
#include "common/program/values.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <errno.h>
#include <libgen.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum cli_exit cli_exec_admin(void)
{
    const struct cli_command *command = cli_invocation.command;
    const size_t argc = (size_t)cli_invocation.argc;
    const char *program = km_find_admin();

    /* argv begins with the command's last word. */
    KM_CLEANUP(km_freep) char **arguments = km_calloc(argc + 3, sizeof(*arguments));
    size_t n = 0;

    arguments[n++] = KM_ADMIN_PROGRAM;
    if (command->name[0] != '\0')
        arguments[n++] = (char *)command->group;
    memcpy(arguments + n, cli_invocation.argv, argc * sizeof(*arguments));
    execvp(program, arguments);

    const char *reason = strerror(errno);
    cli_open_unparsed_result(arguments);
    return KM_LOG_FAILURE(CLI_FAILED, "cannot execute %s: %s" KM_REMEDY KM_NO_SERVER_REMEDY,
                          program, reason);
}

enum cli_exit cli_run_admin(const char *const *arguments)
{
    struct km_error error = {0};
    pid_t pid = km_program_spawn(arguments, (struct km_streams){.out = STDERR_FILENO}, &error);

    if (pid < 0)
        return cli_fail(CLI_FAILED, &error);
    if (km_program_wait(pid) != 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "`keymoot %s %s` has failed" KM_REMEDY
                              "fix the cause and repeat this command",
                              arguments[1], arguments[2]);
    return CLI_OK;
}

/* server.conf names a library to load, so nobody else may have been able to put it there. */
static bool find_config_above(const char *key_path, char ret[PATH_MAX])
{
    char copy[PATH_MAX];
    char above[PATH_MAX + 4];
    char directory[PATH_MAX];
    struct stat st;

    snprintf(copy, sizeof(copy), "%s", key_path);
    snprintf(above, sizeof(above), "%s/..", dirname(copy));
    return realpath(above, directory) && stat(directory, &st) == 0 && st.st_uid == geteuid() &&
           !(st.st_mode & (S_IWGRP | S_IWOTH)) &&
           snprintf(ret, PATH_MAX, "%s/server.conf", directory) < PATH_MAX &&
           access(ret, F_OK) == 0;
}

void cli_prepare_key_file(const char *key_path, const char *config)
{
    char found[PATH_MAX];

    if (!config && find_config_above(key_path, found))
        config = found;
    km_storage_configure(km_find_admin(), config);
}

enum km_err cli_unseal_tls_key(const char *path, struct km_secret *content, struct km_error *error)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    struct km_storage_key storage;

    km_storage_parse(content, &storage);
    if (storage.protection == KM_PROTECTION_NONE)
        return KM_OK;

    /* Some commands connect to each server from a thread of its own. */
    pthread_mutex_lock(&lock);
    cli_prepare_key_file(path, NULL);
    enum km_err err = km_storage_unseal(path, content, error);
    pthread_mutex_unlock(&lock);

    if (err == KM_ERR_BUSY && error)
        km_error_advise(error, "meanwhile, administer the cluster from another machine");
    return err;
}
