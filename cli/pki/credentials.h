/* SPDX-License-Identifier: Apache-2.0
 *
 * The certificates that `keymoot pki request` and `install` work on: those of one machine and,
 * through --run, those of all servers. The functions log their errors. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"
#include "cli/pki/pki.h"
#include "common/client/client.h"

/* A certificate from the offline CA that a configuration uses. */
struct credential {
    struct pki_paths paths; /* the key is empty for a custodian */
    char ca[PKI_PATH_MAX];
    STACK_OF(X509) * chain;
    struct km_identity identity;
};

struct credentials {
    /* The options: */
    const char *dir;
    const char *run;
    const char *server_dir;
    bool updates_servers; /* in the file of `conf`, if the cluster answers */

    struct credential *items;
    size_t n;
    struct km_client_conf conf; /* the first client configuration, or zeros */
};

/* clang-format off */
#define CREDENTIALS_OPTIONS(target) \
    {"dir", KM_OPT_TEXT, &(target)->dir, "DIR", \
     .help = "directory with the keys and configurations (default: " CLI_CONF_DIR ")"}, \
    {"run", KM_OPT_TEXT, &(target)->run, "COMMAND", \
     .help = "also work on each server, through this prefix, such as 'ssh root@{host}'"}, \
    {"server-dir", KM_OPT_TEXT, &(target)->server_dir, "DIR", \
     .help = "--dir on the servers; {server} stands for a server's name"}
/* clang-format on */

/* Completes `list`, which has only its options, from the configurations in its directory and in
 * admin/ below that, and from the certificates in custodians/. Call credentials_fini afterwards,
 * also after a failure. */
enum cli_exit credentials_read(struct credentials *list);

/* Frees the members of `list`. */
void credentials_fini(struct credentials *list);

/* Runs `keymoot pki ARGUMENTS` on server `i` of list->conf. Exactly one of `input` and `output` is
 * a memory BIO, which holds its standard input or gets its standard output; the other is NULL. */
enum cli_exit credentials_run(const struct credentials *list, size_t i, const char *arguments,
                              BIO *input, BIO *output);
