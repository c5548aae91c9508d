/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki master-key: writes 32 random bytes as hexadecimal digits. The built-in back end
 * encrypts all stored keys under this master key. Main thread.
 */
#include "cli/cli.h"
#include "cli/pki.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/secret.h"

#include <openssl/rand.h>
#include <string.h>

#define MASTER_KEY_LEN 32

enum km_err pki_master_key_write(const char *path, const struct km_secret *key,
                                 struct km_error *error)
{
    struct km_secret random = KM_SECRET_EMPTY;
    struct km_secret text = KM_SECRET_EMPTY;
    enum km_err err;

    if (km_secret_new(&random, MASTER_KEY_LEN) != KM_OK ||
        km_secret_new(&text, KM_HEX_SIZE(MASTER_KEY_LEN)) != KM_OK) {
        err = km_fail(error, KM_ERR_NOMEM, CLI_NO_LOCKED_MEMORY);
        goto out;
    }

    if (!key && RAND_priv_bytes(random.data, MASTER_KEY_LEN) != 1) {
        err = km_fail(error, KM_ERR_CRYPTO, "OpenSSL's random number generator failed");
        goto out;
    }

    km_hex_encode(key ? key->data : random.data, MASTER_KEY_LEN, (char *)text.data, text.len);
    text.data[2 * MASTER_KEY_LEN] = '\n';
    err = km_file_write(path, 0600, text.data, text.len, KM_FILE_CREATE, error);

out:
    km_secret_free(&random);
    km_secret_free(&text);
    return err;
}

enum cli_exit cli_pki_master_key(const struct cli_command *self, int argc, char **argv)
{
    const char *out = NULL;
    const struct km_option options[] = {
        {"out", KM_OPT_TEXT, &out, "FILE", .help = "key file to create; never overwritten",
         .is_required = true},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "The master key encrypts the keys that the servers store. Install the same file on all "
        "servers and name it in server.conf: master_key = file:/path.\n"
        "Anyone who has this file and a server's data can decrypt those keys. If every copy of "
        "the file is lost, so are the keys.",
        "--out /etc/keymoot/server/master.key",
    };
    struct km_error error = {0};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);

    if (code != CLI_PROCEED)
        return code;

    /* There is no --force: replacing a master key in use would lose every key that it sealed. */
    if (pki_master_key_write(out, NULL, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "%s", error.reason);

    printf("Created the master key %s. Keep it secret, and keep a copy in a safe place.\n", out);
    return CLI_OK;
}
