/* SPDX-License-Identifier: Apache-2.0
 *
 * Confirmation of destructive commands. A command prints what it would destroy and then calls
 * km_confirm. Main thread only.
 */
#pragma once

#include <stdbool.h>

struct km_confirm_options {
    bool yes;     /* --yes */
    bool dry_run; /* --dry-run; overrides --yes */
};

enum km_confirmation {
    KM_CONFIRMED,
    KM_DRY_RUN,  /* change nothing and exit with success */
    KM_DECLINED, /* change nothing and exit with failure */
};

/* Decides whether the command may proceed. Without either option, it asks `question` ("Destroy
 * these keys?") if standard input is a terminal and declines otherwise. Unless the result is
 * KM_CONFIRMED, it has told the user on standard error that nothing was changed. */
enum km_confirmation km_confirm(const struct km_confirm_options *options, const char *question);
