/* SPDX-License-Identifier: Apache-2.0
 *
 * Memory and references that last until a call ends or starts again.
 */
#pragma once

#include "common/object/metadata_cache.h"
#include "server/service/call/op_table.h"
#include "server/service/state/policy_cache.h"
#include "server/store/store.h"

/* Returns zeroed memory for `n` elements of `size` bytes, which is wiped when the call ends. NULL:
 * out of memory, or over KM_ARENA_MAX. */
void *km_call_alloc(struct km_call *call, size_t n, size_t size);

/* As km_call_alloc, for a copy of `len` bytes that is followed by a NUL byte. */
void *km_call_copy(struct km_call *call, const void *data, size_t len);

/* As km_call_alloc, for a repeated field: returns `n` pointers to initialized messages. */
void *km_call_alloc_messages(struct km_call *call, const ProtobufCMessageDescriptor *type,
                             size_t n);

/* Each km_call_own function transfers ownership to the call. When out of memory, it releases its
 * argument at once and returns false. */

/* Takes `len` malloc'ed bytes, to be wiped and freed. `data` may be NULL. */
bool km_call_own(struct km_call *call, void *data, size_t len);

/* Takes a message that was unpacked with the default allocator. */
bool km_call_own_message(struct km_call *call, ProtobufCMessage *message);

/* Takes a reference to a policy. */
bool km_call_own_policy(struct km_call *call, const struct km_policies *policies);

/* Takes another call, such as a member of a batch. */
bool km_call_own_call(struct km_call *call, struct km_call *other);

/* Takes a reference to cached metadata. */
bool km_call_own_shared_metadata(struct km_call *call, struct km_shared_metadata *shared);

/* Takes a reference to a stored object. */
bool km_call_own_object(struct km_call *call, const struct km_object *object);

/* Releases everything that the call took, and call->prepared.secrets. The arena is not affected. */
void km_call_clean(struct km_call *call);

/* As km_store_series, but the call owns `*ret`. Errors: out of memory. */
enum km_flow km_call_series(struct km_call *call, const uint8_t id[KM_ID_LEN],
                            const Kml__Series **ret);

/* Encodes `message` into the call's memory. Errors: out of memory. */
enum km_flow km_call_encode(struct km_call *call, const ProtobufCMessage *message,
                            ProtobufCBinaryData *ret);

/* Counts `len` bytes of stored attributes that the call is about to decode. Only the quotas limit
 * the size of a key's versions, so an identity can have one call at a time that decodes very much.
 * May wait on a blocking thread. Errors: BUSY; out of memory. */
enum km_flow km_call_charge_decoding(struct km_call *call, size_t len);

/* True if the call has decoded so much that it holds its identity's one place for such calls. */
bool km_call_is_large(const struct km_call *call);
