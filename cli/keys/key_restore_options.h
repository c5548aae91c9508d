/* SPDX-License-Identifier: Apache-2.0
 *
 * The options of `key restore`, for keymoot-key-restore and for the help of keymoot.
 */
#pragma once

#include "cli/client/key.h"

#define KEY_RESTORE_SUMMARY "Bring back keys or secrets from a backup"
#define KEY_RESTORE_FLAGS                                                                         \
    (CLI_TAKES_CLUSTER | CLI_TAKES_TOKEN | CLI_TAKES_CONFIRM | CLI_NEEDS_LOCKS | CLI_TAKES_WAIT | \
     CLI_IS_PROGRAM)

/* The options of the same names. Strings are borrowed, and NULL if absent; `new_label` is "". */
struct key_restore_options {
    struct key_selector selector;
    const char *secret;
    const char *from;
    const char *fingerprint;
    const char *new_label;
    const char *reseal;
    const char *master_key;
    const char *server_config;
    unsigned version;
    bool takes_all;
};

/* Parses the command's arguments into `ret`. Exits as cli_parse does. */
void key_restore_parse(struct key_restore_options *ret);
