/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot, the administration command: looks up the subcommand in commands.def and runs it.
 * OpenSSL is initialized without the system's configuration, which might load keymoot's own
 * PKCS#11 module.
 */
#include "config.h"

#include "cli/commands.h"

#include "cli/core/daemon.h"
#include "cli/core/pin.h"
#include "common/util/file.h"
#include "common/util/log.h"

#include <locale.h>
#include <openssl/crypto.h>
#include <string.h>
#include <sys/prctl.h>
#include <unistd.h>

#define SECURE_HEAP (64 * 1024) /* OpenSSL's locked memory for private keys */

/* It also holds the random generators of each thread. */
#define THREADED_SECURE_HEAP (2 * 1024 * 1024)

static bool is_help(const char *word)
{
    return strcmp(word, "--help") == 0 || strcmp(word, "-h") == 0 || strcmp(word, "help") == 0;
}

static enum cli_exit print_help(int n, char **words)
{
    if (n == 0 || (n == 1 && cli_has_subcommands(words[0]))) {
        cli_print_commands(stdout, n == 0 ? NULL : words[0]);
        return CLI_OK;
    }

    const struct cli_command *command = cli_find_command(n, words);
    if (!command)
        return cli_fail_unknown(n, words);

    /* Pass none of the user's arguments on, because "--" would turn --help into an operand. */
    static char *help[] = {"", "", "--help", NULL};
    return cli_run_command(command, 3, help);
}

static enum cli_exit run_command(const struct cli_command *command, int n, char **words)
{
    /* OpenSSL calls mlock. A client command may run under an application's system call filter,
     * which can end the process for that. */
    bool may_lock = !(command->flags & CLI_TAKES_PIN) || prctl(PR_GET_SECCOMP) <= 0;
    bool is_threaded = command->flags & CLI_IS_THREADED;
    size_t heap_size = is_threaded ? THREADED_SECURE_HEAP : SECURE_HEAP;
    int status = may_lock ? CRYPTO_secure_malloc_init(heap_size, 32) : 1;

    if (status == 0)
        return KM_LOG_FAILURE(CLI_FAILED, CLI_NO_LOCKED_MEMORY);
    if (status == 2 /* not locked */ && is_threaded)
        km_log(KM_LOG_WARN, "cannot lock memory, so private keys may be written to swap; raise "
                            "`ulimit -l` to 4096");

    return cli_run_command(command, n, words);
}

/* `words` are the `n` arguments after the program's name. */
static enum cli_exit run(int n, char **words)
{
    if (n < 1) {
        cli_print_commands(stderr, NULL);
        return CLI_USAGE;
    }

    if (strcmp(words[0], "--version") == 0 || strcmp(words[0], "version") == 0) {
        puts("keymoot " PACKAGE_VERSION);
        return CLI_OK;
    }

    if (n > 1 && strcmp(words[0], "--complete") == 0)
        return cli_complete(n - 1, words + 1);
    if (is_help(words[0]))
        return print_help(n > 1 && is_help(words[1]) ? 0 : n - 1, words + 1);

    const struct cli_command *command = cli_find_command(n, words);
    if (command)
        return run_command(command, n, words);
    if (n > 1 && is_help(words[1]))
        return print_help(1, words);
    if (n > 1 || !cli_has_subcommands(words[0]))
        return cli_fail_unknown(n, words);

    cli_print_commands(stderr, words[0]);
    return CLI_USAGE;
}

int main(int argc, char **argv)
{
    if (!km_file_reserve_standard_fds())
        return CLI_FAILED;

    /* In the C locale, libsmartcols would escape non-ASCII characters. */
    setlocale(LC_CTYPE, "");

    km_terminal_open();
    if (km_log_open("keymoot", "stderr", KM_LOG_WARN) != KM_OK)
        return CLI_FAILED;
    if (OPENSSL_init_crypto(OPENSSL_INIT_NO_LOAD_CONFIG, NULL) != 1)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot initialize OpenSSL; check its installation");

    pin_init();
    km_tls_key_set_filter(cli_unseal_tls_key);
    cli_exit(run(argc - 1, argv + 1));
}
