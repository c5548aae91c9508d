/* SPDX-License-Identifier: Apache-2.0
 *
 * The entry point of keymoot-hsm, the only program that loads an HSM's library.
 */
#include "server/backend/pkcs11/child/child.h"

#include <config.h>
#include <stdio.h>

enum { EXIT_USAGE = 2 };

int main(int, char **argv)
{
    int code = km_hsm_child(argv);

    if (code >= 0)
        return code;

    fputs(KM_HSM_PROGRAM " " PACKAGE_VERSION " is for internal use by keymootd\n", stderr);
    return EXIT_USAGE;
}
