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

enum km_home {
    KM_HOME_BUILTIN,
    KM_HOME_HSM,
    KM_HOME_USUAL, /* nothing is configured: hsm on a server that has one */
};

/* An empty list: every token at KM_HOME_USUAL. NULL when out of memory. Freed by km_labels_free. */
struct km_labels *km_homes_new(void);
/* The class of back end ("builtin", "hsm"; static) of new keys in the token `label`. `homes` NULL:
 * builtin. */
const char *km_homes_of(const struct km_labels *homes, const char *label, bool has_hsm);

#endif
