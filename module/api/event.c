/* SPDX-License-Identifier: Apache-2.0
 *
 * C_WaitForSlotEvent (PKCS#11 v3.2 5.5). An event is a token that has appeared or disappeared,
 * and each event is reported once. Servers send no notifications, so a blocked call fetches the
 * list of tokens every POLL_MS, on the application's thread.
 */
#include "module/api/guard.h"
#include "module/core/token_list.h"

#define POLL_MS 2000

/* Removes one pending event and returns its slot. False if there is none. */
static bool take_event(CK_SLOT_ID *ret)
{
    KM_MODULE_LOCK_GUARD();

    for (size_t i = 0; i < km_token_table.n_tokens; i++) {
        struct km_token_entry *token = km_token_table.tokens[i];
        if (token->has_event) {
            token->has_event = false;
            *ret = token->slot;
            return true;
        }
    }

    return false;
}

/* Asks the servers once. Without an event, a blocking call then waits until it may ask again.
 * `start` is km_process_started at the beginning of the call. */
static CK_RV poll_for_event(uint64_t start, bool may_block, CK_SLOT_ID *slot, const void *reserved)
{
    KM_ENTER();
    KM_REQUIRE(slot && !reserved, CKR_ARGUMENTS_BAD);

    CK_RV rv = km_tokens_refresh(KM_FETCH_NOW);
    KM_REQUIRE(km_process_started() == start, CKR_CRYPTOKI_NOT_INITIALIZED);
    if (take_event(slot))
        return CKR_OK;

    /* If no server replied, it is unknown whether there was an event. */
    if (!may_block)
        return rv == CKR_OK ? CKR_NO_EVENT : CKR_FUNCTION_FAILED;

    km_process_wait(start, POLL_MS);
    KM_REQUIRE(km_process_started() == start, CKR_CRYPTOKI_NOT_INITIALIZED);
    return CKR_NO_EVENT;
}

CK_RV C_WaitForSlotEvent(CK_FLAGS flags, CK_SLOT_ID_PTR pSlot, CK_VOID_PTR pReserved)
{
    const uint64_t start = km_process_started();
    const bool may_block = !(flags & CKF_DONT_BLOCK);

    for (;;) {
        CK_RV rv = poll_for_event(start, may_block, pSlot, pReserved);
        if (rv != CKR_NO_EVENT || !may_block)
            return rv;

        pthread_testcancel(); /* this call may never return otherwise */
    }
}
