/* SPDX-License-Identifier: Apache-2.0
 *
 * The attributes of KMIP objects (KMIP 1.4 section 3). Those that the key itself determines are
 * computed. The others, including unknown ones, are stored with the key as one TTLV structure.
 * There, an instance has an Attribute Index only if the index before it was deleted; otherwise it
 * continues the numbering. No state; runs on the connection's thread.
 */
#include "agent/kmip/call.h"

#include "common/util/array.h"

#include <assert.h>
#include <sys/param.h>
#include <time.h>

#define ATTRIBUTES_PER_LIST_MAX 64
#define DESCRIPTION_MAX (KMIP_ATTRIBUTES_MAX + 2048) /* bytes of stored and computed attributes */
#define PERMANENT_VALUE_MAX (KMIP_ATTRIBUTES_RESERVE / 2) /* bytes, if it cannot be deleted */
#define NAME_IS_TEXT 1
#define RNG_UNSPECIFIED 1
#define INDEX_MAX (1 << 30) /* so that the instances after it still have an Integer as index */

/* The arguments for "%.*s" that print the name of `attribute`. */
#define NAME_OF(attribute) (int)MIN(name_of(attribute).len, 64), (char *)name_of(attribute).data

/* When a client may set an attribute. */
enum access {
    ANY_NUMBER, /* at any time, and in any number of instances */
    SINGLE,
    UNTIL_ACTIVE,
    UNTIL_DEACTIVATED,
    AT_CREATION,
    PARAMETER, /* at creation, and it is then computed from the key */
    NEVER,
    COMPUTED,   /* never, and it is not stored */
    UNENFORCED, /* never, because the gateway would not observe this restriction */
};

static const struct rule {
    const char *name;
    enum ttlv_type type;
    enum access access;
    int minor;       /* of the first version in which it is listed */
    bool is_by_name; /* it is returned only on request, because PyKMIP cannot decode it */
} rules[] = {
    {"Activation Date", TTLV_DATE, UNTIL_ACTIVE, 0, false},
    {"Alternative Name", TTLV_STRUCTURE, ANY_NUMBER, 2, false},
    {"Always Sensitive", TTLV_BOOLEAN, COMPUTED, 4, true},
    {"Comment", TTLV_TEXT, SINGLE, 4, false},
    {"Compromise Date", TTLV_DATE, NEVER, 0, false},
    {"Compromise Occurrence Date", TTLV_DATE, NEVER, 0, false},
    {"Contact Information", TTLV_TEXT, SINGLE, 0, false},
    {"Cryptographic Algorithm", TTLV_ENUMERATION, PARAMETER, 0, false},
    {"Cryptographic Length", TTLV_INTEGER, PARAMETER, 0, false},
    {"Cryptographic Usage Mask", TTLV_INTEGER, PARAMETER, 0, false},
    {"Deactivation Date", TTLV_DATE, UNTIL_DEACTIVATED, 0, false},
    {"Description", TTLV_TEXT, SINGLE, 4, false},
    {"Digest", TTLV_STRUCTURE, COMPUTED, 0, false},
    {"Extractable", TTLV_BOOLEAN, PARAMETER, 4, true},
    {"Fresh", TTLV_BOOLEAN, AT_CREATION, 1, false},
    {"Initial Date", TTLV_DATE, NEVER, 0, false},
    {"Last Change Date", TTLV_DATE, NEVER, 0, false},
    {"Name", TTLV_STRUCTURE, SINGLE, 0, false},
    {"Never Extractable", TTLV_BOOLEAN, COMPUTED, 4, true},
    {"Object Type", TTLV_ENUMERATION, PARAMETER, 0, false},
    {"Original Creation Date", TTLV_DATE, SINGLE, 3, true}, /* PyKMIP speaks 1.2 by default */
    {"Process Start Date", TTLV_DATE, UNENFORCED, 0, false},
    {"Protect Stop Date", TTLV_DATE, UNENFORCED, 0, false},
    {"Random Number Generator", TTLV_STRUCTURE, AT_CREATION, 3, true},
    {"Revocation Reason", TTLV_STRUCTURE, NEVER, 3, true}, /* likewise */
    {"Sensitive", TTLV_BOOLEAN, PARAMETER, 4, false},
    {"State", TTLV_ENUMERATION, COMPUTED, 0, false},
    {"Unique Identifier", TTLV_TEXT, PARAMETER, 0, false},
    {"Usage Limits", TTLV_STRUCTURE, UNENFORCED, 0, false},
};

