/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds and authenticates the records of HSM keys. Runs in the child process, on any thread. A
 * seal consists of:
 *
 *   byte 0       the format, 2
 *   bytes 1-32   the tag
 *   the rest     a packed kmh.Seal: key set, form and wrapped key
 *
 * The HSM computes the tag with the set's MAC key (km_keyset_mac) over "keymoot hsm record v1"
 * and the SHA-256 hashes of the cluster name, the packed metadata and the packed kmh.Seal. The
 * tag thus binds the usage flags, label, public key, key set and wrapped key together. Nothing
 * is unwrapped before the tag is verified. The key cache also uses the tag to look up keys.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/hex.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

#include <openssl/crypto.h>

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DOMAIN "keymoot hsm record v1"
#define NO_SET 0
#define TAG_OFFSET 1
#define BODY_OFFSET (TAG_OFFSET + KM_TAG_LEN)

static CK_RV make_tag(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                      const ProtobufCBinaryData *metadata, const uint8_t *body, size_t body_len,
                      uint8_t ret[KM_TAG_LEN])
{
    uint8_t text[sizeof(DOMAIN) + 3 * KM_SHA256_LEN] = DOMAIN;
    uint8_t *at = text + sizeof(DOMAIN);
    const char *cluster = p11->library.conf->cluster;

    km_sha256(cluster, strlen(cluster), at);
    km_sha256(metadata->data, metadata->len, at + KM_SHA256_LEN);
    km_sha256(body, body_len, at + 2 * KM_SHA256_LEN);
    return km_keyset_mac(&p11->library, session, set, text, sizeof(text), ret);
}

bool km_record_put_secret_id(Kml__Metadata *metadata, const ProtobufCBinaryData *key)
{
    uint8_t hash[KM_SHA256_LEN];

    if (metadata->secret_id.len != KM_SECRET_ID_REQUESTED)
        return true;

    km_sha256(key->data, key->len, hash);
    return km_metadata_bytes(&metadata->secret_id, hash, KM_SECRET_ID_LEN) == KM_OK;
}

CK_RV km_record_make(struct km_p11 *p11, CK_SESSION_HANDLE session, const struct km_keyset *set,
                     Kml__Metadata *metadata, Kmh__Seal__Form form, const ProtobufCBinaryData *key,
                     Kml__Object *ret)
{
    KM_CLEANUP(km_object_clear) Kml__Object object = KML__OBJECT__INIT;
    Kmh__Seal seal = KMH__SEAL__INIT;

    seal.set = set->number;
    seal.set_id = km_bytes(set->id, sizeof(set->id));
    seal.form = form;
    seal.key = *key;

    size_t len = kmh__seal__get_packed_size(&seal);
    object.seal.len = BODY_OFFSET + len;
    object.seal.data = malloc(object.seal.len);
    if (!object.seal.data || km_metadata_string(&metadata->backend, "hsm") ||
        !km_record_put_secret_id(metadata, key) ||
        km_message_pack(&metadata->base, &object.metadata))
        return CKR_HOST_MEMORY;

    uint8_t *body = object.seal.data + BODY_OFFSET;
    object.seal.data[0] = KM_P11_FORMAT;
    kmh__seal__pack(&seal, body);
    KM_TRY(make_tag(p11, session, set, &object.metadata, body, len, object.seal.data + TAG_OFFSET));

    *ret = object;
    kml__object__init(&object); /* the caller owns its fields now */
    return CKR_OK;
}

/* Sets an error that names the key by its id, as `keymoot` displays it, and ends with `set`. */
static enum km_backend_result refuse(const Kml__Object *object, enum km_backend_result result,
                                     const char *reason, unsigned set, struct km_error *error)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);
    char id[2 * KM_OBJECT_ID_LEN + 1] = "with malformed metadata";
    char number[16] = "";

    if (metadata && metadata->id.len == KM_OBJECT_ID_LEN)
        km_hex_encode(metadata->id.data, metadata->id.len, id, sizeof(id));
    if (set != NO_SET)
        snprintf(number, sizeof(number), " %u", set);

    km_error_set(error, "the record of key %s %s%s", id, reason, number);
    return result;
}

enum km_backend_result km_record_open(struct km_p11 *p11, const Kml__Object *object,
                                      Kmh__Seal **ret, struct km_keyset *ret_set,
                                      struct km_error *error)
{
    KM_CLEANUP(km_message_freep)
    Kmh__Seal *seal = km_hsm_seal_decode(object->seal.data, object->seal.len, NULL);
    uint8_t tag[KM_TAG_LEN];
    CK_SESSION_HANDLE session;

    if (!seal || seal->set == NO_SET)
        return refuse(object, KM_BE_BAD_RECORD, "has no HSM seal", NO_SET, error);
    if (!km_p11_get_keyset(p11, seal->set, ret_set))
        return refuse(object, KM_BE_RETRY_OTHER, "cannot be opened: this HSM has no key set",
                      seal->set, error);
    if (!km_bytes_equal(seal->set_id, km_bytes(ret_set->id, sizeof(ret_set->id))))
        return refuse(object, KM_BE_BAD_RECORD, "was modified, or this HSM has a different key set",
                      seal->set, error);

    CK_RV rv = km_library_session_take(&p11->library, &session);
    if (rv == CKR_OK) {
        rv = make_tag(p11, session, ret_set, &object->metadata, object->seal.data + BODY_OFFSET,
                      object->seal.len - BODY_OFFSET, tag);
        km_library_session_release(&p11->library, session, rv);
    }

    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "authenticating a record", KM_BE_UNAVAILABLE, error);
    if (CRYPTO_memcmp(tag, object->seal.data + TAG_OFFSET, KM_TAG_LEN) != 0)
        return refuse(object, KM_BE_BAD_RECORD, "was modified: its tag does not match", NO_SET,
                      error);

    *ret = KM_TAKE(seal);
    return KM_BE_OK;
}
