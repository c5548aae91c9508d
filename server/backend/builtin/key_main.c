/* SPDX-License-Identifier: Apache-2.0
 *
 * The entry point of keymoot-keys, the key process. It enters its sandbox, gets the master key's
 * files from the monitor, and serves the network process. It is an executable of its own, so that
 * the server's other libraries are not in the same address space as the master key.
 */
#include "common/util/try.h"
#include "server/backend/builtin/builtin.h"
#include "server/backend/builtin/key_child.h"
#include "server/backend/process/child_spawn.h"
#include "server/backend/process/monitor.h"
#include "server/backend/process/sandbox.h"

#include <config.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { EXIT_USAGE = 2 };

/* `*ret` stays NULL if the server only tests this program. */
static enum km_err open_backend(const Kmh__Conf *conf, struct km_backend **ret,
                                struct km_error *error)
{
    KM_TRY(km_child_check_release(conf, error));
    if (conf->n_master_keys != KM_KEY_FILES)
        return KM_OK;

    km_monitor_attach(KM_CHILD_FD + 1);
    return km_builtin_open_files(conf->cluster, conf->master_keys, ret, error);
}

static int run(void)
{
    struct km_backend *builtin = NULL;
    struct km_ipc_channel control;
    struct km_error error = {0};
    Kmh__Reply reply = KMH__REPLY__INIT;

    km_ipc_init(&control, KM_CHILD_FD);
    const Kmh__Request *first = km_ipc_next(&control, &kmh__request__descriptor);
    if (!first || !first->conf)
        return EXIT_FAILURE;

    reply.err = open_backend(first->conf, &builtin, &error);
    reply.reason = error.cause;
    reply.remedy = error.remedy;
    if (km_ipc_send(&control, &reply.base) != KM_OK || reply.err)
        return EXIT_FAILURE;

    if (builtin)
        km_ipc_listen(KM_CHILD_FD, km_key_child_serve, builtin);
    return EXIT_SUCCESS;
}

int main(int argc, char **argv)
{
    if (argc != 3 || strcmp(argv[1], KM_KEY_CHILD) != 0) {
        fputs(KM_KEY_PROGRAM " " PACKAGE_VERSION " is for internal use by keymootd\n", stderr);
        return EXIT_USAGE;
    }

    km_sandbox_enter_key_process();

    /* Threads may still use OpenSSL, so its exit handler must not run. */
    _exit(run());
}
