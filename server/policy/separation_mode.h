/* SPDX-License-Identifier: Apache-2.0
 *
 * How strictly a token keeps its keys apart (design D12), from server.conf's [key_separation]
 * section (label.h).
 */
#ifndef KM_POLICY_SEPARATION_MODE_H
#define KM_POLICY_SEPARATION_MODE_H

#include "server/policy/token_setting.h"

enum km_level {
    KM_LEVEL_OFF,     /* the standard's attributes and no more, as most tokens do */
    KM_LEVEL_LINEAGE, /* a sensitive key leaves only under a key that was made for that */
    KM_LEVEL_STRICT,  /* and each key has one role */
};

/* An empty list: every token at KM_LEVEL_LINEAGE. NULL when out of memory. Freed by km_labels_free.
 */
struct km_labels *km_levels_new(void);
/* The level of the token `label`. `levels` NULL: KM_LEVEL_LINEAGE. */
enum km_level km_levels_of(const struct km_labels *levels, const char *label);

#endif
