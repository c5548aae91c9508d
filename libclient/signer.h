/* SPDX-License-Identifier: Apache-2.0
 *
 * Signing and verifying with one version of a key, for files, JWTs and certificates. Errors are as
 * for login_try_call. Any thread.
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "libclient/key_use.h"

#include <openssl/x509.h>

/* The user's demands on the mechanism. {0} leaves the choice to the key. */
struct signer_choice {
    const char *hash; /* OpenSSL's name, in any case */
    bool is_pss;
};

struct signer {
    struct login *login;
    const Kmw__Object *object;   /* has the version's attributes */
    const Kmw__KeyInfo *version; /* NULL after signer_init, like the next two */
    Kmw__Reply *reply;           /* owns `object`, unless `version` has it */
    EVP_PKEY *public_key;        /* NULL for a secret key */
    const struct km_mech *mech;  /* the caller sets it; see signer_find_mechanism */
    bool is_for_jwt;             /* an ECDSA signature is r and s instead of DER */
    bool accepts_any_salt;       /* when verifying with PSS */
};

/* Prepares to sign with `object` (borrowed), without a request. It leaves out the public key, since
 * decoding that and verifying cost more than a signature. So signer_try_sign does not check its
 * result, and the default hash is SHA-256 for every curve. */
void signer_init(struct login *login, const Kmw__Object *object, struct signer *ret);

/* Reads the attributes of `version` (borrowed), unless it has them. Close `ret` also after a
 * failure. */
enum km_err signer_try_open(struct login *login, const Kmw__KeyInfo *version, struct signer *ret,
                            struct km_error *error);

/* Frees the content of `signer`. A zeroed struct is fine. */
void signer_close(struct signer *signer);

/* Returns the key's CKA_KEY_TYPE. */
CK_KEY_TYPE signer_get_key_type(const struct signer *signer);

/* Returns the mechanism that the key allows and `choice` demands, or NULL. */
const struct km_mech *signer_find_mechanism(const struct signer *signer,
                                            struct signer_choice choice);

/* Returns the hash that the mechanism signs, or NULL if it needs the whole message. */
const EVP_MD *signer_get_hash(const struct signer *signer);

/* Sets the mechanism's RSA padding, if it has one. The salt of PSS is as long as the hash, as JWTs
 * and public CAs require. Returns false on failure. */
bool signer_set_padding(const struct signer *signer, EVP_PKEY_CTX *ctx);

/* Returns the input of signer_try_sign and signer_verify: `message`, or its hash in `buffer`. If
 * memory runs out, the hash is empty, and those functions fail. */
ProtobufCBinaryData signer_input(const struct signer *signer, ProtobufCBinaryData message,
                                 uint8_t buffer[EVP_MAX_MD_SIZE]);

/* Lets the cluster sign `input`. Free ret->data with OPENSSL_free, also after a failure. */
enum km_err signer_try_sign(const struct signer *signer, ProtobufCBinaryData input,
                            ProtobufCBinaryData *ret, struct km_error *error);

/* Checks a signature here, or a MAC in the cluster. A mismatch is not a failure. The caller checks
 * the version's may_verify. */
enum km_err signer_verify(const struct signer *signer, ProtobufCBinaryData input,
                          ProtobufCBinaryData signature, bool *ret_is_valid,
                          struct km_error *error);

/* --- in two steps, as in key_use.h --- */

struct signer_request {
    struct key_use use;
    uint8_t *digest_info;
};

/* Frees the content of `request`. A zeroed struct is fine. */
void signer_request_fini(struct signer_request *request);

/* Prepares the zeroed `ret` to verify `mac` or, if that is NULL, to sign. It borrows the data. */
enum km_err signer_begin(const struct signer *signer, ProtobufCBinaryData input,
                         const ProtobufCBinaryData *mac, struct signer_request *ret,
                         struct km_error *error);

/* Finishes signer_try_sign. `ret` must be zeroed. */
enum km_err signer_finish_sign(const struct signer *signer, ProtobufCBinaryData input,
                               struct signer_request *request, ProtobufCBinaryData *ret,
                               struct km_error *error);

/* Finishes signer_verify for a MAC. */
enum km_err signer_finish_mac(struct signer_request *request, bool *ret_is_valid,
                              struct km_error *error);
