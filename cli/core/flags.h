/* SPDX-License-Identifier: Apache-2.0
 *
 * The words for flags in commands.def.
 */
#pragma once

#include "cli/core/cli.h"

enum {
    CLUSTER = CLI_TAKES_CLUSTER,
    TOKEN = CLUSTER | CLI_TAKES_TOKEN,
    LOGIN = TOKEN | CLI_TAKES_PIN,
    DATA = CLI_PRINTS_DATA,
    CONFIRM = CLI_TAKES_CONFIRM,
    MACHINE = CLI_IS_FOR_MACHINE,
    THREADED = CLI_IS_THREADED,
    LOCKED = CLI_NEEDS_LOCKS,
    USE = CLI_ONLY_USES_KEYS,
    RENEW = CLI_RENEWS_FIRST,
    WAIT = CLI_TAKES_WAIT,
    LINES = CLI_PRINTS_LINES,
};
