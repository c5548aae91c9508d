/* SPDX-License-Identifier: Apache-2.0
 *
 * Message-based encryption and decryption (PKCS#11 v3.2 5.9, 5.11): several messages under one
 * key, each with its own IV, tag and associated data. The parts of a message are buffered and
 * processed together, so no plaintext is released before its tag is verified. An error ends the
 * current message but not the operation. Runs under the session's lock.
 */
#include "module/api/guard.h"
#include "module/core/cipher.h"
#include "module/core/message_param.h"
#include "module/core/operation_init.h"

static bool is_encrypting(const struct km_operation *op)
{
    return km_operation_base_kind(op) == KM_OP_ENCRYPT;
}

/* CCM requires the length that its parameter declares. */
static CK_RV check_len(const struct km_operation *op, size_t declared, size_t len)
{
    bool is_valid = len <= KM_BUFFERED_MAX && (op->mech->scheme != KM_MS_CCM || len == declared);

    return is_valid ? CKR_OK : km_cipher_length_error(op);
}

/* Encrypts op->text, and returns the ciphertext, the tag and any IV that a server generated. */
static CK_RV encrypt_text(struct km_session *session, struct km_operation *op,
                          const struct km_message_param *param, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer result = {0}; /* IV, ciphertext, tag */
    size_t len = op->text.len;
    size_t iv_len = op->param->generate_iv ? param->iv_len : 0;
    size_t expected_len = iv_len + len + param->tag_len;

    KM_TRY(km_cipher_compute(session, op, op->text.data, len, false /* part */, &result));
    if (iv_len > 0 && result.len > expected_len) /* an HSM chose an IV that does not fit */
        return CKR_MECHANISM_PARAM_INVALID;
    KM_REQUIRE(result.len == expected_len, CKR_DEVICE_ERROR);

    memcpy(param->iv, result.data, iv_len);
    memcpy(param->tag, result.data + iv_len + len, param->tag_len);
    return km_copy_out(result.data + iv_len, len, out, out_len);
}

/* Decrypts op->text. The cipher expects the tag after the ciphertext. */
static CK_RV decrypt_text(struct km_session *session, struct km_operation *op,
                          const struct km_message_param *param, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer result = {0};
    size_t len = op->text.len;

    KM_TRY(km_buffer_add(&op->text, param->tag, param->tag_len, SIZE_MAX));
    CK_RV rv =
        km_cipher_compute(session, op, op->text.data, op->text.len, false /* part */, &result);
    KM_REQUIRE(rv != CKR_ENCRYPTED_DATA_INVALID, CKR_AEAD_DECRYPT_FAILED);
    KM_TRY(rv);

    KM_REQUIRE(result.len == len, CKR_DEVICE_ERROR);
    return km_copy_out(result.data, len, out, out_len);
}

/* Adds the last part and processes the message. The caller has checked the size of `out`. */
static CK_RV finish(struct km_session *session, struct km_operation *op,
                    const struct km_message_param *param, const CK_BYTE *in, CK_ULONG in_len,
                    CK_BYTE *out, CK_ULONG *out_len)
{
    KM_REQUIRE(param->tag_len * 8 == op->param->tag_bits, CKR_MECHANISM_PARAM_INVALID);
    KM_TRY(km_message_add(op, in, in_len));
    if (is_encrypting(op))
        return encrypt_text(session, op, param, out, out_len);
    return decrypt_text(session, op, param, out, out_len);
}

/* Sets op->param, and returns the IV to the application if the module has generated it. */
static CK_RV begin_message(struct km_operation *op, const struct km_message_param *param,
                           const CK_BYTE *aad, CK_ULONG aad_len)
{
    KM_TRY(km_message_param_to_wire(op, param, is_encrypting(op), aad, aad_len, &op->param));
    if (is_encrypting(op))
        memcpy(param->iv, op->param->iv.data, param->iv_len);
    return CKR_OK;
}