/* The standard's other attributes. Like custom ones, they are stored as the client gives them. */
static const char *const uninterpreted_names[] = {
    "Application Specific Information",
    "Archive Date",
    "Certificate Identifier",
    "Certificate Issuer",
    "Certificate Length",
    "Certificate Subject",
    "Certificate Type",
    "Cryptographic Domain Parameters",
    "Cryptographic Parameters",
    "Destroy Date",
    "Digital Signature Algorithm",
    "Key Value Location",
    "Key Value Present",
    "Lease Time",
    "Link",
    "Object Group",
    "Operation Policy Name",
    "PKCS#12 Friendly Name",
    "X.509 Certificate Identifier",
    "X.509 Certificate Issuer",
    "X.509 Certificate Subject",
};

/* --- lists of attributes --- */

static ProtobufCBinaryData name_of(struct ttlv attribute)
{
    return ttlv_find(attribute, TAG_ATTRIBUTE_NAME).value;
}

static struct ttlv value_of(struct ttlv attribute)
{
    return ttlv_find(attribute, TAG_ATTRIBUTE_VALUE);
}

static bool is_named(struct ttlv attribute, const char *name)
{
    return km_bytes_equal(name_of(attribute), km_text_bytes(name));
}

static struct rule rule_of(struct ttlv attribute)
{
    for (size_t i = 0; i < KM_COUNT(rules); i++)
        if (is_named(attribute, rules[i].name))
            return rules[i];
    return (struct rule){.type = TTLV_ANY, .access = ANY_NUMBER};
}

static bool is_deletable(struct ttlv attribute)
{
    const struct rule rule = rule_of(attribute);

    return (rule.access == ANY_NUMBER || rule.access == SINGLE) && rule.type != TTLV_DATE &&
           !is_named(attribute, "Name");
}

/* Returns the Attribute Index of a stored attribute, or 0 if it has no usable one. */
static int64_t stored_index_of(struct ttlv attribute)
{
    const int64_t index = ttlv_find_number(attribute, TAG_ATTRIBUTE_INDEX, 0);

    return index > 0 && index <= INDEX_MAX ? index : 0;
}

/* A position among the instances of one attribute. It begins as all zeros. */
struct instance {
    struct ttlv attribute;
    int64_t index;
};

/* Advances `at`. After the last instance, its attribute is absent and its index is the next one. */
static bool next_instance(struct ttlv list, ProtobufCBinaryData name, struct instance *at)
{
    at->index += at->attribute.tag != 0;

    while (ttlv_next(list, TAG_ATTRIBUTE, &at->attribute))
        if (km_bytes_equal(name_of(at->attribute), name))
            break;

    at->index = MAX(at->index, stored_index_of(at->attribute));
    return at->attribute.tag != 0;
}

static struct ttlv first_instance(struct ttlv list, ProtobufCBinaryData name)
{
    struct instance at = {0};

    (void)next_instance(list, name, &at);
    return at.attribute;
}

static struct ttlv find_instance(struct ttlv list, ProtobufCBinaryData name, int64_t index)
{
    for (struct instance at = {0}; next_instance(list, name, &at);)
        if (at.index == index)
            return at.attribute;
    return (struct ttlv){0};
}

/* Returns the index that `attribute` has in `list`, or that it would get at the end. */
static int64_t index_in(struct ttlv list, struct ttlv attribute)
{
    struct instance at = {0};

    while (next_instance(list, name_of(attribute), &at))
        if (at.attribute.value.data == attribute.value.data)
            break;
    return at.index;
}

static bool is_first_in(struct ttlv list, struct ttlv attribute)
{
    return first_instance(list, name_of(attribute)).value.data == attribute.value.data;
}

struct ttlv kmip_attribute(struct ttlv list, const char *name)
{
    return value_of(first_instance(list, km_text_bytes(name)));
}

enum kmip_result kmip_check_name(struct kmip_call *call, struct ttlv attribute)
{
    const ProtobufCBinaryData name = name_of(attribute);
    const bool is_custom =
        name.len >= 2 && (name.data[0] == 'x' || name.data[0] == 'y') && name.data[1] == '-';

