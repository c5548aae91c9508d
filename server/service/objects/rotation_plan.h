/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides whether and how a key can get a new version, and drafts it (docs/reference/rotation.md).
 * Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* The versions of a key that matter for a rotation. Each is a secret or private key. */
struct km_rotation {
    const Kml__Series *series;
    uint32_t newest; /* as in kml.Series */

    /* The current version or, if that was destroyed, the newest one that is left. */
    struct km_resolved_object current;

    /* Has the attributes for the new version: the handle of a transparent key, else `current`. */
    struct km_resolved_object model;

    /* A newer, active version that waits for a promotion or a backup; `stored` is NULL if none. */
    struct km_resolved_object pending;

    const struct km_key_class *class; /* may be NULL */
    enum km_rotation_mode mode;       /* set by km_rotation_check */
};

/* Reads the versions of the key that the token object `key` belongs to. The result lives as long as
 * the call. Errors: CKR_KEY_HANDLE_INVALID if there is no secret or private key; out of memory. */
enum km_flow km_rotation_read(struct km_call *call, const struct km_resolved_object *key,
                              struct km_rotation *ret);

/* True if the key's class sets `backup_first`. */
bool km_rotation_class_needs_backup(const struct km_rotation *rotation);

/* Sets rotation->mode; `wanted` is the request's, or KM_ROTATION_NONE. Returns false, with the
 * reason and the remedy in `error`, if the key cannot get a new version. It considers neither the
 * key's state nor the policy's rules and algorithms. */
bool km_rotation_check(const struct km_call *call, struct km_rotation *rotation,
                       enum km_rotation_mode wanted, struct km_error *error);

/* Drafts a secret key or a key pair like rotation->model, and sets the call's mechanism to one that
 * generates it. `*ret_public` is the model's public key; its `stored` is NULL if the token has
 * none. With `imported`, which may be NULL, the drafts get that value instead, and there is no
 * mechanism. Errors: CKR_MECHANISM_INVALID if such keys cannot be generated; those of template.h.
 */
enum km_flow km_draft_version(struct km_call *call, const struct km_rotation *rotation,
                              const Kmw__ImportedVersion *imported,
                              struct km_resolved_object *ret_public);
