/* SPDX-License-Identifier: Apache-2.0
 *
 * Mutations of a message tree. They are driven by the protobuf-c descriptors and by the attribute
 * and mechanism tables, so new operations and fields are fuzzed without a change to this file.
 */
#include "tests/fuzz/mutator.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"
#include "common/object/object.pb-c.h"
#include "tests/fuzz/variables.h"

#include <string.h>

#define MESSAGE_WEIGHT 6 /* a submessage is chosen this many times as often as a scalar */
#define GROWTH_MAX 64    /* bytes that one mutation adds to a string */
#define INLINE_MAX 4096  /* bytes of a variable that may be replaced by its value */
#define GRAFT_TRIES 32

#define PICK(array) ((array)[below(ARRAY_LEN(array))])

static uint64_t random_state;

static uint64_t below(uint64_t limit)
{
    return fuzz_random(&random_state) % limit;
}

static bool one_in(unsigned n)
{
    return below(n) == 0;
}

/* --- values --- */

static uint64_t mutate_number(uint64_t value)
{
    switch (below(7)) {
    case 0:
        return below(8);
    case 1:
        return 8 * below(66);
    case 2:
        return value + below(9) - 4;
    case 3:
        return (UINT64_C(1) << below(64)) - below(2);
    case 4:
        return -below(64);
    case 5:
        return constants[below(n_constants)].value;
    default:
        LLVMFuzzerMutate((uint8_t *)&value, sizeof(value), sizeof(value));
        return value;
    }
}

static const struct km_mech *pick_mechanism(void)
{
    size_t n;
    const struct km_mech *mechanisms = km_mechs(&n);

    return &mechanisms[below(n)];
}

static void mutate_varint(struct node *node)
{
    ProtobufCType type = node->field ? node->field->type : PROTOBUF_C_TYPE_UINT64;

    if (type == PROTOBUF_C_TYPE_BOOL) {
        node->value = !node->value;
    } else if (type == PROTOBUF_C_TYPE_ENUM && !one_in(8)) {
        const ProtobufCEnumDescriptor *values = node->field->descriptor;

        node->value = values->values[below(values->n_values)].value;
    } else if (type == PROTOBUF_C_TYPE_UINT64 && km_mech(node->value) && one_in(2)) {
        node->value = pick_mechanism()->type;
    } else {
        node->value = mutate_number(node->value);
    }
}

static void use_variable(struct node *node)
{
    const char *name = variable_pick(node->bytes, fuzz_random(&random_state));

    node->bytes = scratch_copy(name, strlen(name));
}

static void mutate_bytes(struct node *node)
{
    static const size_t lengths[] = {0,  1,  4,  7,  8,  12, 15,  16,  17,
                                     24, 32, 33, 48, 64, 65, 255, 256, 513};
    size_t len = PICK(lengths);
    uint8_t *data = scratch_alloc(node->bytes.len + len + GROWTH_MAX);

    memset(data, (int)below(256), len);
    if (node->bytes.len > 0)
        memcpy(data, node->bytes.data, node->bytes.len);
    if (node->bytes.len > 0 && !one_in(3))
        len = LLVMFuzzerMutate(data, node->bytes.len, node->bytes.len + GROWTH_MAX);

    node->bytes = (ProtobufCBinaryData){len, data};
}

/* Gives `node` a well-formed value for the attribute. False if any bytes are well-formed. */
static bool mutate_attribute(uint64_t type, struct node *node)
{
    static const char *const dates[] = {"19991231", "20300101", "20300102", "20991231"};
    uint64_t old = node->bytes.len == 8 ? km_attr_get_u64(node->bytes.data) : 0;

    switch (km_attr_kind(type)) {
    case KM_ATTR_BOOL:
        node->bytes =
            attribute_encode(type, node->bytes.len > 0 ? !node->bytes.data[0] : one_in(2));
        return true;
    case KM_ATTR_ULONG:
        node->bytes = attribute_encode(type, type == CKA_KEY_TYPE ? pick_mechanism()->key_type
                                                                  : mutate_number(old));
        return true;
    case KM_ATTR_MECHANISMS:
        node->bytes = attribute_encode(type, pick_mechanism()->type);
        return true;
    case KM_ATTR_DATE:
        node->bytes = scratch_copy(PICK(dates), 8);
        return true;
    default:
        return false;
    }
}

