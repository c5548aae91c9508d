/* SPDX-License-Identifier: Apache-2.0
 *
 * C_Login and C_Logout (PKCS#11 v2.40 5.6). A login yields one ticket per token, which all
 * sessions of the application share and which is dropped when the last of them closes. A
 * context-specific login instead keeps the PIN until the one operation that it permits. Runs
 * under the session's lock.
 */
#include "module/api/login.h"

#include "module/api/guard.h"
#include "module/core/token_list.h"
#include "common/wire/message.h"

/* How often a request is sent if the PIN keeps being changed by another application. */
#define GENERATION_ATTEMPTS_MAX 3

CK_USER_TYPE km_login_user(const struct km_token_entry *token)
{
    KM_MODULE_LOCK_GUARD();
    return km_token_entry_user(token);
}

CK_RV km_login_send(struct km_token_entry *token, CK_USER_TYPE user, Kmw__Request *request,
                    uint64_t *generation, enum km_remote_kind kind, Kmw__Reply__ResultCase expected,
                    Kmw__Reply **ret)
{
    CK_RV rv = CKR_PIN_EXPIRED;

    for (int i = 0; i < GENERATION_ATTEMPTS_MAX && rv == CKR_PIN_EXPIRED; i++) {
        if (i > 0)
            KM_TRY(km_tokens_refresh(KM_FETCH_NOW));
        km_module_lock();
        *generation = 0;
        if (token->info)
            *generation = user == CKU_SO ? token->info->so_pin : token->info->user_pin;
        km_module_unlock();
        rv = km_remote_call(token, request, kind, expected, ret);
    }

    return rv == CKR_PIN_EXPIRED ? CKR_FUNCTION_FAILED : rv;
}

/* Sends a Login request. `*ret_generation` is the generation of the PIN against which it was
 * checked. */
static CK_RV send_login(struct km_token_entry *token, CK_USER_TYPE user, const CK_UTF8CHAR *pin,
                        CK_ULONG pin_len, uint64_t *ret_generation, Kmw__Reply **ret)
{
    Kmw__Login op = KMW__LOGIN__INIT;
    Kmw__Request request = km_request_of(&op.base);

    op.user_type = user;
    op.pin = km_bytes(pin, pin_len);
    CK_RV rv = km_login_send(token, user, &request, &op.generation, KM_REMOTE_NO_TICKET,
                             KMW__REPLY__RESULT_LOGIN, ret);
    *ret_generation = op.generation;
    return rv;
}

CK_RV km_login_again(struct km_token_entry *token, CK_USER_TYPE user, const CK_UTF8CHAR *pin,
                     CK_ULONG pin_len)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    uint64_t generation;
    CK_RV rv = send_login(token, user, pin, pin_len, &generation, &reply);

    KM_MODULE_LOCK_GUARD();
    if (rv == CKR_OK)
        return km_login_set(token, user, reply->login);

    km_login_drop(token);
    return rv;
}

/* Checks what can be refused without a server. The caller holds the module lock. */
static CK_RV check_login(const struct km_token_entry *token, CK_USER_TYPE user)
{
    KM_REQUIRE(token->login.user != user, CKR_USER_ALREADY_LOGGED_IN);
    KM_REQUIRE(token->login.user == KM_USER_NONE, CKR_USER_ANOTHER_ALREADY_LOGGED_IN);
    KM_REQUIRE(user != CKU_SO || token->n_sessions == token->n_read_write,
               CKR_SESSION_READ_ONLY_EXISTS);
    return CKR_OK;
}

static CK_RV log_in(struct km_token_entry *token, CK_USER_TYPE user, const CK_UTF8CHAR *pin,
                    CK_ULONG pin_len)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    uint64_t generation;

    km_module_lock();
    CK_RV rv = check_login(token, user);
    km_module_unlock();
    KM_TRY(rv);
    KM_TRY(send_login(token, user, pin, pin_len, &generation, &reply));

    /* Meanwhile another thread may have logged in, or closed the last session. */
    KM_MODULE_LOCK_GUARD();
    KM_TRY(check_login(token, user));
    return token->n_sessions > 0 ? km_login_set(token, user, reply->login) : CKR_OK;
}

