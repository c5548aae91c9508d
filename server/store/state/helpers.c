/* SPDX-License-Identifier: Apache-2.0
 *
 * What all parts of the store use: allocation that cannot fail, checks of messages, and the outcome
 * of a command. Any thread.
 */
#include "server/store/state/state.h"

#include "common/wire/message.h"

#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void *check_allocation(void *p)
{
    if (p)
        return p;

    fprintf(stderr, "keymootd: out of memory while applying the log; "
                    "aborting to avoid diverging from the other servers\n");
    abort();
}

void *km_xcalloc(size_t size)
{
    return check_allocation(calloc(1, size));
}

void *km_xrealloc(void *old, size_t size)
{
    return check_allocation(realloc(old, size));
}

char *km_xstrdup(const char *text)
{
    return check_allocation(strdup(text));
}

ProtobufCBinaryData km_xbytes_dup(const void *data, size_t len)
{
    ProtobufCBinaryData copy = {len, km_xcalloc(len + 1)};

    if (len > 0)
        memcpy(copy.data, data, len);
    return copy;
}

void *km_xmessage_dup(const ProtobufCMessage *message)
{
    return check_allocation(km_message_dup(message));
}

static void *xallocator_alloc(void *arg, size_t size)
{
    (void)arg;
    return check_allocation(malloc(size ? size : 1));
}

static void xallocator_free(void *arg, void *p)
{
    (void)arg;
    free(p);
}

ProtobufCAllocator km_xallocator = {.alloc = xallocator_alloc, .free = xallocator_free};

static bool member_has_unknown(const ProtobufCMessage *message,
                               const ProtobufCFieldDescriptor *field)
{
    const char *base = (const char *)message;
    const void *member = base + field->offset;

    if (field->label == PROTOBUF_C_LABEL_REPEATED) {
        size_t n = *(const size_t *)(base + field->quantifier_offset);
        ProtobufCMessage *const *messages = *(ProtobufCMessage *const *const *)member;
        for (size_t i = 0; i < n; i++)
            if (km_has_unknown_fields(messages[i]))
                return true;
        return false;
    }

    if ((field->flags & PROTOBUF_C_FIELD_FLAG_ONEOF) &&
        *(const uint32_t *)(base + field->quantifier_offset) != field->id)
        return false;

    const ProtobufCMessage *inner = *(ProtobufCMessage *const *)member;
    return inner && km_has_unknown_fields(inner);
}

bool km_has_unknown_fields(const ProtobufCMessage *message)
{
    if (message->n_unknown_fields)
        return true;

    for (unsigned i = 0; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];
        if (field->type == PROTOBUF_C_TYPE_MESSAGE && member_has_unknown(message, field))
            return true;
    }

    return false;
}

int km_bytes_cmp(ProtobufCBinaryData a, ProtobufCBinaryData b)
{
    if (a.len != b.len)
        return a.len < b.len ? -1 : 1;
    return a.len > 0 ? memcmp(a.data, b.data, a.len) : 0;
}

bool km_text_fits(const char *text, size_t len_max)
{
    size_t len = strlen(text);
    return len > 0 && len <= len_max;
}

bool km_refuse(struct km_outcome *outcome, uint64_t rv, const char *format, ...)
{
    va_list args;

    outcome->error.rv = rv;
    va_start(args, format);
    km_error_vset(&outcome->error, format, args);
    va_end(args);
    return false;
}

void km_outcome_add_id(struct km_outcome *outcome, const uint8_t id[KM_ID_LEN])
{
    memcpy(outcome->ids[outcome->n_ids++], id, KM_ID_LEN);
}
