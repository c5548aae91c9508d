/* SPDX-License-Identifier: Apache-2.0
 *
 * The hello that servers exchange before any other message (docs/formats/wire.md).
 *
 * Each data directory has a member key, to which the cluster binds the server's id. The member key
 * signs the hello together with the TLS channel binding, so a hello cannot be changed or replayed.
 * A renewed certificate is therefore accepted without a quorum, even by servers that were down at
 * the time; a certificate alone is not. Any thread.
 */
#pragma once

#include "common/wire/channel.h"
#include "server/raft/link.h"

#define KM_HELLO_SIGNATURE_LEN 64
#define KM_HELLO_LEN (1 + 8 + 1 + 2 * KM_HISTORY_LEN + KM_MEMBER_KEY_LEN + KM_HELLO_SIGNATURE_LEN)

enum km_hello_verdict {
    KM_HELLO_ACCEPTED,
    KM_HELLO_NOT_MEMBER,
    KM_HELLO_REVOKED,
    KM_HELLO_OTHER_ORIGIN,
    KM_HELLO_OTHER_HISTORY,
    KM_HELLO_OTHER_KEY,
    KM_HELLO_OTHER_FIRST_KEY,
};

struct km_hello {
    uint64_t id;
    enum km_hello_verdict verdict; /* in a reply: the decision on the received hello */
    struct km_link_history history;
    struct km_link_keys keys; /* tls_key is not sent; it comes from the handshake */
};

/* Reads `directory`/member.key, creating it first if it is missing. The caller frees `*ret` with
 * EVP_PKEY_free. Errors: those of km_file_read and km_file_write, KM_ERR_CORRUPT, KM_ERR_CRYPTO,
 * all with `error`. */
enum km_err km_member_key_open(const char *directory, EVP_PKEY **ret,
                               struct km_error *error) KM_CHECKED;

/* Writes the wire form of `hello`, signed with `member_key` for use on the open `channel` only.
 * `ret` must hold zeros or the last result for this channel, whose signature is kept if the hello
 * is the same. Returns false if OpenSSL fails. */
bool km_hello_encode(const struct km_hello *hello, EVP_PKEY *member_key,
                     const struct km_channel *channel, uint8_t ret[KM_HELLO_LEN]) KM_CHECKED;

/* Decodes a hello that arrived on `channel`. Returns false if it is malformed, or if the member key
 * in it has not signed it for this channel. */
bool km_hello_decode(const uint8_t *data, size_t len, const struct km_channel *channel,
                     struct km_hello *ret) KM_CHECKED;

/* True if `newer` was created by `keymoot recover` from the history `older`. */
bool km_hello_supersedes(const struct km_link_history *newer, const struct km_link_history *older);

/* Returns KM_HELLO_ACCEPTED, KM_HELLO_OTHER_ORIGIN or KM_HELLO_OTHER_HISTORY. */
enum km_hello_verdict km_hello_compare(const struct km_link_history *a,
                                       const struct km_link_history *b);

/* Returns static text with the cause and the remedy of a refusal. */
const char *km_hello_reason(enum km_hello_verdict verdict);
