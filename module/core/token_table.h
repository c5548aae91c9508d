/* SPDX-License-Identifier: Apache-2.0
 *
 * The tokens that this process knows, with the login state of each. Unless stated otherwise, the
 * caller holds the module lock. token_list.h fills the table from the servers.
 */
#pragma once

#include "common/client/client.h"
#include "common/pkcs11/cryptoki.h"
#include "common/util/secret.h"
#include "module/core/lock.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_ID_LEN 16        /* bytes of a token's or object's id */
#define KM_USER_NONE (~0UL) /* a CK_USER_TYPE that means "not logged in" */

/* The slot of the empty token when the servers offer none, because this identity may not create
 * tokens. They count their slots from 1. */
#define KM_SLOT_NOT_OFFERED 0x7fffffffUL

/* How long the module trusts a server's report of a token's version or an object's existence. */
#define KM_CACHE_VALID_MS 1000

/* A login. The ticket is issued by a server and proves the login to every server. */
struct km_login_state {
    CK_USER_TYPE user; /* CKU_SO, CKU_USER or KM_USER_NONE */
    uint8_t *ticket;
    size_t ticket_len;

    /* See km_login_resume in module/api/shared.h. */
    bool is_lost_by_fork;       /* the parent was logged in, and this process has not been yet */
    struct km_secret child_pin; /* from a C_Login that no server answered then; otherwise empty */
};

/* The mechanisms that a back end supports; see supported_mechanisms.h. */
struct km_mechanism_list {
    Kmw__MechanismInfo **list;
    size_t n;
};

/* Identifies a listing; see listing.c. */
struct km_listing_mark {
    uint64_t number;    /* counts the searches of this process; 0: none */
    int64_t expires_ms; /* km_boot_ms */
};

struct km_listing {
    struct km_listing_mark mark;
    size_t n_objects;
};

struct km_object_entry;

/* A slot and its token. An entry is never freed. `slot`, and `id` once the token is initialized, do
 * not change and may be read without the module lock. */
struct km_token_entry {
    CK_SLOT_ID slot;
    uint8_t id[KM_ID_LEN];
    bool is_free;     /* the slot for the next new token: present but not initialized */
    bool is_listed;   /* the latest list from a server contains it */
    bool was_present; /* it was listed and initialized when events were last computed */
    bool has_event;   /* it appeared or disappeared, and C_WaitForSlotEvent has not reported that */
    Kmw__TokenInfo *info;

    struct km_mechanism_list supported; /* by the HSMs, if they hold its keys; empty if unknown */
    bool has_fetched_mechanisms;        /* `supported` was requested, successfully or not */

    struct km_login_state login;
    unsigned n_sessions;
    unsigned n_read_write;
    struct km_object_entry *objects_by_id; /* a hash table that handle.c maintains */

    uint64_t history;   /* the Reply.history to which `version` belongs */
    uint64_t version;   /* the latest Reply.token_version */
    int64_t version_ms; /* when a server last confirmed `version` (km_boot_ms) */

    uint64_t last_outdated_listing; /* the last that began before a change by this process */

    EVP_RAND_CTX *generator; /* for C_GenerateRandom; NULL before its first seed */
    int64_t seeded_ms;       /* km_boot_ms */
};

struct km_token_table {
    struct km_token_entry **tokens; /* ordered by slot, with the free slot last */
    size_t n_tokens;
    int64_t listed_ms; /* when the list was fetched (km_boot_ms), or KM_NOT_LISTED */
    bool has_list;     /* a list has been merged since the configuration was loaded */
    CK_RV list_error;  /* why that list could not be fetched again at `listed_ms`, or CKR_OK */
    bool has_baseline; /* a list has arrived since C_Initialize, so differences are events */
};
#define KM_NOT_LISTED INT64_MIN /* forces a new fetch */

extern struct km_token_table km_token_table;

/* Returns the entry for `slot`, or NULL. */
struct km_token_entry *km_token_table_find(CK_SLOT_ID slot);

/* True if the token was listed before, but is not in the latest list: it has been deleted, or this
 * identity may no longer see it. */
bool km_token_entry_is_absent(const struct km_token_entry *token);

/* True if a server has confirmed within KM_CACHE_VALID_MS that the token has `version`. */
bool km_token_entry_is_unchanged(const struct km_token_entry *token, uint64_t version);

/* Updates the table from a server's list, takes ownership of the TokenInfos in `list`, and records
 * slot events. Errors: CKR_DEVICE_ERROR for a malformed list, CKR_HOST_MEMORY. */
CK_RV km_token_table_merge(Kmw__TokenListReply *list);

/* Forgets what the servers have said about the tokens, because the configuration has changed. */
void km_token_table_forget(void);

/* Discards pending slot events. The next list causes none. */
void km_token_table_reset_events(void);

/* True if nobody has logged in and the policy waives the user PIN; see common/pkcs11/waiver.h. */
bool km_token_entry_uses_waiver(const struct km_token_entry *token);

/* Returns who is logged in, or KM_USER_NONE. A waiver counts as the user's login. */
CK_USER_TYPE km_token_entry_user(const struct km_token_entry *token);

/* Records a login and copies its ticket. `child_pin` stays. Errors: CKR_HOST_MEMORY, with the login
 * unchanged. */
CK_RV km_login_set(struct km_token_entry *token, CK_USER_TYPE user, const Kmw__LoginReply *reply);

/* Wipes the ticket and `child_pin`, and marks the token as not logged in. */
void km_login_drop(struct km_token_entry *token);
