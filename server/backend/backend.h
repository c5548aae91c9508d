/* SPDX-License-Identifier: Apache-2.0
 *
 * The interface of a cryptographic back end. Only back ends handle plaintext keys; the rest of the
 * server handles sealed records (kml.Object). There are two implementations, builtin/ (OpenSSL) and
 * pkcs11/ (an HSM), and a router that chooses between them. An operation is a Kmh__Request, which
 * request.proto describes.
 *
 * Mechanism parameters and CryptoRequests must have passed the checks of
 * common/crypto/mech_param.h, and the caller must have authorized the operation.
 *
 * A function that takes `error` stores the CK_RV of a failure in it, and a reason if it has details
 * to add. `error` must not be NULL.
 *
 * All functions may be called concurrently from any thread. They block while an HSM works.
 */
#pragma once

#include "common/object/object.pb-c.h"
#include "common/pkcs11/mech.h"
#include "common/seal/master_key_file.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "server/backend/keyring.h"
#include "server/backend/request.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_HSM_IV_LEN 16 /* bytes of a GCM IV whose length an HSM chooses */

/* The outcome of a call. The service decides from it whether the client should retry. */
enum km_backend_result {
    KM_BE_OK,
    KM_BE_ARG,         /* invalid input; error->rv is CKR_SIGNATURE_INVALID, for example */
    KM_BE_UNSUPPORTED, /* this back end does not support the operation with this key */
    KM_BE_BAD_RECORD,  /* the record was modified, or was sealed under another key */
    KM_BE_UNAVAILABLE, /* the back end has failed; the server must stop using keys */
    KM_BE_NO_SPACE,    /* the HSM is full */
    KM_BE_NO_MEMORY,   /* this server is out of memory */

    /* Another server may succeed: this one lacks a working HSM, the key set or the key. For a
     * missing key, error->rv is CKR_KEY_HANDLE_INVALID. */
    KM_BE_RETRY_OTHER,

    KM_BE_DENIED, /* the HSM's own policy forbids the operation */

    /* This HSM works, but refuses a valid key. Only an HSM of another kind may succeed. */
    KM_BE_REFUSED,
};

#define KM_BACKEND_BATCH_MAX 8
#define KM_BACKEND_MAC_LEN 32

/* A request that creates no object, and its outcome; see km_backend_call. */
struct km_batched_request {
    Kmh__Request request;
    enum km_backend_result result;
    ProtobufCBinaryData data;
    struct km_error error;
};

struct km_backend;

/* See km_backend_call. */
typedef enum km_backend_result
km_backend_call_fn(struct km_backend *backend, const Kmh__Request *request,
                   Kml__Object *ret_objects, ProtobufCBinaryData *ret_data, struct km_error *error);

struct km_backend_ops {
    km_backend_call_fn *call;

    /* Executes 1 to KM_BACKEND_BATCH_MAX requests at once. Only in the built-in back end. */
    void (*call_batch)(struct km_backend *backend, struct km_batched_request *batch, size_t n);

    /* Returns the key sizes and the subset of `mech->flags` that the back end supports, or false if
     * it does not support the mechanism. Does not block. */
    bool (*mechanism_info)(struct km_backend *backend, const struct km_mech *mech,
                           CK_MECHANISM_INFO *ret);

    /* Frees the back end. No call may be in progress. */
    void (*close)(struct km_backend *backend);
};

/* What a master key's file held when it was read. */
struct km_key_file {
    bool has_key;
    bool is_synced;
    bool is_encrypted;     /* under an HSM or a TPM */
    bool is_locked;        /* that device has not decrypted it, so its key is unknown */
    bool has_hidden_bytes; /* see km_source_has_hidden_bytes */
    uint8_t check[KM_MASTER_CHECK_LEN];
    struct km_error error; /* why reading or syncing failed; empty if the file does not exist */
};

/* True if one of the files holds the key with this check value. */
bool km_key_files_hold(const struct km_key_file files[KM_KEY_FILES],
                       const uint8_t check[KM_MASTER_CHECK_LEN]);

/* The operations that only the built-in back end has. `state` is a packed kml.MasterKeyState.
 * Errors: KM_ERR_CLOSED if the key process is unavailable, or KM_ERR_BUSY if that is because its
 * files cannot be decrypted; KM_ERR_EXISTS for a change from the key
 * in next_master_key to the one in master_key. */
struct km_master_key_ops {
    /* Reads the files again, and flushes them to disk if `must_sync`. The keyring keeps its keys
     * even if their files are gone. Returns false, with the reason in ret[0], if the key process is
     * unavailable. */
    bool (*read_files)(struct km_backend *backend, bool must_sync,
                       struct km_key_file ret[KM_KEY_FILES]);

    /* km_keyring_load, with the file that holds the state's key if there is one. Unless it returns
     * KM_ERR_CLOSED, stores the check value of the keyring's master key in `ret_check`. */
    enum km_err (*load)(struct km_backend *backend, ProtobufCBinaryData state,
                        uint8_t ret_check[KM_MASTER_CHECK_LEN]);

