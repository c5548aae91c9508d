/* SPDX-License-Identifier: Apache-2.0
 *
 * Parses and looks up the [key_separation] section of server.conf. No state; any thread.
 */
#include "server/policy/separation_mode.h"

#include <stddef.h>

struct km_token_setting *km_separation_setting_new(void)
{
    static const char *const words[] = {[KM_SEPARATION_OFF] = "off",
                                        [KM_SEPARATION_LINEAGE] = "lineage",
                                        [KM_SEPARATION_STRICT] = "strict",
                                        NULL};
    return km_token_setting_new(words, "off, lineage or strict", KM_SEPARATION_LINEAGE);
}

enum km_separation_mode km_separation_mode_of(const struct km_token_setting *key_separation,
                                              const char *label)
{
    return key_separation ? (enum km_separation_mode)km_token_setting_get(key_separation, label)
                          : KM_SEPARATION_LINEAGE;
}
