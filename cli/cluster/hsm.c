/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm check, init, join, sponsor, discard, status and rotate. They need the HSM and
 * its PINs, so this file only parses their options and executes `keymootd --hsm`
 * (server/tools/ceremony.h). Main thread.
 */
#include "cli/core/cli.h"
#include "cli/core/daemon.h"
#include "common/util/array.h"

#include <string.h>

/* The options and help text of one command. */
static const struct hsm_command {
    const char *name;
    const char *operand; /* NULL: none */
    const char *operand_help;
    bool needs_operand;
    const char *out_help; /* NULL: no --out option */
    bool checks_request;
    bool takes_so_pin;
    bool takes_no_sponsor;
    bool is_destructive;
    const char *text;
    const char *example;
} commands[] = {
    {.name = "check",
     .takes_so_pin = true,
     .text = "Runs the ceremonies and each kind of key on the token, and removes the objects that "
             "it has created. Other objects are not changed. No cluster is needed: the file may "
             "consist of only an [hsm] section. The output has no secrets, so you can attach it to "
             "a bug report. This command never prompts; without --so-pin, it skips trusted keys.",
     .example = "--config hsm.conf"},
    {.name = "init",
     .text = "A key set is a group of keys inside the HSM that wrap and authenticate the "
             "applications' keys. Run this once per cluster, on the first server whose server.conf "
             "has an [hsm] section.",
     .example = "--config /etc/keymoot/server.conf"},
    {.name = "join",
     .operand = "GRANT",
     .operand_help = "grant file from `keymoot hsm sponsor`",
     .out_help = "request file to write (default: SERVER.request)",
     .takes_no_sponsor = true,
     .text = "Run this twice. Without GRANT, it writes a request file and prints its fingerprint. "
             "Pass the request to `keymoot hsm sponsor` on a server whose HSM has the key sets. "
             "Then run this command again with the resulting grant.",
     .example = "--config /etc/keymoot/server.conf b.grant"},
    {.name = "sponsor",
     .operand = "REQUEST",
     .operand_help = "request file from `keymoot hsm join`",
     .needs_operand = true,
     .out_help = "grant file to write (default: SERVER.grant)",
     .checks_request = true,
     .takes_so_pin = true,
     .text = "The command asks for the fingerprint that `keymoot hsm join` printed on the joining "
             "server, and refuses a request that does not match it.",
     .example = "--config /etc/keymoot/server.conf b.request"},
    {.name = "discard",
     .is_destructive = true,
     .text = "Use this on an HSM on which `hsm init` or `hsm rotate` was run separately, or that "
             "has duplicate labels. Keys that the cluster uses are kept. The cluster must be "
             "running. Afterwards, run `keymoot hsm join`.",
     .example = "--config /etc/keymoot/server.conf --dry-run"},
    {.name = "status",
     .text = "The server must be running.",
     .example = "--config /etc/keymoot/server.conf"},
    {.name = "rotate",
     .takes_so_pin = true,
     .text = "Copy the new key set to the other HSMs with `keymoot hsm join` and `sponsor`. This "
             "server then rewraps all keys while they stay in use; `keymoot hsm status` shows the "
             "progress. Repeating the command resumes an unfinished rotation.",
     .example = "--config /etc/keymoot/server.conf"},
};

/* Strings that are not given stay empty, which is how keymootd expects them. */
struct hsm_options {
    const char *config;
    const char *operand;
    const char *out;
    const char *fingerprint;
    const char *attestation;
    const char *trust_anchor;
    const char *so_pin;
    bool no_sponsor;
    struct km_confirm_options confirm;
};

/* Fills the zeroed table `ret` with the options of `command`. */
static void list_options(const struct hsm_command *command, struct hsm_options *opt,
                         struct km_option ret[KM_OPTIONS_MAX])
{
    const struct {
        bool applies;
        struct km_option option;
    } rows[] = {
        {true, CLI_DEFAULT_SERVER_CONFIG_OPTION(&opt->config)},
        {command->operand != NULL,
         {NULL, KM_OPT_TEXT, &opt->operand, command->operand, .help = command->operand_help,
          .is_required = command->needs_operand}},
        {command->out_help != NULL,
         {"out", KM_OPT_TEXT, &opt->out, "FILE", .help = command->out_help}},
        {command->checks_request,
         {"fingerprint", KM_OPT_TEXT, &opt->fingerprint, "DIGITS",
          .help = "fingerprint of the request (default: prompt)"}},
        {command->checks_request,
         {"attestation", KM_OPT_TEXT, &opt->attestation, "FILE",
          .help = "certificates that attest the joining HSM's transport key (PEM or PKCS#7)"}},
        {command->checks_request,
         {"trust-anchor", KM_OPT_TEXT, &opt->trust_anchor, "FILE",
          .help = "root of the attestation: the vendor's or the HSM's own certificate"}},
        {command->takes_so_pin,
         {"so-pin", KM_OPT_TEXT, &opt->so_pin, "SOURCE",
          .help = "the HSM's security officer PIN, as file:/path or credential:NAME (default: "
                  "prompt if needed)"}},
        {command->takes_no_sponsor,
         {"no-sponsor", KM_OPT_FLAG, &opt->no_sponsor, NULL,
          .help = "make the key sets non-extractable, so that this HSM cannot sponsor another"}},
    };
    const struct km_option confirm_options[] = {CLI_CONFIRM_OPTIONS(&opt->confirm)};

    for (size_t i = 0; i < KM_COUNT(rows); i++)
        if (rows[i].applies)
            *ret++ = rows[i].option;

    if (command->is_destructive)
        memcpy(ret, confirm_options, sizeof(confirm_options));
}

enum cli_exit cli_hsm(void)
{
    struct hsm_options opt = {
        .config = KM_SERVICE_CONFIG,
        .operand = "",
        .out = "",
        .fingerprint = "",
        .attestation = "",
        .trust_anchor = "",
        .so_pin = "",
    };
    struct km_option options[KM_OPTIONS_MAX] = {0};
    const struct hsm_command *command = commands;

    while (strcmp(command->name, cli_invocation.command->name) != 0)
        command++;
    list_options(command, &opt, options);

    const struct cli_usage usage = {options, command->text, command->example};
    cli_parse(&usage);

    char *arguments[] = {"keymootd",
                         "--hsm",
                         (char *)command->name,
                         (char *)opt.config,
                         (char *)opt.operand,
                         (char *)opt.out,
                         (char *)opt.fingerprint,
                         (char *)opt.attestation,
                         (char *)opt.trust_anchor,
                         (char *)opt.so_pin,
                         opt.no_sponsor ? "final" : "",
                         opt.confirm.yes ? "yes" : "",
                         opt.confirm.dry_run ? "dry-run" : "",
                         NULL};
    cli_exec_daemon(arguments);
    return CLI_FAILED;
}
