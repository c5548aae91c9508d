/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses and looks up the [backend] section of server.conf. No state; any thread.
 */
#include "server/policy/placement.h"

#include <stddef.h>

static const char *const words[] = {
    [KM_PLACEMENT_BUILTIN] = "builtin", [KM_PLACEMENT_HSM] = "hsm", NULL};

struct km_token_setting *km_placement_setting_new(void)
{
    return km_token_setting_new(words, "builtin or hsm", KM_PLACEMENT_AUTO);
}

const char *km_placement_backend_of(const struct km_token_setting *placement, const char *label,
                                    bool has_hsm)
{
    int value = placement ? km_token_setting_get(placement, label) : KM_PLACEMENT_BUILTIN;

    if (value == KM_PLACEMENT_AUTO)
        value = has_hsm ? KM_PLACEMENT_HSM : KM_PLACEMENT_BUILTIN;

    return words[value];
}
