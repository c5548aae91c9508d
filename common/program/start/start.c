/* SPDX-License-Identifier: Apache-2.0
 *
 * Starts keymoot and the keymoot-GROUP programs, and runs a command. OpenSSL is initialized without
 * the system's configuration, which might load keymoot's own PKCS#11 module. Main thread.
 */
#include "common/program/start/start.h"

#include "common/program/client/context.h"
#include "common/program/command/pin.h"
#include "common/program/renewal/workload.h"
#include "common/util/file.h"
#include "common/util/log.h"

#include <locale.h>
#include <openssl/crypto.h>
#include <sys/prctl.h>

#define SECURE_HEAP (64 * 1024) /* OpenSSL's locked memory for private keys */

/* Commands with CLI_IS_THREADED need more, because OpenSSL also keeps each thread's random
 * generators in this heap, and from version 4 on, an ML-KEM key of 2 KiB for each connection. */
#define THREADED_SECURE_HEAP (2 * 1024 * 1024)

/* The results of CRYPTO_secure_malloc_init. */
enum { HEAP_FAILED = 0, HEAP_READY = 1, HEAP_NOT_LOCKED = 2 };

enum cli_exit cli_start(void)
{
    if (!km_file_reserve_standard_fds())
        return CLI_FAILED;

    /* All output is UTF-8, and tables need the widths of its characters. */
    setlocale(LC_CTYPE, "C.UTF-8");

    km_terminal_open();
    if (km_log_open("keymoot", "stderr", KM_LOG_WARN) != KM_OK)
        return CLI_FAILED;
    if (OPENSSL_init_crypto(OPENSSL_INIT_NO_LOAD_CONFIG, NULL) != 1)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot initialize OpenSSL" KM_REMEDY "check its installation");

    pin_init();
    return CLI_OK;
}

static void apply_defaults(const struct km_option *own)
{
    const unsigned flags = cli_invocation.command->flags;

    if (!(flags & CLI_TAKES_CLUSTER))
        return;

    context_default_config();

    /* Finding the default token takes a request, so a workload gets its certificate first. */
    if (flags & CLI_TAKES_PIN) {
        enum cli_exit code =
            workload_prepare(flags & CLI_RENEWS_FIRST, flags & CLI_IS_FOR_MACHINE /* waits */);
        if (code != CLI_OK)
            context_give_up(code);
    }

    context_default_token(own);
}

enum cli_exit cli_run_command(const struct cli_command *command, int n, char **words)
{
    int n_skipped = command->name[0] != '\0' ? 1 : 0; /* argv begins with the command's last word */

    /* A container cannot raise its limit on locked memory. */
    if (!(command->flags & CLI_NEEDS_LOCKS))
        km_secret_allow_unlocked();

    cli_invocation.command = command;
    cli_invocation.argc = n - n_skipped;
    cli_invocation.argv = words + n_skipped;
    cli_invocation.usage_status = CLI_USAGE;
    cli_invocation.apply_defaults = apply_defaults;
    return command->run();
}

enum cli_exit cli_run_with_secure_heap(const struct cli_command *command, int n, char **words)
{
    /* OpenSSL calls mlock. A client command may run under an application's system call filter,
     * which can end the process for that. */
    bool may_lock = !(command->flags & CLI_TAKES_PIN) || prctl(PR_GET_SECCOMP) <= 0;
    bool is_threaded = command->flags & CLI_IS_THREADED;
    size_t heap_size = is_threaded ? THREADED_SECURE_HEAP : SECURE_HEAP;
    int status = may_lock ? CRYPTO_secure_malloc_init(heap_size, 32 /* minsize */) : HEAP_READY;

    if (status == HEAP_FAILED)
        return KM_LOG_FAILURE(CLI_FAILED, KM_SECRET_NO_MEMORY);
    if (status == HEAP_NOT_LOCKED && is_threaded)
        km_log(KM_LOG_WARN, "cannot lock memory, so private keys may be written to swap; raise "
                            "`ulimit -l` to 4096");

    return cli_run_command(command, n, words);
}

void cli_program_main(const struct cli_command *command, int argc, char **argv)
{
    cli_exit_on_failure(cli_start());
    cli_exit(cli_run_with_secure_heap(command, argc, argv));
}
