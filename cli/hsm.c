/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm: the ceremony of an HSM's key sets. It happens on the server's machine, where HSM and
 * PINs are, so all of it becomes `keymootd --hsm` (server/tools/ceremony.h); here is only what each
 * command may be told.
 */
#include "cli/cli.h"
#include "cli/daemon.h"

#include <string.h>

#define SO_PIN_HELP                                                                           \
    "where the HSM's SO PIN is, for scripts: file:/path or credential:NAME; otherwise it is " \
    "asked for where needed"

static const struct deed {
    const char *name;
    const char *in, *in_help; /* the operand; NULL: none */
    bool needs_in;
    const char *out_help; /* --out; NULL: no such option */
    bool checks_request, takes_so_pin;
    bool is_destructive;
    const char *final, *final_help; /* a flag; NULL: none */
    const char *text, *example;
} deeds[] = {
    {.name = "init",
     .text = "Once for a cluster, on the first server whose server.conf has an [hsm] section.",
     .example = "--config /etc/keymoot/server.conf"},
    {.name = "join",
     .in = "GRANT",
     .in_help = "the sponsor's answer; without it, a request is made",
     .out_help = "where the request goes; NAME.request unless told",
     .final = "no-sponsor",
     .final_help = "the key sets can never leave this HSM again: it sponsors nobody",
     .text = "In two steps: without GRANT it writes a request and shows its fingerprint. `keymoot "
             "hsm sponsor` on a "
             "server that has the\n"
             "key sets answers with a grant, which is the second step's.",
     .example = "--config /etc/keymoot/server.conf b.grant"},
    {.name = "sponsor",
     .in = "REQUEST",
     .in_help = "from `keymoot hsm join` on the other server",
     .needs_in = true,
     .out_help = "where the grant goes; NAME.grant unless told",
     .checks_request = true,
     .takes_so_pin = true,
     .text = "It asks for the fingerprint that the other server shows. A request of another HSM "
             "has another one, and "
             "is refused.",
     .example = "--config /etc/keymoot/server.conf b.request"},
    {.name = "discard",
     .is_destructive = true,
     .text = "For an HSM that ran its own init or rotate, or has duplicate labels. Keys that the "
             "cluster uses are kept.\n"
             "The cluster must be running. Afterwards, run `keymoot hsm join`.",
     .example = "--config /etc/keymoot/server.conf --dry-run"},
    {.name = "status",
     .text = "The server has to run.",
     .example = "--config /etc/keymoot/server.conf"},
    {.name = "rotate",
     .takes_so_pin = true,
     .text = "The other HSMs get the new set with join and sponsor. Then this server moves all "
             "keys to it, while they "
             "are used; `keymoot hsm "
             "status`\nshows how far it is. Repeating the command resumes an unfinished rotation.",
     .example = "--config /etc/keymoot/server.conf"},
};

enum cli_exit cli_hsm(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL, *in = "", *out = "", *fingerprint = "", *attestation = "",
               *anchor = "", *so_pin = "";
    bool is_final = false;
    struct km_confirm_options confirm = {0};
    const struct cli_option confirm_options[] = {CLI_CONFIRM_OPTIONS(&confirm)};
    const struct deed *deed = deeds;

    while (strcmp(deed->name, self->name) != 0)
        deed++;

    struct cli_option options[10] = {
        {"config", CLI_TEXT, &config, "FILE", .help = "the server's server.conf",
         .is_required = true},
    };
    size_t n = 1;
    if (deed->in)
        options[n++] = (struct cli_option){
            NULL, CLI_TEXT, &in, deed->in, .help = deed->in_help, .is_required = deed->needs_in};
    if (deed->out_help)
        options[n++] = (struct cli_option){"out", CLI_TEXT, &out, "FILE", .help = deed->out_help};
    if (deed->checks_request) {
        options[n++] = (struct cli_option){
            "fingerprint", CLI_TEXT, &fingerprint, "DIGITS",
            .help = "what the other server showed, for scripts; otherwise it is asked for"};
        options[n++] = (struct cli_option){
            "attestation", CLI_TEXT, &attestation, "FILE",
            .help = "the other HSM's certificates for its transport key, PEM or PKCS#7"};
        options[n++] = (struct cli_option){
            "trust-anchor", CLI_TEXT, &anchor, "FILE",
            .help = "the certificate that they have to lead to: its maker's, or its own"};
    }

    if (deed->takes_so_pin)
        options[n++] =
            (struct cli_option){"so-pin", CLI_TEXT, &so_pin, "SOURCE", .help = SO_PIN_HELP};
    if (deed->final)
        options[n++] =
            (struct cli_option){deed->final, CLI_FLAG, &is_final, NULL, .help = deed->final_help};
    if (deed->is_destructive)
        memcpy(&options[n], confirm_options, sizeof(confirm_options));

    const struct cli_usage usage = {options, deed->text, deed->example};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_GO)
        return code;

    char *arguments[] = {"keymootd",
                         "--hsm",
                         (char *)deed->name,
                         (char *)config,
                         (char *)in,
                         (char *)out,
                         (char *)fingerprint,
                         (char *)attestation,
                         (char *)anchor,
                         (char *)so_pin,
                         is_final ? "final" : "",
                         confirm.yes ? "yes" : "",
                         confirm.dry_run ? "dry-run" : "",
                         NULL};
    cli_become_daemon(arguments);
    return CLI_FAILED;
}
