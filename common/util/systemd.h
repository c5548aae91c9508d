/* SPDX-License-Identifier: Apache-2.0
 *
 * Whether systemd manages this machine. Any thread.
 */
#pragma once

#include <unistd.h>

/* The check that sd_booted(3) documents. Calling that would load up to seven more libraries into
 * every command. */
static inline bool km_has_systemd(void)
{
    return access("/run/systemd/system", F_OK) == 0;
}
