/* SPDX-License-Identifier: Apache-2.0
 *
 * Which back end makes and keeps a token's new keys, from server.conf's [backend] section
 * (label.h); the same on all servers, also on those that have no HSM: they send whoever wants such
 * a key to one that has.
 */
#ifndef KM_POLICY_PLACEMENT_H
#define KM_POLICY_PLACEMENT_H

#include "server/policy/token_setting.h"

#include <stdbool.h>

enum km_placement {
    KM_PLACEMENT_BUILTIN,
    KM_PLACEMENT_HSM,
    KM_PLACEMENT_AUTO, /* nothing is configured: hsm on a server that has one */
};

/* An empty list: every token at KM_PLACEMENT_AUTO. NULL when out of memory. Freed by
 * km_token_setting_free. */
struct km_token_setting *km_placement_setting_new(void);
/* The class of back end ("builtin", "hsm"; static) of new keys in the token `label`. `placement`
 * NULL: builtin. */
const char *km_placement_backend_of(const struct km_token_setting *placement, const char *label,
                                    bool has_hsm);

#endif
