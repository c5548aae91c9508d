/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses the name of an identity on the command line. Main thread.
 */
#include "cli/pki/identity.h"

#include "common/util/log.h"
#include "common/util/sanitize.h"

enum cli_exit identity_parse(const char *who, struct km_identity *ret)
{
    if (km_identity_parse_who("cluster" /* any name will do */, who, ret) == KM_OK)
        return CLI_OK;

    return KM_LOG_FAILURE(
        CLI_USAGE,
        "invalid identity '%s': expected ROLE/NAME, such as client/web-1" KM_REMEDY
        "a name has " KM_NAME_SYNTAX,
        who);
}