    if (is_custom || rule_of(attribute).name)
        return KMIP_OK;

    for (size_t i = 0; i < KM_COUNT(uninterpreted_names); i++)
        if (is_named(attribute, uninterpreted_names[i]))
            return KMIP_OK;

    return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                     "KMIP has no attribute '%.*s'" KM_REMEDY
                     "check its spelling, or begin a custom name with x-",
                     NAME_OF(attribute));
}

/* Checks what holds for every attribute, in a request and in the stored list. */
static enum km_err check_attribute(struct ttlv attribute, struct km_error *error)
{
    const struct ttlv value = value_of(attribute);
    const struct rule rule = rule_of(attribute);

    if (!km_kmip_is_text(name_of(attribute), KM_KMIP_NAME_MAX) || !value.tag)
        return km_fail(error, KM_ERR_ARG,
                       "an attribute needs a value, and a name of 1 to %d printable bytes",
                       KM_KMIP_NAME_MAX);
    if (ttlv_find_repeated(attribute, 0 /* repeatable */))
        return km_fail(error, KM_ERR_ARG, "an attribute has one name and one value");
    if (rule.type != TTLV_ANY && value.type != rule.type)
        return km_fail(error, KM_ERR_ARG, "'%s' has the wrong type", rule.name);
    if (!is_deletable(attribute) && value.value.len > PERMANENT_VALUE_MAX)
        return km_fail(error, KM_ERR_ARG, "'%s' has at most %d bytes", rule.name,
                       PERMANENT_VALUE_MAX);
    if (is_named(attribute, "Name") &&
        !km_kmip_is_text(ttlv_find(value, TAG_NAME_VALUE).value, KM_KMIP_NAME_MAX))
        return km_fail(error, KM_ERR_ARG, "a name must be 1 to %d bytes of printable UTF-8",
                       KM_KMIP_NAME_MAX);
    return KM_OK;
}

enum kmip_result kmip_check_attributes(struct kmip_call *call, struct ttlv list)
{
    struct km_error error = {0};
    size_t n = 0;

    for (struct ttlv attribute = {0}; ttlv_next(list, TAG_ATTRIBUTE, &attribute);) {
        if (++n > ATTRIBUTES_PER_LIST_MAX)
            return KMIP_FAIL(call, KMIP_INVALID_FIELD, "a request has at most %d attributes",
                             ATTRIBUTES_PER_LIST_MAX);
        if (check_attribute(attribute, &error))
            return KMIP_FAIL(call, KMIP_INVALID_FIELD, "%s", KM_ERROR_TEXT(&error));
    }

    return KMIP_OK;
}

static void put_attribute(struct ttlv_writer *out, ProtobufCBinaryData name, int64_t index,
                          struct ttlv value)
{
    size_t start = ttlv_begin(out, TAG_ATTRIBUTE);

    ttlv_put_bytes(out, TAG_ATTRIBUTE_NAME, name);
    if (index > 0)
        ttlv_put_number(out, TAG_ATTRIBUTE_INDEX, index);
    ttlv_put_item(out, TAG_ATTRIBUTE_VALUE, value);
    ttlv_end(out, start);
}

/* --- reading --- */

/* True if a client's request could have put `attribute` into the stored `list`. */
static bool is_storable(struct ttlv list, struct ttlv attribute)
{
    const struct rule rule = rule_of(attribute);

    if (check_attribute(attribute, NULL))
        return false;
    if (rule.access == PARAMETER || rule.access == COMPUTED || rule.access == UNENFORCED ||
        is_named(attribute, "Name"))
        return false;
    return rule.access == ANY_NUMBER ||
           (is_first_in(list, attribute) && stored_index_of(attribute) == 0);
}

void kmip_read_stored(struct kmip_object *object, struct ttlv list)
{
    struct ttlv_writer out = {.data = object->buffer, .size = sizeof(object->buffer)};
    size_t start = ttlv_begin(&out, TAG_TEMPLATE_ATTRIBUTE);

    for (struct ttlv attribute = {0}; ttlv_next(list, TAG_ATTRIBUTE, &attribute);)
        if (is_storable(list, attribute))
            put_attribute(&out, name_of(attribute), stored_index_of(attribute),
                          value_of(attribute));

    /* No client can store this much, and it would keep the key from being fetched. */
    if (out.is_full)
        ttlv_truncate(&out, TTLV_HEADER_LEN);
    object->stored = ttlv_end(&out, start);
}

