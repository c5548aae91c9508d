/* SPDX-License-Identifier: Apache-2.0
 *
 * The console's options and its help text. Main thread.
 */
#include "common/program/start/console_options.h"

#include "common/program/process.h"

#define DEFAULT_ADDRESS "127.0.0.1:0"

void console_parse_options(struct console_options *ret)
{
    const struct km_option options[] = {
        {"listen", KM_OPT_TEXT, &ret->address, "HOST:PORT",
         .help = "a loopback address (default: 127.0.0.1 and a free port)"},
        {"chart-js", KM_OPT_TEXT, &ret->chart_path, "FILE",
         .help = "the Chart.js library (default: that of the package libjs-chart.js)"},
        {"timeout", KM_OPT_NUMBER, &ret->timeout_s, "SECONDS",
         .help = "time to wait for a reply (default: as for other commands)", .min = 1, .max = 30},
        {0},
    };
    static char bundled[PATH_MAX];
    const char *chart_path = km_program_find_file("chart.min.js", KM_CHART_JS, bundled);

    *ret = (struct console_options){.address = DEFAULT_ADDRESS, .chart_path = chart_path};
    cli_parse(options,
              "The page shows problems with their remedies, the servers, traffic, keys, secrets, "
              "certificates, identities, the policy, approvals, alerts and the audit log. It "
              "cannot change anything. An auditor's or officer's certificate shows all of this, "
              "and an operator's all but the audit log.\n"
              "The command prints an address with a random access token, and runs until SIGTERM or "
              "SIGINT.",
              "--context prod-auditor");
}
