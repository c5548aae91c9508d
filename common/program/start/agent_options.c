/* SPDX-License-Identifier: Apache-2.0
 *
 * The agent's options and its help text. Main thread.
 */
#include "common/program/start/agent_options.h"

#include "common/util/log.h"

#define DEFAULT_ADDRESS "127.0.0.1:8200"

enum cli_exit agent_parse_options(struct agent_options *ret)
{
    const struct km_option options[] = {
        {"bearer-file", KM_OPT_TEXT, &ret->bearer_file, "FILE",
         .help = "the bearer token that programs must send as X-Vault-Token; also env:VARIABLE",
         .alternatives = "@(kms|kmip)-*"},
        {"generate", KM_OPT_FLAG, &ret->generates, NULL,
         .help = "if that file does not exist, create it with a random token and mode 0600"},
        {"listen", KM_OPT_TEXT, &ret->address, "ADDRESS",
         .help = "a loopback HOST:PORT, or unix:///PATH (default: " DEFAULT_ADDRESS ")"},
        {"mount", KM_OPT_LIST, &ret->mounts, "PATH=TOKEN",
         .help = "also serve TOKEN at this mount; add ,PIN_FILE for another token than --token"},
        {"vault-ciphertexts", KM_OPT_FLAG, &ret->decrypts_vault_format, NULL,
         .help = "also decrypt what Vault has encrypted with keys that were imported from it"},
        {"kms-socket", KM_OPT_PATH, &ret->kms_socket, "PATH",
         .help = "serve Kubernetes' KMS API on this Unix socket; then --bearer-file is optional"},
        {"kms-key", KM_OPT_TEXT, &ret->kms_key, "LABEL",
         .help = "the AES key that encrypts for Kubernetes"},
        {"kmip-certificate", KM_OPT_PATH, &ret->kmip.certificate_file, "FILE",
         .help = "serve KMIP with this file from `kmip issue`; then --bearer-file is optional"},
        {"kmip-listen", KM_OPT_TEXT, &ret->kmip.address, "HOST:PORT",
         .help = "the address for KMIP (default: port " KMIP_PORT " on all addresses)"},
        {"kmip-metrics", KM_OPT_TEXT, &ret->kmip.metrics_address, "HOST:PORT",
         .help = "serve the KMIP gateway's /metrics here, over HTTP and without authentication"},
        {0},
    };

    cli_parse(options,
              "Serves the token's secrets through Vault's KV API, version 2, and its keys through "
              "the transit API. The token's label is a mount. With --kms-socket, it is the KMS v2 "
              "plugin of Kubernetes' API server. With --kmip-certificate, it is a KMIP gateway. It "
              "needs a client certificate, and renews it if it was enrolled.\n"
              "Without --timeout, a request waits for as long as the loss of one server can delay "
              "it, and for 5 seconds if the cluster is down. "
              "It runs until SIGTERM or SIGINT.",
              "--token db --pin-file db.pin --bearer-file db.bearer --generate");

    if ((ret->kms_socket && !ret->kms_key) || (ret->kms_key && !ret->kms_socket))
        return KM_LOG_FAILURE(CLI_USAGE, "give both --kms-socket and --kms-key, or neither");
    if ((ret->kmip.address || ret->kmip.metrics_address) && !ret->kmip.certificate_file)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--kmip-listen and --kmip-metrics need --kmip-certificate");
    if ((ret->address || ret->mounts.n > 0) && !ret->bearer_file)
        return KM_LOG_FAILURE(CLI_USAGE, "--listen and --mount need --bearer-file");
    if (ret->bearer_file && !ret->address)
        ret->address = DEFAULT_ADDRESS;

    return CLI_OK;
}
