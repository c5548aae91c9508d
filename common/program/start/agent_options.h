/* SPDX-License-Identifier: Apache-2.0
 *
 * The options of the agent. keymoot links them too, for its help and shell completion.
 */
#pragma once

#include "agent/kmip/listener.h"
#include "common/util/options.h"
#include "common/program/status.h"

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
