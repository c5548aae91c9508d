/* SPDX-License-Identifier: Apache-2.0
 *
 * How strictly a token keeps its keys apart (design D12), from server.conf's [key_separation]
 * section (label.h).
 */
#ifndef KM_POLICY_SEPARATION_MODE_H
#define KM_POLICY_SEPARATION_MODE_H

#include "server/policy/token_setting.h"

enum km_separation_mode {
    KM_SEPARATION_OFF,     /* the standard's attributes and no more, as most tokens do */
    KM_SEPARATION_LINEAGE, /* a sensitive key leaves only under a key that was made for that */
    KM_SEPARATION_STRICT,  /* and each key has one role */
};

/* An empty list: every token at KM_SEPARATION_LINEAGE. NULL when out of memory. Freed by
 * km_token_setting_free.
 */
struct km_token_setting *km_separation_setting_new(void);
/* The level of the token `label`. `key_separation` NULL: KM_SEPARATION_LINEAGE. */
enum km_separation_mode km_separation_mode_of(const struct km_token_setting *key_separation,
                                              const char *label);

#endif
