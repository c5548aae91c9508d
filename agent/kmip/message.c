/* SPDX-License-Identifier: Apache-2.0
 *
 * The header and the batch of a KMIP message, and the table of operations. Nothing is executed
 * until the whole message has been decoded. No state; runs on the connection's thread.
 */
#include "agent/kmip/call.h"

#include "common/pkcs11/secret_object.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <sys/param.h>
#include <time.h>

#define MINOR_MAX 4
#define BATCH_ITEMS_MAX 32
#define BATCH_TIME_MAX_MS 10000 /* after which no further operation begins */
#define ATTEMPTS_MAX 32         /* of an operation whose object others change meanwhile */

/* Room for all items of a batch to fail, each with its id and its reason. */
#define FAILURES_LEN_MAX (KMIP_REQUEST_MAX + BATCH_ITEMS_MAX * (KM_ERROR_CAUSE_MAX + 128))

enum { BATCH_CONTINUE = 1, BATCH_STOP, BATCH_UNDO };
enum { STATUS_SUCCESS, STATUS_FAILED };
enum { QUERY_OPERATIONS = 1, QUERY_OBJECTS, QUERY_SERVER_INFORMATION };

static enum kmip_result query(struct kmip_call *call);
static enum kmip_result discover_versions(struct kmip_call *call);

static const struct operation {
    int64_t number;
    const char *name;
    enum kmip_result (*run)(struct kmip_call *call);
    bool takes_object;
    int minor;           /* of the first version that has it */
    uint32_t repeatable; /* the tag that its payload can have several times, or 0 */
} operations[] = {
    {0x01, "Create", kmip_create, false, 0, 0},
    {0x03, "Register", kmip_register, false, 0, 0},
    {0x08, "Locate", kmip_locate, false, 0, TAG_ATTRIBUTE},
    {0x0A, "Get", kmip_get, true, 0, 0},
    {0x0B, "GetAttributes", kmip_get_attributes, true, 0, TAG_ATTRIBUTE_NAME},
    {0x0C, "GetAttributeList", kmip_get_attribute_list, true, 0, 0},
    {0x0D, "AddAttribute", kmip_add_attribute, true, 0, 0},
    {0x0E, "ModifyAttribute", kmip_modify_attribute, true, 0, 0},
    {0x0F, "DeleteAttribute", kmip_delete_attribute, true, 0, 0},
    {0x12, "Activate", kmip_activate, true, 0, 0},
    {0x13, "Revoke", kmip_revoke, true, 0, 0},
    {0x14, "Destroy", kmip_destroy, true, 0, 0},
    {0x18, "Query", query, false, 0, TAG_QUERY_FUNCTION},
    {0x1E, "DiscoverVersions", discover_versions, false, 1, TAG_PROTOCOL_VERSION},
    {0x1F, "Encrypt", kmip_encrypt, true, 2, 0},
    {0x20, "Decrypt", kmip_decrypt, true, 2, 0},
};

/* Fields that change the meaning of a payload, and so cannot be ignored. */
static const struct {
    uint32_t tag;
    const char *feature;
} unsupported_fields[] = {
    {TAG_KEY_WRAPPING_SPECIFICATION, "key wrapping"},
    {TAG_INIT_INDICATOR, "encryption in several parts"},
    {TAG_CORRELATION_VALUE, "encryption in several parts"},
};

/* --- operations that describe the gateway --- */

static bool asks_for(const struct kmip_call *call, int64_t function)
{
    for (struct ttlv item = {0}; ttlv_next(call->payload, TAG_QUERY_FUNCTION, &item);)
        if (ttlv_number(item, 0) == function)
            return true;
    return false;
}

static enum kmip_result query(struct kmip_call *call)
{
    for (size_t i = 0; i < KM_COUNT(operations); i++)
        if (asks_for(call, QUERY_OPERATIONS) && operations[i].minor <= call->minor)
            ttlv_put_number(call->out, TAG_OPERATION, operations[i].number);

    if (asks_for(call, QUERY_OBJECTS)) {
        ttlv_put_number(call->out, TAG_OBJECT_TYPE, KMIP_SYMMETRIC_KEY);
        ttlv_put_number(call->out, TAG_OBJECT_TYPE, KMIP_SECRET_DATA);
    }

