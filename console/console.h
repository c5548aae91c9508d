/* SPDX-License-Identifier: Apache-2.0
 *
 * The parts of `keymoot console`. The console itself sends no request to the cluster. It runs a
 * fixed set of read-only keymoot commands as child processes, and passes their JSON to the page in
 * console/page/. Any thread; all functions exit the process if memory runs out.
 */
#pragma once

#include "common/net/local_http.h"
#include "common/program/values.h"
#include "common/util/identity.h"
#include "common/program/start/console_options.h"
#include "common/program/status.h"

struct console {
    struct console_options options;
    const char *program; /* keymoot */
    const char *config;  /* the path of client.conf */
    struct km_identity identity;
    struct km_secret bearer_token;

    uint8_t *chart_library; /* NULL if it is missing */
    size_t chart_library_len;

    int stop_fd; /* becomes readable when the console stops */
    struct console_sources *sources;
    struct local_http http;
};

/* Returns a parameter of the HTTP request, or NULL if it is absent or empty. */
const char *console_parameter(struct MHD_Connection *request, const char *name);

/* Starts serving on `address`. Errors are as for local_http_listen; stop with local_http_close. */
enum km_err console_http_open(struct console *console, const char *address,
                              struct km_error *error) KM_CHECKED;

/* --- running commands (command.c) --- */

#define CONSOLE_ARGUMENTS_MAX 20

/* Receives a line of output without its newline. Returning false ends the command. */
typedef bool console_line_fn(void *arg, const char *line, size_t len);

struct console_outcome {
    enum cli_exit code;    /* CLI_FAILED if the command was ended */
    struct km_error error; /* its last message, or why it was ended */
};

/* Runs keymoot with `arguments`, which end with NULL, and the console's --config and --timeout.
 * Ends it after `limit_s`, or when the console stops. */
struct console_outcome console_run(const struct console *console, const char *const *arguments,
                                   unsigned limit_s, console_line_fn *on_line, void *arg);

/* Returns {state, message, data}, and takes `data`, which may be NULL. The state is "ok",
 * "invalid", "missing", "refused", "unreachable" or "failed"; only the first implies that the data
 * is complete. */
json_t *console_result(const struct console_outcome *outcome, json_t *data);

/* --- the cached results of commands (sources.c) --- */

/* As console_run, for a command that prints one JSON document. Returns that, or NULL. */
json_t *console_fetch_document(const struct console *console, const char *const *arguments,
                               unsigned limit_s, struct console_outcome *ret_outcome);

/* Cuts each long list in `document`, which may be NULL, and adds the member "omitted" with the
 * numbers of their other rows. The page must not conclude from a cut list that nothing is wrong. */
void console_limit_rows(json_t *document, size_t rows_max);

/* Sets console->sources. Free it with console_sources_close. */
void console_sources_open(struct console *console);

/* Waits for the commands that are running, so stop_fd must be readable. */
void console_sources_close(struct console *console);

/* Returns a new object with the last result of each source, and starts the commands that are due.
 * `refresh` names the sources to run before they are due, and `shown` those that the page shows.
 * Each is NULL, "all", or names with commas between them. Does not block. */
json_t *console_sources_poll(struct console *console, const char *refresh, const char *shown);

#define CONSOLE_SAMPLE_S 10

/* Keeps the last metrics for the charts, and reads them again. Call it every CONSOLE_SAMPLE_S. */
void console_sources_sample(struct console *console);

/* Returns a new object with `now_ms` and the kept `samples`: {finished_ms, text}, oldest first. */
json_t *console_sources_history(struct console *console);

/* Returns console_keys_page for the source `name`, or NULL unless that has a list of keys. */
json_t *console_sources_page(struct console *console, const char *name,
                             struct MHD_Connection *request);

/* --- lists of keys, secrets, certificates or identities (keys.c) --- */

struct console_keys;

/* Creates an empty list. Free it with console_keys_free. */
struct console_keys *console_keys_new(void);

/* A console_line_fn that adds a line of `keymoot key list --json-lines` to the list `keys`. */
bool console_keys_add(void *keys, const char *line, size_t len);

/* Adds a row of `keymoot identity list --json`, and gives it a label. */
void console_keys_add_identity(struct console_keys *keys, json_t *identity);

/* Sorts the list, and returns a new object with its counts. */
json_t *console_keys_finish(struct console_keys *keys);

/* Returns a new object with the page that the parameters of `request` select: `search`, `offset`,
 * the value of a counted field, and `sort`, which is a field's name after an optional '-'. */
json_t *console_keys_page(const struct console_keys *keys, struct MHD_Connection *request);

/* Frees the list. NULL is fine. */
void console_keys_free(struct console_keys *keys);

/* --- commands on request (query.c) --- */

/* Returns true, with the reason in `ret`, if the caller's role can never read the audit log. Asking
 * the cluster would add denials to the log, and might raise an alert. */
bool console_audit_is_forbidden(const struct console *console, struct console_outcome *ret);

/* Returns the query with this name (static), or NULL. */
const struct console_query *console_query_find(const char *name);

/* Returns the console_result for the parameters of `request`, or NULL if the query must wait for
 * another one. Blocks. */
json_t *console_query_run(const struct console *console, const struct console_query *query,
                          struct MHD_Connection *request);