    /* km_keyring_rotate_state, with the file whose check value is `check` (or KM_ERR_NOT_FOUND).
     * The caller frees the new state in `ret`. */
    enum km_err (*rotate)(struct km_backend *backend, ProtobufCBinaryData state,
                          ProtobufCBinaryData check, ProtobufCBinaryData *ret);

    /* Has the monitor call km_master_key_step. NULL in a process that has no monitor. */
    enum km_err (*step)(enum km_key_step step, ProtobufCBinaryData data, struct km_secret *ret,
                        struct km_error *error);
};

struct km_backend {
    const struct km_backend_ops *ops;
    const struct km_master_key_ops *master_key_ops; /* NULL unless this is the built-in back end */
    struct km_keyring *keyring; /* NULL unless this comes from km_builtin_open */
};

/* Executes `request`. If it creates objects, completes their metadata in place and stores their
 * records in the array `ret_objects` (see km_request_drafts); the caller frees both fields of each.
 * If it returns bytes, they go to `ret_data`, which the caller wipes and frees. Each of the two may
 * be NULL if the operation has no such output, and is set only on success. */
km_backend_call_fn km_backend_call;

/* --- requests that many callers make --- */

/* Imports a key or a private data object. `secrets` holds its `n` secret attributes (CKA_VALUE,
 * CKA_PRIVATE_EXPONENT, ...), which the caller wipes. `metadata` and `ret` are as in
 * km_backend_call. */
enum km_backend_result km_backend_import(struct km_backend *backend, Kml__Metadata *metadata,
                                         Kml__Attr *const *secrets, size_t n, Kml__Object *ret,
                                         struct km_error *error);

/* Seals the secret of `old` again, with new metadata. The caller frees both fields of `ret`. */
enum km_backend_result km_backend_reseal(struct km_backend *backend, const Kml__Object *old,
                                         const Kml__Metadata *metadata, Kml__Object *ret,
                                         struct km_error *error);

/* Returns the secret attributes in plaintext, as a packed kmw.Template that the caller frees. The
 * caller must have checked that the object's attributes permit this. */
enum km_backend_result km_backend_reveal(struct km_backend *backend, const Kml__Object *object,
                                         struct km_secret *ret, struct km_error *error);

/* Removes a destroyed or replaced record from the key cache, which need not hold it. A failure is
 * harmless, because a restarted child has an empty cache. */
void km_backend_evict(struct km_backend *backend, const Kml__Object *object);

/* Computes HMAC-SHA-256 of `data` under a key that only this cluster's back ends hold. Each purpose
 * ("pin", "ticket", ...) has its own key in each generation; see km_keyring_mac. KM_BE_BAD_RECORD
 * means that the key was retired. All other errors are temporary. */
enum km_backend_result km_backend_mac(struct km_backend *backend, const char *purpose,
                                      uint32_t generation, const uint8_t *data, size_t len,
                                      uint8_t ret[KM_BACKEND_MAC_LEN]);

/* The health check, called once a second. Returns KM_BE_OK while the back end works. */
enum km_backend_result km_backend_probe(struct km_backend *backend);

/* Checks a "session" MAC in constant time, with the keys of `*generation` and of all earlier ones
 * that are not retired. Sets `*generation` to the one that matches. Errors: KM_ERR_DENIED (wrong
 * MAC), KM_ERR_CLOSED (the back end failed). */
enum km_err km_backend_verify_mac(struct km_backend *backend, uint32_t *generation,
                                  const uint8_t *data, size_t len,
                                  const uint8_t mac[32]) KM_CHECKED;

/* --- functions that need no key --- */

/* Fills `ret` with `len` random bytes. */
enum km_backend_result km_software_random(uint8_t *ret, size_t len);

/* The `mechanism_info` of the built-in back end. Ignores `backend`. */
bool km_software_mechanism_info(struct km_backend *backend, const struct km_mech *mech,
                                CK_MECHANISM_INFO *ret);

/* Makes the calling thread's RSA key generations in the built-in back end fail once
 * `is_canceled(arg)` returns true. NULL removes the check. */
void km_backend_set_cancel_check(bool (*is_canceled)(const void *arg), const void *arg);

/* Returns the result of the calling thread's check, or false if it has none. */
bool km_backend_is_canceled(void);

/* True if `mech` decrypts ciphertexts that an attacker has altered. Its failures must then not
 * distinguish bad padding from a bad key (Bleichenbacher, CRYPTO 1998; Vaudenay, EUROCRYPT 2002).
 */
bool km_unwrap_is_malleable(const struct km_mech *mech);

/* Sets the single reason that all such failures share, and returns CKR_WRAPPED_KEY_INVALID. */
CK_RV km_unwrap_refusal(struct km_error *error);

/* How long an operation takes in software. The service chooses the thread for it accordingly. */
enum km_cost_class {
    KM_COST_LOW,    /* about as long as the rest of a request */
    KM_COST_MEDIUM, /* well below a millisecond: a private RSA-2048 operation */
    KM_COST_HIGH,   /* longer, or unknown */
};

/* Classifies `use` with the key that `metadata` describes. */
enum km_cost_class km_mech_cost_class(const struct km_mech *mech, const Kml__Metadata *metadata,
                                      const Kmw__CryptoRequest *use);
