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
