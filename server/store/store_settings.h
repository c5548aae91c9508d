/* SPDX-License-Identifier: Apache-2.0
 *
 * The cluster's timers and its preferred leader zone, which `keymoot cluster set` changes. They are
 * part of kml.ClusterState. Any thread.
 */
#ifndef KM_STORE_STORE_SETTINGS_H
#define KM_STORE_STORE_SETTINGS_H

#include "common/util/identity.h"
#include "common/wire/timers.h"
#include "server/store/store.h"

/* See kml.Settings. */
struct km_settings {
    uint64_t index; /* of the log entry that last changed them */
    unsigned election_ms;
    unsigned lease_ms;
    unsigned longest_lease_ms;
    char leader_zone[KM_NAME_MAX + 1];
};

/* Returns the current settings. They are all zero until a history's first leader has written
 * them. */
struct km_settings km_store_settings(struct km_store *store);

#endif
