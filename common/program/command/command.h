/* SPDX-License-Identifier: Apache-2.0
 *
 * The command that keymoot, the agent or the console runs: its options and help, the report of its
 * failure, and its exit. Main thread only.
 */
#pragma once

#include "common/program/status.h"
#include "common/program/values.h"
#include "common/util/confirm.h"
#include "common/util/error.h"
#include "common/util/options.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/util/wait.h"

#include <jansson.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#define CLI_CONF_DIR "/etc/keymoot"
#define CLI_OPERATOR_CONF CLI_CONF_DIR "/admin/operator.conf"

/* Which shared options a command takes, and how it runs. */
enum cli_flag {
    CLI_TAKES_CLUSTER = 1 << 0, /* --context, --config and --timeout */
    CLI_TAKES_TOKEN = 1 << 1,   /* --token */
    CLI_TAKES_PIN = 1 << 2,     /* --pin-file */
    CLI_PRINTS_DATA = 1 << 3,   /* no --json, because standard output is the user's data */
    CLI_TAKES_CONFIRM = 1 << 4, /* --yes and --dry-run */

    CLI_IS_FOR_MACHINE = 1 << 5, /* it ignores the current context */
    CLI_NEEDS_LOCKS = 1 << 6,    /* it may hold a master or backup key, so memory must be locked */
    CLI_ONLY_USES_KEYS = 1 << 7, /* it finds its keys without the leader */
    CLI_RENEWS_FIRST = 1 << 8,   /* it tries a JWT at once, as later failures reach only syslog */
    CLI_TAKES_WAIT = 1 << 9,     /* --wait, because the policy can demand approval for it */
    CLI_IS_THREADED = 1 << 10,   /* it has many threads or connections, so it locks more memory */
    CLI_PRINTS_LINES = 1 << 11,  /* it may print JSON lines, among which an error has no place */
    CLI_IS_PROGRAM = 1 << 12,    /* keymoot-GROUP[-NAME] runs it; its function only gives help */
    CLI_FAILS_FAST = 1 << 13,    /* see fails_fast in struct km_client_conf */
};

/* The command `keymoot GROUP NAME`. `run` begins by calling cli_parse. */
struct cli_command {
    const char *group;
    const char *name; /* empty for a command of one word */
    enum cli_exit (*run)(void);
    unsigned flags; /* enum cli_flag */
    const char *summary;
};

/* --- options --- */

/* The one command that this process runs. main sets it. */
extern struct cli_invocation {
    const struct cli_command *command;
    int argc;
    char **argv;      /* the last word of the command, followed by the options */
    int usage_status; /* the exit status for an invalid command line */

    /* If this is set, cli_parse passes the options to it instead of parsing them, and exits. */
    void (*complete)(const struct km_option *options);

    /* cli_parse calls this last, with the command's own options or NULL. It may exit. */
    void (*apply_defaults)(const struct km_option *own);
} cli_invocation;

/* The values of the shared options, or NULL or 0. Any thread may read them after cli_parse. */
extern struct cli_options {
    const char *context;
    bool is_context_given; /* on the command line */
    const char *config;
    unsigned timeout_s;
    const char *token;   /* label */
    bool is_token_given; /* on the command line */
    const char *pin_file;
    bool is_json;
    bool waits_for_approval;
    struct km_confirm_options confirm;
} cli_options;

/* clang-format off */
#define CLI_TIMEOUT_OPTION(text) \
    {"timeout", KM_OPT_NUMBER, &cli_options.timeout_s, "SECONDS", .help = text, .min = 1, \
     .max = 86400}
#define CLI_DRY_RUN_OPTION(target) \
    {"dry-run", KM_OPT_FLAG, target, NULL, .help = "show what would be done and change nothing"}
/* clang-format on */

/* Prints `text` and a newline to standard output, whose cursor is at `column`. Wraps the text at
 * spaces with `line_break`, a newline and its indentation. A newline in it starts a paragraph. */
void cli_print_wrapped(int column, const char *line_break, const char *text);

/* Parses the command's `own` options, which may be NULL, and the shared ones into their targets. An
 * own option replaces a shared one of its name. Exits after logging a usage error, and after
 * printing the help for --help. That has `text` after the summary, with \n between paragraphs,
 * unless it is NULL. `example` has the arguments of an example. */
void cli_parse(const struct km_option *own, const char *text, const char *example);

/* True if the command's arguments include --help or -h. */
bool cli_asks_for_help(void);

/* For a failure before the options are parsed: opens the JSON result if `argv` has --json. Call it
 * before reporting the error. */
void cli_open_unparsed_result(char *const *argv);

/* Parses the value of the option --`name` with km_time_parse. NULL leaves `*ret_ms`
 * unchanged. Logs the error and returns false if it is invalid. */
bool cli_parse_time(const char *name, const char *text, uint64_t *ret_ms);

/* Calls km_confirm. Returns CLI_PROCEED if the command may proceed, or the exit status. */
enum cli_exit cli_confirm(const char *question);

/* As cli_confirm, but returns only if the command may proceed. */
void cli_confirm_or_exit(const char *question);

/* Logs `error`, records its fields for --json, and returns `code`. */
enum cli_exit cli_fail(enum cli_exit code, const struct km_error *error);

/* As cli_fail, after putting the formatted context and a colon before the reason. */
enum cli_exit cli_fail_in(enum cli_exit code, const struct km_error *error, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* Calls a `function` of libclient with the arguments and a struct km_error, and reports a failure
 * with cli_fail. Evaluates to the exit status. */
#define CLI_LOGGED(function, ...)                                                  \
    ({                                                                             \
        struct km_error logged = {0};                                              \
        enum cli_exit logged_code = cli_status_of(function(__VA_ARGS__, &logged)); \
        logged_code == CLI_OK ? logged_code : cli_fail(logged_code, &logged);      \
    })

/* Prints the JSON result and exits with `code`. A write error on standard output, such as a full
 * disk, makes that a failure. */
_Noreturn void cli_exit(enum cli_exit code);

/* Calls cli_exit unless `code` is CLI_OK. */
void cli_exit_on_failure(enum cli_exit code);

/* Keeps the secrets in this process's memory out of core dumps, until it executes a program. */
enum cli_exit cli_disable_core_dumps(void);

/* Shows the static analyzer, which reads one file at a time, that a failure stays one. */
#if defined(__clang_analyzer__) && !defined(CLI_DEFINING_FAIL)
#define cli_fail(code, error) (cli_fail(code, error), (code))
#define cli_fail_in(code, ...) (cli_fail_in(code, __VA_ARGS__), (code))
#endif
