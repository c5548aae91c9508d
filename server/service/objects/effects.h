/* SPDX-License-Identifier: Apache-2.0
 *
 * What operations use to declare their effects, and the check that holds them to that declaration.
 * Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* The km_effects_fn of an operation that has only its own action, with its mechanism. */
void km_effects_of_operation(struct km_call *call, struct km_effects *effects);

/* The km_effects_fn of an operation without keys that never needs an approval. */
void km_effects_of_routine(struct km_call *call, struct km_effects *effects);

/* The km_effects_fn of an operation that also creates its drafts. */
void km_effects_of_creation(struct km_call *call, struct km_effects *effects);

/* Applications find objects by their labels. If a draft gets a label that is outside its class, or
 * outside the class that it had, this adds the creation or import of an object with that label. */
void km_effects_add_labels(struct km_call *call, struct km_effects *effects);

/* Adds the call's own action, for an operation without keys in which only one step makes the
 * change. The other steps are routine, so that a command with several requests needs one approval.
 * A variant that one person may make, because it can be undone, is routine too. */
void km_effects_add_step(struct km_effects *effects, bool makes_change);

/* Adds an implied effect on `object` (borrowed), which is one of arbitrarily many. To keep the list
 * short, one object stands for all that the policy treats alike. */
void km_effects_add_sample(struct km_call *call, struct km_effects *effects, enum km_action action,
                           const struct km_object *object);

/* Checks that `command` changes only objects that are among the call's effects. Errors: BUSY, so
 * that the request is decided again. */
enum km_flow km_effects_check_command(struct km_call *call, const Kml__Command *command);
