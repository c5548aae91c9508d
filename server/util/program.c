/* SPDX-License-Identifier: Apache-2.0
 *
 * Prepares a process for secrets, and checks its output at the end.
 */
#include "server/util/program.h"

#include "common/util/file.h"
#include "common/util/result.h"

#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/resource.h>

static const char *program_name;

bool km_program_begin(const char *name)
{
    static const struct rlimit none = {0, 0};

    program_name = name;
    if (!km_file_reserve_standard_fds())
        return false;

    if (prctl(PR_SET_DUMPABLE, 0) || setrlimit(RLIMIT_CORE, &none))
        fprintf(stderr, "%s: warning: cannot disable core dumps\n", name);
    return true;
}

int km_program_end(int code)
{
    const char *error_code = code == KM_EXIT_USAGE ? "usage" : "failed";

    if (km_result_close(code, code == EXIT_SUCCESS ? NULL : error_code))
        return code;

    fprintf(stderr, "%s: cannot write to standard output\n", program_name);
    return code == EXIT_SUCCESS ? EXIT_FAILURE : code;
}
