/* SPDX-License-Identifier: Apache-2.0
 *
 * keymootd --check.
 */
#ifndef KM_PREFLIGHT_CHECK_H
#define KM_PREFLIGHT_CHECK_H

#include <stdbool.h>

/* Runs all checks of preflight.h on the configuration in `path`, prints the results and returns the
 * exit status. Under root, the process first becomes `user` for good; NULL selects the user that
 * the server is expected to run as. */
int km_check_main(const char *path, const char *user, bool is_json);

#endif