static void put_number(struct ttlv_writer *out, const char *name, enum ttlv_type type,
                       int64_t number)
{
    uint8_t bytes[8];

    put_attribute(out, km_text_bytes(name), 0 /* index */, ttlv_of_number(type, number, bytes));
}

static void put_name(struct ttlv_writer *out, ProtobufCBinaryData name)
{
    size_t attribute = ttlv_begin(out, TAG_ATTRIBUTE);
    ttlv_put_bytes(out, TAG_ATTRIBUTE_NAME, km_text_bytes("Name"));

    size_t value = ttlv_begin(out, TAG_ATTRIBUTE_VALUE);
    ttlv_put_bytes(out, TAG_NAME_VALUE, name);
    ttlv_put_number(out, TAG_NAME_TYPE, NAME_IS_TEXT);

    ttlv_end(out, value);
    ttlv_end(out, attribute);
}

bool kmip_has_flag(const struct kmip_object *object, CK_ATTRIBUTE_TYPE type)
{
    return km_attr_bool(object->key->attrs, object->key->n_attrs, type, false /* absent */);
}

bool kmip_is_readable(const struct kmip_object *object)
{
    return kmip_has_flag(object, CKA_EXTRACTABLE) && !kmip_has_flag(object, CKA_SENSITIVE);
}

bool kmip_is_fresh(const struct kmip_object *object)
{
    return ttlv_number(kmip_attribute(object->stored, "Fresh"), false);
}

/* Describes how the cluster has generated the key, unless the client has done that itself. */
static void put_origin(struct ttlv_writer *out, const struct kmip_object *object)
{
    if (!kmip_attribute(object->stored, "Original Creation Date").tag)
        put_number(out, "Original Creation Date", TTLV_DATE,
                   (int64_t)(object->key->created_ms / 1000));
    if (kmip_attribute(object->stored, "Random Number Generator").tag)
        return;

    size_t attribute = ttlv_begin(out, TAG_ATTRIBUTE);
    ttlv_put_bytes(out, TAG_ATTRIBUTE_NAME, km_text_bytes("Random Number Generator"));

    size_t value = ttlv_begin(out, TAG_ATTRIBUTE_VALUE);
    ttlv_put_number(out, TAG_RNG_ALGORITHM, RNG_UNSPECIFIED); /* it may have been an HSM's */

    ttlv_end(out, value);
    ttlv_end(out, attribute);
}

/* Returns the list of all attributes except Digest, in `buffer`. */
static struct ttlv describe(const struct kmip_object *object, uint8_t buffer[DESCRIPTION_MAX])
{
    const struct ttlv uid = {TAG_ATTRIBUTE_VALUE, TTLV_TEXT, km_text_bytes(object->uid)};
    struct ttlv_writer out = {.data = buffer, .size = DESCRIPTION_MAX};
    size_t start = ttlv_begin(&out, TAG_TEMPLATE_ATTRIBUTE);

    put_attribute(&out, km_text_bytes("Unique Identifier"), 0 /* index */, uid);
    put_name(&out, object->name);
    put_number(&out, "Object Type", TTLV_ENUMERATION, object->type);
    put_number(&out, "State", TTLV_ENUMERATION, object->state);
    put_number(&out, "Sensitive", TTLV_BOOLEAN, kmip_has_flag(object, CKA_SENSITIVE));
    put_number(&out, "Extractable", TTLV_BOOLEAN, kmip_has_flag(object, CKA_EXTRACTABLE));
    put_number(&out, "Always Sensitive", TTLV_BOOLEAN, kmip_has_flag(object, CKA_ALWAYS_SENSITIVE));
    put_number(&out, "Never Extractable", TTLV_BOOLEAN,
               kmip_has_flag(object, CKA_NEVER_EXTRACTABLE));

    if (kmip_has_flag(object, CKA_LOCAL))
        put_origin(&out, object);
    if (object->type == KMIP_SYMMETRIC_KEY) {
        put_number(&out, "Cryptographic Algorithm", TTLV_ENUMERATION, KMIP_AES);
        put_number(&out, "Cryptographic Length", TTLV_INTEGER, object->bits);
    }