static CK_RV process_single_part(CK_SESSION_HANDLE handle, enum km_operation_kind kind, void *param,
                                 CK_ULONG param_len, const CK_BYTE *aad, CK_ULONG aad_len,
                                 const CK_BYTE *in, CK_ULONG in_len, CK_BYTE *out,
                                 CK_ULONG *out_len)
{
    KM_OPERATION(session, op, handle, kind);
    struct km_message_param given;

    KM_REQUIRE(!op->is_in_message, CKR_OPERATION_ACTIVE);
    KM_REQUIRE(out_len, CKR_ARGUMENTS_BAD);
    KM_REQUIRE_BYTES(in, in_len);
    KM_REQUIRE_BYTES(aad, aad_len);
    KM_TRY(km_message_param_read(op->mech, param, param_len, &given));
    KM_TRY(check_len(op, given.data_len, in_len));
    if (!out || *out_len < in_len)
        return km_copy_out(NULL, in_len, out, out_len);

    CK_RV rv = begin_message(op, &given, aad, aad_len);
    if (rv != CKR_OK)
        return km_message_end(op, rv);

    /* Only here can a server choose the IV: C_EncryptMessageBegin must return it in advance. */
    op->param->generate_iv =
        is_encrypting(op) && km_param_is_server_iv(given.generator, given.iv_len, given.fixed_bits);
    return km_message_end(op, finish(session, op, &given, in, in_len, out, out_len));
}

static CK_RV begin_multipart(struct km_operation *op, void *param, CK_ULONG param_len,
                             const CK_BYTE *aad, CK_ULONG aad_len)
{
    struct km_message_param given;

    KM_REQUIRE(!op->is_in_message, CKR_OPERATION_ACTIVE);
    KM_REQUIRE_BYTES(aad, aad_len);
    KM_TRY(km_message_param_read(op->mech, param, param_len, &given));
    KM_TRY(begin_message(op, &given, aad, aad_len));
    op->is_in_message = true;
    return CKR_OK;
}

/* Buffers a part that is not the last. All output is returned with the last part. */
static CK_RV add_part(struct km_operation *op, const CK_BYTE *in, CK_ULONG in_len,
                      const CK_BYTE *out, CK_ULONG *out_len)
{
    *out_len = 0;
    if (!out) /* a size query */
        return CKR_OK;

    CK_RV rv = km_message_add(op, in, in_len);
    if (rv == CKR_DATA_LEN_RANGE)
        rv = km_cipher_length_error(op);
    return rv == CKR_OK ? CKR_OK : km_message_end(op, rv);
}

/* Reads the parameter of the last part, and checks the length of the whole message. */
static CK_RV check_last_part(const struct km_operation *op, const void *param, CK_ULONG param_len,
                             CK_ULONG in_len, struct km_message_param *ret)
{
    KM_TRY(km_message_param_read(op->mech, param, param_len, ret));
    KM_REQUIRE(in_len <= KM_BUFFERED_MAX, km_cipher_length_error(op)); /* the sum cannot overflow */
    return check_len(op, op->param->data_len, op->text.len + in_len);
}

static CK_RV process_part(CK_SESSION_HANDLE handle, enum km_operation_kind kind, void *param,
                          CK_ULONG param_len, const CK_BYTE *in, CK_ULONG in_len, CK_BYTE *out,
                          CK_ULONG *out_len, CK_FLAGS flags)
{
    KM_OPERATION(session, op, handle, kind);
    struct km_message_param given;

    KM_REQUIRE(op->is_in_message, CKR_OPERATION_NOT_INITIALIZED);
    if (!out_len || (!in && in_len > 0))
        return km_message_end(op, CKR_ARGUMENTS_BAD);
    if (!(flags & CKF_END_OF_MESSAGE))
        return add_part(op, in, in_len, out, out_len);

    CK_RV rv = check_last_part(op, param, param_len, in_len, &given);
    if (rv != CKR_OK)
        return km_message_end(op, rv);
    if (!out || *out_len < op->text.len + in_len)
        return km_copy_out(NULL, op->text.len + in_len, out, out_len);

    return km_message_end(op, finish(session, op, &given, in, in_len, out, out_len));
}

