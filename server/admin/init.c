/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates the data directory of a new cluster's server, or of one that will join. Main thread.
 */
#include "server/admin/init.h"

#include "common/config/known_servers.h"
#include "common/config/service_user.h"
#include "common/seal/secret_source.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/try.h"
#include "server/recovery/data_dir.h"

#include <stdio.h>
#include <stdlib.h>
#include <sysexits.h>

static enum km_err create_data_dir(const struct km_server_conf *conf, bool is_join,
                                   bool *ret_is_repeat, struct km_error *error)
{
    char log[PATH_MAX];

    /* An existing log is never replaced, and km_data_dir_init has the better message for it. */
    snprintf(log, sizeof(log), "%s/raft", conf->data_dir);
    bool is_new_cluster = !is_join && !km_file_exists(log);
    if (is_new_cluster)
        KM_TRY(km_known_servers_check_new(conf->path, conf->cluster, conf->name, conf->members,
                                          conf->n_members, error));

    KM_TRY(km_service_user_enter(conf, true /* creates_dirs */, error));
    if (is_new_cluster && km_source_has_hidden_bytes(conf->master_key))
        return km_fail(error, KM_ERR_CONF,
                       "%s has " KM_HIDDEN_BYTES KM_REMEDY "save it without them",
                       conf->master_key);

    return km_data_dir_init(conf, is_join, ret_is_repeat, error);
}

static int init(const struct km_server_conf *conf, bool is_join)
{
    struct km_error error = {0};
    bool is_repeat = false;

    enum km_err err = create_data_dir(conf, is_join, &is_repeat, &error);
    if (err) {
        km_result_log_error(&error);
        return err == KM_ERR_CONF ? EX_CONFIG : EXIT_FAILURE;
    }

    km_result_set("data_dir=%s server=%s id=%u changed=%d", conf->data_dir, conf->name, conf->id,
                  !is_repeat);
    printf("%s: %sinitialized for server %u (%s)", conf->data_dir, is_repeat ? "already " : "",
           conf->id, conf->name);
    if (is_join)
        printf("; start it, then run `keymoot cluster add`\n");
    else
        printf(", one of the %zu initial members of cluster %s\n", conf->n_members, conf->cluster);
    return EXIT_SUCCESS;
}

int km_init_run(const struct km_offline_options *options)
{
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};
    struct km_error error = {0};

    if (km_server_conf_read(options->config, &conf, &error) != KM_OK) {
        if (error.lacks_file)
            km_error_advise(&error, "name a server.conf");
        return KM_LOG_REASON(EX_CONFIG, &error);
    }

    return init(&conf, options->joins);
}
