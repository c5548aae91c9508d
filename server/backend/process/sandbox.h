/* SPDX-License-Identifier: Apache-2.0
 *
 * The sandbox of the process that loads an HSM's library. The library runs as the server's user, so
 * the sandbox denies it that user's access to the server's files and processes. SECURITY.md lists
 * the limits.
 */
#ifndef KM_BACKEND_PROCESS_SANDBOX_H
#define KM_BACKEND_PROCESS_SANDBOX_H

#include "server/backend/hsm.h"

/* Confines this process and its descendants permanently. Call it before the process has threads
 * or secrets. Errors: KM_ERR_UNSUPPORTED if a part of the sandbox cannot be set up; with
 * conf->is_sandbox_optional that is only logged. */
enum km_err km_sandbox_enter(const struct km_hsm_conf *conf, struct km_error *error) KM_CHECKED;

/* True if km_sandbox_enter has succeeded in this process. */
bool km_sandbox_is_entered(void);

/* The parent's death normally kills this process at once. While `is_delayed` is set, it does so
 * after 15 seconds. Set it around C_Login: SoftHSMv2 empties the token's file there before it
 * rewrites it, so a kill would lose every key. Main thread only. */
void km_sandbox_delay_kill(bool is_delayed);

/* The Landlock part of km_sandbox_enter: enforces conf->hidden and conf->read_only. Returns false
 * and sets errno on failure. */
bool km_sandbox_restrict_files(const struct km_hsm_conf *conf);

#endif
