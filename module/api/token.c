/* SPDX-License-Identifier: Apache-2.0
 *
 * C_InitToken, C_InitPIN and C_SetPIN (PKCS#11 v2.40 5.5). The module does not keep a PIN after
 * the request. Any thread.
 */
#include "common/util/log.h"
#include "module/api/guard.h"
#include "module/api/login.h"
#include "module/api/text.h"
#include "module/core/remote.h"
#include "module/core/token_list.h"

CK_RV C_InitToken(CK_SLOT_ID slotID, CK_UTF8CHAR_PTR pPin, CK_ULONG ulPinLen,
                  CK_UTF8CHAR_PTR pLabel)
{
    Kmw__TokenInit op = KMW__TOKEN_INIT__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    struct km_token_entry *token = NULL;
    char label[sizeof((CK_TOKEN_INFO){0}.label) + 1];

    KM_ENTER();
    KM_REQUIRE(pLabel && pPin, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(ulPinLen <= KM_PIN_SENT_MAX, CKR_PIN_LEN_RANGE);
    KM_TRY(km_tokens_get(slotID, &token));
    km_module_lock();
    bool has_sessions = token->n_sessions > 0;
    km_module_unlock();
    KM_REQUIRE(!has_sessions, CKR_SESSION_EXISTS);

    km_text_trim(label, pLabel, sizeof(label) - 1);
    op.slot = slotID;
    op.so_pin = km_bytes(pPin, ulPinLen);
    op.label = label;
    KM_TRY(km_remote_call(token->is_free ? NULL : token, &request, KM_REMOTE_CHANGE,
                          KMW__REPLY__RESULT_TOKEN_INIT, &reply));

    KM_MODULE_LOCK_GUARD();
    km_object_entry_drop_all(token, false /* only_private */);
    return CKR_OK;
}

CK_RV C_InitPIN(CK_SESSION_HANDLE hSession, CK_UTF8CHAR_PTR pPin, CK_ULONG ulPinLen)
{
    KM_SESSION(session, hSession);
    Kmw__PinInit op = KMW__PIN_INIT__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    KM_REQUIRE(pPin, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(km_login_user(session->token) == CKU_SO, CKR_USER_NOT_LOGGED_IN);
    KM_REQUIRE(ulPinLen <= KM_PIN_SENT_MAX, CKR_PIN_LEN_RANGE);
    op.pin = km_bytes(pPin, ulPinLen);
    return km_remote_call(session->token, &request, KM_REMOTE_CHANGE, KMW__REPLY__RESULT_DONE,
                          &reply);
}

/* Changing a PIN invalidates its tickets, so the login continues with a new ticket. If none can
 * be obtained, the application is logged out; C_SetPIN still succeeds, because the PIN has
 * changed. */
static void stay_logged_in(struct km_token_entry *token, CK_USER_TYPE user, const Kmw__Reply *reply,
                           const CK_UTF8CHAR *pin, CK_ULONG pin_len)
{
    CK_RV rv = CKR_OK;

    if (user == KM_USER_NONE)
        return;
    if (reply->result_case == KMW__REPLY__RESULT_LOGIN) {
        km_module_lock();
        rv = km_login_set(token, user, reply->login);
        km_module_unlock();
    } else {
        rv = km_login_again(token, user, pin, pin_len);
    }

    if (rv != CKR_OK)
        km_log(KM_LOG_WARN,
               "the PIN was changed, but logging in with it failed with %s; call C_Login again",
               KM_RV_NAME(rv));
}

CK_RV C_SetPIN(CK_SESSION_HANDLE hSession, CK_UTF8CHAR_PTR pOldPin, CK_ULONG ulOldLen,
               CK_UTF8CHAR_PTR pNewPin, CK_ULONG ulNewLen)
{
    KM_SESSION(session, hSession);
    CK_USER_TYPE user = km_login_user(session->token);
    Kmw__PinSet op = KMW__PIN_SET__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    KM_REQUIRE(session->flags & CKF_RW_SESSION, CKR_SESSION_READ_ONLY);
    KM_REQUIRE(pOldPin && pNewPin, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(ulOldLen <= KM_PIN_SENT_MAX, CKR_PIN_INCORRECT);
    KM_REQUIRE(ulNewLen <= KM_PIN_SENT_MAX, CKR_PIN_LEN_RANGE);
    op.user_type = user == CKU_SO ? CKU_SO : CKU_USER;
    op.old_pin = km_bytes(pOldPin, ulOldLen);
    op.new_pin = km_bytes(pNewPin, ulNewLen);
    KM_TRY(km_login_send(session->token, op.user_type, &request, &op.generation, KM_REMOTE_CHANGE,
                         KMW__REPLY__RESULT__NOT_SET, &reply));
    stay_logged_in(session->token, user, reply, pNewPin, ulNewLen);
    return CKR_OK;
}
