/* SPDX-License-Identifier: Apache-2.0
 *
 * Contexts: a user's names for a client configuration, with a token and its PIN file. Main thread.
 */
#pragma once

#include "common/program/client/connect.h"

#define CONTEXT_NAME_FORMAT "%.31s-%.32s" /* the names of a cluster and of an identity */

struct context {
    const char *config;
    const char *token;    /* or NULL */
    const char *pin_file; /* of `token`, or NULL */
    const char *cluster;  /* that `config` was for when the context was written */
    const char *ca;       /* likewise: SHA-256 of the first CA's public key, in hexadecimal */
};

/* Reads the context `name` into the zeroed `ret`. Free it with context_fini. */
enum km_err context_read(const char *name, struct context *ret, struct km_error *error) KM_CHECKED;

/* True if the context `name` has a file, even an unusable one. */
bool context_exists(const char *name);

/* Frees what context_read has allocated. */
void context_fini(struct context *context);

/* Checks that the configuration still leads to the context's cluster. */
enum km_err context_check(const struct context *context, struct km_error *error) KM_CHECKED;

/* Creates or replaces the context `name`. Its cluster and CA are taken from the configuration. */
enum km_err context_write(const char *name, const struct context *context,
                          struct km_error *error) KM_CHECKED;

/* Removes the context `name`, but none of the files that it names. */
enum km_err context_remove(const char *name, struct km_error *error) KM_CHECKED;

/* Makes `name` the current context. */
enum km_err context_use(const char *name, struct km_error *error) KM_CHECKED;

/* Sets `*ret` to the name of the current context (static storage), or to "" if there is none.
 * `error` is required. Errors: KM_ERR_CONF. */
enum km_err context_read_current(const char **ret, struct km_error *error) KM_CHECKED;

/* As context_read_current, but returns "" after an error too. Never choose a cluster by it. */
const char *context_current(void);

/* Calls `visit` with the name of each context, in alphabetical order. Errors: KM_ERR_IO. */
enum km_err context_each(void (*visit)(const char *name), struct km_error *error);

/* Adds the context CLUSTER-NAME for a configuration that was just written, and reports that on
 * standard error. It becomes current unless that would redirect the caller's commands. */
void context_set_up(const char *cluster, const char *name, const struct context *context);

/* True if `config` can be read, and lacks the cluster's name or the CA that `context` has. */
bool context_is_other_cluster(const struct context *context, const char *config);

/* False if a command without --context and --config would use another file than `config`. */
bool context_is_default(const char *config);

/* --- defaults.c; after an error, these log it and exit --- */

/* Fills in the configuration, token and PIN file that the command line has left out. Only
 * --context counts unless `uses_current`. Sends no request. */
void context_apply(bool uses_current);

/* Sets cli_options.token, if it is NULL, to the only token that the caller sees. */
void context_require_token(void);

/* Calls context_apply as the running command needs it, and may name the context in use. */
void context_default_config(void);

/* Calls context_require_token if the command takes a token, and its `own` options have none. */
void context_default_token(const struct km_option *own);

/* Exits with `code`, or with the one status that `exec` has for all its own failures. */
_Noreturn void context_give_up(enum cli_exit code);
