/* SPDX-License-Identifier: Apache-2.0
 *
 * The files that `keymoot exec` passes to a program. They exist only in memory, and only as long
 * as the program. A workload's certificate is renewed for that long. The functions log errors. Main
 * thread only.
 */
#ifndef KM_CLI_KEYS_EXEC_FILES_H
#define KM_CLI_KEYS_EXEC_FILES_H

#include <stdbool.h>
#include <sys/types.h>

/* Puts all files into a new directory in `parent`, and starts a process that removes it after this
 * one has ended. Without this call, the files have no names. Call it before any secret is read. */
bool exec_files_use_directory(const char *parent);

/* Starts a process that renews a workload's certificate until this one has ended, and logs to
 * syslog. Call it after workload_prepare, and before any secret is read. */
bool exec_files_keep_certificate(void);

/* Creates the empty file `name`. Returns a descriptor, which the caller closes, or -1. */
int exec_file_create(const char *name);

/* Makes that file read-only and gives it to `uid`, or to the caller if that is -1. Returns the path
 * for the program, which the caller frees, or NULL. */
char *exec_file_publish(int fd, const char *name, uid_t uid);

#endif
