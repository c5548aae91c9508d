/* SPDX-License-Identifier: Apache-2.0
 *
 * C_LoginUser refuses what C_Login refuses (rows_session.c), and what else a locked PIN stops
 * (v3.2 5.5.9, 5.6.9).
 */
#include "tests/conform/keys.h"

#include <stdio.h>

static CK_RV login(CK_SESSION_HANDLE s, CK_USER_TYPE user, char *pin)
{
    return F30->C_LoginUser(s, user, TEXT(pin), NULL, 0);
}
ROW(C_LoginUser, CKR_USER_ANOTHER_ALREADY_LOGGED_IN, "the SO while the user is")
{
    return login(open_user(), CKU_SO, so_pin);
}
ROW(C_LoginUser, CKR_SESSION_READ_ONLY_EXISTS, "the SO while a read-only session is open")
{
    CK_SESSION_HANDLE s = open_rw();

    (void)open_ro();
    return login(s, CKU_SO, so_pin);
}
ROW(C_LoginUser, CKR_OPERATION_NOT_INITIALIZED, "context-specific, and nothing waits for a PIN")
{
    return login(open_user(), CKU_CONTEXT_SPECIFIC, user_pin);
}
ROW_OR(C_LoginUser, CKR_ARGUMENTS_BAD, CKR_PIN_INCORRECT, "the PIN is NULL")
{
    return F30->C_LoginUser(open_rw(), CKU_USER, NULL, 8, NULL, 0);
}
ROW(C_LoginUser, CKR_USER_PIN_NOT_INITIALIZED, "a token without user PIN")
{
    CK_SLOT_ID slot = scratch_slot();
    CK_UTF8CHAR label[33];

    (void)F30;
    snprintf((char *)label, sizeof(label), "%-32s", "conform scratch");
    MUST(F->C_InitToken(slot, TEXT(SCRATCH_SO_PIN), label));
    return login(open_at(slot, CKF_RW_SESSION), CKU_USER, SCRATCH_PIN);
}

/* A session of a token whose user PIN is locked. */
static CK_SESSION_HANDLE locked(void)
{
    CK_SESSION_HANDLE s = open_at(scratch_slot(), CKF_RW_SESSION);
    CK_RV rv = CKR_PIN_INCORRECT;

    for (int i = 0; i < 30 && rv == CKR_PIN_INCORRECT; i++)
        rv = F->C_Login(s, CKU_USER, TEXT("not this one"));
    if (rv != CKR_PIN_LOCKED)
        row_skip("no number of wrong PINs locks");
    return s;
}
ROW(C_LoginUser, CKR_PIN_LOCKED, "after wrong PINs without end")
{
    (void)F30;
    return login(locked(), CKU_USER, SCRATCH_PIN);
}
ROW(C_SetPIN, CKR_PIN_LOCKED, "after wrong PINs without end, the old one is right")
{
    return F->C_SetPIN(locked(), TEXT(SCRATCH_PIN), TEXT("another one"));
}
