/* SPDX-License-Identifier: Apache-2.0
 *
 * The words of [backend].
 */
#include "server/policy/placement.h"

#include <stddef.h>

static const char *const words[] = {[KM_HOME_BUILTIN] = "builtin", [KM_HOME_HSM] = "hsm", NULL};

struct km_labels *km_homes_new(void)
{
    return km_labels_new(words, "builtin or hsm", KM_HOME_USUAL);
}

const char *km_homes_of(const struct km_labels *homes, const char *label, bool has_hsm)
{
    int home = homes ? km_labels_of(homes, label) : KM_HOME_BUILTIN;
    return words[home == KM_HOME_USUAL ? has_hsm ? KM_HOME_HSM : KM_HOME_BUILTIN : home];
}
