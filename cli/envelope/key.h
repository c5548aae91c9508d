/* SPDX-License-Identifier: Apache-2.0
 *
 * Wraps and unwraps the data keys of encrypted files with keys of the cluster. Functions return
 * CLI_OK or the exit status. `error` is as for login_try_call, and does not name the file.
 * `aad` is the text of --associated-data, or NULL. Main thread only.
 */
#pragma once

#include "cli/client/login.h"
#include "cli/envelope/format.h"

/* clang-format off */
#define ENVELOPE_AAD_OPTION(target) \
    {"associated-data", KM_OPT_TEXT, target, "TEXT", \
     .help = "the text that was given to `keymoot encrypt`"}
/* clang-format on */

/* Initializes libsodium and calls login_open, for a client only. Logs errors. Close `*ret`, which
 * starts as NULL, also after a failure. */
enum cli_exit envelope_open_token(const char *label, const char *pin_file, struct login **ret);

/* Finds the current version of the secret key with `label`, which must be able to decrypt. */
enum cli_exit envelope_find_key(struct login *login, const char *label, struct envelope_key *ret,
                                struct km_error *error);

/* Finds the current version of the key that `key` is a version of. */
enum cli_exit envelope_find_current(struct login *login, const struct envelope_key *key,
                                    struct envelope_key *ret, struct km_error *error);

/* True if the cluster answers, and reports that this version is compromised. */
bool envelope_is_compromised(struct login *login, const struct envelope_key *key);

/* True if `a` and `b` are versions of the same key. */
bool envelope_is_same_key(const struct envelope_key *a, const struct envelope_key *b);

/* Chooses the key that unwraps `header`, without a request. That is the version which the header
 * names, and it must be in the token with the label `token`. If the caller demands the key
 * `required` (not NULL), the header must name a version of it, or else have its label: the key may
 * have been imported again. */
enum cli_exit envelope_choose_key(const struct envelope_header *header, const char *token,
                                  const struct envelope_key *required, struct envelope_key *ret,
                                  struct km_error *error);

/* Encrypts `data_key` with `key`, and stores the result and the name of `key` in `header`.
 * `rewrap` is as in struct wrapping_key. */
enum cli_exit envelope_wrap(struct login *login, const struct envelope_key *key, const char *aad,
                            const struct km_secret *data_key, Kmw__Rewrap *rewrap,
                            struct envelope_header *header, struct km_error *error);

/* Decrypts the data key in `header` with `key`, which authenticates the header and `aad`. The
 * caller frees `ret`. */
enum cli_exit envelope_unwrap(struct login *login, const struct envelope_key *key, const char *aad,
                              const struct envelope_header *header, struct km_secret *ret,
                              struct km_error *error);
