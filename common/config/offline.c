/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of the offline commands' options, which keymoot and keymoot-admin both link. No state.
 */
#include "common/config/offline.h"

#include "common/util/array.h"
#include "common/seal/storage_key.h"
#include "common/util/result.h"

#include <assert.h>
#include <limits.h>
#include <string.h>

/* Sets of commands. */
#define FOR(command) (1u << KM_OFFLINE_##command)
#define FOR_BACKUPS (FOR(RESTORE) | FOR(VERIFY) | FOR(REHEARSE))
#define FOR_HSMS (~0u << KM_OFFLINE_HSM_CHECK) /* that command and all later ones */

static const struct {
    const char *group;
    const char *name;
} words[KM_OFFLINE_COMMANDS] = {
    [KM_OFFLINE_INIT] = {"cluster", "init"},       [KM_OFFLINE_RESTORE] = {"restore", ""},
    [KM_OFFLINE_VERIFY] = {"backup", "verify"},    [KM_OFFLINE_REHEARSE] = {"drill", "restore"},
    [KM_OFFLINE_RECOVER] = {"recover", ""},        [KM_OFFLINE_HSM_CHECK] = {"hsm", "check"},
    [KM_OFFLINE_HSM_INIT] = {"hsm", "init"},       [KM_OFFLINE_HSM_JOIN] = {"hsm", "join"},
    [KM_OFFLINE_HSM_SPONSOR] = {"hsm", "sponsor"}, [KM_OFFLINE_HSM_DISCARD] = {"hsm", "discard"},
    [KM_OFFLINE_HSM_STATUS] = {"hsm", "status"},   [KM_OFFLINE_HSM_ROTATE] = {"hsm", "rotate"},
};

enum km_offline_command km_offline_find(const char *group, const char *name)
{
    enum km_offline_command command = 0;

    while (command < KM_OFFLINE_COMMANDS &&
           (strcmp(words[command].group, group) != 0 || strcmp(words[command].name, name) != 0))
        command++;
    return command;
}

