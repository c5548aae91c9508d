/* SPDX-License-Identifier: Apache-2.0
 *
 * Resolves the name of a key, for the command line and the agent alike. A name is
 * key_selector.label and can be a key's label or that of its certificate, also escaped or cut; its
 * PKCS#11 URI; or in hexadecimal its CKA_ID, its object id or its fingerprint. The errors are those
 * of key_try_find. Any thread.
 */
#pragma once

#include "libclient/name_form.h"

/* Fills the empty list `ret` with the objects of all keys that `selector` names. If the name turns
 * out to be an id or a fingerprint, it moves to that member of `selector`. */
enum km_err key_match(const struct key_source *source, struct key_selector *selector,
                      struct key_list *ret, struct km_error *error);

/* As key_match, but leaves exactly one key in `ret`. For a pair, that is the private key. A label
 * selects the current version. Errors: also KM_ERR_NOT_FOUND, and KM_ERR_ARG for several keys. */
enum km_err key_resolve(struct login *login, struct key_selector *selector, struct key_list *ret,
                        struct km_error *error);

/* As key_resolve, for a client that will use the key, with the results and errors of
 * login_try_find. The key must have one of the `n` classes (CKO_*). If its label is the name and
 * its class is the first, this takes one request. */
enum km_err key_resolve_object(struct login *login, struct key_selector selector,
                               const uint64_t *classes, size_t n, Kmw__Reply **ret_reply,
                               Kmw__Object **ret, struct km_error *error);

/* Returns the remedy for a selector that matches nothing in the token `token` (static). */
const char *key_explain_no_match(const struct key_selector *selector, const char *token);

/* True if `selector` names one version of a key, and not whichever is current. */
bool key_selects_version(const struct key_selector *selector);
