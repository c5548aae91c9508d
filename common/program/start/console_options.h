/* SPDX-License-Identifier: Apache-2.0
 *
 * The options of the console. keymoot links them too, for its help and shell completion.
 */
#pragma once

struct console_options {
    const char *address;
    const char *chart_path;
    unsigned timeout_s; /* of each request to the cluster; 0: the commands' default */
};

/* Calls cli_parse, and fills `ret`. */
void console_parse_options(struct console_options *ret);