    const int64_t usages = kmip_has_flag(object, CKA_ENCRYPT) * KMIP_MAY_ENCRYPT |
                           kmip_has_flag(object, CKA_DECRYPT) * KMIP_MAY_DECRYPT;
    put_number(&out, "Cryptographic Usage Mask", TTLV_INTEGER,
               ttlv_find_number(object->format, TAG_CRYPTOGRAPHIC_USAGE_MASK, usages));

    for (struct ttlv attribute = {0}; ttlv_next(object->stored, TAG_ATTRIBUTE, &attribute);)
        ttlv_put_item(&out, TAG_ATTRIBUTE, attribute);

    assert(!out.is_full);
    return ttlv_end(&out, start);
}

static bool is_equal(struct ttlv a, struct ttlv b)
{
    return a.type == b.type && km_bytes_equal(a.value, b.value);
}

static bool satisfies(struct ttlv attribute, struct ttlv wanted)
{
    const struct ttlv value = value_of(attribute);

    if (is_named(attribute, "Cryptographic Usage Mask"))
        return (ttlv_number(wanted, 0) & ~ttlv_number(value, 0)) == 0;
    if (wanted.type != TTLV_STRUCTURE)
        return is_equal(value, wanted);

    /* A request need not give all members of a structure. The type of a name is not stored. */
    for (struct ttlv member = {0}; ttlv_next(wanted, TAG_ANY, &member);)
        if (member.tag != TAG_NAME_TYPE && !is_equal(ttlv_find(value, member.tag), member))
            return false;
    return true;
}

/* True if the date `name` in `list` is between the earliest and the latest such date in `wanted`.
 * An absent date counts as the largest one. */
static bool is_in_range(struct ttlv list, struct ttlv wanted, ProtobufCBinaryData name)
{
    const struct ttlv value = value_of(first_instance(list, name));
    const int64_t date = ttlv_number(value, INT64_MAX);
    bool is_after_one = false;
    bool is_before_one = false;

    if (value.tag && value.type != TTLV_DATE)
        return false;

    for (struct ttlv limit = {0}; ttlv_next(wanted, TAG_ATTRIBUTE, &limit);) {
        if (km_bytes_equal(name_of(limit), name)) {
            is_after_one |= date >= ttlv_number(value_of(limit), INT64_MAX);
            is_before_one |= date <= ttlv_number(value_of(limit), INT64_MIN);
        }
    }

    return is_after_one && is_before_one;
}

bool kmip_matches(const struct kmip_object *object, struct ttlv wanted)
{
    uint8_t buffer[DESCRIPTION_MAX];
    const struct ttlv list = describe(object, buffer);

    for (struct ttlv condition = {0}; ttlv_next(wanted, TAG_ATTRIBUTE, &condition);) {
        const ProtobufCBinaryData name = name_of(condition);
        const struct ttlv value = value_of(condition);
        struct ttlv attribute = {0};

        while (ttlv_next(list, TAG_ATTRIBUTE, &attribute))
            if (km_bytes_equal(name_of(attribute), name) && satisfies(attribute, value))
                break;
        if (!attribute.tag && !(value.type == TTLV_DATE && is_in_range(list, wanted, name)))
            return false;
    }

    return true;
}

static bool is_asked_for(const struct kmip_call *call, ProtobufCBinaryData name)
{
    for (struct ttlv asked = {0}; ttlv_next(call->payload, TAG_ATTRIBUTE_NAME, &asked);)
        if (km_bytes_equal(asked.value, name))
            return true;
    return false;
}

/* A hash confirms a guess of the value, and the servers can derive keys by hashing. Digest is
 * therefore never stored, and only a client that may fetch the value gets it. */
static enum kmip_result put_digest(struct kmip_call *call)
{
    if (!kmip_is_readable(&call->object))
        return KMIP_OK;

    size_t attribute = ttlv_begin(call->out, TAG_ATTRIBUTE);
    ttlv_put_bytes(call->out, TAG_ATTRIBUTE_NAME, km_text_bytes("Digest"));

    size_t value = ttlv_begin(call->out, TAG_ATTRIBUTE_VALUE);
    KM_TRY(kmip_put_digest(call));

    ttlv_end(call->out, value);
    ttlv_end(call->out, attribute);
    return KMIP_OK;
}

