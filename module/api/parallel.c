/* SPDX-License-Identifier: Apache-2.0
 *
 * Parallel and asynchronous function management (PKCS#11 v3.2 5.20, 5.21). C_OpenSession refuses
 * CKF_ASYNC_SESSION, so no function returns CKR_PENDING and these functions only report errors.
 */
#include "module/api/guard.h"

CK_RV C_GetFunctionStatus(CK_SESSION_HANDLE hSession)
{
    (void)hSession;
    return CKR_FUNCTION_NOT_PARALLEL;
}

CK_RV C_CancelFunction(CK_SESSION_HANDLE hSession)
{
    (void)hSession;
    return CKR_FUNCTION_NOT_PARALLEL;
}

CK_RV C_AsyncComplete(CK_SESSION_HANDLE hSession, CK_UTF8CHAR_PTR pFunctionName,
                      CK_ASYNC_DATA *pResult)
{
    KM_SESSION(session, hSession);
    (void)pResult; /* may be NULL for functions without output */
    KM_REQUIRE(pFunctionName, CKR_ARGUMENTS_BAD);
    return CKR_OPERATION_NOT_INITIALIZED;
}

CK_RV C_AsyncGetID(CK_SESSION_HANDLE hSession, CK_UTF8CHAR_PTR pFunctionName, CK_ULONG_PTR pulID)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE(pFunctionName && pulID, CKR_ARGUMENTS_BAD);
    return CKR_OPERATION_NOT_INITIALIZED;
}

CK_RV C_AsyncJoin(CK_SESSION_HANDLE hSession, CK_UTF8CHAR_PTR pFunctionName, CK_ULONG ulID,
                  CK_BYTE_PTR pData, CK_ULONG ulData)
{
    KM_SESSION(session, hSession);
    (void)ulID;
    KM_REQUIRE(pFunctionName, CKR_ARGUMENTS_BAD);
    KM_REQUIRE_BYTES(pData, ulData);
    return CKR_SAVED_STATE_INVALID;
}
