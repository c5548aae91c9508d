/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the KMIP gateway's messages and operations, with a token in memory in place of
 * agent/kmip/store.c. An input is a sequence of TTLV items. A Template-Attribute becomes the stored
 * attributes of the newest key, and anything else is a request. Every identifier selects the newest
 * key, so that recordings of real clients work.
 */
#include "config.h"

#include "tests/fuzz/fuzz.h"

#include "agent/kmip/call.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/sanitize.h"

#include <stdlib.h>
#include <sys/param.h>

#define NAMESPACE "app"
#define KEYS_MAX 8
#define KM_KMIP_RANDOM_ID_LEN 8

enum { ID, LABEL, TYPE, VALUE_LEN, STORED, N_ATTRS };

static struct key {
    Kmw__Object object;
    Kmw__Attr attrs[N_ATTRS];
    Kmw__Attr *pointers[N_ATTRS];
} keys[KEYS_MAX];

static size_t n_keys;
static size_t n_updates;
static int64_t n_results;

/* --- the token --- */

int __wrap_RAND_bytes(uint8_t *data, int len);
int __wrap_RAND_bytes(uint8_t *data, int len)
{
    memset(data, (int)n_keys, (size_t)len);
    return 1;
}

static void set(struct key *key, size_t index, const void *data, size_t len)
{
    free(key->attrs[index].value.data);
    key->attrs[index].value = km_bytes(fuzz_copy(data, len), len);
}

static struct key *add_key(uint64_t type, uint64_t len)
{
    static const CK_ATTRIBUTE_TYPE types[] = {CKA_ID, CKA_LABEL, CKA_KEY_TYPE, CKA_VALUE_LEN,
                                              CKA_KEYMOOT_KMIP};
    struct key *key = &keys[n_keys++];

    *key = (struct key){.object = {.attrs = key->pointers, .n_attrs = N_ATTRS}};
    for (size_t i = 0; i < N_ATTRS; i++) {
        key->attrs[i].type = types[i];
        key->pointers[i] = &key->attrs[i];
    }

    set(key, ID, "id", 2);
    set(key, LABEL, NAMESPACE "/key", strlen(NAMESPACE "/key"));
    set(key, TYPE, &type, sizeof(type));
    set(key, VALUE_LEN, &len, sizeof(len));
    return key;
}

static enum kmip_result commit(struct kmip_call *call, struct key *key, struct kmip_draft *draft)
{
    char label[sizeof(NAMESPACE "/") + KM_KMIP_NAME_MAX] = NAMESPACE "/";
    struct ttlv stored;

    if (!ttlv_end(&draft->out, 0 /* start */).tag)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "too long");

    if (draft->name.len > 0) {
        memcpy(label + strlen(label), draft->name.data, draft->name.len);
        assert(km_is_printable(label) && strlen(label) == sizeof(NAMESPACE) + draft->name.len);
        set(key, LABEL, label, strlen(label));
    }

    /* No request may leave a key that the gateway cannot read again. */
    set(key, STORED, draft->out.data, draft->out.len);
    assert(ttlv_decode(key->attrs[STORED].value, &stored, NULL) == KM_OK);

    key->object.is_pre_active = !kmip_attribute(stored, "Activation Date").tag;
    if (draft->revocation != KMW__KEY_STATE__KEY_ACTIVE)
        key->object.state = draft->revocation;
    return KMIP_OK;
}

enum kmip_result kmip_store_level(struct kmip_call *call, unsigned *ret)
{
    (void)call;
    *ret = KMIP_ATTRIBUTES_LEVEL;
    return KMIP_OK;
}

enum kmip_result kmip_store_next(struct kmip_call *call, struct kmip_search *search,
                                 const Kmw__Object **ret)
{
    Kmw__ObjectsReply objects = KMW__OBJECTS_REPLY__INIT;
    Kmw__Reply page = KMW__REPLY__INIT;
    uint8_t packed[16];

    page.result_case = KMW__REPLY__RESULT_OBJECTS;
    page.objects = &objects;
    if (!call->page)
        call->page = kmw__reply__unpack(NULL, kmw__reply__pack(&page, packed), packed);

    assert(search->name.len <= KM_KMIP_NAME_MAX && search->id.len <= sizeof(struct km_kmip_id));
    *ret = search->position < n_keys ? &keys[n_keys - ++search->position].object : NULL;

    /* The gateway searches for both forms of an identifier, and only one of them may match. */
    if (search->id.len > 0 && search->id.len != KM_KMIP_RANDOM_ID_LEN && search->id.data[0] != 'k')
        *ret = NULL;
    return KMIP_OK;
}

