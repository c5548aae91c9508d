/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of `keymoot drill`; see docs/reference/drills.md. Call all functions on the main
 * thread.
 */
#pragma once

#include "cli/client/cluster.h"
#include "cli/drill/report.h"
#include "cli/drill/workload.h"

#include <signal.h>

#define DRILL_ALL "all" /* in place of a drill's name */

/* The number of SIGINT, SIGQUIT, SIGTERM and SIGHUP signals since the drill was confirmed. */
extern volatile sig_atomic_t drill_interrupts;

enum drill_target {
    TARGET_LEADER,
    TARGET_SERVER,
    TARGET_ZONE,
    TARGET_MAJORITY,
    TARGET_HSM,         /* of one server */
    TARGET_CERTIFICATE, /* of one server */
    TARGET_DISK,        /* of one server */
};

/* A row of drill.def. */
struct drill {
    const char *name;
    enum drill_target target;
    const char *inject;
    const char *undo;
    const char *description;
    const char *danger;
};

/* The command-line options. Strings are borrowed, and NULL if they have no value. */
struct drill_options {
    const char *html;

    /* For faults. */
    const char *fault; /* the name of a drill, or DRILL_ALL */
    const char *server;
    const char *zone;
    const char *client_context;
    const char *run;
    bool is_unit; /* the servers run as keymootd.service */
    const char *start;
    const char *stop;
    const char *check;
    const char *pid_file;
    const char *data;
    const char *ca_dir;
    const char *certificate;
    struct drill_load_options load;
    struct drill_limits limits;
    unsigned seconds;
    unsigned timeout_s;
    struct km_option_list skip;

    /* For the restore rehearsal. */
    const char *from;
    const char *ca;
    const char *fingerprint;
    const char *master_key;
    const char *server_config;
    unsigned max_age_ms; /* 0: no objective */
    bool is_offline;
};

/* A drill, and the servers that it is to affect. The pointers are borrowed. */
struct drill_fault {
    const struct drill *drill;
    const struct drill_options *options;
    const Kmw__ClusterStatusReply *status;

    /* Set by drill_choose_targets. */
    const Kmw__Server *targets[KM_SERVERS_MAX];
    size_t n_targets;

    /* PEM text, set by drill_issue_expired. The key of an expired certificate is no secret. */
    char expired_cert[2048];
    char expired_key[512];
};

/* Returns the row of drill.def with this name, or NULL (drill.c). */
const struct drill *drill_find(const char *name);

/* --- options (options.c). These fill the zeroed `ret`, or exit like cli_parse. --- */

/* Parses the options of `keymoot drill run`. Returns the drill, or NULL for DRILL_ALL. The caller
 * frees ret->skip.items. */
const struct drill *drill_parse_run(struct drill_options *ret);

/* Parses the options of `keymoot drill restore`. */
void drill_parse_restore(struct drill_options *ret);

/* --- targets and health (targets.c) --- */

/* Logs an error unless `status` is complete and shows all servers up. Returns CLI_OK or the exit
 * status. */
enum cli_exit drill_check_status(const Kmw__ClusterStatusReply *status);

/* Chooses the targets. `name` is the server or zone, if the drill takes one. Errors: KM_ERR_DENIED
 * if there is no such target, or if the fault would cause an outage that the drill does not
 * intend. */
enum km_err drill_choose_targets(struct drill_fault *fault, const char *name,
                                 struct km_error *error) KM_CHECKED;

/* Checks that the other servers have enough HSMs to use and create keys without the targets.
 * Errors: KM_ERR_DENIED. */
enum km_err drill_check_hsms(const struct drill_fault *fault, struct km_error *error) KM_CHECKED;

/* True if the fault affects `server`, a member of fault->status. */
bool drill_is_target(const struct drill_fault *fault, const Kmw__Server *server);

/* True if `server` replies, has an HSM, and that HSM works. */
bool drill_hsm_works(const Kmw__Server *server);

/* True if `server` replies that it cannot serve applications. */
bool drill_reports_problem(const Kmw__Server *server);

/* Checks that there is a leader, and that every server is up, serves, has caught up, has its
 * master key in a file, and has a working HSM if it has one. Errors: KM_ERR_BUSY. */
enum km_err drill_check_health(struct km_error *error) KM_CHECKED;

/* --- commands on the targets (command.c) --- */

/* Issues an expired certificate for the first target. Errors: as pki_ca_read, KM_ERR_CRYPTO. */
enum km_err drill_issue_expired(struct drill_fault *fault, struct km_error *error) KM_CHECKED;

/* Prints the commands of the drill to standard error. */
void drill_print_commands(const struct drill_fault *fault);

/* Prints `introduction` and the commands that end the fault to standard error. */
void drill_print_undo(const struct drill_fault *fault, const char *introduction);

/* Runs `function` of faults.sh on each target, or asks the operator to. Ctrl-C does not
 * reach the command. Logs an error and returns false if it fails on a target, or exceeds --timeout
 * there. */
bool drill_run_command(const struct drill_fault *fault, const char *function);

/* Runs the command of --check on each target, if the drill ends the server's process. Errors:
 * KM_ERR_DENIED. */
enum km_err drill_check_restart(const struct drill_fault *fault, struct km_error *error) KM_CHECKED;

/* --- running drills; `ret` comes from drill_result_init --- */

/* Waits for full health, injects the fault under load, ends it and waits for full health again
 * (fault.c). Returns false if no further fault should be injected. */
bool drill_run_fault(const struct drill_fault *fault, struct drill_result *ret);

/* Rehearses the restore of the backup options->from (restore.c). */
void drill_run_restore(const struct drill_options *options, struct drill_result *ret);
