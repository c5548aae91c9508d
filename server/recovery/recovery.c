/* SPDX-License-Identifier: Apache-2.0
 *
 * What `restore`, `backup verify`, `drill restore` and `recover` have in common: server.conf
 * and the exit status. Main thread.
 */
#include "server/recovery/recovery.h"

#include "common/util/log.h"
#include "common/util/result.h"
#include "common/seal/storage_key.h"
#include "server/util/program.h"

#include <assert.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

enum { EXIT_CONF = 5 }; /* as in common/program/status.h */

static enum km_err run(const struct km_server_conf *conf, const struct km_offline_options *options)
{
    if (options->command == KM_OFFLINE_VERIFY)
        return km_verify_backup(conf, options);
    if (options->command == KM_OFFLINE_REHEARSE)
        return km_rehearse_restore(conf, options);

    assert(conf); /* the other commands require --server-config */
    if (options->master_key_only)
        return km_restore_master_key(conf, options);
    if (options->command == KM_OFFLINE_RESTORE)
        return km_restore(conf, options);

    assert(options->command == KM_OFFLINE_RECOVER);
    return km_recover(conf, options);
}

int km_recovery_run(const struct km_offline_options *options)
{
    struct km_server_conf conf;
    struct km_error error = {0};

    signal(SIGPIPE, SIG_IGN);
    signal(SIGXFSZ, SIG_IGN);
    setvbuf(stdout, NULL, _IOLBF, 0);

    if (options->config && km_server_conf_read(options->config, &conf, &error) != KM_OK)
        return KM_LOG_FAILURE(EXIT_CONF, "%s" KM_REMEDY "--server-config takes a server.conf",
                              KM_ERROR_TEXT(&error));

    km_storage_configure(NULL, options->config);

    enum km_err err = run(options->config ? &conf : NULL, options);
    if (options->config)
        km_server_conf_fini(&conf);

    if (err == KM_ERR_ARG)
        return KM_EXIT_USAGE;
    return err ? EXIT_FAILURE : EXIT_SUCCESS;
}
