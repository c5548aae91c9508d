/* SPDX-License-Identifier: Apache-2.0
 *
 * The life of KMIP objects. A symmetric key is an AES key, and secret data is a generic secret key,
 * so both share one set of unique labels. Clients create a key if they find none, so it is an error
 * if the key with a given name or identifier cannot be served. No state; runs on the connection's
 * thread.
 */
#include "agent/kmip/call.h"

#include <openssl/sha.h>
#include <sys/param.h>

#define FORMAT_SIZE 128 /* bytes of a CKA_KEYMOOT_KMIP_FORMAT that the gateway writes */

enum { FORMAT_RAW = 1, FORMAT_OPAQUE };
enum { KEY_COMPROMISE = 2, CA_COMPROMISE, REVOCATION_CODE_MAX = 7 };
enum { PASSWORD = 1 };
enum { HASH_SHA_256 = 6 };

/* --- finding --- */

/* KMIP has no state that a key can return from, so a suspension shows only in refusals. */
static enum kmip_state state_of(const Kmw__Object *key)
{
    if (key->state == KMW__KEY_STATE__KEY_COMPROMISED)
        return KMIP_COMPROMISED;
    if (key->state == KMW__KEY_STATE__KEY_DEACTIVATED)
        return KMIP_DEACTIVATED;
    return key->is_pre_active ? KMIP_PRE_ACTIVE : KMIP_ACTIVE;
}

static ProtobufCBinaryData bytes_of(const Kmw__Object *key, CK_ATTRIBUTE_TYPE type)
{
    const Kmw__Attr *attr = km_attr_find(key->attrs, key->n_attrs, type);

    return attr ? attr->value : km_text_bytes("");
}

/* Returns the attribute `type` of `key` as an item, which is absent if it is not well-formed. */
static struct ttlv item_of(const Kmw__Object *key, CK_ATTRIBUTE_TYPE type)
{
    struct ttlv item = {0};

    if (ttlv_decode(bytes_of(key, type), &item, NULL) != KM_OK)
        return (struct ttlv){0};
    return item;
}

/* Applications can add keys to the token too, so nothing about `key` is taken for granted. */
static enum kmip_result read_object(struct kmip_call *call, const Kmw__Object *key)
{
    const ProtobufCBinaryData label = bytes_of(key, CKA_LABEL);
    const CK_KEY_TYPE type = km_attr_ulong(key->attrs, key->n_attrs, CKA_KEY_TYPE, 0 /* absent */);
    const size_t prefix_len = strlen(call->caller->name_space) + 1;
    struct kmip_object *object = &call->object;
    const char *defect = NULL;

    *object = (struct kmip_object){
        .key = key,
        .format = item_of(key, CKA_KEYMOOT_KMIP_FORMAT),
        .name = km_bytes(label.data + prefix_len, label.len - prefix_len),
        .type = type == CKK_AES ? KMIP_SYMMETRIC_KEY : KMIP_SECRET_DATA,
        .bits = (int64_t)(8 * km_attr_ulong(key->attrs, key->n_attrs, CKA_VALUE_LEN, 0)),
    };

    if (type != CKK_AES && type != CKK_GENERIC_SECRET)
        defect = "is neither an AES key nor a generic secret";
    else if (!kmip_uid_of(call, key, object->uid) || object->name.len > KM_KMIP_NAME_MAX)
        defect = "has no id, or too long an id or label";
    if (defect)
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE,
                         "key '%.*s' %s" KM_REMEDY
                         "give it a label outside of the namespace, or destroy it",
                         (int)MIN(label.len, KM_KMIP_NAME_MAX), (char *)label.data, defect);

    if (km_attr_find(key->attrs, key->n_attrs, CKA_KEYMOOT_KMIP))
        kmip_read_stored(object, item_of(key, CKA_KEYMOOT_KMIP));
    if (ttlv_find_number(object->format, TAG_OBJECT_TYPE, 0) == KMIP_SYMMETRIC_KEY)
        object->type = KMIP_SYMMETRIC_KEY;

    object->state = state_of(key);
    return KMIP_OK;
}

