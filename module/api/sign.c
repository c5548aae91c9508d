/* SPDX-License-Identifier: Apache-2.0
 *
 * Signing and MACing functions (PKCS#11 v3.2 5.13). If the mechanism includes hashing, the
 * module hashes the message and sends only the digest; for raw mechanisms and HMAC it sends the
 * message. The key determines the signature's length, so the buffer is checked before a request
 * is sent. Runs under the session's lock.
 */
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/bulk.h"
#include "module/core/local.h"
#include "module/core/operation_init.h"

CK_RV km_sign_finish(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                     CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer signature = {0};
    uint8_t hash[EVP_MAX_MD_SIZE];
    const uint8_t *input = NULL;
    size_t input_len = 0;

    KM_REQUIRE(out_len, CKR_ARGUMENTS_BAD);
    KM_REQUIRE_BYTES(data, len);
    if (!out || *out_len < km_local_block_len(op))
        return km_copy_out(NULL, km_local_block_len(op), out, out_len);

    KM_TRY(km_message_finish(op, data, len, hash, &input, &input_len));
    KM_TRY(km_bulk_sign_or_verify(session, op, input, input_len, NULL, 0, &signature));
    KM_REQUIRE(signature.len == km_local_block_len(op), CKR_DEVICE_ERROR);
    return km_copy_out(signature.data, signature.len, out, out_len);
}

static CK_RV sign_once(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                       CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len)
{
    CK_RV rv = km_operation_check_single_part(op);

    if (rv == CKR_OK)
        rv = km_sign_finish(session, op, data, len, out, out_len);
    return km_operation_complete_call(op, rv, !out);
}

CK_RV C_SignInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_SIGN, pMechanism, hKey);
}

CK_RV C_Sign(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pData, CK_ULONG ulDataLen,
             CK_BYTE_PTR pSignature, CK_ULONG_PTR pulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_SIGN);
    return sign_once(session, op, pData, ulDataLen, pSignature, pulSignatureLen);
}

CK_RV C_SignUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pPart, CK_ULONG ulPartLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_SIGN);
    return km_message_update(op, pPart, ulPartLen);
}

CK_RV C_SignFinal(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pSignature, CK_ULONG_PTR pulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_SIGN);
    return km_operation_complete_call(
        op, km_sign_finish(session, op, NULL, 0, pSignature, pulSignatureLen), !pSignature);
}

CK_RV C_SignRecoverInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_SIGN_RECOVER, pMechanism, hKey);
}

CK_RV C_SignRecover(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pData, CK_ULONG ulDataLen,
                    CK_BYTE_PTR pSignature, CK_ULONG_PTR pulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_SIGN_RECOVER);
    return sign_once(session, op, pData, ulDataLen, pSignature, pulSignatureLen);
}