enum kmip_result kmip_get_attributes(struct kmip_call *call)
{
    uint8_t buffer[DESCRIPTION_MAX];
    const struct ttlv list = describe(&call->object, buffer);
    const bool wants_all = !ttlv_find(call->payload, TAG_ATTRIBUTE_NAME).tag;

    for (struct ttlv attribute = {0}; ttlv_next(list, TAG_ATTRIBUTE, &attribute);) {
        const ProtobufCBinaryData name = name_of(attribute);
        const struct rule rule = rule_of(attribute);

        /* Old clients fail on attributes that their version lacks, so omit those by default. */
        if (is_asked_for(call, name) ||
            (wants_all && rule.minor <= call->minor && !rule.is_by_name))
            put_attribute(call->out, name, index_in(list, attribute), value_of(attribute));
    }

    /* Reading all attributes must not count as an export, so Digest has to be named. */
    if (is_asked_for(call, km_text_bytes("Digest")))
        return put_digest(call);
    return KMIP_OK;
}

enum kmip_result kmip_get_attribute_list(struct kmip_call *call)
{
    uint8_t buffer[DESCRIPTION_MAX];
    const struct ttlv list = describe(&call->object, buffer);

    for (struct ttlv attribute = {0}; ttlv_next(list, TAG_ATTRIBUTE, &attribute);)
        if (rule_of(attribute).minor <= call->minor && is_first_in(list, attribute))
            ttlv_put_bytes(call->out, TAG_ATTRIBUTE_NAME, name_of(attribute));

    if (kmip_is_readable(&call->object))
        ttlv_put_bytes(call->out, TAG_ATTRIBUTE_NAME, km_text_bytes("Digest"));
    return KMIP_OK;
}

/* --- drafts --- */

/* Replaces an instance, or appends one if there is none with `index`. An absent `value` removes the
 * instance, which must exist. With `stores_index`, a replaced one gets an Attribute Index. */
static void set_instance(struct kmip_draft *draft, ProtobufCBinaryData name, int64_t index,
                         struct ttlv value, bool stores_index)
{
    uint8_t copy[KMIP_ATTRIBUTES_MAX];
    struct ttlv list = ttlv_end(&draft->out, 0 /* start */);

    if (draft->out.is_full)
        return;

    list.value.data = memcpy(copy, list.value.data, list.value.len);
    ttlv_truncate(&draft->out, TTLV_HEADER_LEN);

    const struct ttlv old = find_instance(list, name, index);
    for (struct ttlv item = {0}; ttlv_next(list, TAG_ANY, &item);) {
        if (item.value.data != old.value.data)
            ttlv_put_item(&draft->out, item.tag, item);
        else if (value.tag)
            put_attribute(&draft->out, name, stores_index ? index : stored_index_of(old), value);
    }

    if (!old.tag)
        put_attribute(&draft->out, name, 0 /* index */, value);
}

void kmip_draft_set(struct kmip_draft *draft, const char *name, struct ttlv value)
{
    set_instance(draft, km_text_bytes(name), 0 /* index */, value, false /* stores_index */);
}

void kmip_draft_set_date(struct kmip_draft *draft, const char *name, int64_t date)
{
    uint8_t bytes[8];

    kmip_draft_set(draft, name, ttlv_of_number(TTLV_DATE, date, bytes));
}

static void set_fresh(struct kmip_draft *draft, bool is_fresh)
{
    uint8_t bytes[8];

    kmip_draft_set(draft, "Fresh", ttlv_of_number(TTLV_BOOLEAN, is_fresh, bytes));
}

static void copy_stored(struct ttlv stored, struct kmip_draft *ret)
{
    *ret = (struct kmip_draft){.out = {.data = ret->buffer, .size = sizeof(ret->buffer)}};
    ret->date = time(NULL);
    ttlv_put_bytes(&ret->out, TAG_TEMPLATE_ATTRIBUTE, stored.value);
}

static void init_draft(struct ttlv stored, struct kmip_draft *ret)
{
    copy_stored(stored, ret);
    if (!stored.tag)
        kmip_draft_set_date(ret, "Initial Date", ret->date);
    kmip_draft_set_date(ret, "Last Change Date", ret->date);
}

void kmip_draft_copy(const struct kmip_object *object, struct kmip_draft *ret)
{
    init_draft(object->stored, ret);

    /* A key that was not made through KMIP has always been active. */
    if (!object->stored.tag)
        kmip_draft_set_date(ret, "Activation Date", ret->date);
}