static struct km_operation *find_operation_needing_pin(struct km_session *session)
{
    for (int i = 0; i < KM_OPERATIONS; i++)
        if (session->operations[i].is_active && session->operations[i].needs_pin &&
            !session->operations[i].has_pin)
            return &session->operations[i];

    return NULL;
}

/* A server verifies the PIN now, because C_Login must report a wrong one. The ticket in its
 * reply is discarded; the PIN is sent again with the operation. */
static CK_RV log_in_context_specific(struct km_session *session, const CK_UTF8CHAR *pin,
                                     CK_ULONG pin_len)
{
    struct km_operation *op = find_operation_needing_pin(session);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    uint64_t generation;

    KM_REQUIRE(op, CKR_OPERATION_NOT_INITIALIZED);
    KM_TRY(send_login(session->token, CKU_USER, pin, pin_len, &generation, &reply));
    km_wipe(reply->login->ticket.data, reply->login->ticket.len);
    KM_REQUIRE(km_secret_new(&op->pin, pin_len > 0 ? pin_len : 1) == KM_OK, CKR_HOST_MEMORY);
    memcpy(op->pin.data, pin, pin_len);
    km_secret_shrink(&op->pin, pin_len);
    op->pin_generation = generation;
    op->has_pin = true;
    return CKR_OK;
}

static bool uses_waiver(const struct km_token_entry *token)
{
    KM_MODULE_LOCK_GUARD();
    return km_token_entry_uses_waiver(token);
}

CK_RV C_Login(CK_SESSION_HANDLE hSession, CK_USER_TYPE userType, CK_UTF8CHAR_PTR pPin,
              CK_ULONG ulPinLen)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE(userType <= CKU_CONTEXT_SPECIFIC, CKR_USER_TYPE_INVALID);

    /* Some applications insist on a PIN. It is not sent, so a placeholder locks nobody out. Fetch
     * the list first: the application may be logging in because the waiver was withdrawn. */
    if (userType == CKU_USER && uses_waiver(session->token)) {
        KM_TRY(km_tokens_refresh(KM_FETCH_NOW));
        if (uses_waiver(session->token))
            return CKR_OK;
    }

    KM_REQUIRE(pPin, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(ulPinLen <= KM_PIN_SENT_MAX, CKR_PIN_INCORRECT);
    if (userType == CKU_CONTEXT_SPECIFIC)
        return log_in_context_specific(session, pPin, ulPinLen);

    return log_in(session->token, userType, pPin, ulPinLen);
}

/* A token has only the user and the SO, and no user names (PKCS#11 v3.2 5.6.10). */
CK_RV C_LoginUser(CK_SESSION_HANDLE hSession, CK_USER_TYPE userType, CK_UTF8CHAR_PTR pPin,
                  CK_ULONG ulPinLen, CK_UTF8CHAR_PTR pUsername, CK_ULONG ulUsernameLen)
{
    (void)pUsername;
    if (ulUsernameLen != 0) {
        KM_SESSION(session, hSession); /* errors about the session take precedence */
        return CKR_ARGUMENTS_BAD;
    }

    return C_Login(hSession, userType, pPin, ulPinLen);
}

CK_RV C_Logout(CK_SESSION_HANDLE hSession)
{
    KM_SESSION(session, hSession);
    KM_MODULE_LOCK_GUARD();

    KM_REQUIRE(km_token_entry_user(session->token) != KM_USER_NONE, CKR_USER_NOT_LOGGED_IN);
    km_login_drop(session->token);
    km_object_entry_drop_all(session->token, true /* only_private */);
    return CKR_OK;
}