void km_offline_options_init(struct km_offline_options *opt, enum km_offline_command command,
                             struct km_option ret_table[KM_OPTIONS_MAX])
{
    const struct {
        unsigned commands;
        struct km_option option;
    } rows[] = {
        {FOR_BACKUPS,
         {NULL, KM_OPT_TEXT, &opt->from, "FILE", .help = "backup file", .is_required = true}},
        {FOR_BACKUPS,
         {"ca", KM_OPT_TEXT, &opt->ca, "FILE",
          .help = "CA certificate of the backup's signer (default: ca in server.conf)"}},
        {FOR_BACKUPS,
         {"fingerprint", KM_OPT_TEXT, &opt->fingerprint, "HEX",
          .help = "trust the backup with this fingerprint, regardless of its signer"}},

        {FOR(INIT) | FOR(RESTORE),
         {"server-config", KM_OPT_TEXT, &opt->config, "FILE", .help = "this server's server.conf",
          .is_required = true}},
        {FOR(INIT),
         {"join", KM_OPT_FLAG, &opt->joins, NULL,
          .help = "prepare to join a running cluster with `keymoot cluster add`"}},
        {FOR(RESTORE),
         {"master-key", KM_OPT_TEXT, &opt->master_key, "FILE",
          .help = "master key file; with --server-config, written from the backup if it does "
                  "not exist"}},
        {FOR(RESTORE),
         {"master-key-only", KM_OPT_FLAG, &opt->master_key_only, NULL,
          .help = "write only the master key, and keep the server's data"}},
        {FOR(RESTORE),
         {"protection", KM_OPT_TEXT, &opt->protection, "KIND",
          .help = "what encrypts the master key: hsm, tpm or none (default: the first available)"}},
        {FOR(RESTORE),
         {"alone", KM_OPT_FLAG, &opt->alone, NULL,
          .help = "make this server the only member; use it on one server only"}},
        {FOR(RESTORE) | FOR(HSM_JOIN),
         {"new-machine", KM_OPT_FLAG, &opt->new_machine, .help = NULL}},
        {FOR(RESTORE),
         {"ignore-running", KM_OPT_FLAG, &opt->ignore_running, NULL,
          .help = "proceed although an old server is running and cannot be stopped"}},
        {FOR(RESTORE),
         {"allow-unusable-keys", KM_OPT_FLAG, &opt->allow_unusable_keys, NULL,
          .help = "restore even if some keys do not work on this server"}},

        {FOR(VERIFY) | FOR(REHEARSE),
         {"server-config", KM_OPT_TEXT, &opt->config, "FILE",
          .help = "server.conf that names the CA, master key and HSM to use"}},
        {FOR(VERIFY) | FOR(REHEARSE),
         {"master-key", KM_OPT_TEXT, &opt->master_key, "FILE",
          .help = "master key file, if the backup does not include it"}},
        {FOR(VERIFY),
         {"header-only", KM_OPT_FLAG, &opt->header_only, NULL,
          .help = "ask for no shares; check only the signature, the master key and the key sets"}},
        {FOR(REHEARSE),
         {"parent", KM_OPT_NUMBER, &opt->parent, "PID", .is_required = true, .max = INT_MAX}},

        {FOR(RECOVER),
         {"server-config", KM_OPT_TEXT, &opt->config, "FILE",
          .help = "server.conf of the surviving server, which must be stopped",
          .is_required = true}},
        {FOR(RECOVER),
         {"ignore-running", KM_OPT_FLAG, &opt->ignore_running, NULL,
          .help = "proceed although another member is running"}},
        {FOR(RECOVER),
         {"reset-policy", KM_OPT_FLAG, &opt->reset_policy, NULL,
          .help =
              "also return to the starter policy, if no officer can change the policy any more"}},

        {FOR_HSMS,
         {"server-config", KM_OPT_TEXT, &opt->config, "FILE",
          .help = "this server's server.conf (default: " KM_SERVICE_CONFIG ")"}},
        {FOR(HSM_CHECK),
         {"out", KM_OPT_PATH, &opt->out, "FILE", .help = "also write the report to this file"}},
        {FOR(HSM_CHECK),
         {"unit", KM_OPT_TEXT, &opt->unit, "FILE",
          .help = "systemd unit whose limits apply, or none (default: keymootd.service)"}},

        {FOR(HSM_JOIN),
         {NULL, KM_OPT_TEXT, &opt->in, "GRANT", .help = "grant file from `keymoot hsm sponsor`"}},
        {FOR(HSM_JOIN),
         {"wait", KM_OPT_FLAG, &opt->waits, NULL,
          .help = "use no files: wait for `keymoot hsm sponsor --for`"}},
        {FOR(HSM_JOIN),
         {"out", KM_OPT_PATH, &opt->out, "FILE",
          .help = "request file to write (default: SERVER.request)"}},
        {FOR(HSM_JOIN),
         {"no-sponsor", KM_OPT_FLAG, &opt->no_sponsor, NULL,
          .help = "make the key sets non-extractable, so that this HSM cannot sponsor another"}},

        {FOR(HSM_SPONSOR),
         {NULL, KM_OPT_TEXT, &opt->in, "REQUEST", .help = "request file from `keymoot hsm join`"}},
        {FOR(HSM_SPONSOR),
         {"for", KM_OPT_TEXT, &opt->requester, "SERVER",
          .help = "use no files: answer this server, which waits for the key sets"}},
        {FOR(HSM_SPONSOR),
         {"out", KM_OPT_PATH, &opt->out, "FILE",
          .help = "grant file to write (default: SERVER.grant)"}},
        {FOR(HSM_SPONSOR),
         {"fingerprint", KM_OPT_TEXT, &opt->fingerprint, "DIGITS",
          .help = "fingerprint of the request (default: prompt)"}},
        {FOR(HSM_SPONSOR),
         {"allow-offline", KM_OPT_FLAG, &opt->allows_offline, NULL,
          .help = "proceed if the cluster cannot say whether the requesting server was removed"}},
        {FOR(HSM_SPONSOR),
         {"attestation", KM_OPT_TEXT, &opt->attestation, "FILE",
          .help = "certificates that attest the joining HSM's transport key (PEM or PKCS#7)"}},
        {FOR(HSM_SPONSOR),
         {"trust-anchor", KM_OPT_TEXT, &opt->trust_anchor, "FILE",
          .help = "root of the attestation: the vendor's or the HSM's own certificate"}},
        {FOR(HSM_CHECK) | FOR(HSM_SPONSOR) | FOR(HSM_ROTATE),
         {"so-pin-file", KM_OPT_TEXT, &opt->so_pin, "FILE",
          .help = "the HSM's SO PIN: a file, env:VARIABLE or credential:NAME (default: a prompt)"}},

        {FOR(RESTORE) | FOR(RECOVER) | FOR(HSM_DISCARD),
         {"yes", KM_OPT_FLAG, &opt->confirm.yes, NULL, .help = "do not ask for confirmation"}},
        {FOR(RECOVER) | FOR(HSM_DISCARD),
         {"dry-run", KM_OPT_FLAG, &opt->confirm.dry_run, NULL,
          .help = "show what would be done and change nothing"}},
    };
    static_assert(KM_COUNT(rows) + 1 < KM_OPTIONS_MAX, "every selection of rows fits the table");

    *opt = (struct km_offline_options){.command = command};
    if (command >= KM_OFFLINE_HSM_CHECK)
        opt->config = KM_SERVICE_CONFIG;

    for (size_t i = 0; i < KM_COUNT(rows); i++)
        if (rows[i].commands & (1u << command))
            *ret_table++ = rows[i].option;
    *ret_table++ = (struct km_option)KM_JSON_OPTION(&opt->is_json);
    *ret_table = (struct km_option){0};
}
