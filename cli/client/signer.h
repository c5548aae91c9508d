/* SPDX-License-Identifier: Apache-2.0
 *
 * Signing and verifying with one version of a key, for files, JWTs and certificates. Functions that
 * return enum cli_exit log the reason for a failure, unless they take a struct km_error, which is
 * then as for login_try_call. Any thread, except for signer_connect.
 */
#ifndef KM_CLI_CLIENT_SIGNER_H
#define KM_CLI_CLIENT_SIGNER_H

#include "cli/client/key.h"
#include "common/pkcs11/mech.h"

#include <openssl/x509.h>

/* The user's demands on the mechanism. {0} leaves the choice to the key. */
struct signer_choice {
    const char *hash; /* OpenSSL's name, in any case */
    bool is_pss;
};

/* clang-format off */
#define SIGNER_CHOICE_OPTIONS(choice) \
    {"hash", KM_OPT_TEXT, &(choice)->hash, "HASH", \
     .help = "such as sha384, for RSA, ECDSA and HMAC (default: sha256, or the curve's size)"}, \
    {"pss", KM_OPT_FLAG, &(choice)->is_pss, NULL, .help = "use RSA-PSS instead of PKCS #1 v1.5"}
/* clang-format on */

struct signer {
    struct login *login;
    const Kmw__KeyInfo *version;
    Kmw__Reply *reply;          /* has the version's attributes */
    EVP_PKEY *public_key;       /* NULL for a secret key */
    const struct km_mech *mech; /* from signer_choose */
    bool is_for_jwt;            /* an ECDSA signature is r and s instead of DER */
    bool accepts_any_salt;      /* when verifying with PSS */
};

#define SIGNER_AUTO_CLOSE __attribute__((cleanup(signer_close)))

/* As login_connect, but exits unless the caller is a client. */
struct login *signer_connect(void);

/* Reads the attributes of `version`, which is borrowed. Close `ret` also after a failure. */
enum cli_exit signer_try_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret,
                              struct km_error *error);

/* As signer_try_open, but logs the reason. */
enum cli_exit signer_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret);

/* Frees the content of `signer`. A zeroed struct is fine. */
void signer_close(struct signer *signer);

/* Returns the mechanism that the key allows and `choice` demands, or NULL. */
const struct km_mech *signer_find_mechanism(const struct signer *signer,
                                            struct signer_choice choice);

/* Sets signer->mech to the result of signer_find_mechanism, or fails. */
enum cli_exit signer_choose(struct signer *signer, struct signer_choice choice);

/* Returns the hash that the mechanism signs, or NULL if it needs the whole message. */
const EVP_MD *signer_get_hash(const struct signer *signer);

/* Returns the input of signer_sign and signer_verify: `message`, or its hash in `buffer`. */
ProtobufCBinaryData signer_input(const struct signer *signer, ProtobufCBinaryData message,
                                 uint8_t buffer[EVP_MAX_MD_SIZE]);

/* Lets the cluster sign `input`. Free ret->data with OPENSSL_free, also after a failure. */
enum cli_exit signer_try_sign(const struct signer *signer, ProtobufCBinaryData input,
                              ProtobufCBinaryData *ret, struct km_error *error);

/* As signer_try_sign, but logs the reason. */
enum cli_exit signer_sign(const struct signer *signer, ProtobufCBinaryData input,
                          ProtobufCBinaryData *ret);

/* Checks a signature here, or a MAC in the cluster. A mismatch is not a failure. The caller checks
 * the version's may_verify. */
enum cli_exit signer_verify(const struct signer *signer, ProtobufCBinaryData input,
                            ProtobufCBinaryData signature, bool *ret_is_valid,
                            struct km_error *error);

/* Let the cluster sign a new request or certificate. The key must have a public key. */
enum cli_exit signer_sign_request(const struct signer *signer, X509_REQ *csr);
enum cli_exit signer_sign_certificate(const struct signer *signer, X509 *cert);

#endif
