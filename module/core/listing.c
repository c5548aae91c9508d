/* SPDX-License-Identifier: Apache-2.0
 *
 * A listing is a search that finds many token objects. Java then reads their attributes one at a
 * time. The module answers the reads that cannot hide a restriction from the listing while:
 *
 * - a server has confirmed within KM_CACHE_VALID_MS that the token and the policy are unchanged;
 * - this process has not tried to change the token since the listing began;
 * - the listing is younger than LIFETIME_MS.
 *
 * Once the confirmation is too old, the next call goes to a server, and its reply confirms all the
 * objects. A listing never answers a search, which must see a rotation or a destruction as soon as
 * that has returned, and never decides whether a key may be used. Any thread.
 */
#include "module/core/listing.h"

#include "common/pkcs11/attr.h"
#include "common/util/clock.h"

#define OBJECTS_MIN 8 /* after a search with fewer results, every read stays exact */
#define LIFETIME_MS 30000

static uint64_t last_number; /* of the searches; protected by the module lock */

void km_listing_begin(struct km_session *session)
{
    KM_MODULE_LOCK_GUARD();
    session->find.listing = (struct km_listing){
        .mark = {.number = ++last_number, .expires_ms = km_boot_ms() + LIFETIME_MS},
    };
}

void km_listing_note_change(struct km_token_entry *token)
{
    KM_MODULE_LOCK_GUARD();
    token->last_outdated_listing = last_number;
}

void km_listing_add_page(struct km_session *session)
{
    KM_MODULE_LOCK_GUARD();
    struct km_find *find = &session->find;
    const Kmw__TokenInfo *info = session->token->info;

    find->listing.n_objects += find->n_handles;
    if (find->listing.n_objects < OBJECTS_MIN || !info || info->is_strict)
        return;

    for (size_t i = 0; i < find->n_handles; i++) {
        struct km_object_entry *object = km_object_entry_get(find->handles[i]);

        if (object && object->cached)
            object->listed = find->listing.mark;
    }
}

bool km_listing_is_current(const struct km_object_entry *object)
{
    return object->cached && object->listed.number > object->token->last_outdated_listing &&
           km_boot_ms() < object->listed.expires_ms &&
           km_token_entry_is_unchanged(object->token, object->cached->token_version);
}

bool km_listing_may_answer(const struct km_cached_object *cached, CK_ATTRIBUTE_TYPE type)
{
    switch (type) {
    case CKA_LABEL:
    case CKA_ID:
    case CKA_SUBJECT:
    case CKA_ISSUER:
    case CKA_SERIAL_NUMBER:
    case CKA_APPLICATION:
    case CKA_OBJECT_ID:
        return true;
    default:
        break;
    }

    /* A flag permits something, unless it is one that cannot be cleared, such as CKA_SENSITIVE. */
    const struct km_attr_row *row = km_attr_row(type, cached->class, cached->key_type);

    return row && row->kind == KM_ATTR_BOOL &&
           km_cached_bool(cached, type, false) == ((row->flags & KM_AF_STICKY_TRUE) != 0);
}
