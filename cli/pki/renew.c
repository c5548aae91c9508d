/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot renew: chooses the configurations to renew, or registers one with the timer. Main thread.
 */
#include "cli/core/cli.h"
#include "cli/pki/pki.h"
#include "cli/pki/prometheus.h"
#include "cli/pki/timer_run.h"
#include "common/program/renewal/mirror_update.h"
#include "common/program/renewal/renewal.h"
#include "common/program/renewal/timer_list.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <unistd.h>

/* Continues after a failure, so that one configuration does not hold up the others. */
static enum cli_exit renew_directory(const struct renewal *options, const char *dir,
                                     bool may_be_empty)
{
    KM_CLEANUP(globfree) glob_t paths = {0};
    enum cli_exit result = pki_list_files(dir, "{client,admin/*}.conf", &paths) ? CLI_OK : CLI_CONF;

    if (result == CLI_OK && paths.gl_pathc == 0 && !may_be_empty)
        return KM_LOG_FAILURE(
            CLI_CONF, "%s has no client.conf and no admin/*.conf" KM_REMEDY "check --dir", dir);

    for (size_t i = 0; i < paths.gl_pathc; i++) {
        struct renewal renewal = *options;

        renewal.config = paths.gl_pathv[i];
        enum cli_exit code = renewal_run(&renewal);
        if (code != CLI_OK)
            result = code;
    }

    return result;
}

static enum cli_exit renew_all(struct renewal *options)
{
    enum cli_exit code = CLI_OK;

    options->ignores_offline = true;
    if (geteuid() == 0)
        code = renew_directory(options, CLI_CONF_DIR, true /* may_be_empty */);

    enum cli_exit list_code = timer_run(options->is_forced);
    return code != CLI_OK ? code : list_code;
}

static enum cli_exit register_config(const char *config)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    struct km_error error = {0};

    KM_TRY(cluster_read_conf(config, &conf));
    if (timer_add(cluster_find_config(config), &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    mirror_update(cluster_find_config(config), false /* is_check */);
    km_print(stdout, TIMER_UNIT " renews %s.\n", conf.certificate);
    return CLI_OK;
}

enum cli_exit cli_renew(void)
{
    struct renewal renewal = {.saves_tokens = true};
    const char *dir = NULL;
    bool is_all = false;
    bool registers = false;
    const struct km_option options[] = {
        {"force", KM_OPT_FLAG, &renewal.is_forced, NULL, .help = "renew even if it is not due"},
        {"if-enrolled", KM_OPT_FLAG, &renewal.ignores_offline, NULL,
         .help = "leave a certificate from the offline CA alone"},
        {"dir", KM_OPT_TEXT, &dir, "DIR",
         .help = "use DIR/client.conf and DIR/admin/*.conf instead of --config"},
        {"all", KM_OPT_FLAG, &is_all, NULL,
         .help = "as the timer: use " CLI_CONF_DIR " and all registered configurations"},
        {"register", KM_OPT_FLAG, &registers, NULL,
         .help = "renew nothing now, but have the timer renew this configuration"},
        {0},
    };

    cli_parse(options,
              "keymoot-renew.timer runs this command. It renews the certificate in the second half "
              "of its lifetime, for the same key. It also updates history, [servers] and [revoked] "
              "in the configuration, and any targets from `keymoot enroll --prometheus`. The files "
              "keep their owner and mode, and running applications "
              "need no restart.",
              "--config /etc/keymoot/client.conf");
    renewal.config = cli_options.config;
    if (dir && renewal.config)
        return KM_LOG_FAILURE(CLI_USAGE, "give either --config or --dir");
    if (is_all && (dir || renewal.config || registers))
        return KM_LOG_FAILURE(CLI_USAGE, "--all takes no --config, --dir or --register");
    if (registers && (dir || renewal.is_forced))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--register takes no --dir or --force" KM_REMEDY "give --config");

    km_result_merge(json_pack("{s:[]}", "renewed"));
    if (is_all)
        return renew_all(&renewal);
    if (registers)
        return register_config(renewal.config);
    if (dir)
        return renew_directory(&renewal, dir, false /* may_be_empty */);

    KM_TRY(renewal_run(&renewal));
    return prometheus_is_set_up() ? prometheus_update() : CLI_OK;
}
