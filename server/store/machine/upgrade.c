/* SPDX-License-Identifier: Apache-2.0
 *
 * Raises the feature level, and migrates the state to it. See state/state.h for the locking rules.
 */
#include "server/store/keys/keys.h"

bool km_apply_feature_level(struct km_state *state, const Kml__FeatureLevel *body,
                            struct km_outcome *ret)
{
    uint32_t previous = state->feature_level;

    if (body->level < previous)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the feature level cannot be lowered");

    state->feature_level = body->level;
    if (previous < 2 && body->level >= 2)
        km_backup_drop_assumptions(state);
    return true;
}
