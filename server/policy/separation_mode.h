/* SPDX-License-Identifier: Apache-2.0
 *
 * A token's key separation mode, from the [key_separation] section of server.conf. The rules of
 * each mode are in separation.c.
 */
#ifndef KM_POLICY_SEPARATION_MODE_H
#define KM_POLICY_SEPARATION_MODE_H

#include "server/policy/token_setting.h"

enum km_separation_mode {
    KM_SEPARATION_OFF,     /* only the PKCS#11 attribute rules apply */
    KM_SEPARATION_LINEAGE, /* sensitive keys are wrapped only under dedicated wrapping keys */
    KM_SEPARATION_STRICT,  /* in addition, each key has a single purpose */
};

/* Returns a setting whose default is KM_SEPARATION_LINEAGE, or NULL if out of memory. The caller
 * frees it with km_token_setting_free. */
struct km_token_setting *km_separation_setting_new(void);

/* Returns the mode of the token `label`. A NULL `key_separation` means KM_SEPARATION_LINEAGE. */
enum km_separation_mode km_separation_mode_of(const struct km_token_setting *key_separation,
                                              const char *label);

#endif
