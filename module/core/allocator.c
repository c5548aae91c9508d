/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps the module's memory with one allocator. If an application with its own allocator loads the
 * module with RTLD_DEEPBIND, as BIND does, the module gets libc's malloc and free, while libc and
 * the libraries that were already loaded use the application's. Neither side may then free what
 * the other has allocated.
 *
 * Only keymoot-pkcs11.so links this file, and it exports none of these functions. They also serve
 * its static copy of OpenSSL. No state; any thread.
 */
#include <errno.h>
#include <protobuf-c/protobuf-c.h>
#include <stdlib.h>
#include <string.h>

/* --- replacements for the libc functions that allocate for their caller --- */

char *strdup(const char *s)
{
    size_t size = strlen(s) + 1;
    char *copy = malloc(size);

    if (copy)
        memcpy(copy, s, size);
    return copy;
}

void *reallocarray(void *ptr, size_t nmemb, size_t size)
{
    size_t total;

    if (__builtin_mul_overflow(nmemb, size, &total)) {
        errno = ENOMEM;
        return NULL;
    }

    return realloc(ptr, total);
}

/* --- the default allocator of protobuf-c, which may be a shared library --- */

static void *allocate(void *unused, size_t size)
{
    (void)unused;
    return malloc(size);
}

static void release(void *unused, void *data)
{
    (void)unused;
    free(data);
}

static ProtobufCAllocator own_allocator = {allocate, release, NULL};

/* The linker redirects the calls; see --wrap in module/local.mk. */
__typeof__(protobuf_c_message_unpack) real_unpack __asm__("__real_protobuf_c_message_unpack");
__typeof__(real_unpack) wrap_unpack __asm__("__wrap_protobuf_c_message_unpack");
__typeof__(protobuf_c_message_free_unpacked)
    real_free __asm__("__real_protobuf_c_message_free_unpacked");
__typeof__(real_free) wrap_free __asm__("__wrap_protobuf_c_message_free_unpacked");

ProtobufCMessage *wrap_unpack(const ProtobufCMessageDescriptor *descriptor,
                              ProtobufCAllocator *allocator, size_t len, const uint8_t *data)
{
    return real_unpack(descriptor, allocator ? allocator : &own_allocator, len, data);
}

void wrap_free(ProtobufCMessage *message, ProtobufCAllocator *allocator)
{
    real_free(message, allocator ? allocator : &own_allocator);
}
