/* SPDX-License-Identifier: Apache-2.0
 *
 * Confirmation of destructive commands. Only a terminal is asked, so that input piped in for
 * another purpose is never taken for consent.
 */
#include "common/util/confirm.h"
#include "common/util/result.h"

#include "common/util/terminal.h"

#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum km_confirmation km_confirm(const struct km_confirm_options *options, const char *question)
{
    char answer[16];

    fflush(stdout);
    if (options->dry_run) {
        fputs("Dry run: nothing was changed.\n", stderr);
        km_result_set("dry_run=%d", true);
        return KM_DRY_RUN;
    }

    if (options->yes)
        return KM_CONFIRMED;
    if (!isatty(STDIN_FILENO)) {
        km_print(stderr, "Nothing was changed: there is no terminal to ask for confirmation; add "
                         "--yes to proceed.\n");
        km_result_set("declined=%d", true);
        return KM_DECLINED;
    }

    km_print(stderr, "%s Type 'yes' to proceed: ", question);
    if (fgets(answer, sizeof(answer), stdin) && strcmp(answer, "yes\n") == 0)
        return KM_CONFIRMED;

    fputs("Nothing was changed.\n", stderr);
    km_result_set("declined=%d", true);
    return KM_DECLINED;
}
