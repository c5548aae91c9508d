/* SPDX-License-Identifier: Apache-2.0
 *
 * Reports the failures of the commands for secrets. Main thread.
 */
#include "cli/keys/secret_command.h"

#include "common/util/log.h"

enum cli_exit secret_log_failure(const char *name, enum km_err err, const struct km_error *error)
{
    if (name)
        km_log(KM_LOG_ERROR, "secret '%s': %s", name, error->reason);
    else
        km_log(KM_LOG_ERROR, "%s", error->reason);

    if (err == KM_ERR_NOMEM || err == KM_ERR_PROTO)
        return CLI_FAILED;
    return error->rv == CKR_DEVICE_ERROR ? CLI_UNREACHABLE : CLI_REFUSED;
}
