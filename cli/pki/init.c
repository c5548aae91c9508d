/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot pki init: creates the certificate authority (CA) of one cluster. Main thread.
 */
#include "cli/core/cli.h"
#include "cli/pki/pki.h"

#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

enum cli_exit cli_pki_init(void)
{
    const char *dir = NULL;
    const char *cluster = NULL;
    bool is_forced = false;
    const struct km_option options[] = {
        {"ca-dir", KM_OPT_TEXT, &dir, "DIR",
         .help = "directory for ca.crt and ca.key; created if necessary", .is_required = true},
        {NULL, KM_OPT_TEXT, &cluster, "CLUSTER", .help = "cluster name: " KM_NAME_SYNTAX,
         .is_required = true},
        {"force", KM_OPT_FLAG, &is_forced, NULL,
         .help = "replace an existing CA; all certificates must then be reissued"},
        {0},
    };
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};
    struct km_error error = {0};
    struct pki_paths paths;

    cli_parse(options,
              "The CA is valid for ten years. Keep ca.key where neither servers nor applications "
              "can read it.",
              "prod --ca-dir pki");

    if (!km_is_name(cluster))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid cluster name '%s': expected " KM_NAME_SYNTAX,
                              cluster);
    if (pki_paths_init(&paths, dir, "ca", &error) != KM_OK)
        return cli_fail(CLI_USAGE, &error);

    if (pki_pair_check(&paths, is_forced, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    km_result_set("cluster=%s certificate=%s key=%s", cluster, paths.cert, paths.key);

    bool replaces_key = is_forced && km_file_exists(paths.key);
    if (replaces_key)
        km_print(stdout,
                 "This destroys the CA key %s. The new CA accepts none of its certificates.\n",
                 paths.key);
    if (replaces_key || cli_options.confirm.dry_run)
        cli_confirm_or_exit("Replace the CA?");

    if (km_directory_create(dir, &error) || km_issuer_init(&ca, cluster, PKI_CA_DAYS, &error) ||
        pki_pair_write(&paths, ca.cert, ca.key, is_forced, &error))
        return cli_fail(CLI_FAILED, &error);

    printf("Created the CA of cluster %s.\n"
           "  certificate: %s (install it on all servers and clients)\n"
           "  private key: %s (keep it secret)\n",
           cluster, paths.cert, paths.key);
    return CLI_OK;
}
