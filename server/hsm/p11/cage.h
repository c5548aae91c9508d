/* SPDX-License-Identifier: Apache-2.0
 *
 * What a taken HSM library could do beside using its HSM: the less, the better. It runs as the server's user, whose
 * files and processes these functions take away from it. For the child process, before it has threads.
 */
#ifndef KM_HSM_P11_CAGE_H
#define KM_HSM_P11_CAGE_H

#include <stdbool.h>
#include <stddef.h>

/* No new privileges, none of root's but those over files, no system calls that look into other processes or change the
 * kernel or the mounts, no signals to others nor limits for them, no core file; ended with the server. False: something
 * of it is missing.
 */
bool km_cage_close(void);

/* After that: neither this process nor its children can read, write, make or remove anything at or below these paths
 * (absolute; they need not exist). What lies beside the way there is as it was, but for files that come later into a
 * folder on the way. False: the kernel (before 5.13, or told so) does not do it. */
bool km_cage_hide(char *const *paths, size_t n);

#endif
