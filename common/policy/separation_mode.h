/* SPDX-License-Identifier: Apache-2.0
 *
 * A token's key separation mode, from the policy's `tokens` section. The rules of each mode are in
 * separation.c.
 */
#ifndef KM_COMMON_POLICY_SEPARATION_MODE_H
#define KM_COMMON_POLICY_SEPARATION_MODE_H

enum km_separation_mode {
    KM_SEPARATION_OFF,     /* only the PKCS#11 attribute rules apply */
    KM_SEPARATION_LINEAGE, /* sensitive keys are wrapped only under dedicated wrapping keys */
    KM_SEPARATION_STRICT,  /* in addition, each key has a single purpose */
};

#endif