enum kmip_result kmip_load_next(struct kmip_call *call, struct kmip_search *search)
{
    const Kmw__Object *key = NULL;

    for (;;) {
        call->object.key = NULL;
        KM_TRY(kmip_store_next(call, search, &key));
        if (!key)
            return KMIP_OK;
        if (key->state == KMW__KEY_STATE__KEY_DESTROYED)
            continue;

        /* One key that is no KMIP object must not put the others out of reach. */
        enum kmip_result result = read_object(call, key);
        if (result == KMIP_OK || search->name.len > 0)
            return result;
    }
}

enum kmip_result kmip_load(struct kmip_call *call)
{
    const struct ttlv field = ttlv_find(call->payload, TAG_UNIQUE_IDENTIFIER);
    const ProtobufCBinaryData uid = field.tag ? field.value : km_text_bytes(call->placeholder);
    const Kmw__Object *key = NULL;

    if (uid.len == 0)
        return KMIP_FAIL(call, KMIP_MISSING_DATA, "the request has no Unique Identifier");

    KM_TRY(kmip_uid_find(call, uid, &key));
    if (!key)
        return KMIP_FAIL(call, KMIP_ITEM_NOT_FOUND, "namespace '%s' has no object %.*s",
                         call->caller->name_space, (int)MIN(uid.len, KM_KMIP_UID_MAX),
                         (char *)uid.data);
    return read_object(call, key);
}

/* --- creating --- */

static uint32_t tag_of(int64_t type)
{
    return type == KMIP_SECRET_DATA ? TAG_SECRET_DATA : TAG_SYMMETRIC_KEY;
}

/* Returns the fields of a Create or Register that clients expect back with the value, in `buffer`.
 * They are kept apart from the attributes, so that nobody can change them later. */
static ProtobufCBinaryData encode_format(struct ttlv payload, uint8_t buffer[FORMAT_SIZE])
{
    const struct ttlv type = ttlv_find(payload, TAG_OBJECT_TYPE);
    const struct ttlv object = ttlv_find(payload, tag_of(ttlv_number(type, 0)));
    const struct ttlv block = ttlv_find(object, TAG_KEY_BLOCK);
    const struct ttlv list = ttlv_find(payload, TAG_TEMPLATE_ATTRIBUTE);
    const struct ttlv mask = kmip_attribute(list, "Cryptographic Usage Mask");
    struct ttlv_writer out = {.data = buffer, .size = FORMAT_SIZE};

    size_t start = ttlv_begin(&out, TAG_KEY_BLOCK);
    ttlv_put_item(&out, TAG_OBJECT_TYPE, type);
    ttlv_put_item(&out, TAG_SECRET_DATA_TYPE, ttlv_find(object, TAG_SECRET_DATA_TYPE));
    ttlv_put_item(&out, TAG_KEY_FORMAT_TYPE, ttlv_find(block, TAG_KEY_FORMAT_TYPE));
    ttlv_put_item(&out, TAG_CRYPTOGRAPHIC_USAGE_MASK, mask);
    ttlv_end(&out, start);
    return km_bytes(buffer, out.len);
}

