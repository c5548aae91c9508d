/* SPDX-License-Identifier: Apache-2.0
 *
 * A library that is preloaded into keymootd. It damages each command once the server has decoded it
 * for the check before a proposal, so that the server has a fatal error as soon as it leads.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <protobuf-c/protobuf-c.h>
#include <string.h>

ProtobufCMessage *protobuf_c_message_unpack(const ProtobufCMessageDescriptor *descriptor,
                                            ProtobufCAllocator *allocator, size_t len,
                                            const uint8_t *data)
{
    __typeof__(&protobuf_c_message_unpack) real = dlsym(RTLD_NEXT, "protobuf_c_message_unpack");
    ProtobufCMessage *message = real(descriptor, allocator, len, data);

    if (strcmp(descriptor->name, "kml.Command") == 0)
        memset((uint8_t *)data, 0xff, len);
    return message;
}