enum kmip_result kmip_store_create(struct kmip_call *call, const struct kmip_new_key *key,
                                   struct kmip_draft *draft)
{
    if (n_keys == KEYS_MAX)
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "full");

    struct key *added = add_key(key->is_aes ? CKK_AES : CKK_GENERIC_SECRET, key->value.len);

    set(added, ID, key->id.data, key->id.len);
    return commit(call, added, draft);
}

enum kmip_result kmip_store_update(struct kmip_call *call, struct kmip_draft *draft)
{
    if (n_updates++ % 3 == 0) {
        call->error.rv = CKR_KEYMOOT_VERSION_MISMATCH;
        return KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "another gateway has changed the key");
    }

    return commit(call, (struct key *)call->object.key, draft);
}

enum kmip_result kmip_store_destroy(struct kmip_call *call)
{
    ((Kmw__Object *)call->object.key)->state = KMW__KEY_STATE__KEY_DESTROYED;
    return KMIP_OK;
}

enum kmip_result kmip_store_export(struct kmip_call *call)
{
    static const uint8_t value[KMIP_REQUEST_MAX];
    const ProtobufCBinaryData bytes = km_bytes(value, (size_t)call->object.bits / 8);

    ttlv_put_item(call->out, TAG_KEY_MATERIAL, (struct ttlv){TAG_KEY_MATERIAL, TTLV_BYTES, bytes});
    return KMIP_OK;
}

/* The first byte of the data is the length of the output, which can therefore be wrong. */
enum kmip_result kmip_store_use(struct kmip_call *call, Kmw__CryptoRequest body,
                                ProtobufCBinaryData *ret)
{
    static const uint8_t output[UINT8_MAX];

    if (body.data.len == 0)
        return KMIP_FAIL(call, KMIP_CRYPTOGRAPHIC_FAILURE, "no data");

    *ret = km_bytes(fuzz_copy(output, body.data.data[0]), body.data.data[0]);
    return KMIP_OK;
}

/* --- the harness --- */

static void on_result(void *arg, const char *operation, enum kmip_result result, const char *reason)
{
    (void)arg;
    assert(km_is_printable(reason) && (result == KMIP_OK) == (reason[0] == '\0'));

    n_results++;
    if (result == KMIP_OK)
        fuzz_report_success(operation);
}

static void check_response(ProtobufCBinaryData data)
{
    struct km_error error = {0};
    struct ttlv response;
    int64_t n = 0;

    if (ttlv_decode(data, &response, &error) != KM_OK) {
        /* An attribute can be deeper in a response than it was where it came from. */
        if (strstr(KM_ERROR_TEXT(&error), "nested too deeply"))
            return;
        fuzz_fail("malformed response: %s", KM_ERROR_TEXT(&error));
    }

    for (struct ttlv item = {0}; ttlv_next(response, TAG_BATCH_ITEM, &item); n++) {
        const bool is_success = ttlv_find_number(item, TAG_RESULT_STATUS, -1) == 0;

        assert(is_success == (ttlv_find(item, TAG_RESPONSE_PAYLOAD).tag != 0));
        assert(is_success == (ttlv_find(item, TAG_RESULT_REASON).tag == 0));
    }

    assert(response.tag == TAG_RESPONSE_MESSAGE && n > 0 && n == n_results);
    assert(n == ttlv_find_number(ttlv_find(response, TAG_RESPONSE_HEADER), TAG_BATCH_COUNT, 0));
}

static void answer(const uint8_t *data, size_t len)
{
    static uint8_t buffer[KMIP_RESPONSE_MAX];
    struct ttlv_writer out = {.data = buffer, .size = sizeof(buffer)};
    struct kmip_caller caller = {.name_space = NAMESPACE, .on_result = on_result};
    uint8_t *request = fuzz_copy(data, len);

    n_results = 0;
    kmip_answer(&caller, km_bytes(request, len), &out);
    check_response(km_bytes(out.data, out.len));
    free(request);
}

/* The requests are in the corpus, which began with those of real clients. */
void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    add("\x42\x00\x78\x01\0\0\0\0", TTLV_HEADER_LEN);

    fuzz_limit_time(1000 /* ms */);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    n_keys = n_updates = 0;
    add_key(CKK_AES, 32); /* an administrator's key */

    while (len > 0) {
        size_t item_len = MIN(len, KMIP_REQUEST_MAX);

        if (len >= TTLV_HEADER_LEN)
            item_len = MIN(item_len, ttlv_total_len(data));

        if (len >= TTLV_HEADER_LEN && data[2] == (TAG_TEMPLATE_ATTRIBUTE & 0xFF))
            set(&keys[n_keys - 1], STORED, data, item_len);
        else
            answer(data, item_len);

        data += item_len;
        len -= item_len;
    }

    for (size_t i = 0; i < n_keys; i++)
        for (size_t k = 0; k < N_ATTRS; k++)
            free(keys[i].attrs[k].value.data);
    return 0;
}
