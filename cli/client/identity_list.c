/* SPDX-License-Identifier: Apache-2.0
 *
 * Fetches the list of identities page by page. Main thread.
 */
#include "config.h"

#include "cli/client/identity_list.h"

#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>

#define ENTRIES_MAX 1000000 /* more than a cluster can have */

enum cli_exit identity_list_try_fetch(const char *only, struct identity_list *ret,
                                      struct km_error *error)
{
    Kmw__IdentityList body = KMW__IDENTITY_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.only = (char *)(only ? only : "");

    for (;;) {
        Kmw__Reply *reply = NULL;
        KM_TRY(cli_status_of(cluster_try_call(cluster_connect(), &request, &reply, error)));

        ret->pages = reallocarray(ret->pages, ret->n_pages + 1, sizeof(reply));
        km_check_allocation(ret->pages != NULL);
        ret->pages[ret->n_pages++] = reply;

        const Kmw__IdentityListReply *page = reply->identity_list;
        if (ret->n > ENTRIES_MAX)
            return CALL_FAILURE(CLI_FAILED, error, CLUSTER_MALFORMED_REPLY);

        ret->entries = reallocarray(ret->entries, ret->n + page->n_entries + 1, sizeof(void *));
        km_check_allocation(ret->entries != NULL);
        for (size_t i = 0; i < page->n_entries; i++)
            ret->entries[ret->n++] = page->entries[i];

        if (!page->has_more || page->n_entries == 0)
            return CLI_OK;
        body.after = page->entries[page->n_entries - 1]->who;
    }
}

enum cli_exit identity_list_fetch(const char *only, struct identity_list *ret)
{
    struct km_error error = {0};
    enum cli_exit code = identity_list_try_fetch(only, ret, &error);

    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
}

/* A key's own entry outranks that of its name, which may have been invited again. */
bool identity_list_is_revoked(const struct identity_list *list, const char *who,
                              const uint8_t key[KM_TLS_KEY_LEN])
{
    bool is_name_revoked = false;

    for (size_t i = 0; i < list->n; i++) {
        const Kmw__IdentityInfo *entry = list->entries[i];
        bool is_revoked = strcmp(entry->state, "revoked") == 0;

        if (strcmp(entry->who, who) != 0)
            continue;
        if (km_bytes_equal(entry->key, km_bytes(key, KM_TLS_KEY_LEN)))
            return is_revoked;

        is_name_revoked |= is_revoked && entry->key.len == 0;
    }

    return is_name_revoked;
}

void identity_list_fini(struct identity_list *list)
{
    for (size_t i = 0; i < list->n_pages; i++)
        kmw__reply__free_unpacked(list->pages[i], NULL);
    free(list->pages);
    free(list->entries);
}
