/* SPDX-License-Identifier: Apache-2.0
 *
 * Ceremonies: the operator's procedures that generate, transfer and rotate key sets
 * (docs/reference/hsm.md). Each function loads the library in a sandboxed child process, logs in,
 * and closes it again. A server may be using the HSM at the same time. One thread.
 *
 * `so_pin` is a PIN source like conf->pin, and is required if conf->quirks.has_trusted. Errors:
 * KM_ERR_CONF (library, token or PIN), KM_ERR_EXISTS, KM_ERR_NOT_FOUND, KM_ERR_DENIED, KM_ERR_FULL,
 * KM_ERR_UNSUPPORTED (by the HSM), KM_ERR_CORRUPT (a malformed file), KM_ERR_IO (the HSM failed).
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/identity.h"
#include "common/util/secret.h"
#include "common/config/hsm_conf.h"

#define KM_HSM_GROUPS 8       /* of a fingerprint */
#define KM_HSM_GROUP_DIGITS 5 /* followed by a hyphen or the NUL */
#define KM_HSM_FINGERPRINT_LEN (KM_HSM_GROUPS * (KM_HSM_GROUP_DIGITS + 1))
#define KM_HSM_ISSUER_SIZE 512

/* The paths of this server's certificate and key and of the cluster's CA, all in PEM. */
struct km_hsm_credentials {
    const char *certificate;
    const char *key;
    const char *ca;
};

/* The contents of two files of X.509 certificates, in PEM or as PKCS#7 in DER. */
struct km_hsm_attestation {
    ProtobufCBinaryData chain;   /* the joining HSM's attestation of its transport key */
    ProtobufCBinaryData anchors; /* the certificates that the operator trusts */
};

/* What the sponsor's operator needs to know about a request. */
struct km_hsm_request_info {
    char server[KM_NAME_MAX + 1];             /* the server that signed it */
    char fingerprint[KM_HSM_FINGERPRINT_LEN]; /* of its transport key */
    char issuer[KM_HSM_ISSUER_SIZE];          /* of the attestation, or empty */
};

/* Reads the check values of all key sets in the HSM. */
enum km_err km_hsm_list_keysets(const struct km_hsm_conf *conf, struct km_keyset_list *ret,
                                struct km_error *error) KM_CHECKED;

/* Generates key set 1, or completes it after an interruption, and sets `*ret_existing` to 0. If the
 * HSM already has a complete set, changes nothing and sets `*ret_existing` to the newest one. */
enum km_err km_hsm_init(const struct km_hsm_conf *conf, unsigned *ret_existing,
                        struct km_error *error) KM_CHECKED;

/* On the joining server: generates a transport key in the HSM, and returns a signed request and the
 * fingerprint to display. The request is not secret. The caller frees ret_request->data. */
enum km_err km_hsm_request(const struct km_hsm_conf *conf,
                           const struct km_hsm_credentials *credentials,
                           ProtobufCBinaryData *ret_request,
                           char ret_fingerprint[KM_HSM_FINGERPRINT_LEN],
                           struct km_error *error) KM_CHECKED;

/* Verifies that a server of this cluster signed the request, and that `attestation` (may be NULL)
 * is for its transport key. Does not use the HSM. */
enum km_err km_hsm_request_read(const struct km_hsm_conf *conf,
                                const struct km_hsm_credentials *credentials,
                                const ProtobufCBinaryData *request,
                                const struct km_hsm_attestation *attestation,
                                struct km_hsm_request_info *ret, struct km_error *error) KM_CHECKED;

/* On the sponsor: wraps every key set under the request's transport key. `fingerprint` is what the
 * operator read on the joining server, with its hyphens; KM_ERR_DENIED if the request's differs.
 * The grant contains no plaintext secret. The caller frees ret_grant->data. */
enum km_err km_hsm_sponsor(const struct km_hsm_conf *conf,
                           const struct km_hsm_credentials *credentials,
                           const ProtobufCBinaryData *request, const char *fingerprint,
                           const char *so_pin, ProtobufCBinaryData *ret_grant,
                           struct km_error *error) KM_CHECKED;

/* On the joining server: imports the keys that its HSM lacks and verifies their check values.
 * Changes nothing if the grant conflicts with the HSM or with `listed`, the log's list (empty if
 * unknown). Without `can_sponsor`, the keys can never leave this HSM. `*ret_sets` is the number of
 * sets that were added or completed. */
enum km_err km_hsm_join(const struct km_hsm_conf *conf,
                        const struct km_hsm_credentials *credentials,
                        const ProtobufCBinaryData *grant, const struct km_keyset_list *listed,
                        bool can_sponsor, unsigned *ret_sets, struct km_error *error) KM_CHECKED;

/* Creates whatever is missing of key set `number`, and of the twins (token/keyset.h) that
 * km_hsm_rewrap needs for older sets. */
enum km_err km_hsm_rotate(const struct km_hsm_conf *conf, const char *so_pin, unsigned number,
                          struct km_error *error) KM_CHECKED;

/* Encrypts a storage key (storage_key.h) under an RSA key in the token, which is generated if there
 * is none, or decrypts one. `output` must have KM_STORAGE_ENCRYPTED_MAX bytes, and is shortened to
 * the result. If `input` is NULL, this only logs in. KM_ERR_DENIED means that the PIN must not be
 * tried again. */
enum km_err km_hsm_crypt_storage_key(const struct km_hsm_conf *conf, bool decrypts,
                                     const struct km_secret *input, struct km_secret *output,
                                     struct km_error *error) KM_CHECKED;

/* --- for `keymoot hsm check` --- */

/* The start of a scratch cluster's name. A real cluster's name has no capital letters. */
#define KM_HSM_SCRATCH "CHECK-"

/* Describes the token. Unless `pin` is NULL, also logs in once as `user` with that PIN source. */
enum km_err km_hsm_test_login(const struct km_hsm_conf *conf, CK_USER_TYPE user, const char *pin,
                              CK_TOKEN_INFO *ret, struct km_error *error) KM_CHECKED;

/* Performs the HSMs' part of request, sponsor and join between two scratch clusters. */
enum km_err km_hsm_transfer_scratch(const struct km_hsm_conf *from, const struct km_hsm_conf *to,
                                    const char *so_pin, struct km_error *error) KM_CHECKED;

/* Destroys and counts the token objects of the scratch clusters whose names start with
 * conf->cluster, and those of probes. Of other objects, it reads only the label. */
enum km_err km_hsm_remove_scratch(const struct km_hsm_conf *conf, unsigned *ret_n,
                                  struct km_error *error) KM_CHECKED;
