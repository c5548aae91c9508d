/* SPDX-License-Identifier: Apache-2.0
 *
 * Back-end placement: which back end creates and holds a token's new keys, from the [backend]
 * section of server.conf. The section must be the same on all servers. A server without an HSM
 * needs it to redirect requests to a server that has one.
 */
#ifndef KM_POLICY_PLACEMENT_H
#define KM_POLICY_PLACEMENT_H

#include "server/policy/token_setting.h"

#include <stdbool.h>

enum km_placement {
    KM_PLACEMENT_BUILTIN,
    KM_PLACEMENT_HSM,
    KM_PLACEMENT_AUTO, /* not configured: the HSM, if this server has one */
};

/* Returns a setting whose default is KM_PLACEMENT_AUTO, or NULL if out of memory. The caller
 * frees it with km_token_setting_free. */
struct km_token_setting *km_placement_setting_new(void);

/* Returns the back end for new keys in the token `label`: "builtin" or "hsm" (static). A NULL
 * `placement` means "builtin". */
const char *km_placement_backend_of(const struct km_token_setting *placement, const char *label,
                                    bool has_hsm);

#endif
