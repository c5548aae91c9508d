/* SPDX-License-Identifier: Apache-2.0
 *
 * The errors of C_Login (cases_session.c) repeated for C_LoginUser, and other functions that a
 * locked PIN blocks (v3.2 5.5.9, 5.6.9).
 */
#include "tests/module/conform/keys.h"

#include <stdio.h>

static CK_RV login(CK_SESSION_HANDLE s, CK_USER_TYPE user, char *pin)
{
    return F30->C_LoginUser(s, user, TEXT(pin), NULL, 0);
}

CASE(C_LoginUser, CKR_USER_ANOTHER_ALREADY_LOGGED_IN, "the SO while the user is logged in")
{
    return login(open_user(), CKU_SO, so_pin);
}

CASE(C_LoginUser, CKR_SESSION_READ_ONLY_EXISTS, "the SO while a read-only session is open")
{
    CK_SESSION_HANDLE s = open_rw();

    (void)open_ro();
    return login(s, CKU_SO, so_pin);
}

CASE(C_LoginUser, CKR_OPERATION_NOT_INITIALIZED, "context-specific, with no active operation")
{
    return login(open_user(), CKU_CONTEXT_SPECIFIC, user_pin);
}

CASE_OR(C_LoginUser, CKR_ARGUMENTS_BAD, CKR_PIN_INCORRECT, "the PIN is NULL")
{
    return F30->C_LoginUser(open_rw(), CKU_USER, NULL, 8, NULL, 0);
}

CASE(C_LoginUser, CKR_USER_PIN_NOT_INITIALIZED, "a token without user PIN")
{
    CK_SLOT_ID slot = scratch_slot();
    CK_UTF8CHAR label[33];

    (void)F30;
    snprintf((char *)label, sizeof(label), "%-32s", "conform scratch");
    MUST(F->C_InitToken(slot, TEXT(SCRATCH_SO_PIN), label));
    return login(open_at(slot, CKF_RW_SESSION), CKU_USER, SCRATCH_PIN);
}

/* Locks the scratch token's user PIN and returns a session on that token. */
static CK_SESSION_HANDLE locked(void)
{
    CK_SESSION_HANDLE s = open_at(scratch_slot(), CKF_RW_SESSION);
    CK_RV rv = CKR_PIN_INCORRECT;

    for (int i = 0; i < 30 && rv == CKR_PIN_INCORRECT; i++) {
        CK_UTF8CHAR guess[] = "? is wrong";

        guess[0] = (CK_UTF8CHAR)('A' + i);
        rv = F->C_Login(s, CKU_USER, guess, sizeof(guess) - 1);
    }
    if (rv != CKR_PIN_LOCKED)
        case_skip("the token does not lock PINs");
    return s;
}

CASE(C_LoginUser, CKR_PIN_LOCKED, "after too many wrong PINs")
{
    (void)F30;
    return login(locked(), CKU_USER, SCRATCH_PIN);
}

CASE(C_SetPIN, CKR_PIN_LOCKED, "after too many wrong PINs, with the correct old PIN")
{
    return F->C_SetPIN(locked(), TEXT(SCRATCH_PIN), TEXT("another one"));
}
