/* SPDX-License-Identifier: Apache-2.0
 *
 * The options of the agent. keymoot links them too, for its help and shell completion.
 */
#pragma once

#include "common/net/kmip_tls.h"
#include "common/program/command/command.h"

/* For its struct cli_command. */
#define AGENT_FLAGS                                                             \
    (CLI_TAKES_CLUSTER | CLI_TAKES_TOKEN | CLI_TAKES_PIN | CLI_ONLY_USES_KEYS | \
     CLI_IS_FOR_MACHINE | CLI_IS_THREADED | CLI_FAILS_FAST | CLI_IS_PROGRAM)
#define AGENT_SUMMARY "Serve keys and secrets over Vault's API, or to Kubernetes"

struct agent_options {
    const char *address; /* NULL: Vault's API is off */
    struct km_option_list mounts;
    const char *bearer_file;
    bool generates;
    bool decrypts_vault_format;
    const char *kms_socket;
    const char *kms_key;
    struct kmip_settings kmip;
};

/* Calls cli_parse, and fills the zeroed `ret`. The caller frees ret->mounts.items. Logs errors.
 * Returns CLI_OK or CLI_USAGE. */
enum cli_exit agent_parse_options(struct agent_options *ret);
