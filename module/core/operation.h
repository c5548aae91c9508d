/* SPDX-License-Identifier: Apache-2.0
 *
 * An active cryptographic operation: the choices made by its Init function and the data left by
 * its Update function. It belongs to a session and is protected by the session's lock. Every
 * error except CKR_BUFFER_TOO_SMALL ends it; a size query does not (PKCS#11 v2.40 5.2).
 */
#pragma once

#include "common/pkcs11/mech.h"
#include "common/util/secret.h"
#include "common/wire/wire.pb-c.h"
#include "module/core/buffer.h"
#include "module/core/cached_object.h"

#include <openssl/evp.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The maximum length in bytes of a message that must be sent in one request. */
#define KM_BUFFERED_MAX (64u * 1024 * 1024)

/* The maximum length in bytes of the signature given to C_VerifySignatureInit. */
#define KM_SIGNATURE_MAX (64u * 1024)

/* A session can have one active operation of each kind. */
enum km_operation_kind {
    KM_OP_ENCRYPT,
    KM_OP_DECRYPT,
    KM_OP_DIGEST,
    KM_OP_SIGN,
    KM_OP_VERIFY,
    KM_OP_SIGN_RECOVER,
    KM_OP_VERIFY_RECOVER,
    KM_OP_MESSAGE_ENCRYPT,
    KM_OP_MESSAGE_DECRYPT,
    KM_OP_MESSAGE_SIGN,
    KM_OP_MESSAGE_VERIFY,
    KM_OPERATIONS
};

/* What each kind of operation requires of the mechanism and the key. */
extern const struct km_operation_row {
    CK_FLAGS flag;
    CK_ATTRIBUTE_TYPE usage;
    CK_OBJECT_CLASS key_class;        /* which key of a pair it uses */
    enum km_operation_kind base_kind; /* see km_operation_base_kind */
} km_operation_rows[KM_OPERATIONS];

struct km_operation {
    bool is_active;
    bool is_interrupted; /* see km_session_note_failure */
    bool is_multipart;   /* an Update function was called */
    bool has_result;     /* `result` is waiting for a large enough buffer */
    bool needs_pin;      /* the key has CKA_ALWAYS_AUTHENTICATE */
    bool has_pin;        /* a context-specific login has stored `pin` */
    bool has_signature;  /* started by C_VerifySignatureInit */
    bool is_unsaveable;  /* digests: the input is too long to save, or contains a key */
    bool is_in_message;  /* between the Begin function and the last part of a message */
    enum km_operation_kind kind;
    const struct km_mech *mech;
    Kmw__Mechanism *param;        /* its IV advances with each part */
    struct km_cached_object *key; /* NULL for digests */
    EVP_PKEY *public_key;         /* set if the operation is computed locally */
    CK_OBJECT_HANDLE token_key;   /* with public_key: the token key whose state applies, or 0 */
    EVP_MD_CTX *digest;           /* NULL unless the module hashes the input */
    uint64_t messages;            /* message-based: the number of counter IVs generated */
    struct km_buffer base;        /* message-based: the IV with which the counter is XORed */
    size_t skip;                  /* counter modes: bytes used of the current block */
    uint64_t blocks;              /* counter modes: whole blocks used */
    struct km_buffer text;        /* buffered input; for a digest, kept for C_GetOperationState */
    struct km_buffer signature;
    struct km_buffer result;
    struct km_secret pin;
    uint64_t pin_generation; /* the generation of the PIN that C_Login verified */
};

/* Returns the operation's kind, with KM_OP_MESSAGE_* mapped to the corresponding ordinary kind. */
enum km_operation_kind km_operation_base_kind(const struct km_operation *op);

/* Called last in each call on an operation; returns `rv`. The operation stays active if `rv` is
 * CKR_BUFFER_TOO_SMALL, or if it is CKR_OK and `stays_active` is set. Otherwise it ends. */
CK_RV km_operation_complete_call(struct km_operation *op, CK_RV rv, bool stays_active);

/* For C_Sign and the like. Errors: CKR_OPERATION_NOT_INITIALIZED after an Update function. */
CK_RV km_operation_check_single_part(const struct km_operation *op);

/* Frees the operation's state and makes it inactive. */
void km_operation_end(struct km_operation *op);

/* Returns `len` bytes to the application as PKCS#11 section 5.2 describes. Always sets
 * `*out_len`, and copies the data unless `out` is NULL. Errors: CKR_BUFFER_TOO_SMALL. */
CK_RV km_copy_out(const uint8_t *data, size_t len, CK_BYTE *out, CK_ULONG *out_len);

/* Implements an Update function that has no output. Ends the operation on failure. */
CK_RV km_message_update(struct km_operation *op, const uint8_t *part, CK_ULONG len);

/* Ends the current message of a message-based operation. Returns `rv`, or CKR_FUNCTION_FAILED if
 * `rv` is CKR_OK and the operation cannot be prepared for the next message. */
CK_RV km_message_end(struct km_operation *op, CK_RV rv);

/* Implements C_MessageSignFinal and the like. Errors: CKR_OPERATION_ACTIVE within a message. */
CK_RV km_operation_end_messages(struct km_operation *op);

/* Adds input to the digest, or to `text` if the module does not hash it. Errors:
 * CKR_ARGUMENTS_BAD, CKR_DATA_LEN_RANGE, CKR_HOST_MEMORY, CKR_FUNCTION_FAILED. */
CK_RV km_message_add(struct km_operation *op, const uint8_t *data, size_t len);

/* Adds the `last` part, which may be empty, and returns the bytes to which the key is applied: the
 * final digest or the whole text. `*ret` points into `hash`, which has EVP_MAX_MD_SIZE bytes, into
 * the operation or to `last`. Errors: as km_message_add. */
CK_RV km_message_finish(struct km_operation *op, const uint8_t *last, size_t last_len,
                        uint8_t *hash, const uint8_t **ret, size_t *ret_len);
