/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses the name of an identity on the command line. Main thread.
 */
#include "cli/pki/identity.h"

#include "cli/pki/admin_key.h"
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

enum cli_exit identity_use_passphrase(const char *who)
{
    if (!who || km_has_role(who, KM_ROLE_SERVER) || km_has_role(who, KM_ROLE_CLIENT))
        return KM_LOG_FAILURE(CLI_USAGE, "--passphrase is only for a person's new key" KM_REMEDY
                                         "leave it out");

    admin_key_prefer_passphrase();
    return CLI_OK;
}
