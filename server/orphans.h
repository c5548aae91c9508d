/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot hsm orphans.
 */
#ifndef KM_SERVER_ORPHANS_H
#define KM_SERVER_ORPHANS_H

#include "conf.h"

/* Lists the orphans on stdout and, if `removes`, destroys them. Returns the exit code. */
int km_orphans_run(const struct km_server_conf *conf, bool removes);

#endif
