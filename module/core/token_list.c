/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the token table up to date. One thread at a time fetches the list, so an older list never
 * replaces a newer one. Any thread.
 */
#include "module/core/token_list.h"

#include "common/client/token_file.h"
#include "common/util/clock.h"
#include "common/util/fork_barrier.h"
#include "common/util/log.h"
#include "module/core/process.h"
#include "module/core/remote.h"
#include "module/core/supported_mechanisms.h"

#include <pthread.h>

/* The longest wait for the list under p11-kit, whose programs may want only other tokens. A new
 * connection to another continent fits in it. */
#define P11_KIT_TIMEOUT_MS 2000

#define RETRY_MS 1000 /* after a failure, so that reading all slots in turn waits only once */

/* Held across the request for the list. */
static pthread_mutex_t listing = PTHREAD_MUTEX_INITIALIZER;

void km_tokens_after_fork(void)
{
    listing = (pthread_mutex_t)PTHREAD_MUTEX_INITIALIZER;
}

unsigned km_tokens_list_timeout_ms(void)
{
    return km_process_is_under_p11_kit() ? P11_KIT_TIMEOUT_MS : KM_CONFIGURED_TIMEOUT;
}

/* True if the last request ended less than `age_ms` ago, and with a failure exactly if
 * `has_failed`. */
static bool was_requested_within(int64_t age_ms, bool has_failed)
{
    KM_MODULE_LOCK_GUARD();
    return km_token_table.listed_ms != KM_NOT_LISTED &&
           km_boot_ms() - km_token_table.listed_ms < age_ms &&
           (km_token_table.list_error != CKR_OK) == has_failed;
}

static CK_RV take_list(Kmw__TokenListReply *list)
{
    KM_MODULE_LOCK_GUARD();
    KM_TRY(km_token_table_merge(list));
    km_supported_mechanisms_set(list);
    return CKR_OK;
}

static CK_RV fetch_list(unsigned timeout_ms)
{
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    struct km_error error = {0};

    KM_TRY(km_remote_token_list(false /* hsm_mechanisms */, timeout_ms, &reply));

    /* If this user may not write the file, `keymoot renew` keeps it up to date. */
    if (km_token_file_write(km_process_token_file_base(), reply->token_list, &error) != KM_OK)
        km_log(KM_LOG_DEBUG, "%s", KM_ERROR_TEXT(&error));
    return take_list(reply->token_list);
}

/* Goes on with an earlier list after a request has failed with `error`. False if there is none. */
static bool fall_back(CK_RV error)
{
    KM_CLEANUP(km_message_freep) Kmw__TokenListReply *saved = NULL;
    Kmw__TokenListReply empty = KMW__TOKEN_LIST_REPLY__INIT;

    km_module_lock();
    bool has_list = km_token_table.has_list;
    km_module_unlock();

    if (!has_list) {
        saved = km_token_file_read(km_process_token_file_base());
        has_list = saved && saved->n_tokens > 0 && take_list(saved) == CKR_OK;
    }

    /* After an error of any module, p11-kit's proxy offers no token at all. */
    if (!has_list && km_process_is_under_p11_kit())
        has_list = take_list(&empty) == CKR_OK;
    if (!has_list)
        return false;

    KM_MODULE_LOCK_GUARD();
    km_token_table.listed_ms = km_boot_ms();
    km_token_table.list_error = error;
    return true;
}

/* Without a configuration there are no tokens, so no other request can be made. */
static bool is_current(int64_t age_ms)
{
    return !km_remote_client() || was_requested_within(age_ms, false /* has_failed */);
}

CK_RV km_tokens_refresh(int64_t age_ms)
{
    km_fork_barrier_lock(&listing);
    CK_RV rv = is_current(age_ms) ? CKR_OK : fetch_list(KM_CONFIGURED_TIMEOUT);
    pthread_mutex_unlock(&listing);
    return rv;
}

CK_RV km_tokens_refresh_if_possible(int64_t age_ms)
{
    CK_RV rv = CKR_OK;

    km_fork_barrier_lock(&listing);
    if (!is_current(age_ms) && !was_requested_within(RETRY_MS, true /* has_failed */))
        rv = fetch_list(km_tokens_list_timeout_ms());
    if (rv != CKR_OK && fall_back(rv))
        rv = CKR_OK;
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
        CK_RV rv = km_tokens_refresh_if_possible(KM_FETCH_NOW);

        KM_MODULE_LOCK_GUARD();
        token = km_token_table_find(slot);
        if (rv == CKR_OK)
            rv = km_token_table.list_error;

        /* An earlier list cannot show that the slot does not exist. */
        if (!token && rv != CKR_OK)
            return rv;
    }

    if (!token)
        return CKR_SLOT_ID_INVALID;

    *ret = token;
    return CKR_OK;
}