void kmip_draft_served(const struct kmip_object *object, struct kmip_draft *ret)
{
    if (!object->stored.tag) {
        kmip_draft_copy(object, ret);
        return;
    }

    /* The servers let a client without the action `modify` change this, but nothing else. */
    copy_stored(object->stored, ret);
    set_fresh(ret, false);
}

static enum kmip_result set_for_client(struct kmip_call *call, struct ttlv attribute, int64_t index,
                                       struct kmip_draft *draft)
{
    const struct rule rule = rule_of(attribute);

    if (rule.access == UNENFORCED)
        return KMIP_FAIL(call, KMIP_FEATURE_NOT_SUPPORTED, "'%s' is not supported", rule.name);
    if (rule.access == NEVER || rule.access == COMPUTED)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "only the server sets '%s'", rule.name);

    /* The standard allows several names, so it has another code for a server's limit. */
    if (index > 0 && is_named(attribute, "Name"))
        return KMIP_FAIL(call, KMIP_INDEX_OUT_OF_BOUNDS,
                         "an object can have only one name" KM_REMEDY
                         "change it with Modify Attribute");
    if (index > 0 && rule.access != ANY_NUMBER)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD, "an object can have only one '%s'", rule.name);

    if (index > INDEX_MAX)
        return KMIP_FAIL(call, KMIP_INDEX_OUT_OF_BOUNDS,
                         "'%.*s' has no further index" KM_REMEDY "delete its last instance",
                         NAME_OF(attribute));

    draft->edited = name_of(attribute);
    if (is_named(attribute, "Name"))
        draft->name = ttlv_find(value_of(attribute), TAG_NAME_VALUE).value;
    else if (rule.access != PARAMETER)
        set_instance(draft, name_of(attribute), index, value_of(attribute),
                     false /* stores_index */);

    /* Let dates use the reserve, so that a full list cannot prevent postponing a deactivation. */
    const bool uses_reserve = draft->out.len > KMIP_ATTRIBUTES_MAX - KMIP_ATTRIBUTES_RESERVE;
    if (draft->out.is_full || (uses_reserve && rule.type != TTLV_DATE))
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "with '%.*s', the object's attributes exceed %d bytes" KM_REMEDY
                         "shorten them",
                         NAME_OF(attribute), KMIP_ATTRIBUTES_MAX - KMIP_ATTRIBUTES_RESERVE);
    return KMIP_OK;
}

enum kmip_result kmip_draft_new(struct kmip_call *call, struct ttlv list, struct kmip_draft *ret)
{
    if (ttlv_find(list, TAG_NAME).tag)
        return KMIP_FAIL(call, KMIP_ITEM_NOT_FOUND, "named templates are not supported");
    KM_TRY(kmip_check_attributes(call, list));

    init_draft((struct ttlv){0}, ret);
    for (struct ttlv attribute = {0}; ttlv_next(list, TAG_ATTRIBUTE, &attribute);) {
        /* The server assigns the indexes. The draft lacks the name and the parameters. */
        const int64_t next = MAX(1, index_in(ttlv_end(&ret->out, 0 /* start */), attribute));

        KM_TRY(set_for_client(call, attribute, is_first_in(list, attribute) ? 0 : next, ret));
    }

    unsigned level = 0;

    KM_TRY(kmip_store_level(call, &level));
    if (level >= KMIP_ATTRIBUTES_LEVEL && !kmip_attribute(list, "Fresh").tag)
        set_fresh(ret, true);
    return KMIP_OK;
}

/* --- changing --- */

static enum kmip_result add_or_modify(struct kmip_call *call, bool adds)
{
    uint8_t buffer[DESCRIPTION_MAX];
    struct kmip_draft draft;

    const struct ttlv attribute = ttlv_find(call->payload, TAG_ATTRIBUTE);
    if (!attribute.tag)
        return KMIP_FAIL(call, KMIP_MISSING_DATA, "the request has no attribute");
    if (adds && ttlv_find(attribute, TAG_ATTRIBUTE_INDEX).tag)
        return KMIP_FAIL(call, KMIP_INVALID_FIELD,
                         "the server assigns the index of a new attribute" KM_REMEDY
                         "omit Attribute Index");

