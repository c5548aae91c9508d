/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki master-key: writes 32 random bytes as hexadecimal digits. The built-in back end
 * encrypts all stored keys under this master key. Main thread.
 */
#include "cli/core/cli.h"

#include "common/util/log.h"
#include "common/seal/master_key_file.h"

enum cli_exit cli_pki_master_key(void)
{
    const char *out = NULL;
    const struct km_option options[] = {
        {"out", KM_OPT_PATH, &out, "FILE", .help = "key file to create; never overwritten",
         .is_required = true},
        {0},
    };
    struct km_storage_key plain = {0};
    struct km_error error = {0};

    cli_parse(options,
              "The master key encrypts the keys that the servers store. Install the same file on "
              "all servers and name it in server.conf: master_key = file:/path.\n"
              "Anyone who has this file and a server's data can decrypt those keys. If every copy "
              "of the file is lost, so are the keys.",
              "--out /etc/keymoot/server/master.key");

    /* There is no --force: replacing a master key in use would lose every key that it sealed. */
    if (km_master_key_write(out, NULL /* a new key */, &plain, KM_FILE_CREATE, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    km_print(stdout,
             "Created the master key %s. Keep it secret, and keep a copy in a safe place.\n", out);
    km_result_set("file=%s", out);
    return CLI_OK;
}