/* --- encryption --- */

CK_RV C_MessageEncryptInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                           CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_MESSAGE_ENCRYPT, pMechanism, hKey);
}

CK_RV C_EncryptMessage(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter, CK_ULONG ulParameterLen,
                       CK_BYTE_PTR pAssociatedData, CK_ULONG ulAssociatedDataLen,
                       CK_BYTE_PTR pPlaintext, CK_ULONG ulPlaintextLen, CK_BYTE_PTR pCiphertext,
                       CK_ULONG_PTR pulCiphertextLen)
{
    return process_single_part(hSession, KM_OP_MESSAGE_ENCRYPT, pParameter, ulParameterLen,
                               pAssociatedData, ulAssociatedDataLen, pPlaintext, ulPlaintextLen,
                               pCiphertext, pulCiphertextLen);
}

CK_RV C_EncryptMessageBegin(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                            CK_ULONG ulParameterLen, CK_BYTE_PTR pAssociatedData,
                            CK_ULONG ulAssociatedDataLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_ENCRYPT);
    return begin_multipart(op, pParameter, ulParameterLen, pAssociatedData, ulAssociatedDataLen);
}

CK_RV C_EncryptMessageNext(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                           CK_ULONG ulParameterLen, CK_BYTE_PTR pPlaintextPart,
                           CK_ULONG ulPlaintextPartLen, CK_BYTE_PTR pCiphertextPart,
                           CK_ULONG_PTR pulCiphertextPartLen, CK_FLAGS flags)
{
    return process_part(hSession, KM_OP_MESSAGE_ENCRYPT, pParameter, ulParameterLen, pPlaintextPart,
                        ulPlaintextPartLen, pCiphertextPart, pulCiphertextPartLen, flags);
}

CK_RV C_MessageEncryptFinal(CK_SESSION_HANDLE hSession)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_ENCRYPT);
    return km_operation_end_messages(op);
}

/* --- decryption --- */

CK_RV C_MessageDecryptInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                           CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_MESSAGE_DECRYPT, pMechanism, hKey);
}

CK_RV C_DecryptMessage(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter, CK_ULONG ulParameterLen,
                       CK_BYTE_PTR pAssociatedData, CK_ULONG ulAssociatedDataLen,
                       CK_BYTE_PTR pCiphertext, CK_ULONG ulCiphertextLen, CK_BYTE_PTR pPlaintext,
                       CK_ULONG_PTR pulPlaintextLen)
{
    return process_single_part(hSession, KM_OP_MESSAGE_DECRYPT, pParameter, ulParameterLen,
                               pAssociatedData, ulAssociatedDataLen, pCiphertext, ulCiphertextLen,
                               pPlaintext, pulPlaintextLen);
}

CK_RV C_DecryptMessageBegin(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                            CK_ULONG ulParameterLen, CK_BYTE_PTR pAssociatedData,
                            CK_ULONG ulAssociatedDataLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_DECRYPT);
    return begin_multipart(op, pParameter, ulParameterLen, pAssociatedData, ulAssociatedDataLen);
}

CK_RV C_DecryptMessageNext(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                           CK_ULONG ulParameterLen, CK_BYTE_PTR pCiphertextPart,
                           CK_ULONG ulCiphertextPartLen, CK_BYTE_PTR pPlaintextPart,
                           CK_ULONG_PTR pulPlaintextPartLen, CK_FLAGS flags)
{
    return process_part(hSession, KM_OP_MESSAGE_DECRYPT, pParameter, ulParameterLen,
                        pCiphertextPart, ulCiphertextPartLen, pPlaintextPart, pulPlaintextPartLen,
                        flags);
}

CK_RV C_MessageDecryptFinal(CK_SESSION_HANDLE hSession)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_DECRYPT);
    return km_operation_end_messages(op);
}
