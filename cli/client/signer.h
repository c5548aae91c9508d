/* SPDX-License-Identifier: Apache-2.0
 *
 * Signing for commands. The functions log the reason for a failure. Main thread.
 */
#pragma once

#include "cli/client/key.h"
#include "libclient/signer.h"

/* clang-format off */
#define SIGNER_CHOICE_OPTIONS(choice) \
    {"hash", KM_OPT_TEXT, &(choice)->hash, "HASH", \
     .help = "such as sha384, for RSA, ECDSA and HMAC (default: sha256, or the curve's size)"}, \
    {"pss", KM_OPT_FLAG, &(choice)->is_pss, NULL, .help = "use RSA-PSS instead of PKCS #1 v1.5"}
/* clang-format on */

/* As login_connect, but exits unless the caller is a client. */
struct login *signer_connect(void);

/* As signer_try_open, but logs the reason. */
enum cli_exit signer_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret);

/* Sets signer->mech to the result of signer_find_mechanism, or fails. */
enum cli_exit signer_choose(struct signer *signer, struct signer_choice choice);

/* As signer_try_sign, but logs the reason. */
enum cli_exit signer_sign(const struct signer *signer, ProtobufCBinaryData input,
                          ProtobufCBinaryData *ret);

/* Let the cluster sign a new request or certificate. The key must have a public key. */
enum cli_exit signer_sign_request(const struct signer *signer, X509_REQ *csr);
enum cli_exit signer_sign_certificate(const struct signer *signer, X509 *cert);
