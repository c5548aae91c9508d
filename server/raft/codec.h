/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes and decodes libraft's messages. The sender's id and address are not encoded: they come
 * from the authenticated connection. docs/formats/wire.md describes the format.
 *
 * All functions are stateless and may be called on any thread.
 */
#pragma once

#include "common/util/error.h"

#include <raft.h>
#include <stddef.h>
#include <stdint.h>

#define KM_CODEC_VERSION 1
#define KM_CODEC_ENTRIES_MAX 4096u /* per AppendEntries */

/* Bytes per entry. Exceeds KM_COMMAND_MAX and the size of any configuration. */
#define KM_CODEC_ENTRY_MAX (2u * 1024 * 1024)

/* An AppendEntries is split after this many bytes of entries. */
#define KM_CODEC_PART_MAX (1024u * 1024)
#define KM_CODEC_SERVERS_MAX 64u   /* per configuration */
#define KM_CODEC_ADDRESS_MAX 1024u /* bytes per packed address */

/* Bytes per snapshot, whose length is sent in 32 bits. The policy's parser keeps the quota
 * mib_total well below this. */
#define KM_CODEC_SNAPSHOT_MAX (4000u * 1024 * 1024)

/* Returns how many entries, starting at `first`, belong in the next message. A message holds
 * about KM_CODEC_PART_MAX bytes, and a RAFT_CHANGE entry always starts a new one (bug B in
 * workarounds.md). */
unsigned km_codec_split(const struct raft_append_entries *args, unsigned first);

/* Encodes `message`. For an AppendEntries, only the `n` entries starting at `first` are encoded:
 * prev_log_index and prev_log_term refer to the preceding entry, and leader_commit is capped at
 * the last encoded entry unless this is the final part.
 *
 * `*ret` starts with `reserve` unused bytes for a header; the caller frees it. Errors:
 * KM_ERR_NOMEM, KM_ERR_TOO_LARGE, KM_ERR_UNSUPPORTED (unknown message type). */
enum km_err km_codec_encode(const struct raft_message *message, unsigned first, unsigned n,
                            size_t reserve, uint8_t **ret, size_t *ret_len) KM_CHECKED;

/* Encodes an InstallSnapshot without the snapshot data. Appending the data gives the complete
 * message. The caller frees `*ret`. Errors: KM_ERR_NOMEM, KM_ERR_TOO_LARGE. */
enum km_err km_codec_encode_snapshot_header(const struct raft_message *message, uint8_t **ret,
                                            size_t *ret_len) KM_CHECKED;

/* Allows for one election every 30 ms for four years. */
#define KM_CODEC_TERM_JUMP (UINT64_C(1) << 32)

/* Returns false if the encoded message's term exceeds `current_term` by more than
 * KM_CODEC_TERM_JUMP. Such a term comes from a fault or an attack. Terms never decrease, so
 * adopting it could exhaust the 64-bit range. */
bool km_codec_is_term_sane(const uint8_t *data, size_t len, raft_term current_term);

/* Decodes and validates a message. Its memory is allocated as libraft's receive callback
 * expects: one raft_malloc'ed batch per AppendEntries. server_id and server_address are set to
 * 0. Errors: KM_ERR_PROTO (including a RAFT_CHANGE entry that is not first), KM_ERR_VERSION,
 * KM_ERR_NOMEM. */
enum km_err km_codec_decode(const uint8_t *data, size_t len, struct raft_message *ret) KM_CHECKED;

/* Frees the contents of a decoded message that was not passed to libraft. */
void km_codec_free(struct raft_message *message);

/* Validates an encoded configuration. Call this before raft_configuration_decode, which checks
 * no bounds. Errors: KM_ERR_PROTO. */
enum km_err km_codec_check_configuration(const uint8_t *data, size_t len) KM_CHECKED;
