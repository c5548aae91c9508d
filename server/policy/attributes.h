/* SPDX-License-Identifier: Apache-2.0
 *
 * The rules that depend on nothing but an object's attributes, so that the back ends' processes can
 * apply them too. No state; any thread.
 */
#pragma once

#include "common/pkcs11/attr.h"
#include "server/policy/decision.h"

/* Decides whether the class, type, usages and allowed mechanisms of a key permit `operation`, which
 * must be one that uses a key. */
struct km_decision km_attributes_decide_use(const Kml__Metadata *metadata,
                                            enum km_operation_type operation,
                                            const struct km_mech *mech);

/* Returns why an attribute cannot change to the well-formed `value` (static, for km_attr_refuse),
 * or NULL if it can. `allowed` is a mask of km_attr_flag, of which `row` must have one. */
const char *km_attributes_change_refusal(const struct km_attr_row *row,
                                         const ProtobufCBinaryData *value, unsigned allowed);