/* --- structure --- */

static void mutate_message(struct node *message);

static void mutate_field(struct node *message, struct node *child)
{
    const ProtobufCBinaryData *value = variable_get(child->bytes);

    if (value && (value->len == 0 || value->len > INLINE_MAX || one_in(2))) {
        use_variable(child);
        return;
    }

    /* Replace the variable by its value, in order to tamper with a genuine ticket or blob. */
    if (value) {
        child->bytes = *value;
        message_expand(message, child);
    }

    if (child->is_varint) {
        mutate_varint(child);
    } else if (child->type && !one_in(200)) {
        mutate_message(child);
    } else {
        child->type = NULL;
        if (message_is_attribute(message) && !one_in(8) &&
            mutate_attribute(message->children->value, child))
            return;
        if (one_in(6))
            use_variable(child);
        else
            mutate_bytes(child);
    }
}

/* Returns a random field of `message`, or NULL if it has none. */
static struct node *pick_child(const struct node *message)
{
    struct node *picked = NULL;
    unsigned total = 0;

    for (struct node *child = message->children; child; child = child->next) {
        unsigned weight = child->type ? MESSAGE_WEIGHT : 1;

        total += weight;
        if (below(total) < weight)
            picked = child;
    }

    return picked;
}

static bool is_repeated(const struct node *node)
{
    return !node->field || node->field->label == PROTOBUF_C_LABEL_REPEATED;
}

static bool is_in_oneof(const struct node *node)
{
    return node->field && (node->field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF);
}

static void remove_child(struct node *message, const struct node *child)
{
    struct node **link = &message->children;

    while (*link != child)
        link = &(*link)->next;
    *link = child->next;
}

/* Removes the fields that a well-formed message cannot have together with `added`. */
static void remove_conflicts(struct node *message, const struct node *added)
{
    if (is_repeated(added))
        return;

    for (struct node *child = message->children; child; child = child->next)
        if (child != added &&
            (child->tag == added->tag || (is_in_oneof(child) && is_in_oneof(added))))
            remove_child(message, child);
}

/* Inserts a shallow copy of `node` at a random position and returns it. */
static struct node *insert_copy(struct node *message, const struct node *node)
{
    struct node *before = pick_child(message);
    struct node **link = before && !one_in(3) ? &before->next : &message->children;
    struct node *copy = scratch_alloc(sizeof(*copy));

    *copy = *node;
    copy->next = *link;
    *link = copy;
    return copy;
}

static void add_field(struct node *message)
{
    const ProtobufCMessageDescriptor *type = message->type;

    /* Unknown fields in a request all meet one check; those in a stored record travel further. */
    unsigned unknown_odds = strcmp(type->package_name, "kml") == 0 ? 3 : 20;
    bool is_known = type->n_fields > 0 && !one_in(unknown_odds);
    struct node *child =
        message_add(message, is_known ? type->fields[below(type->n_fields)].id : 1 + below(2000));

    remove_conflicts(message, child);
    message_expand(message, child);

    if (message_is_attribute(child)) {
        size_t n;
        const struct km_attr_row *rows = km_attr_rows(&n);

        message = child;
        message_add(message, 1 /* type */)->value = rows[below(n)].type;
        child = message_add(message, 2 /* value */);
        message_expand(message, child);
    }

    if (!child->type || child->type->n_fields > 0)
        mutate_field(message, child);
}

static void mutate_message(struct node *message)
{
    struct node *child = pick_child(message);

    /* Most of the logic is behind the inner messages, so the outer ones mostly keep their shape. */
    bool is_outer = child && child->type && !message_is_attribute(child);
    if (!child || one_in(is_outer ? 12 : 3))
        add_field(message);
    else if (one_in(is_outer ? 25 : 6))
        remove_child(message, child);
    else if (one_in(is_repeated(child) ? 25 : 100))
        insert_copy(message, child);
    else
        mutate_field(message, child);
}

/* Returns `message` or a random message inside it. */
static struct node *pick_message(struct node *message)
{
    struct node *child = pick_child(message);

    return child && child->type && !one_in(5) ? pick_message(child) : message;
}

