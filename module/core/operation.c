/* SPDX-License-Identifier: Apache-2.0
 *
 * The state of active cryptographic operations. operation_init.c starts an operation; this file
 * accumulates its input and decides when it ends. Runs under the session's lock.
 */
#include "module/core/operation.h"

#include "module/core/check.h"

#include <string.h>

const struct km_operation_row km_operation_rows[KM_OPERATIONS] = {
    [KM_OP_ENCRYPT] = {CKF_ENCRYPT, CKA_ENCRYPT, CKO_PUBLIC_KEY, KM_OP_ENCRYPT},
    [KM_OP_DECRYPT] = {CKF_DECRYPT, CKA_DECRYPT, CKO_PRIVATE_KEY, KM_OP_DECRYPT},
    [KM_OP_DIGEST] = {CKF_DIGEST, CK_UNAVAILABLE_INFORMATION, CK_UNAVAILABLE_INFORMATION,
                      KM_OP_DIGEST},
    [KM_OP_SIGN] = {CKF_SIGN, CKA_SIGN, CKO_PRIVATE_KEY, KM_OP_SIGN},
    [KM_OP_VERIFY] = {CKF_VERIFY, CKA_VERIFY, CKO_PUBLIC_KEY, KM_OP_VERIFY},
    [KM_OP_SIGN_RECOVER] = {CKF_SIGN_RECOVER, CKA_SIGN_RECOVER, CKO_PRIVATE_KEY,
                            KM_OP_SIGN_RECOVER},
    [KM_OP_VERIFY_RECOVER] = {CKF_VERIFY_RECOVER, CKA_VERIFY_RECOVER, CKO_PUBLIC_KEY,
                              KM_OP_VERIFY_RECOVER},
    [KM_OP_MESSAGE_ENCRYPT] = {CKF_MESSAGE_ENCRYPT, CKA_ENCRYPT, CKO_PUBLIC_KEY, KM_OP_ENCRYPT},
    [KM_OP_MESSAGE_DECRYPT] = {CKF_MESSAGE_DECRYPT, CKA_DECRYPT, CKO_PRIVATE_KEY, KM_OP_DECRYPT},
    [KM_OP_MESSAGE_SIGN] = {CKF_MESSAGE_SIGN, CKA_SIGN, CKO_PRIVATE_KEY, KM_OP_SIGN},
    [KM_OP_MESSAGE_VERIFY] = {CKF_MESSAGE_VERIFY, CKA_VERIFY, CKO_PUBLIC_KEY, KM_OP_VERIFY},
};

enum km_operation_kind km_operation_base_kind(const struct km_operation *op)
{
    return km_operation_rows[op->kind].base_kind;
}

void km_operation_end(struct km_operation *op)
{
    enum km_operation_kind kind = op->kind;

    kmw__mechanism__free_unpacked(op->param, NULL);
    km_cached_object_unref(op->key);
    EVP_PKEY_free(op->public_key);
    EVP_MD_CTX_free(op->digest);
    km_buffer_free(&op->text);
    km_buffer_free(&op->result);
    km_buffer_free(&op->signature);
    km_buffer_free(&op->base);
    km_secret_free(&op->pin);
    *op = (struct km_operation){.kind = kind};
}

CK_RV km_operation_complete_call(struct km_operation *op, CK_RV rv, bool stays_active)
{
    if (rv == CKR_BUFFER_TOO_SMALL || (rv == CKR_OK && stays_active))
        return rv;
    km_operation_end(op);
    return rv;
}

CK_RV km_operation_check_single_part(const struct km_operation *op)
{
    if (op->is_multipart)
        return KM_REFUSAL(CKR_OPERATION_NOT_INITIALIZED,
                          "a single-part call follows an Update call; use the Final function");
    return CKR_OK;
}

CK_RV km_copy_out(const uint8_t *data, size_t len, CK_BYTE *out, CK_ULONG *out_len)
{
    CK_ULONG capacity = *out_len;

    *out_len = len;
    if (!out)
        return CKR_OK;
    if (capacity < len)
        return CKR_BUFFER_TOO_SMALL;
    if (len > 0)
        memcpy(out, data, len);
    return CKR_OK;
}

/* --- input data --- */

CK_RV km_message_add(struct km_operation *op, const uint8_t *data, size_t len)
{
    KM_REQUIRE_BYTES(data, len);
    if (!op->digest)
        return km_buffer_add(&op->text, data, len, KM_BUFFERED_MAX);
    if (len > 0 && EVP_DigestUpdate(op->digest, data, len) != 1)
        return CKR_FUNCTION_FAILED;

    return CKR_OK;
}

CK_RV km_message_update(struct km_operation *op, const uint8_t *part, CK_ULONG len)
{
    op->is_multipart = true;
    return km_operation_complete_call(op, km_message_add(op, part, len), true /* stays_active */);
}

CK_RV km_message_end(struct km_operation *op, CK_RV rv)
{
    /* For a cipher, the parameter belongs to the message. */
    if (op->kind == KM_OP_MESSAGE_ENCRYPT || op->kind == KM_OP_MESSAGE_DECRYPT)
        kmw__mechanism__free_unpacked(KM_TAKE(op->param), NULL);

    km_buffer_free(&op->text);
    km_secret_free(&op->pin);
    op->has_pin = false;
    op->is_multipart = false;
    op->is_in_message = false;

    bool is_reset = !op->digest || EVP_DigestInit_ex2(op->digest, NULL, NULL) == 1;
    return rv == CKR_OK && !is_reset ? CKR_FUNCTION_FAILED : rv;
}

CK_RV km_operation_end_messages(struct km_operation *op)
{
    KM_REQUIRE(!op->is_in_message, CKR_OPERATION_ACTIVE);
    km_operation_end(op);
    return CKR_OK;
}

CK_RV km_message_finish(struct km_operation *op, const uint8_t *last, size_t last_len,
                        uint8_t *hash, const uint8_t **ret, size_t *ret_len)
{
    unsigned len = 0;

    /* A message of one part needs no copy. */
    if (!op->digest && op->text.len == 0 && last && last_len <= KM_BUFFERED_MAX) {
        *ret = last;
        *ret_len = last_len;
        return CKR_OK;
    }

    KM_TRY(km_message_add(op, last, last_len));
    if (!op->digest) {
        *ret = op->text.data;
        *ret_len = op->text.len;
        return CKR_OK;
    }

    if (EVP_DigestFinal_ex(op->digest, hash, &len) != 1)
        return CKR_FUNCTION_FAILED;

    *ret = hash;
    *ret_len = len;
    return CKR_OK;
}
