/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes keys and secrets for `keymoot key`. A description contains no secret value, and lives
 * as long as the call. Errors: out of memory.
 */
#pragma once

#include "server/service/objects/search.h"

/* Describes one object of the call's token. `*ret` is NULL if the call may not see it. */
enum km_flow km_describe_object(struct km_call *call, const struct km_object *object,
                                Kmw__KeyInfo **ret);

/* As km_describe_object, for the current version of the key that `object` belongs to. A transparent
 * key gets the label and CKA_ID that applications see. */
enum km_flow km_describe_key(struct km_call *call, const struct km_object *object,
                             Kmw__KeyInfo **ret);

/* Sets info->object in the description of `object`, unless the call may not get the object or its
 * attributes are too long. */
enum km_flow km_describe_for_signing(struct km_call *call, const struct km_object *object,
                                     Kmw__KeyInfo *info);

/* Returns the creation time that the schedule counts from, for an `object` that was created at
 * `created_ms`. After a return to an older version, that is still the newest version's. */
uint64_t km_schedule_base_ms(struct km_store *store, const struct km_object *object,
                             uint64_t created_ms);

/* Explains in `ret` why the schedule cannot give the key of `object` a new current version. Leaves
 * `ret` unchanged if it can, or if `object` is not a secret or private key. */
enum km_flow km_explain_rotation(struct km_call *call, const struct km_object *object,
                                 struct km_error *ret);

/* Sets `*ret` to the harm (static) that promoting the prepared version of `key` would do to
 * applications that search by label. Leaves it unchanged if there is none. */
enum km_flow km_explain_promotion(struct km_call *call, const struct km_resolved_object *key,
                                  const char **ret);

/* Answers with a KeyListReply that describes the objects of `page`. */
enum km_flow km_reply_keys(struct km_call *call, const struct km_page *page);