    if (asks_for(call, QUERY_SERVER_INFORMATION)) {
        ttlv_put_bytes(call->out, TAG_VENDOR_IDENTIFICATION, km_text_bytes("keymoot"));
        ttlv_end(call->out, ttlv_begin(call->out, TAG_SERVER_INFORMATION));
    }

    return KMIP_OK;
}

static void put_version(struct ttlv_writer *out, int64_t minor)
{
    size_t start = ttlv_begin(out, TAG_PROTOCOL_VERSION);

    ttlv_put_number(out, TAG_PROTOCOL_VERSION_MAJOR, 1);
    ttlv_put_number(out, TAG_PROTOCOL_VERSION_MINOR, minor);
    ttlv_end(out, start);
}

/* Returns a negative number unless `version` is 1.x. */
static int64_t minor_of(struct ttlv version)
{
    if (ttlv_find_number(version, TAG_PROTOCOL_VERSION_MAJOR, 0) != 1)
        return -1;
    return ttlv_find_number(version, TAG_PROTOCOL_VERSION_MINOR, -1);
}

static enum kmip_result discover_versions(struct kmip_call *call)
{
    for (int64_t minor = MINOR_MAX; minor >= 0; minor--) {
        bool is_offered = !ttlv_find(call->payload, TAG_PROTOCOL_VERSION).tag;

        for (struct ttlv item = {0}; ttlv_next(call->payload, TAG_PROTOCOL_VERSION, &item);)
            is_offered |= minor_of(item) == minor;
        if (is_offered)
            put_version(call->out, minor);
    }

    return KMIP_OK;
}

/* --- one batch item --- */

static const struct operation *operation_of(struct ttlv item)
{
    for (size_t i = 0; i < KM_COUNT(operations); i++)
        if (operations[i].number == ttlv_find_number(item, TAG_OPERATION, 0))
            return &operations[i];
    return NULL;
}

/* Only the first of two equal fields would be read, so they are an error (KMIP 1.4 11.1). */
static enum kmip_result check_once(struct kmip_call *call, struct ttlv parent, uint32_t repeatable)
{
    const uint32_t tag = ttlv_find_repeated(parent, repeatable);

    if (tag)
        return KMIP_FAIL(call, KMIP_INVALID_MESSAGE,
                         "the field with the tag 0x%06x is repeated" KM_REMEDY "give it once",
                         (unsigned)tag);
    return KMIP_OK;
}

static enum kmip_result check_payload_once(struct kmip_call *call, uint32_t repeatable)
{
    const struct ttlv payload = call->payload;
    const struct ttlv key = ttlv_find(payload, TAG_SYMMETRIC_KEY);
    const struct ttlv object = key.tag ? key : ttlv_find(payload, TAG_SECRET_DATA);
    const struct ttlv block = ttlv_find(object, TAG_KEY_BLOCK);
    const struct ttlv nested[] = {ttlv_find(payload, TAG_CRYPTOGRAPHIC_PARAMETERS),
                                  ttlv_find(payload, TAG_REVOCATION_REASON), object, block,
                                  ttlv_find(block, TAG_KEY_VALUE)};

    for (size_t i = 0; i < KM_COUNT(nested); i++)
        KM_TRY(check_once(call, nested[i], TAG_ATTRIBUTE));
    return check_once(call, payload, repeatable);
}

static enum kmip_result execute(struct kmip_call *call, struct ttlv item)
{
    const struct operation *operation = operation_of(item);

    call->payload = ttlv_find(item, TAG_REQUEST_PAYLOAD);
    if (call->caller->refusal != KMIP_OK)
        return KMIP_FAIL(call, call->caller->refusal, "%s",
                         KM_ERROR_TEXT(&call->caller->refusal_error));
    if (!operation)
        return KMIP_FAIL(call, KMIP_OPERATION_NOT_SUPPORTED,
                         "operation 0x%02x is not supported" KM_REMEDY "Query lists those that are",
                         (unsigned)ttlv_find_number(item, TAG_OPERATION, 0));

