/* SPDX-License-Identifier: Apache-2.0
 *
 * The form of `keymoot identity invite` for KMIP clients. Main thread only.
 */
#pragma once

#include "cli/core/cli.h"

struct admission {
    const char *who;
    const char *certificate_file;
    const char *token;
    const char *name_space; /* NULL: the client's name */
    bool replaces;
};

/* Has the cluster admit the certificate's key, and prints the result. Logs errors. */
enum cli_exit identity_admit(const struct admission *admission);