static enum kmip_result add_object(struct kmip_call *call, enum kmip_type type,
                                   ProtobufCBinaryData value, struct kmip_draft *draft)
{
    const struct ttlv list = ttlv_find(call->payload, TAG_TEMPLATE_ATTRIBUTE);
    uint8_t format[FORMAT_SIZE];
    struct km_kmip_id id;

    KM_TRY(kmip_uid_assign(call, kmip_attribute(list, "Unique Identifier"), &id));

    const struct kmip_new_key key = {
        .id = km_bytes(id.data, id.len),
        .value = value,
        .format = encode_format(call->payload, format),
        .is_aes = type == KMIP_SYMMETRIC_KEY && 8 * value.len <= KMIP_AES_BITS_MAX,
        .is_sensitive = ttlv_number(kmip_attribute(list, "Sensitive"), false),
        .is_extractable = ttlv_number(kmip_attribute(list, "Extractable"), true),
        .usage_mask = ttlv_number(kmip_attribute(list, "Cryptographic Usage Mask"),
                                  KMIP_MAY_ENCRYPT | KMIP_MAY_DECRYPT),
    };

    /* Each key needs a label of its own, so the identifier is the default name. */
    if (draft->name.len == 0)
        draft->name = km_text_bytes(call->placeholder);

    KM_TRY(kmip_store_create(call, &key, draft));

    ttlv_put_bytes(call->out, TAG_UNIQUE_IDENTIFIER, km_text_bytes(call->placeholder));
    return KMIP_OK;
}

static enum kmip_result check_aes(struct kmip_call *call, int64_t algorithm, int64_t bits)
{
    if (algorithm == 0)
        return KMIP_FAIL(call, KMIP_MISSING_DATA, "the key has no Cryptographic Algorithm");
    if (algorithm != KMIP_AES)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "only AES keys are supported");
    if (bits != 128 && bits != 192 && bits != 256)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "an AES key has 128, 192 or 256 bits");
    return KMIP_OK;
}

enum kmip_result kmip_create(struct kmip_call *call)
{
    const struct ttlv list = ttlv_find(call->payload, TAG_TEMPLATE_ATTRIBUTE);
    const int64_t algorithm = ttlv_number(kmip_attribute(list, "Cryptographic Algorithm"), 0);
    const int64_t bits = ttlv_number(kmip_attribute(list, "Cryptographic Length"), 256);
    struct kmip_draft draft;

    if (ttlv_find_number(call->payload, TAG_OBJECT_TYPE, 0) != KMIP_SYMMETRIC_KEY)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "Create supports only symmetric keys");
    if (kmip_attribute(list, "Unique Identifier").tag)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "only Register takes a Unique Identifier");

    KM_TRY(kmip_draft_new(call, list, &draft));
    KM_TRY(check_aes(call, algorithm, bits));

    ttlv_put_number(call->out, TAG_OBJECT_TYPE, KMIP_SYMMETRIC_KEY);
    return add_object(call, KMIP_SYMMETRIC_KEY, km_bytes(NULL, (size_t)bits / 8), &draft);
}

static enum kmip_result check_format(struct kmip_call *call, int64_t format)
{
    if (format == FORMAT_RAW || format == FORMAT_OPAQUE)
        return KMIP_OK;
    return KMIP_FAIL(call, KMIP_KEY_FORMAT_NOT_SUPPORTED,
                     "this key format is not supported" KM_REMEDY "use Raw");
}

enum kmip_result kmip_register(struct kmip_call *call)
{
    const int64_t type = ttlv_find_number(call->payload, TAG_OBJECT_TYPE, 0);
    const struct ttlv list = ttlv_find(call->payload, TAG_TEMPLATE_ATTRIBUTE);
    const struct ttlv object = ttlv_find(call->payload, tag_of(type));
    const struct ttlv block = ttlv_find(object, TAG_KEY_BLOCK);
    const struct ttlv material = ttlv_find(ttlv_find(block, TAG_KEY_VALUE), TAG_KEY_MATERIAL);
    struct kmip_draft draft;

