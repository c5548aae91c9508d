/* SPDX-License-Identifier: Apache-2.0
 *
 * Child processes. Any thread, but only the main thread may start a server's programs.
 */
#pragma once

#include "common/util/error.h"

#include <limits.h>
#include <sys/types.h>

#define KM_DEV_NULL (-2)
#define KM_NO_SERVER_REMEDY "install keymoot-server, or set KEYMOOTD to the path of keymootd"

/* Writes the path of the program `name` in this program's directory, or in sbin next to that, and
 * returns `ret`. If there is none, returns `name`, for a search in PATH. */
const char *km_program_find(const char *name, char ret[PATH_MAX]);

/* Writes the path of the file `name` in lib/keymoot next to this program's directory, where the
 * binary tarball has it, and returns `ret`. If there is none, returns `fallback`. */
const char *km_program_find_file(const char *name, const char *fallback, char ret[PATH_MAX]);

/* Returns $KEYMOOTD, or else what km_program_find finds for keymootd; static storage. */
const char *km_find_daemon(void);

/* Returns keymoot-admin beside $KEYMOOTD, or else what km_program_find finds; static storage. */
const char *km_find_admin(void);

/* A child's standard streams. Each is a descriptor, KM_DEV_NULL, or 0 to inherit the stream. */
struct km_streams {
    int in;
    int out;
    int err;
};

/* Starts arguments[0], which is "keymoot", "keymootd", "keymoot-admin", a path, or a program in
 * PATH. `arguments` ends with NULL. The child blocks no signal and does not ignore SIGPIPE. Returns
 * its id, or -1. */
pid_t km_program_spawn(const char *const *arguments, struct km_streams streams,
                       struct km_error *error);

/* Waits for a child. Returns its exit status, or the negated number of the signal that ended it. */
int km_program_wait(pid_t pid);

/* Runs a program without its standard output. Returns true if it succeeds, and logs an error if it
 * cannot be started. */
bool km_program_run(const char *const *arguments);
