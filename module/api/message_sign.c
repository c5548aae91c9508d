/* SPDX-License-Identifier: Apache-2.0
 *
 * Message-based signing and verification (PKCS#11 v3.2 5.14, 5.16): several messages under one
 * key. None of the supported mechanisms takes a per-message parameter. An error ends the current
 * message but not the operation. Runs under the session's lock.
 */
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/operation_init.h"

/* Checks that there is no parameter, and that a message is in progress exactly if `wants_begun`. */
static CK_RV check_call(const struct km_operation *op, bool wants_begun, CK_ULONG param_len)
{
    KM_REQUIRE(op->is_in_message == wants_begun,
               wants_begun ? CKR_OPERATION_NOT_INITIALIZED : CKR_OPERATION_ACTIVE);
    KM_REQUIRE(param_len == 0, CKR_MECHANISM_PARAM_INVALID);
    return CKR_OK;
}

static CK_RV begin(struct km_operation *op, CK_ULONG param_len)
{
    KM_TRY(check_call(op, false /* begun */, param_len));
    op->is_in_message = true;
    return CKR_OK;
}

/* Adds a part that is not the last. */
static CK_RV add_part(struct km_operation *op, const CK_BYTE *part, CK_ULONG len)
{
    CK_RV rv = km_message_add(op, part, len);

    return rv == CKR_OK ? CKR_OK : km_message_end(op, rv);
}

/* --- signing --- */

/* Adds the last part and signs. A size query or a short buffer leaves the message unchanged. */
static CK_RV sign(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                  CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len)
{
    CK_RV rv = km_sign_finish(session, op, data, len, out, out_len);

    if (rv == CKR_BUFFER_TOO_SMALL || (rv == CKR_OK && !out))
        return rv;
    return km_message_end(op, rv);
}

CK_RV C_MessageSignInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_MESSAGE_SIGN, pMechanism, hKey);
}

CK_RV C_SignMessage(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter, CK_ULONG ulParameterLen,
                    CK_BYTE_PTR pData, CK_ULONG ulDataLen, CK_BYTE_PTR pSignature,
                    CK_ULONG_PTR pulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_SIGN);
    (void)pParameter;
    KM_TRY(check_call(op, false /* begun */, ulParameterLen));
    return sign(session, op, pData, ulDataLen, pSignature, pulSignatureLen);
}

CK_RV C_SignMessageBegin(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                         CK_ULONG ulParameterLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_SIGN);
    (void)pParameter;
    return begin(op, ulParameterLen);
}

CK_RV C_SignMessageNext(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter, CK_ULONG ulParameterLen,
                        CK_BYTE_PTR pData, CK_ULONG ulDataLen, CK_BYTE_PTR pSignature,
                        CK_ULONG_PTR pulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_SIGN);
    (void)pParameter;
    KM_TRY(check_call(op, true /* begun */, ulParameterLen));
    if (!pulSignatureLen) /* more parts follow */
        return add_part(op, pData, ulDataLen);

    return sign(session, op, pData, ulDataLen, pSignature, pulSignatureLen);
}

CK_RV C_MessageSignFinal(CK_SESSION_HANDLE hSession)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_SIGN);
    return km_operation_end_messages(op);
}

/* --- verifying --- */

static CK_RV verify(struct km_session *session, struct km_operation *op, const CK_BYTE *data,
                    CK_ULONG len, const CK_BYTE *signature, CK_ULONG signature_len)
{
    return km_message_end(op, km_verify_finish(session, op, data, len, signature, signature_len));
}

CK_RV C_MessageVerifyInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                          CK_OBJECT_HANDLE hKey)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_MESSAGE_VERIFY, pMechanism, hKey);
}

CK_RV C_VerifyMessage(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter, CK_ULONG ulParameterLen,
                      CK_BYTE_PTR pData, CK_ULONG ulDataLen, CK_BYTE_PTR pSignature,
                      CK_ULONG ulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_VERIFY);
    (void)pParameter;
    KM_TRY(check_call(op, false /* begun */, ulParameterLen));
    return verify(session, op, pData, ulDataLen, pSignature, ulSignatureLen);
}

CK_RV C_VerifyMessageBegin(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                           CK_ULONG ulParameterLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_VERIFY);
    (void)pParameter;
    return begin(op, ulParameterLen);
}

CK_RV C_VerifyMessageNext(CK_SESSION_HANDLE hSession, CK_VOID_PTR pParameter,
                          CK_ULONG ulParameterLen, CK_BYTE_PTR pData, CK_ULONG ulDataLen,
                          CK_BYTE_PTR pSignature, CK_ULONG ulSignatureLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_VERIFY);
    (void)pParameter;
    KM_TRY(check_call(op, true /* begun */, ulParameterLen));
    if (!pSignature) /* more parts follow */
        return add_part(op, pData, ulDataLen);

    return verify(session, op, pData, ulDataLen, pSignature, ulSignatureLen);
}

CK_RV C_MessageVerifyFinal(CK_SESSION_HANDLE hSession)
{
    KM_OPERATION(session, op, hSession, KM_OP_MESSAGE_VERIFY);
    return km_operation_end_messages(op);
}