    if (type != KMIP_SYMMETRIC_KEY && type != KMIP_SECRET_DATA)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "only symmetric keys and secret data are supported");
    if (!object.tag)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "the request has no object of its Object Type");
    if (ttlv_find(block, TAG_KEY_WRAPPING_DATA).tag ||
        ttlv_find(ttlv_find(block, TAG_KEY_VALUE), TAG_ATTRIBUTE).tag)
        return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED,
                         "a Key Value that is wrapped or has attributes is not supported");

    KM_TRY(check_format(call, ttlv_find_number(block, TAG_KEY_FORMAT_TYPE, FORMAT_RAW)));
    if (material.type != TTLV_BYTES || material.value.len == 0)
        return KMIP_FAIL(call, KMIP_MISSING_DATA, "the object has no Key Material");

    KM_TRY(kmip_draft_new(call, list, &draft));
    if (type == KMIP_SYMMETRIC_KEY) {
        const int64_t bits = 8 * (int64_t)material.value.len;
        int64_t algorithm = ttlv_number(kmip_attribute(list, "Cryptographic Algorithm"), 0);

        algorithm = ttlv_find_number(block, TAG_CRYPTOGRAPHIC_ALGORITHM, algorithm);

        /* XTS keys and Rook's passphrases come as AES keys too, and are stored like secret data. */
        if (algorithm != KMIP_AES || (bits != 512 && bits != 1024))
            KM_TRY(check_aes(call, algorithm, bits));
    }

    return add_object(call, (enum kmip_type)type, material.value, &draft);
}

/* --- reading --- */

static enum kmip_result mark_served(struct kmip_call *call)
{
    struct kmip_draft draft;

    kmip_draft_served(&call->object, &draft);

    enum kmip_result result = kmip_store_update(call, &draft);
    if (result != KMIP_OK)
        return KMIP_FAIL(call, result, "cannot mark the key as fetched through KMIP: %s",
                         KM_ERROR_TEXT(&call->error));
    return KMIP_OK;
}

/* Writes the key's value to the response, which a failure discards.
 *
 * Clients know no versions, so the key first gets a CKA_KEYMOOT_KMIP, which ends its rotation. A
 * key that only encrypts in the cluster can still be rotated. A key stops being fresh only once the
 * servers have allowed its export. */
static enum kmip_result serve_value(struct kmip_call *call)
{
    const bool is_fresh = kmip_is_fresh(&call->object);

    if (kmip_is_readable(&call->object) && !call->object.stored.tag)
        KM_TRY(mark_served(call));

    KM_TRY(kmip_store_export(call));
    return is_fresh ? mark_served(call) : KMIP_OK;
}

static int64_t format_of(const struct kmip_object *object)
{
    const int64_t usual = object->type == KMIP_SECRET_DATA ? FORMAT_OPAQUE : FORMAT_RAW;

    return ttlv_find_number(object->format, TAG_KEY_FORMAT_TYPE, usual);
}

enum kmip_result kmip_get(struct kmip_call *call)
{
    const struct kmip_object *object = &call->object;
    const int64_t format = ttlv_find_number(call->payload, TAG_KEY_FORMAT_TYPE, format_of(object));
    struct ttlv_writer *out = call->out;

    if (ttlv_find(call->payload, TAG_KEY_COMPRESSION_TYPE).tag)
        return KMIP_FAIL(call, KMIP_KEY_COMPRESSION_NOT_SUPPORTED,
                         "key compression is not supported");

    KM_TRY(check_format(call, format));

    size_t start = ttlv_begin(out, tag_of(object->type));
    if (object->type == KMIP_SECRET_DATA)
        ttlv_put_number(out, TAG_SECRET_DATA_TYPE,
                        ttlv_find_number(object->format, TAG_SECRET_DATA_TYPE, PASSWORD));

    size_t block = ttlv_begin(out, TAG_KEY_BLOCK);
    ttlv_put_number(out, TAG_KEY_FORMAT_TYPE, format);

    size_t value = ttlv_begin(out, TAG_KEY_VALUE);
    KM_TRY(serve_value(call));
    ttlv_end(out, value);

    if (object->type == KMIP_SYMMETRIC_KEY) {
        ttlv_put_number(out, TAG_CRYPTOGRAPHIC_ALGORITHM, KMIP_AES);
        ttlv_put_number(out, TAG_CRYPTOGRAPHIC_LENGTH, object->bits);
    }

