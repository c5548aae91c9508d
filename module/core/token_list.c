/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the token table up to date. One thread at a time fetches the list, so an older list never
 * replaces a newer one. Any thread.
 */
#include "module/core/token_list.h"

#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "module/core/remote.h"
#include "module/core/supported_mechanisms.h"

#include <pthread.h>

/* Held across the request for the list. */
static pthread_mutex_t listing = PTHREAD_MUTEX_INITIALIZER;

void km_tokens_after_fork(void)
{
    listing = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
}

static bool is_list_younger_than(int64_t age_ms)
{
    KM_MODULE_LOCK_GUARD();
    return km_token_table.listed_ms != KM_NOT_LISTED &&
           km_boot_ms() - km_token_table.listed_ms < age_ms;
}

static CK_RV fetch_list(void)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    KM_TRY(km_remote_token_list(false /* hsm_mechanisms */, &reply));

    KM_MODULE_LOCK_GUARD();
    KM_TRY(km_token_table_merge(reply->token_list));
    km_supported_mechanisms_set(reply->token_list);
    return CKR_OK;
}

CK_RV km_tokens_refresh(int64_t age_ms)
{
    /* Without a configuration there are no tokens, so no other request can be made. */
    if (!km_remote_client())
        return CKR_OK;

    km_fork_barrier_lock(&listing);
    CK_RV rv = is_list_younger_than(age_ms) ? CKR_OK : fetch_list();
    pthread_mutex_unlock(&listing);
    return rv;
}

void km_tokens_invalidate(void)
{
    km_fork_barrier_lock(&listing);
    km_module_lock();
    km_token_table.listed_ms = KM_NOT_LISTED;
    km_module_unlock();
    pthread_mutex_unlock(&listing);
}

CK_RV km_tokens_get(CK_SLOT_ID slot, struct km_token_entry **ret)
{
    km_module_lock();
    struct km_token_entry *token = km_token_table_find(slot);
    bool is_listed = km_token_table.listed_ms != KM_NOT_LISTED;
    km_module_unlock();

    /* After C_Finalize the list is fetched again, even for a known slot. */
    if (!token || !is_listed) {
        CK_RV rv = km_tokens_refresh(KM_FETCH_NOW);
        if (rv != CKR_OK && !token)
            return rv;

        km_module_lock();
        token = km_token_table_find(slot);
        km_module_unlock();
    }

    if (!token)
        return CKR_SLOT_ID_INVALID;

    *ret = token;
    return CKR_OK;
}
