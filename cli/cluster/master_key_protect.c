/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot master-key protect: changes how this server's key files are encrypted. It sends no
 * request; a running server notices the new files by itself. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/core/daemon.h"

#include "common/util/log.h"
#include "common/util/try.h"
#include "server/backend/master_key_file.h"
#include "server/backend/secret_source.h"
#include "server/config/conf.h"

#include <libgen.h>
#include <string.h>

/* `advice` says what to do if the hardware cannot decrypt the key in `path`. */
static enum cli_exit protect_tls_key(const struct km_server_conf *conf, const char *path,
                                     const char *advice)
{
    struct km_error error = {0};

    enum km_err err =
        km_tls_key_protect((char *[]){conf->master_key, conf->next_master_key}, path, &error);
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED, "%s; %s, and repeat this command", error.reason,
                              err == KM_ERR_BUSY ? advice : "fix the cause");

    km_print(stdout, "The TLS key %s is %s.\n", path,
             km_protection_text(km_tls_key_protection(path, NULL)));
    return CLI_OK;
}

/* The operator's key is useless on other machines once it is encrypted. It therefore stays plain
 * while the CA's key is here, which means that admin/ has not been copied elsewhere yet. */
static enum cli_exit protect_operator_key(const struct km_server_conf *conf)
{
    char copy[PATH_MAX];
    char key[PATH_MAX + 32];
    char ca_key[PATH_MAX + 32];

    snprintf(copy, sizeof(copy), "%s", conf->path);
    const char *directory = dirname(copy);
    snprintf(key, sizeof(key), "%s/admin/operator.key", directory);
    snprintf(ca_key, sizeof(ca_key), "%s/admin/pki/ca.key", directory);

    if (!km_file_exists(key))
        return CLI_OK;
    if (!km_file_exists(ca_key) || km_tls_key_protection(key, NULL) != KM_PROTECTION_NONE)
        return protect_tls_key(conf, key, "if that device is lost, put your offline copy back");

    if (km_source_protection(conf->master_key) != KM_PROTECTION_NONE)
        km_print(stdout,
                 "The keys in %s/admin still give a thief of this disk the cluster. Move them as "
                 "`keymoot doctor` says, and repeat this command.\n",
                 directory);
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
        return KM_LOG_FAILURE(CLI_FAILED,
                              "this server has neither an HSM nor a TPM; add [hsm] to %s "
                              "(docs/reference/hsm.md), or enable the TPM in the firmware",
                              conf->path);

    cli_prepare_key_file(NULL, conf->path);
    if (km_master_key_protect((char *[]){conf->master_key, conf->next_master_key}, protection,
                              name != NULL /* renews */, &was_plain, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    const char *path = conf->master_key + strlen("file:");
    printf("The master key %s is %s.\n", path, km_protection_text(protection));
    km_result_set("file=%s encrypted=%d was_plain=%d", path, protection != KM_PROTECTION_NONE,
                  was_plain);

    enum cli_exit code = protect_tls_key(conf, conf->key, KM_LOST_TLS_KEY_ADVICE);
    if (code == CLI_OK)
        code = protect_operator_key(conf);

    if (protection != KM_PROTECTION_NONE)
        printf(CLUSTER_BACKUP_ADVICE, path);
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
              "admin/operator.key get the same protection. If a file is encrypted already, the "
              "command tests that the hardware still decrypts it; with --protection, it also "
              "encrypts it anew. Repeat the command if it is interrupted.",
              "--server-config /etc/keymoot/server.conf");
    if (km_server_conf_read(config, &conf, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_CONF, "%s; --server-config takes a server.conf", error.reason);

    KM_TRY(cli_disable_core_dumps());
    return protect(&conf, protection);
}
