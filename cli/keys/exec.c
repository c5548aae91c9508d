/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot exec: reads secrets into sealed in-memory files, and then replaces itself with a program
 * that inherits them. The program's environment and arguments get only their paths. Main thread.
 */
#include "config.h"

#include "cli/keys/secret_command.h"

#include "common/util/file.h"
#include "common/util/log.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

/* The exit statuses of env(1). */
#define EXIT_NOT_STARTED 125
#define EXIT_NOT_EXECUTABLE 126
#define EXIT_NOT_FOUND 127

#define FD_MIN 64 /* shell scripts and socket activation take low descriptors without looking */
#define SEALS (F_SEAL_WRITE | F_SEAL_GROW | F_SEAL_SHRINK | F_SEAL_SEAL)
#define VARIABLE_CHARACTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_"

/* One --secret option. */
struct binding {
    char *variable;
    const char *name;
    char path[32];
};

struct bindings {
    struct binding *items;
    size_t n;
};

/* --- options --- */

static const struct binding *find_binding(const struct bindings *bindings, const char *variable,
                                          size_t len)
{
    for (size_t i = 0; i < bindings->n; i++) {
        const struct binding *binding = &bindings->items[i];

        if (strlen(binding->variable) == len && memcmp(binding->variable, variable, len) == 0)
            return binding;
    }

    return NULL;
}

static bool add_binding(struct bindings *bindings, const char *option)
{
    size_t len = strspn(option, VARIABLE_CHARACTERS);

    if (len == 0 || (option[0] >= '0' && option[0] <= '9') || option[len] != '=' ||
        option[len + 1] == '\0')
        return KM_LOG_FAILURE(false, "--secret takes VARIABLE=NAME, not '%s'", option);
    if (find_binding(bindings, option, len))
        return KM_LOG_FAILURE(false, "the variable %.*s is given twice; remove one", (int)len,
                              option);

    char *variable = strndup(option, len);
    cli_check_allocation(variable != NULL);
    bindings->items[bindings->n++] = (struct binding){variable, option + len + 1, ""};
    return true;
}

static bool parse_bindings(const struct km_option_list *options, struct bindings *ret)
{
    ret->items = cli_calloc(options->n, sizeof(*ret->items));

    for (size_t i = 0; i < options->n; i++)
        if (!add_binding(ret, options->items[i]))
            return false;
    return true;
}

static void free_bindings(struct bindings *bindings)
{
    for (size_t i = 0; i < bindings->n; i++)
        free(bindings->items[i].variable);
    free(bindings->items);
}

/* --- files --- */

/* Returns a descriptor that the program inherits, or -1 with errno set. The mode satisfies programs
 * that refuse a key file which others could read. */
static int create_sealed_file(const struct km_secret *content)
{
    int fd = memfd_create("keymoot-secret", MFD_CLOEXEC | MFD_ALLOW_SEALING);
    int inherited = -1;

    if (fd < 0)
        return -1;

    if (km_file_write_all(fd, content->data, content->len) && lseek(fd, 0, SEEK_SET) == 0 &&
        fchmod(fd, S_IRUSR) == 0 && fcntl(fd, F_ADD_SEALS, SEALS) == 0)
        inherited = fcntl(fd, F_DUPFD, FD_MIN);

    int saved_errno = errno;
    close(fd);
    errno = saved_errno;
    return inherited;
}

static enum km_err provide(struct login *login, struct binding *binding, struct km_error *error)
{
    struct secret_value value = {0};

    enum km_err err = secret_get(login, binding->name, SECRET_CURRENT, &value, error);
    if (err)
        return err;

    int fd = create_sealed_file(&value.bytes);
    if (fd < 0)
        err = km_fail(error, KM_ERR_IO, "cannot create an in-memory file: %s", strerror(errno));

    km_secret_free(&value.bytes);
    snprintf(binding->path, sizeof(binding->path), "/dev/fd/%d", fd);
    return err;
}

