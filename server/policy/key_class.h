/* SPDX-License-Identifier: Apache-2.0
 *
 * The class of an object. It depends only on the policy and on two sealed facts that never change:
 * the class that the object got when it was created, and its label at that time. An object that
 * got no class, or whose class the policy no longer defines, has the first class that matches that
 * label now. The only exception is a key that was created with neither a class nor a label, and
 * gets its first label. No state; any thread.
 */
#pragma once

#include "common/policy/policy.h"
#include "common/object/metadata.h"
#include "server/store/store.h"

/* Returns the class (borrowed) of an object in `token`, or NULL if it has none. */
const struct km_key_class *km_class_of(const struct km_policy *policy, const struct km_token *token,
                                       const Kml__Metadata *object);

/* Returns the class (borrowed) that the object's first label matches, or NULL. Unlike km_class_of,
 * this also finds one for a temporary key. */
const struct km_key_class *km_class_by_label(const struct km_policy *policy,
                                             const struct km_token *token,
                                             const Kml__Metadata *object);

/* Like km_class_of, but returns the name of the class, or "". */
const char *km_class_name_of(const struct km_policy *policy, const struct km_token *token,
                             const Kml__Metadata *object);

/* Returns the time between destroying `object` and erasing it. It is 0 for session objects,
 * certificates and public data objects, whatever their class. */
uint64_t km_class_destruction_wait_ms(const struct km_policy *policy, const struct km_token *token,
                                      const Kml__Metadata *object);

/* Returns how long `object` stays in the trash. It is 0 if its class has a wait of its own. */
uint64_t km_class_undo_ms(const struct km_policy *policy, const struct km_token *token,
                          const Kml__Metadata *object);

/* True if `object` is a key whose class requires a unique label and CKA_ID. */
bool km_class_requires_unique(const struct km_policy *policy, const struct km_token *token,
                              const Kml__Metadata *object);

/* True if `draft` is a token key that takes a CKA_ID, and some class in its token requires unique
 * keys. `old` is the object that it replaces, or NULL. */
bool km_class_needs_unused_id(const struct km_policy *policy, const struct km_token *token,
                              const Kml__Metadata *old, const Kml__Metadata *draft);

/* Gives `draft` the class that matches its label. Errors: KM_ERR_NOMEM. */
enum km_err km_class_assign(const struct km_policy *policy, const struct km_token *token,
                            Kml__Metadata *draft) KM_CHECKED;

/* Gives `draft` the class of `source`, under this and every later policy. Errors: KM_ERR_NOMEM. */
enum km_err km_class_inherit(const Kml__Metadata *source, Kml__Metadata *draft) KM_CHECKED;

/* Gives both drafts of a pair the same class: that of the private key, or else that of the public
 * key. Errors: KM_ERR_NOMEM. */
enum km_err km_class_pair(Kml__Metadata *public_key, Kml__Metadata *private_key) KM_CHECKED;
