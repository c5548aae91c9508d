/* SPDX-License-Identifier: Apache-2.0
 *
 * Unique Identifiers, in the two forms of common/pkcs11/kmip_id.h. The servers refuse a second key
 * with an id, and no client can occupy a kept identifier of another namespace. No state; runs on
 * the connection's thread.
 */
#include "agent/kmip/call.h"

#include "common/util/hex.h"
#include "common/util/try.h"

#include <openssl/rand.h>
#include <stdio.h>

/* True if `uid` looks like one that keymoot has chosen. */
static bool is_reserved(const struct kmip_call *call, ProtobufCBinaryData uid)
{
    struct km_kmip_id id;

    return uid.len == 2 * KM_KMIP_RANDOM_ID_LEN &&
           km_kmip_id_from_hex(call->caller->name_space, uid, &id);
}

bool kmip_uid_of(const struct kmip_call *call, const Kmw__Object *key, char ret[KMIP_UID_SIZE])
{
    const Kmw__Attr *id = km_attr_find(key->attrs, key->n_attrs, CKA_ID);
    if (!id || id->value.len == 0)
        return false;

    const ProtobufCBinaryData text = km_kmip_id_kept_text(call->caller->name_space, id->value);
    if (!text.data) {
        km_hex_encode(id->value.data, id->value.len, ret, KMIP_UID_SIZE);
        return 2 * id->value.len <= KM_KMIP_UID_MAX;
    }

    snprintf(ret, KMIP_UID_SIZE, "%.*s", (int)text.len, (char *)text.data);
    return km_kmip_is_text(text, KM_KMIP_UID_MAX) && !is_reserved(call, text);
}

/* --- finding --- */

/* The keys that have one Unique Identifier. */
struct holders {
    size_t n_destroyed; /* those that wait to be erased */
    size_t n_present;
    const Kmw__Object *key; /* one of the present keys */
    Kmw__Reply *page;       /* which contains it */
};

static void holders_fini(struct holders *holders)
{
    kmw__reply__free_unpacked(holders->page, NULL);
}

static enum kmip_result add_holders(struct kmip_call *call, const struct km_kmip_id *id,
                                    struct holders *holders)
{
    struct kmip_search search = {.id = km_bytes(id->data, id->len)};
    const Kmw__Object *key = NULL;

    for (;;) {
        KM_TRY(kmip_store_next(call, &search, &key));
        if (!key)
            return KMIP_OK;
        if (key->state != KMW__KEY_STATE__KEY_DESTROYED)
            break;
        holders->n_destroyed++;
    }

    holders->n_present++;
    for (size_t i = search.position; i < call->page->objects->n_objects; i++)
        holders->n_present +=
            call->page->objects->objects[i]->state != KMW__KEY_STATE__KEY_DESTROYED;

    /* Keep the page, because the next search would free it. */
    holders_fini(holders);
    holders->page = KM_TAKE(call->page);
    holders->key = key;
    return KMIP_OK;
}

/* An identifier such as "10" can have either form, so this searches for both. */
static enum kmip_result find_holders(struct kmip_call *call, ProtobufCBinaryData uid,
                                     struct holders *ret)
{
    struct km_kmip_id id;

    if (!km_kmip_is_text(uid, KM_KMIP_UID_MAX))
        return KMIP_OK;
    if (km_kmip_id_from_hex(call->caller->name_space, uid, &id))
        KM_TRY(add_holders(call, &id, ret));
    if (is_reserved(call, uid))
        return KMIP_OK;

    km_kmip_id_keep(call->caller->name_space, uid, &id);
    return add_holders(call, &id, ret);
}

enum kmip_result kmip_uid_find(struct kmip_call *call, ProtobufCBinaryData uid,
                               const Kmw__Object **ret)
{
    KM_CLEANUP(holders_fini) struct holders holders = {0};

    /* An application's key can have any id. Refuse to guess which key is meant. */
    KM_TRY(find_holders(call, uid, &holders));
    if (holders.n_present > 1)
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE,
                         "several keys have the identifier %.*s" KM_REMEDY "see `keymoot key list`",
                         (int)uid.len, (char *)uid.data);

    kmw__reply__free_unpacked(call->page, NULL);
    call->page = KM_TAKE(holders.page);
    *ret = holders.key;
    return KMIP_OK;
}

/* --- assigning --- */

static enum kmip_result keep_uid(struct kmip_call *call, ProtobufCBinaryData uid,
                                 struct km_kmip_id *ret)
{
    KM_CLEANUP(holders_fini) struct holders holders = {0};

    if (!km_kmip_is_text(uid, KM_KMIP_UID_MAX))
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "a Unique Identifier must be 1 to %d bytes of printable UTF-8",
                         KM_KMIP_UID_MAX);

    /* Otherwise a client could put its own value in the place of an erased or lost key. */
    if (is_reserved(call, uid))
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "only keymoot gives identifiers of %d hexadecimal digits" KM_REMEDY
                         "register the key without one",
                         2 * KM_KMIP_RANDOM_ID_LEN);

    KM_TRY(find_holders(call, uid, &holders));
    if (holders.n_present + holders.n_destroyed > 0)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "object %.*s exists already, or waits to be erased" KM_REMEDY
                         "use another namespace",
                         (int)uid.len, (char *)uid.data);

    km_kmip_id_keep(call->caller->name_space, uid, ret);
    snprintf(call->placeholder, sizeof(call->placeholder), "%.*s", (int)uid.len, (char *)uid.data);
    return KMIP_OK;
}

enum kmip_result kmip_uid_assign(struct kmip_call *call, struct ttlv wanted, struct km_kmip_id *ret)
{
    if (wanted.tag)
        return keep_uid(call, wanted.value, ret);

    ret->len = KM_KMIP_RANDOM_ID_LEN;
    if (RAND_bytes(ret->data, KM_KMIP_RANDOM_ID_LEN) != 1)
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "cannot generate random bytes");

    km_hex_encode(ret->data, ret->len, call->placeholder, sizeof(call->placeholder));
    return KMIP_OK;
}
