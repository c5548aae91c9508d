/* SPDX-License-Identifier: Apache-2.0
 *
 * Proves that an imported key works like its original, by using it once. Main thread only.
 */
#ifndef KM_CLI_KEYS_KEY_PROOF_H
#define KM_CLI_KEYS_KEY_PROOF_H

#include "cli/client/login.h"

/* Lets the cluster sign or encrypt a fixed text with the private or secret key `key`, and checks
 * the result here: with the key's CKA_PUBLIC_KEY_INFO, or with `value`, the original of a secret
 * key. Sets `*ret_proof` to "signature", "MAC" or "encryption" (static), unless the key's
 * attributes allow none of these. Errors: as login_try_call, or CLI_FAILED for a wrong result. */
enum cli_exit key_prove(struct login *login, const Kmw__Object *key, ProtobufCBinaryData value,
                        const char **ret_proof, struct km_error *error);

#endif
