/* SPDX-License-Identifier: Apache-2.0
 *
 * Verification functions (PKCS#11 v3.2 5.15). Signatures are verified in the module, and MACs
 * where they are computed. The C_VerifySignature functions use the same operation as the C_Verify
 * functions but receive the signature first, so a session can have only one of the two active. Runs
 * under the session's lock.
 */
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/bulk.h"
#include "module/core/local.h"
#include "module/core/operation_init.h"

CK_RV km_verify_finish(struct km_session *session, struct km_operation *op, const CK_BYTE *last,
                       CK_ULONG last_len, const CK_BYTE *signature, CK_ULONG signature_len)
{
    uint8_t hash[EVP_MAX_MD_SIZE];
    const uint8_t *data = NULL;
    size_t len = 0;
    KM_CLEANUP(km_buffer_free) struct km_buffer unused = {0};

    KM_TRY(km_message_finish(op, last, last_len, hash, &data, &len));
    KM_REQUIRE(signature, signature_len == 0 ? CKR_SIGNATURE_LEN_RANGE : CKR_ARGUMENTS_BAD);

    /* Check the key's state again: it may have been revoked since the operation began. */
    KM_TRY(km_operation_check_state(session, op));
    if (op->public_key)
        return km_local_verify(op, data, len, signature, signature_len);

    KM_REQUIRE(signature_len == km_local_block_len(op), CKR_SIGNATURE_LEN_RANGE);
    return km_bulk_sign_or_verify(session, op, data, len, signature, signature_len, &unused);
}

static CK_RV verify_once(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                         CK_ULONG len, const CK_BYTE *signature, CK_ULONG signature_len)
{
    KM_TRY(km_operation_check_single_part(op));
    return km_verify_finish(session, op, data, len, signature, signature_len);
}

/* Verification has no size query, so its last call always ends the operation. */
static CK_RV end_with(struct km_operation *op, CK_RV rv)
{
    return km_operation_complete_call(op, rv, false /* stays_active */);
}

/* --- C_Verify: the signature is supplied last --- */

/* As KM_OPERATION, and checks which of the two Init functions started the operation. */
#define VERIFICATION(session, op, handle, is_signature_first) \
    KM_OPERATION(session, op, handle, KM_OP_VERIFY);          \
    KM_REQUIRE(op->has_signature == (is_signature_first), CKR_OPERATION_NOT_INITIALIZED)

CK_RV C_VerifyInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_VERIFY, pMechanism, hKey);
}

CK_RV C_Verify(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pData, CK_ULONG ulDataLen,
               CK_BYTE_PTR pSignature, CK_ULONG ulSignatureLen)
{
    VERIFICATION(session, op, hSession, false /* is_signature_first */);
    return end_with(op, verify_once(session, op, pData, ulDataLen, pSignature, ulSignatureLen));
}

CK_RV C_VerifyUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pPart, CK_ULONG ulPartLen)
{
    VERIFICATION(session, op, hSession, false /* is_signature_first */);
    return km_message_update(op, pPart, ulPartLen);
}

CK_RV C_VerifyFinal(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pSignature, CK_ULONG ulSignatureLen)
{
    VERIFICATION(session, op, hSession, false /* is_signature_first */);
    return end_with(op, km_verify_finish(session, op, NULL, 0, pSignature, ulSignatureLen));
}

/* --- C_VerifySignature: the signature is supplied first --- */

CK_RV C_VerifySignatureInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                            CK_OBJECT_HANDLE hKey, CK_BYTE_PTR pSignature, CK_ULONG ulSignatureLen)
{
    KM_SESSION(session, hSession);
    struct km_operation *op = &session->operations[KM_OP_VERIFY];

    KM_REQUIRE(!pMechanism || pSignature || ulSignatureLen == 0, CKR_ARGUMENTS_BAD);
    KM_TRY(km_operation_begin(session, KM_OP_VERIFY, pMechanism, hKey));
    if (!pMechanism)
        return CKR_OK;

    op->has_signature = true;
    CK_RV rv = km_buffer_add(&op->signature, pSignature, ulSignatureLen, KM_SIGNATURE_MAX);
    return km_operation_complete_call(op, rv == CKR_DATA_LEN_RANGE ? CKR_SIGNATURE_LEN_RANGE : rv,
                                      true /* stays_active */);
}

CK_RV C_VerifySignature(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pData, CK_ULONG ulDataLen)
{
    VERIFICATION(session, op, hSession, true /* is_signature_first */);
    return end_with(
        op, verify_once(session, op, pData, ulDataLen, op->signature.data, op->signature.len));
}

CK_RV C_VerifySignatureUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pPart, CK_ULONG ulPartLen)
{
    VERIFICATION(session, op, hSession, true /* is_signature_first */);
    return km_message_update(op, pPart, ulPartLen);
}

CK_RV C_VerifySignatureFinal(CK_SESSION_HANDLE hSession)
{
    VERIFICATION(session, op, hSession, true /* is_signature_first */);
    return end_with(op,
                    km_verify_finish(session, op, NULL, 0, op->signature.data, op->signature.len));
}

/* --- verification with data recovery --- */

CK_RV C_VerifyRecoverInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                          CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_VERIFY_RECOVER, pMechanism, hKey);
}

/* An invalid signature takes precedence over a short buffer, so a size query also recovers the
 * data. */
static CK_RV recover(struct km_session *session, struct km_operation *op, const CK_BYTE *signature,
                     CK_ULONG signature_len, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_CLEANUP(km_buffer_free) struct km_buffer data = {0};

    KM_REQUIRE(out_len, CKR_ARGUMENTS_BAD);
    KM_REQUIRE_BYTES(signature, signature_len);
    KM_REQUIRE(signature_len == km_local_block_len(op), CKR_SIGNATURE_LEN_RANGE);
    KM_TRY(km_operation_check_state(session, op));
    KM_TRY(km_local_recover(op, signature, signature_len, &data));
    return km_copy_out(data.data, data.len, out, out_len);
}

CK_RV C_VerifyRecover(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pSignature, CK_ULONG ulSignatureLen,
                      CK_BYTE_PTR pData, CK_ULONG_PTR pulDataLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_VERIFY_RECOVER);
    return km_operation_complete_call(
        op, recover(session, op, pSignature, ulSignatureLen, pData, pulDataLen), !pData);
}
