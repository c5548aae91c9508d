/* SPDX-License-Identifier: Apache-2.0
 *
 * A listing is a search that finds many token objects. Java then reads their attributes one at a
 * time, and GnuTLS searches for each object again. The module answers both from the listing while:
 *
 * - a server has confirmed within KM_CACHE_VALID_MS that the token and the policy are unchanged;
 * - this process has not tried to change the token since the listing began;
 * - the listing is younger than LIFETIME_MS.
 *
 * Once the confirmation is too old, the next call goes to a server, and its reply confirms all the
 * objects. A listing has only attributes; it never decides whether a key may be used. Any thread.
 */
#include "module/core/listing.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "module/core/session_object.h"

#include <stdlib.h>

#define OBJECTS_MIN 8 /* after a search with fewer results, every read stays exact */
#define LIFETIME_MS 30000

static uint64_t last_number; /* of the searches; protected by the module lock */

/* --- recording --- */

void km_listing_begin(struct km_session *session)
{
    KM_MODULE_LOCK_GUARD();
    session->find.listing = (struct km_listing){
        .mark = {.number = ++last_number, .expires_ms = km_boot_ms() + LIFETIME_MS},
        .user = km_token_entry_user(session->token),
    };
}

void km_listing_note_change(struct km_token_entry *token)
{
    KM_MODULE_LOCK_GUARD();
    token->last_outdated_listing = last_number;
}

static unsigned hash_of(const ProtobufCBinaryData *label)
{
    unsigned hash = 0;

    if (label && label->len > 0)
        HASH_VALUE(label->data, label->len, hash);
    return hash;
}

static void mark_page(const struct km_find *find)
{
    for (size_t i = 0; i < find->n_handles; i++) {
        struct km_object_entry *object = km_object_entry_get(find->handles[i]);

        if (object && object->cached) {
            object->listed = find->listing.mark;
            object->label_hash = hash_of(km_attr_value_of(object->cached->object, CKA_LABEL));
        }
    }
}

/* The attributes that name an object. Others can differ between the versions of a rotated key. */
static bool has_only_names(const Kmw__Template *template)
{
    static const CK_ATTRIBUTE_TYPE types[] = {CKA_TOKEN,    CKA_CLASS, CKA_CERTIFICATE_TYPE,
                                              CKA_KEY_TYPE, CKA_LABEL, CKA_ID};
    size_t n = 0;

    for (size_t i = 0; i < KM_COUNT(types); i++)
        n += km_attr_find(template->attrs, template->n_attrs, types[i]) != NULL;
    return n == template->n_attrs;
}

/* Copies the session's complete listing to the token. */
static void keep(struct km_session *session)
{
    struct km_token_entry *token = session->token;

    size_t len = kmw__template__get_packed_size(session->find.template);
    KM_CLEANUP(km_freep) uint8_t *packed = malloc(len + 1);

    if (!packed)
        return;

    kmw__template__pack(session->find.template, packed);
    kmw__template__free_unpacked(token->listing.template, NULL);
    token->listing = session->find.listing;
    token->listing.template = kmw__template__unpack(NULL, len, packed);
}

void km_listing_add_page(struct km_session *session, uint64_t token_version)
{
    KM_MODULE_LOCK_GUARD();
    struct km_find *find = &session->find;
    struct km_listing *listing = &find->listing;
    const Kmw__TokenInfo *info = session->token->info;

    if (listing->n_objects == 0)
        listing->token_version = token_version;
    listing->n_objects += find->n_handles;
    if (listing->n_objects < OBJECTS_MIN || !info || info->is_strict)
        return;

    mark_page(find);
    if (!find->has_more_remote && listing->user == km_token_entry_user(session->token) &&
        has_only_names(find->template))
        keep(session);
}

/* --- reusing --- */

static bool is_valid(const struct km_token_entry *token, struct km_listing_mark mark,
                     uint64_t token_version)
{
    return mark.number > token->last_outdated_listing && km_boot_ms() < mark.expires_ms &&
           km_token_entry_is_unchanged(token, token_version);
}

bool km_listing_is_current(const struct km_object_entry *object)
{
    return object->cached && is_valid(object->token, object->listed, object->cached->token_version);
}

/* True if the token's listing has everything that `wanted` can match for `user`. */
static bool covers(const struct km_token_entry *token, const Kmw__Template *wanted,
                   CK_USER_TYPE user)
{
    const struct km_listing *listing = &token->listing;
    const Kmw__Object as_object = {.attrs = wanted->attrs, .n_attrs = wanted->n_attrs};

    return listing->template && is_valid(token, listing->mark, listing->token_version) &&
           (listing->user == user || (listing->user == CKU_USER && user == KM_USER_NONE)) &&
           has_only_names(wanted) && km_session_object_matches(&as_object, listing->template);
}

CK_OBJECT_HANDLE km_listing_find(const struct km_session *session)
{
    KM_MODULE_LOCK_GUARD();
    const struct km_token_entry *token = session->token;
    const Kmw__Template *wanted = session->find.template;
    const Kmw__Attr *label = km_attr_find(wanted->attrs, wanted->n_attrs, CKA_LABEL);
    CK_USER_TYPE user = km_token_entry_user(token);
    CK_OBJECT_HANDLE found = CK_INVALID_HANDLE;
    size_t n_listed = 0;

    if (!label || !covers(token, wanted, user))
        return CK_INVALID_HANDLE;

    unsigned hash = hash_of(&label->value);
    for (const struct km_object_entry *at = token->objects_by_id; at; at = at->hh_id.next) {
        if (at->listed.number != token->listing.mark.number)
            continue;

        n_listed++;
        if (at->label_hash != hash || (at->is_private && user != CKU_USER))
            continue;
        if (!km_listing_is_current(at))
            return CK_INVALID_HANDLE;
        if (!km_session_object_matches(at->cached->object, wanted))
            continue;

        /* Which of several comes first is the server's decision. */
        if (found != CK_INVALID_HANDLE)
            return CK_INVALID_HANDLE;
        found = at->handle;
    }

    /* A logout drops handles, and another listing may have taken objects over. */
    return n_listed == token->listing.n_objects ? found : CK_INVALID_HANDLE;
}