    for (struct ttlv extension = {0}; ttlv_next(item, TAG_MESSAGE_EXTENSION, &extension);)
        if (ttlv_find_number(extension, TAG_CRITICALITY_INDICATOR, false))
            return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED,
                             "critical message extensions are not supported");

    for (size_t i = 0; i < KM_COUNT(unsupported_fields); i++)
        if (ttlv_find(call->payload, unsupported_fields[i].tag).tag)
            return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED, "%s is not supported",
                             unsupported_fields[i].feature);

    KM_TRY(check_payload_once(call, operation->repeatable));
    KM_TRY(kmip_check_attributes(call, call->payload));
    if (operation->takes_object) {
        KM_TRY(kmip_load(call));

        /* Each response begins with the identifier, except that Get puts the type before it. */
        if (operation->run == kmip_get)
            ttlv_put_number(call->out, TAG_OBJECT_TYPE, call->object.type);
        ttlv_put_bytes(call->out, TAG_UNIQUE_IDENTIFIER, km_text_bytes(call->object.uid));
    }

    return operation->run(call);
}

static size_t begin_item(struct ttlv_writer *out, struct ttlv item, int64_t status)
{
    size_t start = ttlv_begin(out, TAG_BATCH_ITEM);

    ttlv_put_item(out, TAG_OPERATION, ttlv_find(item, TAG_OPERATION));
    ttlv_put_item(out, TAG_UNIQUE_BATCH_ITEM_ID, ttlv_find(item, TAG_UNIQUE_BATCH_ITEM_ID));
    ttlv_put_number(out, TAG_RESULT_STATUS, status);
    return start;
}

/* Writes the item's response only if it succeeds, and leaves the message within `len_max`. */
static enum kmip_result attempt(struct kmip_call *call, struct ttlv item, size_t len_max)
{
    size_t start = begin_item(call->out, item, STATUS_SUCCESS);
    size_t payload = ttlv_begin(call->out, TAG_RESPONSE_PAYLOAD);

    call->error = (struct km_error){0};

    enum kmip_result result = execute(call, item);
    ttlv_end(call->out, payload);
    ttlv_end(call->out, start);

    if (result == KMIP_OK && (call->out->is_full || call->out->len > len_max))
        result = KMIP_FAIL(call, KMIP_RESPONSE_TOO_LARGE,
                           "the operation was done, but its response exceeds %zu bytes" KM_REMEDY
                           "ask for less at once",
                           len_max);
    if (result != KMIP_OK)
        ttlv_truncate(call->out, start);
    return result;
}

/* Reports the result, and writes the item's response if it is a failure. */
static void finish_item(struct kmip_call *call, struct ttlv item, enum kmip_result result)
{
    const struct operation *operation = operation_of(item);
    const char *reason = result == KMIP_OK ? "" : km_error_flatten(&call->error);

    km_error_sanitize(&call->error);
    call->caller->on_result(call->caller->arg, operation ? operation->name : "Other", result,
                            reason);
    if (result == KMIP_OK)
        return;

    /* These reasons name servers and addresses, so only the gateway's log gets them. */
    if (result == KMIP_GENERAL_FAILURE && call->may_have_changed)
        reason =
            "the outcome is unknown: the change may have taken effect; check before repeating it";
    else if (result == KMIP_GENERAL_FAILURE)
        reason = "the key service is unavailable or busy; try again, or see the gateway's log";

    size_t start = begin_item(call->out, item, STATUS_FAILED);
    ttlv_put_number(call->out, TAG_RESULT_REASON, result);
    ttlv_put_bytes(call->out, TAG_RESULT_MESSAGE, km_text_bytes(reason));
    ttlv_end(call->out, start);
}

/* --- the message --- */

