/* SPDX-License-Identifier: Apache-2.0
 *
 * Encrypts texts of any length under an AES key of the cluster. The functions log nothing, and
 * their errors are those of login_try_call, or KM_ERR_NOMEM or KM_ERR_CRYPTO. The caller frees
 * results with agent_bytes_free. Any thread.
 */
#pragma once

#include "libclient/key_use.h"

/* Each API has its own format, so that its callers cannot decrypt the data of another API, of a
 * file or of another application. */
enum agent_format { AGENT_FORMAT_TRANSIT, AGENT_FORMAT_KUBERNETES };

/* All data is borrowed. */
struct agent_cipher {
    struct login *login;
    const Kmw__Object *key; /* from login_try_find */
    uint32_t version;       /* 0: the current one, which agent_encrypt then stores here */

    enum agent_format format;
    ProtobufCBinaryData associated_data; /* of the text; may be empty */
    Kmw__Rewrap *rewrap;                 /* as in struct wrapping_key */
};

/* Wipes and frees `bytes`, which is empty or from OPENSSL_malloc, and makes it empty. */
void agent_bytes_free(ProtobufCBinaryData *bytes);

/* Encrypts `plaintext` (docs/formats/ciphertexts.md). The result does not contain the
 * version, which the caller must record. */
enum km_err agent_encrypt(struct agent_cipher *cipher, ProtobufCBinaryData plaintext,
                          ProtobufCBinaryData *ret, struct km_error *error) KM_CHECKED;

/* True if `ciphertext` begins with the name of the cipher's format, in any version. */
bool agent_has_format(const struct agent_cipher *cipher, ProtobufCBinaryData ciphertext);

/* Decrypts the result of agent_encrypt. Fails with KM_ERR_ARG if it is not authentic. */
enum km_err agent_decrypt(const struct agent_cipher *cipher, ProtobufCBinaryData ciphertext,
                          ProtobufCBinaryData *ret, struct km_error *error) KM_CHECKED;

/* --- in two steps, as in libclient/key_use.h --- */

#define AGENT_BINDING_LEN 86

/* An encryption or a decryption. Set `cipher`, and zero the rest. It cannot be moved. */
struct agent_operation {
    struct agent_cipher cipher;
    struct key_use use;
    ProtobufCBinaryData output; /* the result, once the operation has finished */

    ProtobufCBinaryData ciphertext; /* borrowed */
    bool has_vault_format;
    struct km_secret data_key;
    uint8_t binding[AGENT_BINDING_LEN]; /* the associated data of `data_key` */
};

/* Wipes and frees the content of `operation`. */
void agent_operation_fini(struct agent_operation *operation);

/* Returns the result, which the caller then owns. */
ProtobufCBinaryData agent_operation_take_output(struct agent_operation *operation);

/* The steps of agent_encrypt. */
enum km_err agent_encrypt_begin(struct agent_operation *operation, ProtobufCBinaryData plaintext,
                                struct km_error *error) KM_CHECKED;
enum km_err agent_encrypt_finish(struct agent_operation *operation,
                                 struct km_error *error) KM_CHECKED;

/* The steps of agent_decrypt. `ciphertext` is borrowed until the end. */
enum km_err agent_decrypt_begin(struct agent_operation *operation, ProtobufCBinaryData ciphertext,
                                struct km_error *error) KM_CHECKED;
enum km_err agent_decrypt_finish(struct agent_operation *operation,
                                 struct km_error *error) KM_CHECKED;

/* As agent_decrypt_begin, for what Vault has encrypted directly with the key. */
enum km_err agent_decrypt_vault_format_begin(struct agent_operation *operation,
                                             ProtobufCBinaryData ciphertext,
                                             struct km_error *error) KM_CHECKED;
