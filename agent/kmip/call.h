/* SPDX-License-Identifier: Apache-2.0
 *
 * One operation of a KMIP message. Private to agent/kmip. Functions that return enum kmip_result
 * explain a failure in call->error. They run on the connection's thread.
 */
#pragma once

#include "agent/kmip/message.h"
#include "common/pkcs11/attr.h"
#include "common/pkcs11/kmip_id.h"
#include "common/util/try.h"

#define KMIP_UID_SIZE (KM_KMIP_UID_MAX + 1)
#define KMIP_AES_BITS_MAX 256

/* Bytes of a key's stored attributes. The reserve is for dates and for Revoke's reason. */
#define KMIP_ATTRIBUTES_MAX 8192
#define KMIP_ATTRIBUTES_RESERVE 2048
#define KMIP_ROOM_FOR_GET 128 /* by which the first Get may enlarge them */

/* From this feature level on, indexes are stored and new keys are Fresh. */
#define KMIP_ATTRIBUTES_LEVEL 4

/* Enumerations (KMIP 1.4 9.1.3.2 and 9.1.3.3). */
enum kmip_type { KMIP_SYMMETRIC_KEY = 2, KMIP_SECRET_DATA = 7 };
enum { KMIP_AES = 3 };
enum { KMIP_MAY_ENCRYPT = 4, KMIP_MAY_DECRYPT = 8 };
enum kmip_state { KMIP_PRE_ACTIVE = 1, KMIP_ACTIVE, KMIP_DEACTIVATED, KMIP_COMPROMISED };

/* A key in the cluster, which it borrows from. It must not be copied. */
struct kmip_object {
    const Kmw__Object *key;
    char uid[KMIP_UID_SIZE];
    ProtobufCBinaryData name;
    int64_t bits;
    enum kmip_type type;
    enum kmip_state state;
    struct ttlv format; /* its CKA_KEYMOOT_KMIP_FORMAT; absent if it was not made through KMIP */
    struct ttlv stored; /* its CKA_KEYMOOT_KMIP; absent if no KMIP client has fetched it */
    uint8_t buffer[KMIP_ATTRIBUTES_MAX - KMIP_ROOM_FOR_GET]; /* holds `stored` */
};

/* The next content of a key's label and CKA_KEYMOOT_KMIP. It must not be copied. */
struct kmip_draft {
    ProtobufCBinaryData name;   /* empty: unchanged, or none */
    ProtobufCBinaryData edited; /* the attribute that the client has set last, or empty */
    Kmw__KeyState revocation;   /* KEY_ACTIVE: unchanged */
    int64_t date;               /* of the change, in seconds since 1970 */
    struct ttlv_writer out;     /* an open structure at position 0 */
    uint8_t buffer[KMIP_ATTRIBUTES_MAX];
};

/* A search in the caller's namespace. An empty field matches every key. */
struct kmip_search {
    ProtobufCBinaryData name;
    ProtobufCBinaryData id;
    size_t position; /* in call->page; starts at 0 */
};

struct kmip_call {
    const struct kmip_caller *caller;
    int64_t minor; /* of the protocol version */
    struct ttlv payload;
    struct ttlv_writer *out;         /* within the response's payload */
    char placeholder[KMIP_UID_SIZE]; /* the ID Placeholder (KMIP 1.4 section 4), or empty */
    struct kmip_object object;       /* for the operations that take a Unique Identifier */
    Kmw__Reply *page;                /* of the last search; `object` points into it */
    unsigned longest_call_ms;        /* login_longest_call_ms after the last request */
    bool may_have_changed;           /* by the current operation; see login_may_have_changed */
    struct km_error error;
};

/* Sets the reason, and evaluates to `result`. */
#define KMIP_FAIL(call, result, ...) (km_error_set(&(call)->error, __VA_ARGS__), (result))

/* --- operations (KMIP 1.4 section 4); each reads call->payload and writes to call->out --- */

/* These find or make their objects. */
enum kmip_result kmip_create(struct kmip_call *call);
enum kmip_result kmip_register(struct kmip_call *call);
enum kmip_result kmip_locate(struct kmip_call *call);

/* These work on call->object, whose Unique Identifier is already in the response. */
enum kmip_result kmip_get(struct kmip_call *call);
enum kmip_result kmip_get_attributes(struct kmip_call *call);
enum kmip_result kmip_get_attribute_list(struct kmip_call *call);
enum kmip_result kmip_add_attribute(struct kmip_call *call);
enum kmip_result kmip_modify_attribute(struct kmip_call *call);
enum kmip_result kmip_delete_attribute(struct kmip_call *call);
enum kmip_result kmip_activate(struct kmip_call *call);
enum kmip_result kmip_revoke(struct kmip_call *call);
enum kmip_result kmip_destroy(struct kmip_call *call);
enum kmip_result kmip_encrypt(struct kmip_call *call);
enum kmip_result kmip_decrypt(struct kmip_call *call);

/* --- objects.c --- */

/* Loads the next object of `search` that is not destroyed. At the end, call->object.key is NULL.
 * A key that KMIP cannot describe is skipped, unless the search is for its name. */
enum kmip_result kmip_load_next(struct kmip_call *call, struct kmip_search *search);

/* Loads call->object, as the payload or the placeholder names it. Errors: KMIP_ITEM_NOT_FOUND only
 * if the cluster confirms that the namespace has no such key. */
