/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot master-key protect: changes how this server's key files are encrypted. It sends no
 * request; a running server notices the new files by itself. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/core/daemon.h"
#include "cli/pki/admin_key.h"

#include "common/util/log.h"
#include "common/util/try.h"
#include "common/seal/master_key_file.h"
#include "common/seal/secret_source.h"
#include "common/config/conf.h"

#include <string.h>

static enum cli_exit protect_other_keys(const struct km_server_conf *conf)
{
    struct km_error error = {0};

    enum km_err err =
        km_tls_key_protect((char *[]){conf->master_key, conf->next_master_key}, conf->key, &error);
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "%s, and repeat this command",
                              KM_ERROR_TEXT(&error),
                              err == KM_ERR_BUSY ? KM_LOST_TLS_KEY_ADVICE : "fix the cause");

    km_print(stdout, "The TLS key %s is %s.\n", conf->key,
             km_protection_text(km_tls_key_protection(conf->key, NULL)));

    if (admin_keys_protect(conf, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "then repeat this command",
                              KM_ERROR_TEXT(&error));
    return CLI_OK;
}

/* `name` is the value of --protection, or NULL. */
static enum cli_exit protect(const struct km_server_conf *conf, const char *name)
{
    enum km_protection protection = km_source_protection(conf->master_key);
    struct km_error error = {0};
    bool was_plain = false;

    /* Without the option, an encrypted file keeps its hardware, even if that seems to be gone. */
    if ((name || protection == KM_PROTECTION_NONE) &&
        km_protection_choose(name, conf->path, conf->hsm.is_there, &protection, &error) != KM_OK)
        return cli_fail(CLI_USAGE, &error);
    if (!name && protection == KM_PROTECTION_NONE)
        return KM_LOG_FAILURE(
            CLI_FAILED,
            "this server has neither an HSM nor a TPM" KM_REMEDY
            "add [hsm] to %s (docs/reference/hsm.md), or enable the TPM in the firmware",
            conf->path);

    cli_prepare_key_file(NULL, conf->path);
    if (km_master_key_protect((char *[]){conf->master_key, conf->next_master_key}, protection,
                              name != NULL /* renews */, &was_plain, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    const char *path = conf->master_key + strlen("file:");
    printf("The master key %s is %s.\n", path, km_protection_text(protection));
    km_result_set("file=%s encrypted=%d was_plain=%d", path, protection != KM_PROTECTION_NONE,
                  was_plain);

    enum cli_exit code = protect_other_keys(conf);

    if (protection != KM_PROTECTION_NONE)
        km_print(stdout,
                 "A copy of that file is useless without this machine's hardware, so take a "
                 "backup here (docs/guides/back-up.md).\n");
    if (was_plain)
        puts("The plain keys may remain in free blocks and copies of this disk. Once all\n"
             "servers are converted, run `keymoot master-key rotate --generate`.\n"
             "Then replace one server at a time, which revokes its old TLS key.");
    return code;
}

enum cli_exit cli_master_key_protect(void)
{
    const char *config = KM_SERVICE_CONFIG;
    const char *protection = NULL;
    const struct km_option options[] = {
        CLI_DEFAULT_SERVER_CONFIG_OPTION(&config), CLI_PROTECTION_OPTION(&protection), {0}};
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};
    struct km_error error = {0};

    cli_parse(options,
              "Run it as root on each server, which can keep running. The server's TLS key and "
              "operators' keys in admin/ get the same protection. Plain keys of the CA, officers "
              "and operators there get a passphrase, from the terminal or from "
              "KEYMOOT_PASSPHRASE_FILE. If a file is encrypted already, the "
              "command tests that the hardware still decrypts it; with --protection, it also "
              "encrypts it anew. Repeat the command if it is interrupted.",
              "--server-config /etc/keymoot/server.conf");
    if (km_server_conf_read(config, &conf, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_CONF, "%s" KM_REMEDY "--server-config takes a server.conf",
                              KM_ERROR_TEXT(&error));

    KM_TRY(cli_disable_core_dumps());
    return protect(&conf, protection);
}