static void graft(struct node *root, struct node *other)
{
    struct node *from = pick_message(other);
    struct node *part = pick_child(from);

    for (int i = 0; part && i < GRAFT_TRIES; i++) {
        struct node *to = pick_message(root);

        if (to->type == from->type) {
            remove_conflicts(to, insert_copy(to, part));
            return;
        }
    }
}

static bool is_record_variable(const struct node *node)
{
    return node->field && node->field->descriptor == &kml__object__descriptor &&
           variable_get(node->bytes);
}

/* Chooses one of the keys, templates and mechanisms below `message`; `*count` counts them. */
static void pick_argument(struct node *message, unsigned *count, struct node **ret)
{
    bool is_argument = is_record_variable(message) || message->type == &kmw__key__descriptor ||
                       message->type == &kmw__template__descriptor ||
                       message->type == &kmw__mechanism__descriptor;

    if (is_argument && one_in(++*count))
        *ret = message;

    for (struct node *child = message->children; child; child = child->next)
        pick_argument(child, count, ret);
}

static void replace_key(struct node *key)
{
    const char *text = one_in(2) ? "id: $id.0" : "sealed: $blob.0";

    key->children = message_from_text(key->type, text)->children;
    use_variable(key->children);
}

/* Changes a key, template or mechanism in a way that usually passes validation and so reaches the
 * policy. False if there is none. */
static bool mutate_argument(struct node *root)
{
    struct node *argument = NULL;
    unsigned count = 0;

    pick_argument(root, &count, &argument);
    if (!argument)
        return false;

    struct node *child = pick_child(argument);
    if (argument->type == &kmw__key__descriptor)
        replace_key(argument);
    else if (is_record_variable(argument))
        use_variable(argument);
    else if (!child || one_in(3))
        add_field(argument);
    else if (message_is_attribute(child) && child->children && child->children->next)
        mutate_field(child, child->children->next);
    else
        mutate_field(argument, child);
    return true;
}

/* Forges the session objects that `message` refers to; false if there are none. An authenticated
 * value is refused in the same way after any one edit, so coverage cannot lead to a forgery step
 * by step. Each of its fields is therefore kept, changed or removed in a single mutation. */
static bool forge(struct node *message)
{
    bool has_forged = false;

    for (struct node *child = message->children; child; child = child->next) {
        const ProtobufCBinaryData *value = variable_get(child->bytes);
        struct node copy = *child;

        if (!value) {
            has_forged |= forge(child);
            continue;
        }

        copy.bytes = *value;
        message_expand(message, &copy);
        if (!copy.children)
            continue;

        *child = copy;
        for (struct node *field = child->children; field; field = field->next) {
            if (!field->type && one_in(2))
                remove_child(child, field);
            else
                for (uint64_t edits = below(3); edits > 0; edits--)
                    mutate_field(child, field);
        }

        has_forged = true;
    }

    return has_forged;
}

/* --- hooks --- */

static struct node *decode_input(const uint8_t *data, size_t len)
{
    struct node *root = message_decode(fuzz_input_type, data, len);

    return root->type ? root : message_decode(fuzz_input_type, NULL, 0);
}

static size_t encode_input(const struct node *root, uint8_t *ret, size_t len_max)
{
    ProtobufCBinaryData bytes = message_encode(root);

    if (bytes.len > len_max)
        return 0;

    memcpy(ret, bytes.data, bytes.len);
    return bytes.len;
}

size_t LLVMFuzzerCustomMutator(uint8_t *data, size_t len, size_t len_max, unsigned seed)
{
    random_state = seed;
    scratch_reset();

    struct node *root = decode_input(data, len);
    bool is_mutated = (one_in(8) && forge(root)) || (one_in(2) && mutate_argument(root));

    if (!is_mutated)
        mutate_message(root);
    return encode_input(root, data, len_max);
}

size_t LLVMFuzzerCustomCrossOver(const uint8_t *data, size_t len, const uint8_t *other,
                                 size_t other_len, uint8_t *ret, size_t len_max, unsigned seed)
{
    random_state = seed;
    scratch_reset();

    /* libFuzzer calls both hooks equally often, but mutations find more. */
    if (!one_in(3))
        return 0;

    struct node *root = decode_input(data, len);
    graft(root, decode_input(other, other_len));
    return encode_input(root, ret, len_max);
}