/* Continues after a refusal, so that one run reports all missing secrets and requests all
 * approvals. */
static bool provide_all(struct bindings *bindings)
{
    struct login *login = NULL;
    enum km_err err = KM_OK;
    bool has_all = true;

    if (login_open(cli_options.token, cli_options.pin_file, &login) != CLI_OK)
        return false;

    for (size_t i = 0; i < bindings->n && err != KM_ERR_NET; i++) {
        struct km_error error = {0};

        err = provide(login, &bindings->items[i], &error);
        if (err)
            secret_log_failure(bindings->items[i].name, err, &error);
        has_all &= !err;
    }

    login_close(login);
    return has_all;
}

/* --- the program --- */

/* Returns a copy of `argument` with each {VARIABLE} replaced by its path. Other braces stay. */
static char *expand(const struct bindings *bindings, const char *argument)
{
    char *result = NULL;
    size_t size = 0;
    FILE *out = open_memstream(&result, &size);

    cli_check_allocation(out != NULL);

    for (const char *at = argument; *at != '\0'; at++) {
        size_t len = *at == '{' ? strspn(at + 1, VARIABLE_CHARACTERS) : 0;
        const struct binding *binding =
            at[len + 1] == '}' ? find_binding(bindings, at + 1, len) : NULL;

        if (binding) {
            fputs(binding->path, out);
            at += len + 1;
        } else {
            fputc(*at, out);
        }
    }

    cli_check_allocation(fclose(out) == 0);
    return result;
}

/* Returns only if the program could not be started. */
static int run_program(const struct bindings *bindings, struct km_option_list *command)
{
    /* The program gets this command's identity instead of the current context, and no PIN. */
    if (cli_options.context)
        cli_check_allocation(setenv("KEYMOOT_CONF", cli_options.config, 1) == 0 &&
                             setenv("KEYMOOT_TOKEN", cli_options.token, 1) == 0);
    unsetenv("KEYMOOT_PIN_FILE");

    for (size_t i = 0; i < bindings->n; i++)
        cli_check_allocation(setenv(bindings->items[i].variable, bindings->items[i].path, 1) == 0);

    for (size_t i = 1; i < command->n; i++)
        command->items[i] = expand(bindings, command->items[i]);

    execvp(command->items[0], command->items);

    int status = errno == ENOENT ? EXIT_NOT_FOUND : EXIT_NOT_EXECUTABLE;
    km_log(KM_LOG_ERROR, "cannot run %s: %s", command->items[0], strerror(errno));
    for (size_t i = 1; i < command->n; i++)
        free(command->items[i]);
    return status;
}

enum cli_exit cli_exec(void)
{
    struct km_option_list secrets = {0};
    struct km_option_list command = {0};
    const struct km_option options[] = {
        {"secret", KM_OPT_LIST, &secrets, "VARIABLE=NAME", .is_required = true,
         .help = "set VARIABLE to the path of a file with the secret NAME; may be repeated"},
        {NULL, KM_OPT_LIST, &command, "-- PROGRAM [ARGUMENT]...", .is_required = true,
         .help = "in an argument, {VARIABLE} is replaced by that path"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The files are read-only and exist only in memory. If a secret cannot be read, the program "
        "is not started.\nThe exit status is that of the program, or else 125 if keymoot fails, "
        "126 if the program cannot be run and 127 if it is not found.",
        "--token web --secret PASSWORD=db/password -- shop --password-file {PASSWORD}",
    };
    struct bindings bindings = {0};
    int status = EXIT_NOT_STARTED;

    cli_invocation.usage_status = EXIT_NOT_STARTED;
    cli_parse(&usage);
    if (parse_bindings(&secrets, &bindings) && provide_all(&bindings))
        status = run_program(&bindings, &command);

    free_bindings(&bindings);
    free(secrets.items);
    free(command.items);
    return (enum cli_exit)status;
}
