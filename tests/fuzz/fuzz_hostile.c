/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the module with a malicious, authenticated server. Genuine replies get flipped bits or
 * altered attributes, lengths, counts and return values, or are replaced by earlier replies. The
 * module must not crash or leak, and a successful call must not overrun a buffer or return an
 * invalid handle (checked in api_calls.c).
 */
#include "tests/fuzz/api_calls.h"

#include "common/pkcs11/attr.h"

#include <stdlib.h>
#include <string.h>

#define OLD_MAX 32

static uint64_t state;
static struct {
    uint8_t *packed;
    size_t len;
} old[OLD_MAX];

static size_t below(size_t n)
{
    state ^= state >> 12;
    state ^= state << 25;
    state ^= state >> 27;
    return n == 0 ? 0 : (size_t)((state * 0x2545f4914f6cdd1dULL) >> 33) % n;
}

static uint64_t boundary_number(void)
{
    static const uint64_t values[] = {
        0, 1, 2, 255, 256, 65536, 0x7fffffff, 0x80000000, 0xffffffff, UINT64_MAX / 2, UINT64_MAX};

    return values[below(sizeof(values) / sizeof(values[0]))];
}

static void resize_bytes(ProtobufCBinaryData *b)
{
    static const size_t lens[] = {0, 1, 7, 8, 9, 15, 16, 17, 64, 300, 70000};
    size_t len = lens[below(sizeof(lens) / sizeof(lens[0]))];
    uint8_t *data = calloc(1, len + 1);

    assert(data != NULL);
    for (size_t i = 0; i < len; i++)
        data[i] = (uint8_t)(i < b->len ? b->data[i] : below(256));
    free(b->data);
    *b = (ProtobufCBinaryData){len, data};
}

static void change_object(Kmw__Object *object)
{
    size_t at = below(object->n_attrs);

    switch (below(8)) {
    case 0:
        resize_bytes(&object->id);
        break;
    case 1:
        resize_bytes(&object->sealed);
        break;
    case 2:
        object->version = boundary_number();
        break;
    case 3: /* remove an attribute */
        if (object->n_attrs == 0)
            break;

        kmw__attr__free_unpacked(object->attrs[at], NULL);
        object->attrs[at] = object->attrs[--object->n_attrs];
        break;
    case 4:
        if (object->n_attrs > 0)
            object->attrs[at]->type =
                below(2) ? boundary_number() : object->attrs[below(object->n_attrs)]->type;
        break;
    default: /* change a value, such as the class, key type, a length or a boolean */
        if (object->n_attrs > 0)
            resize_bytes(&object->attrs[at]->value);
    }
}

static void change_reply(Kmw__Reply *reply)
{
    Kmw__ObjectsReply *objects =
        reply->result_case == KMW__REPLY__RESULT_OBJECTS ? reply->objects : NULL;

    switch (below(8)) {
    case 0:
        reply->rv = below(2) ? CKR_OK : boundary_number();
        break;
    case 1:
        reply->token_version = boundary_number();
        break;
    case 2:
        reply->verdict = (Kmw__Reply__Verdict)below(5);
        break;
    case 3:
        if (objects != NULL)
            objects->more = !objects->more;
        break;
    case 4: /* remove an object */
        if (objects != NULL && objects->n_objects > 0)
            kmw__object__free_unpacked(objects->objects[--objects->n_objects], NULL);
        break;
    default:
        if (objects != NULL && objects->n_objects > 0) {
            change_object(objects->objects[below(objects->n_objects)]);
        } else if (reply->result_case == KMW__REPLY__RESULT_USE) {
            resize_bytes(&reply->use->data);
        } else if (reply->result_case == KMW__REPLY__RESULT_LOGIN) {
            resize_bytes(&reply->login->ticket);
        } else if (reply->result_case == KMW__REPLY__RESULT_TOKEN_LIST &&
                   reply->token_list->n_tokens > 0) {
            if (below(2))
                resize_bytes(&reply->token_list->tokens[0]->id);
            else
                reply->token_list->tokens[0]->slot = boundary_number();
        } else if (reply->result_case == KMW__REPLY__RESULT_CLIENT_REGISTER) {
            reply->client_register->window = (uint32_t)boundary_number();
        }
    }
}

static void tamper(uint8_t **packed, size_t *len)
{
    size_t at = below(OLD_MAX);
    size_t kind = below(16);
    Kmw__Reply *reply;

    if (kind < 8) /* leave half of the replies intact, so that calls make progress */
        return;
    if (kind == 8 && old[at].packed != NULL) { /* replay an earlier reply */
        free(*packed);
        *packed = malloc(old[at].len + 1);
        assert(*packed != NULL);
        *len = old[at].len;
        memcpy(*packed, old[at].packed, *len);
        return;
    }

    if (kind == 9 && *len <= 65536) {
        free(old[at].packed);
        old[at].packed = malloc(*len + 1);
        assert(old[at].packed != NULL);
        old[at].len = *len;
        memcpy(old[at].packed, *packed, *len);
        return;
    }

    if (kind == 10 && *len > 0) {
        (*packed)[below(*len)] ^= (uint8_t)(1u << below(8));
        return;
    }

    reply = kmw__reply__unpack(NULL, *len, *packed);
    if (reply == NULL)
        return;

    change_reply(reply);
    *len = kmw__reply__get_packed_size(reply);
    free(*packed);
    *packed = malloc(*len + 1);
    assert(*packed != NULL);
    kmw__reply__pack(reply, *packed);
    kmw__reply__free_unpacked(reply, NULL);
}

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    api_seeds(add);
}

static void free_old_replies(void)
{
    for (size_t i = 0; i < OLD_MAX; i++)
        free(old[i].packed);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    if (api_tamper == NULL) {
        api_start();
        atexit(free_old_replies);
    }

    /* Seed the generator from the input alone, so that a run is reproducible. */
    state = 0x9e3779b97f4a7c15ULL;
    for (size_t i = 0; i < len; i++)
        state = (state ^ data[i]) * 0x100000001b3ULL;
    state |= 1;
    api_tamper = tamper;
    api_run(data, len);
    return 0;
}