    /* The first name that a client adds replaces the default, which is the identifier. */
    if (is_named(attribute, "Name") &&
        km_bytes_equal(call->object.name, km_text_bytes(call->object.uid)))
        adds = false;

    const struct rule rule = rule_of(attribute);
    const struct ttlv list = describe(&call->object, buffer);
    const int64_t next = index_in(list, attribute);
    const int64_t index = adds ? next : ttlv_find_number(attribute, TAG_ATTRIBUTE_INDEX, 0);

    if (rule.access == NEVER || rule.access == COMPUTED || rule.access == AT_CREATION ||
        rule.access == PARAMETER ||
        (rule.access == UNTIL_ACTIVE && call->object.state >= KMIP_ACTIVE) ||
        (rule.access == UNTIL_DEACTIVATED && call->object.state >= KMIP_DEACTIVATED))
        return KMIP_FAIL(call, KMIP_PERMISSION_DENIED,
                         "'%s' is read-only, or can no longer be changed", rule.name);
    if (adds && next > 0 && rule.access != ANY_NUMBER && !is_named(attribute, "Name"))
        return KMIP_FAIL(call, KMIP_ILLEGAL_OPERATION,
                         "the object can have only one '%s'" KM_REMEDY "use Modify Attribute",
                         rule.name);
    if (!adds && !find_instance(list, name_of(attribute), index).tag)
        return KMIP_FAIL(call, next == 0 ? KMIP_INVALID_FIELD : KMIP_ITEM_NOT_FOUND,
                         "the object has no '%.*s' with this index" KM_REMEDY "use Add Attribute",
                         NAME_OF(attribute));

    kmip_draft_copy(&call->object, &draft);
    KM_TRY(set_for_client(call, attribute, index, &draft));
    KM_TRY(kmip_store_update(call, &draft));

    put_attribute(call->out, name_of(attribute), index, value_of(attribute));
    return KMIP_OK;
}

enum kmip_result kmip_add_attribute(struct kmip_call *call)
{
    return add_or_modify(call, true /* adds */);
}

enum kmip_result kmip_modify_attribute(struct kmip_call *call)
{
    return add_or_modify(call, false /* adds */);
}

/* Stores the index of the instance after the one with `index`, so that it keeps it when that one is
 * deleted (KMIP 1.4 2.1.1). */
static enum kmip_result keep_next_index(struct kmip_call *call, ProtobufCBinaryData name,
                                        int64_t index, struct kmip_draft *draft)
{
    const struct ttlv next = find_instance(call->object.stored, name, index + 1);
    unsigned level = 0;

    if (!next.tag)
        return KMIP_OK;

    KM_TRY(kmip_store_level(call, &level));
    if (level < KMIP_ATTRIBUTES_LEVEL)
        return KMIP_FAIL(
            call, KMIP_FEATURE_NOT_SUPPORTED,
            "the later instances of '%.*s' keep their indexes only from feature level %d" KM_REMEDY
            "delete them first, or ask an operator to run `keymoot cluster upgrade`",
            NAME_OF(next), KMIP_ATTRIBUTES_LEVEL);

    set_instance(draft, name, index + 1, value_of(next), true /* stores_index */);
    return KMIP_OK;
}

enum kmip_result kmip_delete_attribute(struct kmip_call *call)
{
    const int64_t index = ttlv_find_number(call->payload, TAG_ATTRIBUTE_INDEX, 0);
    const ProtobufCBinaryData name = name_of(call->payload);
    uint8_t buffer[DESCRIPTION_MAX];
    struct kmip_draft draft;

    const struct ttlv attribute = find_instance(describe(&call->object, buffer), name, index);
    if (!attribute.tag)
        return KMIP_FAIL(call, KMIP_ITEM_NOT_FOUND, "the object has no '%.*s' with this index",
                         NAME_OF(call->payload));
    if (!is_deletable(attribute))
        return KMIP_FAIL(call, KMIP_PERMISSION_DENIED, "'%.*s' cannot be deleted",
                         NAME_OF(attribute));

    kmip_draft_copy(&call->object, &draft);
    KM_TRY(keep_next_index(call, name, index, &draft));
    set_instance(&draft, name, index, (struct ttlv){0}, false /* stores_index */);
    KM_TRY(kmip_store_update(call, &draft));

    put_attribute(call->out, name, index, value_of(attribute));
    return KMIP_OK;
}