    ttlv_end(out, block);
    ttlv_end(out, start);
    return KMIP_OK;
}

enum kmip_result kmip_put_digest(struct kmip_call *call)
{
    uint8_t digest[SHA256_DIGEST_LENGTH];

    /* The value passes through the response's buffer, which is made for keys, and is wiped. */
    size_t start = ttlv_begin(call->out, TAG_KEY_VALUE);
    KM_TRY(kmip_store_export(call));

    const struct ttlv material = ttlv_find(ttlv_end(call->out, start), TAG_KEY_MATERIAL);
    if (!material.tag)
        return KMIP_FAIL(call, KMIP_RESPONSE_TOO_LARGE,
                         "the response is full" KM_REMEDY "ask for less");
    if (!SHA256(material.value.data, material.value.len, digest))
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "cannot compute the digest");
    ttlv_truncate(call->out, start);

    ttlv_put_number(call->out, TAG_HASHING_ALGORITHM, HASH_SHA_256);
    ttlv_put_bytes(call->out, TAG_DIGEST_VALUE, km_bytes(digest, sizeof(digest)));
    if (call->minor >= 1)
        ttlv_put_number(call->out, TAG_KEY_FORMAT_TYPE, format_of(&call->object));
    return KMIP_OK;
}

/* --- states (KMIP 1.4 3.22) --- */

enum kmip_result kmip_activate(struct kmip_call *call)
{
    struct kmip_draft draft;

    if (call->object.state != KMIP_PRE_ACTIVE)
        return KMIP_FAIL(call, KMIP_PERMISSION_DENIED, "object %s is already active or revoked",
                         call->object.uid);

    kmip_draft_copy(&call->object, &draft);
    kmip_draft_set_date(&draft, "Activation Date", draft.date);
    return kmip_store_update(call, &draft);
}

enum kmip_result kmip_revoke(struct kmip_call *call)
{
    const struct ttlv reason = ttlv_find(call->payload, TAG_REVOCATION_REASON);
    const int64_t code = ttlv_find_number(reason, TAG_REVOCATION_REASON_CODE, 0);
    const bool is_compromise = code == KEY_COMPROMISE || code == CA_COMPROMISE;
    const Kmw__KeyState state = call->object.key->state;
    struct kmip_draft draft;

    if (code < 1 || code > REVOCATION_CODE_MAX || reason.value.len > KMIP_ATTRIBUTES_RESERVE / 2)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "a Revocation Reason needs a standard code, and has at most %d bytes",
                         KMIP_ATTRIBUTES_RESERVE / 2);

    /* Clients revoke before each attempt to destroy, so a repetition succeeds. */
    if (state == KMW__KEY_STATE__KEY_COMPROMISED ||
        (state == KMW__KEY_STATE__KEY_DEACTIVATED && !is_compromise))
        return KMIP_OK;

    kmip_draft_copy(&call->object, &draft);
    kmip_draft_set(&draft, "Revocation Reason", reason);

    if (is_compromise) {
        int64_t date = ttlv_find_number(call->payload, TAG_COMPROMISE_OCCURRENCE_DATE, draft.date);

        draft.revocation = KMW__KEY_STATE__KEY_COMPROMISED;
        kmip_draft_set_date(&draft, "Compromise Date", draft.date);
        kmip_draft_set_date(&draft, "Compromise Occurrence Date", date);
    } else {
        draft.revocation = KMW__KEY_STATE__KEY_DEACTIVATED;
        kmip_draft_set_date(&draft, "Deactivation Date", draft.date);
    }

    return kmip_store_update(call, &draft);
}

enum kmip_result kmip_destroy(struct kmip_call *call)
{
    if (call->object.state == KMIP_ACTIVE)
        return KMIP_FAIL(call, KMIP_PERMISSION_DENIED,
                         "object %s is active" KM_REMEDY "revoke it first", call->object.uid);
    return kmip_store_destroy(call);
}
