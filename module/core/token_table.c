/* SPDX-License-Identifier: Apache-2.0
 *
 * The token table and the login state. Entries are only added, so a pointer to one stays valid for
 * the life of the process. Any thread, under the module lock.
 */
#include "module/core/token_table.h"

#include "common/pkcs11/waiver.h"
#include "common/util/clock.h"
#include "common/util/secret.h"
#include "module/core/check.h"

#include <stdlib.h>
#include <string.h>

struct km_token_table km_token_table = {.listed_ms = KM_NOT_LISTED};

bool km_token_entry_uses_waiver(const struct km_token_entry *token)
{
    return token->login.user == KM_USER_NONE && km_is_pin_waived(token->info);
}

CK_USER_TYPE km_token_entry_user(const struct km_token_entry *token)
{
    return km_token_entry_uses_waiver(token) ? CKU_USER : token->login.user;
}

bool km_token_entry_is_unchanged(const struct km_token_entry *token, uint64_t version)
{
    return version == token->version && km_boot_ms() - token->version_ms < KM_CACHE_VALID_MS;
}

void km_login_drop(struct km_token_entry *token)
{
    km_wipe(token->login.ticket, token->login.ticket_len);
    free(token->login.ticket);
    km_secret_free(&token->login.child_pin);
    token->login = (struct km_login_state){.user = KM_USER_NONE};
}

CK_RV km_login_set(struct km_token_entry *token, CK_USER_TYPE user, const Kmw__LoginReply *reply)
{
    uint8_t *ticket = malloc(reply->ticket.len + 1);
    KM_REQUIRE(ticket, CKR_HOST_MEMORY);

    struct km_secret child_pin = token->login.child_pin;
    token->login.child_pin = (struct km_secret){0};

    memcpy(ticket, reply->ticket.data, reply->ticket.len);
    km_login_drop(token);
    token->login = (struct km_login_state){
        .user = user,
        .ticket = ticket,
        .ticket_len = reply->ticket.len,
        .child_pin = child_pin,
    };
    return CKR_OK;
}

static int compare_tokens(const void *a, const void *b)
{
    const struct km_token_entry *x = *(struct km_token_entry *const *)a;
    const struct km_token_entry *y = *(struct km_token_entry *const *)b;

    if (x->is_free != y->is_free)
        return x->is_free ? 1 : -1;
    return (x->slot > y->slot) - (x->slot < y->slot);
}

struct km_token_entry *km_token_table_find(CK_SLOT_ID slot)
{
    for (size_t i = 0; i < km_token_table.n_tokens; i++)
        if (km_token_table.tokens[i]->slot == slot)
            return km_token_table.tokens[i];
    return NULL;
}

bool km_token_entry_is_absent(const struct km_token_entry *token)
{
    return km_token_table.listed_ms != KM_NOT_LISTED && !token->is_listed && !token->is_free;
}

/* Returns the entry for `slot`, adding one if necessary; NULL if out of memory. */
static struct km_token_entry *put_slot(CK_SLOT_ID slot)
{
    struct km_token_entry *token = km_token_table_find(slot);

    if (token)
        return token;

    struct km_token_entry **grown = reallocarray(km_token_table.tokens, km_token_table.n_tokens + 1,
                                                 sizeof(struct km_token_entry *));
    if (!grown)
        return NULL;

    km_token_table.tokens = grown;
    token = calloc(1, sizeof(*token));
    if (!token)
        return NULL;

    token->slot = slot;
    token->login.user = KM_USER_NONE;
    km_token_table.tokens[km_token_table.n_tokens++] = token;
    return token;
}

/* Records an event for each token that has appeared or disappeared since the previous list. */
static void mark_events(void)
{
    for (size_t i = 0; i < km_token_table.n_tokens; i++) {
        struct km_token_entry *token = km_token_table.tokens[i];
        bool is_present = token->is_listed && !token->is_free;

        if (km_token_table.has_baseline && is_present != token->was_present)
            token->has_event = true;
        token->was_present = is_present;
    }

    km_token_table.has_baseline = true;
}

void km_token_table_forget(void)
{
    for (size_t i = 0; i < km_token_table.n_tokens; i++) {
        struct km_token_entry *token = km_token_table.tokens[i];

        kmw__token_info__free_unpacked(token->info, NULL);
        token->info = NULL;
        token->is_listed = false;
        token->has_fetched_mechanisms = false;
    }

    km_token_table.listed_ms = KM_NOT_LISTED;
    km_token_table.has_list = false;
}

void km_token_table_reset_events(void)
{
    for (size_t i = 0; i < km_token_table.n_tokens; i++)
        km_token_table.tokens[i]->has_event = false;
    km_token_table.has_baseline = false;
}

CK_RV km_token_table_merge(Kmw__TokenListReply *list)
{
    for (size_t i = 0; i < list->n_tokens; i++)
        KM_REQUIRE(list->tokens[i]->id.len == KM_ID_LEN, CKR_DEVICE_ERROR);

    for (size_t i = 0; i < km_token_table.n_tokens; i++)
        km_token_table.tokens[i]->is_listed = false;

    for (size_t i = 0; i < list->n_tokens; i++) {
        Kmw__TokenInfo *info = list->tokens[i];
        struct km_token_entry *token = put_slot(info->slot);
        KM_REQUIRE(token, CKR_HOST_MEMORY);

        memcpy(token->id, info->id.data, KM_ID_LEN);
        token->is_free = false;
        token->is_listed = true;
        token->has_fetched_mechanisms &= token->supported.n > 0;
        kmw__token_info__free_unpacked(token->info, NULL);

        token->info = info;
        list->tokens[i] = NULL; /* protobuf-c skips NULL entries when it frees the list */
    }

    /* As in SoftHSMv2, an empty token ends the list. It must not come and go with the policy,
     * because gnupg-pkcs11-scd derives its card's serial number from the last token. */
    if (list->free_slot != 0 || list->n_tokens > 0) {
        struct km_token_entry *token =
            put_slot(list->free_slot != 0 ? list->free_slot : KM_SLOT_NOT_OFFERED);
        KM_REQUIRE(token, CKR_HOST_MEMORY);

        token->is_free = !token->info;
        token->is_listed = true;
    }

    qsort(km_token_table.tokens, km_token_table.n_tokens, sizeof(struct km_token_entry *),
          compare_tokens);
    km_token_table.listed_ms = km_boot_ms();
    km_token_table.has_list = true;
    km_token_table.list_error = CKR_OK;
    mark_events();
    return CKR_OK;
}
