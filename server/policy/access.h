/* SPDX-License-Identifier: Apache-2.0
 *
 * Token access control from the [access] section of server.conf: which clients may create
 * tokens, and which tokens they see. Filled while the configuration is read; afterwards
 * immutable and usable on any thread.
 */
#ifndef KM_POLICY_ACCESS_H
#define KM_POLICY_ACCESS_H

#include "common/util/identity.h"

#include <stdbool.h>

struct km_access;

/* Returns an empty list, under which no client may create tokens and each sees only its own.
 * Returns NULL if out of memory. */
struct km_access *km_access_new(void);

/* Frees the list. Accepts NULL. */
void km_access_free(struct km_access *access);

/* Adds one line of [access]. `name` is a client's name or "*" (every client). `value` is a
 * comma-separated list of "create", "create:LABEL" and "token:LABEL" ("token:*": every token).
 * Errors: as for km_conf_row.each. */
enum km_err km_access_add(struct km_access *access, const char *name, const char *value,
                          struct km_error *error) KM_CHECKED;

/* True if `identity` may initialize a token in the free slot. Only clients can. */
bool km_access_may_create(const struct km_access *access, const struct km_identity *identity);

/* True if `identity` may assign `label` to a token that has `old_label` (NULL: a new token).
 * That is the case if the label is unchanged, if the identity has "create:LABEL", or if it has
 * "create" and no grant reserves the label. */
bool km_access_may_use_label(const struct km_access *access, const struct km_identity *identity,
                             const char *label, const char *old_label);

/* True if the client `identity` may see the token `label`, which `owner` initialized. */
bool km_access_may_see(const struct km_access *access, const struct km_identity *identity,
                       const char *label, const char *owner);

#endif