/* Returns the number of items that it has answered. */
static int64_t answer_batch(struct kmip_call *call, struct ttlv message)
{
    const struct ttlv header = ttlv_find(message, TAG_REQUEST_HEADER);
    const int64_t wanted_len = ttlv_find_number(header, TAG_MAXIMUM_RESPONSE_SIZE, 0);
    const int64_t start_ms = km_now_ms();
    size_t len_max = KMIP_RESPONSE_MAX - FAILURES_LEN_MAX;
    int64_t n = 0;

    if (wanted_len > 0)
        len_max = MIN(len_max, (size_t)wanted_len);

    for (struct ttlv item = {0}; ttlv_next(message, TAG_BATCH_ITEM, &item);) {
        enum kmip_result result = KMIP_FAIL(call, KMIP_GENERAL_FAILURE, "the batch took too long");
        int64_t deadline_ms = start_ms + MAX(BATCH_TIME_MAX_MS, call->longest_call_ms);

        call->may_have_changed = false;
        for (int i = 0; i < ATTEMPTS_MAX && km_now_ms() < deadline_ms; i++) {
            result = attempt(call, item, len_max);
            if (call->error.rv != CKR_KEYMOOT_VERSION_MISMATCH)
                break;
        }

        finish_item(call, item, result);
        n++;
        if (result == KMIP_OK)
            continue;
        if (ttlv_find_number(header, TAG_BATCH_ERROR_CONTINUATION, BATCH_STOP) != BATCH_CONTINUE)
            break;

        /* After a failed Locate or Create, a Destroy must not reach an earlier item's object. */
        if (!operation_of(item) || !operation_of(item)->takes_object)
            call->placeholder[0] = '\0';
    }

    return n;
}

/* The results are those of KMIP 1.4 11.1. */
static enum kmip_result decode(struct kmip_call *call, ProtobufCBinaryData request,
                               struct ttlv *ret)
{
    int64_t n_items = 0;

    if (ttlv_decode(request, ret, &call->error) != KM_OK)
        return KMIP_INVALID_MESSAGE;

    const struct ttlv header = ttlv_find(*ret, TAG_REQUEST_HEADER);
    const int64_t minor = minor_of(ttlv_find(header, TAG_PROTOCOL_VERSION));

    if (ret->tag != TAG_REQUEST_MESSAGE || minor < 0)
        return KMIP_FAIL(call, KMIP_INVALID_MESSAGE,
                         "this version or kind of message is not supported" KM_REMEDY
                         "use KMIP 1.0 to 1.4");
    call->minor = MIN(minor, MINOR_MAX);

    KM_TRY(check_once(call, *ret, TAG_BATCH_ITEM));
    KM_TRY(check_once(call, header, TAG_ATTESTATION_TYPE));

    for (struct ttlv item = {0}; ttlv_next(*ret, TAG_BATCH_ITEM, &item); n_items++) {
        KM_TRY(check_once(call, item, TAG_MESSAGE_EXTENSION));
        if (!ttlv_find(item, TAG_OPERATION).tag || !ttlv_find(item, TAG_REQUEST_PAYLOAD).tag)
            return KMIP_FAIL(call, KMIP_INVALID_MESSAGE,
                             "a batch item lacks its operation or its payload");
    }

    if (n_items == 0 || n_items > BATCH_ITEMS_MAX ||
        n_items != ttlv_find_number(header, TAG_BATCH_COUNT, 0))
        return KMIP_FAIL(call, KMIP_INVALID_MESSAGE,
                         "a message needs 1 to %d batch items, as many as its Batch Count",
                         BATCH_ITEMS_MAX);
    if (n_items > 1 && ttlv_find_number(header, TAG_BATCH_ERROR_CONTINUATION, 0) == BATCH_UNDO)
        return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED,
                         "undoing a batch is not supported" KM_REMEDY "use Stop or Continue");
    return KMIP_OK;
}

static void put_header(struct ttlv_writer *out, int64_t minor, int64_t n_items)
{
    size_t start = ttlv_begin(out, TAG_RESPONSE_HEADER);

    put_version(out, minor);
    ttlv_put_number(out, TAG_TIME_STAMP, time(NULL));
    ttlv_put_number(out, TAG_BATCH_COUNT, n_items);
    ttlv_end(out, start);
}

void kmip_answer(const struct kmip_caller *caller, ProtobufCBinaryData request,
                 struct ttlv_writer *out)
{
    struct kmip_call call = {.caller = caller, .out = out};
    struct ttlv message = {0};

    enum kmip_result result = decode(&call, request, &message);
    size_t start = ttlv_begin(out, TAG_RESPONSE_MESSAGE);

    /* The number of items is known only at the end, so the header is then written over. */
    struct ttlv_writer at_header = *out;
    put_header(out, call.minor, 1 /* n_items */);

    if (result == KMIP_OK)
        put_header(&at_header, call.minor, answer_batch(&call, message));
    else
        finish_item(&call, (struct ttlv){0}, result);

    ttlv_end(out, start);
    assert(!out->is_full);
    kmw__reply__free_unpacked(call.page, NULL);
}