enum kmip_result kmip_load(struct kmip_call *call);

/* Appends the members of the Digest of call->object to the response (KMIP 1.4 3.17). To the
 * cluster, this is an export of the key. */
enum kmip_result kmip_put_digest(struct kmip_call *call);

/* --- identifier.c --- */

/* Writes the Unique Identifier of `key`, a key of the namespace. False if it has no valid one. */
bool kmip_uid_of(const struct kmip_call *call, const Kmw__Object *key, char ret[KMIP_UID_SIZE]);

/* Sets `*ret` to the key that has `uid` and is not destroyed, or to NULL. It points into
 * call->page. */
enum kmip_result kmip_uid_find(struct kmip_call *call, ProtobufCBinaryData uid,
                               const Kmw__Object **ret);

/* Chooses the CKA_ID of a new object, and makes its Unique Identifier the placeholder. That is the
 * text `wanted`, which must be unused, or a random one if `wanted` is absent. */
enum kmip_result kmip_uid_assign(struct kmip_call *call, struct ttlv wanted,
                                 struct km_kmip_id *ret);

/* --- attributes.c --- */

/* Returns the value of the first Attribute in `list` that has `name`, or an absent item. */
struct ttlv kmip_attribute(struct ttlv list, const char *name);

/* Checks that the Attributes in `list` are complete, and that those known have the right type. */
enum kmip_result kmip_check_attributes(struct kmip_call *call, struct ttlv list);

/* Checks that the name of `attribute` is one of the standard's, or a custom one (KMIP 1.4 3.39). */
enum kmip_result kmip_check_name(struct kmip_call *call, struct ttlv attribute);

/* Sets object->stored from `list`. Anyone who may modify a key can store anything, so this leaves
 * out what no client could have set, and could not remove either. */
void kmip_read_stored(struct kmip_object *object, struct ttlv list);

/* True if the key has the CK_BBOOL attribute `type` set. */
bool kmip_has_flag(const struct kmip_object *object, CK_ATTRIBUTE_TYPE type);

/* True if the client may read the value of `object`, as far as its attributes tell. */
bool kmip_is_readable(const struct kmip_object *object);

/* True if `object` was created with the attribute Fresh set, and has not been fetched since. */
bool kmip_is_fresh(const struct kmip_object *object);

/* True if `object` has all Attributes in `wanted`, by the rules of Locate (KMIP 1.4 4.9). */
bool kmip_matches(const struct kmip_object *object, struct ttlv wanted);

/* Begins a draft of a new object, with the Attributes in `list`. It borrows the name. */
enum kmip_result kmip_draft_new(struct kmip_call *call, struct ttlv list, struct kmip_draft *ret);

/* Begins a draft with the stored attributes of `object`. */
void kmip_draft_copy(const struct kmip_object *object, struct kmip_draft *ret);

/* Makes the draft that records the first Get of `object`, which is fresh or has nothing stored. */
void kmip_draft_served(const struct kmip_object *object, struct kmip_draft *ret);

/* Add or replace the attribute `name`. Dates are in seconds since 1970. */
void kmip_draft_set(struct kmip_draft *draft, const char *name, struct ttlv value);
void kmip_draft_set_date(struct kmip_draft *draft, const char *name, int64_t date);

/* --- store.c: the requests to the cluster. A failure is never KMIP_ITEM_NOT_FOUND. --- */

/* Sets `*ret` to the cluster's current feature level, or to 0 if that is below 4 and unknown. */
enum kmip_result kmip_store_level(struct kmip_call *call, unsigned *ret);

/* Sets `*ret` to the next key, which points into call->page, or to NULL at the end. Its label
 * begins with the namespace and a slash. Keys that wait to be erased have the state KEY_DESTROYED.
 */
enum kmip_result kmip_store_next(struct kmip_call *call, struct kmip_search *search,
                                 const Kmw__Object **ret);

struct kmip_new_key {
    ProtobufCBinaryData id;
    ProtobufCBinaryData value;  /* without `data`, the cluster generates `len` bytes */
    ProtobufCBinaryData format; /* its CKA_KEYMOOT_KMIP_FORMAT */
    bool is_aes;                /* otherwise a generic secret, which can only be fetched */
    bool is_sensitive;
    bool is_extractable;
    int64_t usage_mask;
};

/* Creates the key durably, unless the draft's name, which must be set, is in use. */
enum kmip_result kmip_store_create(struct kmip_call *call, const struct kmip_new_key *key,
                                   struct kmip_draft *draft);

/* Applies `draft` to call->object. If that has changed since it was loaded, call->error.rv is
 * CKR_KEYMOOT_VERSION_MISMATCH. */
enum kmip_result kmip_store_update(struct kmip_call *call, struct kmip_draft *draft);

/* Destroys call->object, or begins its waiting period. */
enum kmip_result kmip_store_destroy(struct kmip_call *call);

/* Appends the value of call->object to the response, as Key Material. */
enum kmip_result kmip_store_export(struct kmip_call *call);

/* Lets the cluster execute `body` with call->object. The caller wipes and frees `ret->data`. */
enum kmip_result kmip_store_use(struct kmip_call *call, Kmw__CryptoRequest body,
                                ProtobufCBinaryData *ret);
