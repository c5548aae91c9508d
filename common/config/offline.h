/* SPDX-License-Identifier: Apache-2.0
 *
 * The options of the commands that need a server's storage or HSM. keymoot-admin parses them and
 * implements the commands. keymoot passes the arguments on, and reads the table only for its help
 * and its completion.
 */
#pragma once

#include "common/util/confirm.h"
#include "common/util/options.h"

enum km_offline_command {
    KM_OFFLINE_INIT,
    KM_OFFLINE_RESTORE,
    KM_OFFLINE_VERIFY,
    KM_OFFLINE_REHEARSE,
    KM_OFFLINE_RECOVER,
    KM_OFFLINE_HSM_CHECK, /* the first of the `hsm` commands */
    KM_OFFLINE_HSM_INIT,
    KM_OFFLINE_HSM_JOIN,
    KM_OFFLINE_HSM_SPONSOR,
    KM_OFFLINE_HSM_DISCARD,
    KM_OFFLINE_HSM_STATUS,
    KM_OFFLINE_HSM_ROTATE,
    KM_OFFLINE_COMMANDS,
};

/* Returns the command `keymoot GROUP NAME`, or KM_OFFLINE_COMMANDS. `name` may be "". */
enum km_offline_command km_offline_find(const char *group, const char *name);

/* The options of the same names. Strings are borrowed, and NULL if they have no value. */
struct km_offline_options {
    enum km_offline_command command;
    const char *config;
    const char *fingerprint;
    struct km_confirm_options confirm;
    bool is_json;

    bool joins; /* for `cluster init` */

    /* For server/recovery. */
    const char *from;
    const char *ca;
    const char *master_key;
    const char *protection;
    bool master_key_only;
    bool alone;
    bool new_machine; /* keymoot has set it up, and takes the further steps */
    bool ignore_running;
    bool allow_unusable_keys;
    bool header_only;
    bool reset_policy;
    unsigned parent; /* the process id of `keymoot drill` */

    /* For the `hsm` commands. */
    const char *in; /* the operand: a request or a grant */
    const char *out;
    const char *attestation;
    const char *trust_anchor;
    const char *so_pin;
    const char *unit;
    const char *requester; /* --for */
    bool waits;
    bool no_sponsor;
    bool allows_offline;
};

/* Sets `opt` to the defaults of `command`, and writes the table that parses its options to `opt`.
 */
void km_offline_options_init(struct km_offline_options *opt, enum km_offline_command command,
                             struct km_option ret_table[KM_OPTIONS_MAX]);
