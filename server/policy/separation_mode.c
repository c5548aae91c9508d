/* SPDX-License-Identifier: Apache-2.0
 *
 * The words of [key_separation].
 */
#include "server/policy/separation_mode.h"

#include <stddef.h>

struct km_labels *km_levels_new(void)
{
    static const char *const words[] = {
        [KM_LEVEL_OFF] = "off", [KM_LEVEL_LINEAGE] = "lineage", [KM_LEVEL_STRICT] = "strict", NULL};
    return km_labels_new(words, "off, lineage or strict", KM_LEVEL_LINEAGE);
}

enum km_level km_levels_of(const struct km_labels *levels, const char *label)
{
    return levels ? (enum km_level)km_labels_of(levels, label) : KM_LEVEL_LINEAGE;
}
