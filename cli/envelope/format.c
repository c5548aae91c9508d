/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and writes encrypted files. The header and the chunks have fixed sizes, so no value in a
 * file decides how much is read or allocated. Whoever may decrypt a file learns its data key, so
 * each chunk is also signed with a key that exists only while the file is written. Any thread.
 */
#include "config.h"

#include "cli/envelope/format.h"

#include "cli/core/cli.h"
#include "common/util/file.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <assert.h>
#include <endian.h>
#include <errno.h>
#include <inttypes.h>
#include <openssl/sha.h>
#include <stdlib.h>
#include <string.h>

#define MAGIC "KMCIPHER"
#define FORMAT 1
#define ALGORITHM 1 /* AES-GCM for the data key; XChaCha20-Poly1305 and Ed25519 for the data */

/* Builds before the first release used these numbers, so the next format is 4. */
#define IS_UNRELEASED(format) ((format) == 2 || (format) == 3)

#define CIPHER_OVERHEAD crypto_secretstream_xchacha20poly1305_ABYTES
#define OVERHEAD (CIPHER_OVERHEAD + crypto_sign_BYTES)
#define TAG_MESSAGE crypto_secretstream_xchacha20poly1305_TAG_MESSAGE
#define TAG_FINAL crypto_secretstream_xchacha20poly1305_TAG_FINAL

static_assert(!IS_UNRELEASED(FORMAT), "no older file has the format's number");
static_assert(sizeof(struct envelope_header) == 512, "the header has the documented size");
static_assert(ENVELOPE_KEY_LEN == DATA_KEY_LEN, "the data key fits the cipher");

struct chunk {
    uint8_t plaintext[ENVELOPE_CHUNK_LEN];
    uint8_t ciphertext[ENVELOPE_CHUNK_LEN + OVERHEAD]; /* ends with the signature */
    size_t plaintext_len;                              /* the ciphertext is longer by OVERHEAD */
    uint64_t number;                                   /* from 0 */
};

/* Reads the next chunk, and encrypts or decrypts it. */
typedef enum km_err (*chunk_fn)(struct envelope_state *state, const struct envelope_stream *stream,
                                struct chunk *chunk, struct km_error *error);

/* --- the header --- */

enum km_err envelope_new_secret(struct km_secret *ret, size_t len, struct km_error *error)
{
    if (km_secret_new(ret, len) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);
    return KM_OK;
}

enum km_err envelope_create(bool has_aad, struct envelope_header *ret_header,
                            struct km_secret *ret_data_key, struct km_secret *ret_state,
                            struct km_error *error)
{
    if (envelope_new_secret(ret_data_key, ENVELOPE_KEY_LEN, error) ||
        envelope_new_secret(ret_state, sizeof(struct envelope_state), error))
        return KM_ERR_NOMEM;

    *ret_header =
        (struct envelope_header){.format = FORMAT, .has_aad = has_aad, .algorithm = ALGORITHM};
    memcpy(ret_header->magic, MAGIC, sizeof(ret_header->magic));

    struct envelope_state *state = (struct envelope_state *)ret_state->data;

    crypto_sign_keypair(ret_header->writer, state->signing_key);
    crypto_secretstream_xchacha20poly1305_keygen(ret_data_key->data);
    crypto_secretstream_xchacha20poly1305_init_push(&state->cipher, ret_header->stream,
                                                    ret_data_key->data);
    return KM_OK;
}

static enum km_err fail_unknown(const char *field, unsigned value, struct km_error *error)
{
    return km_fail(error, KM_ERR_VERSION,
                   "it has the unknown %s %u; it is damaged or needs a newer release of keymoot",
                   field, value);
}

/* The earliest builds also wrote format 1, with another layout. The padding of their label covers
 * the end of `writer`, and their first chunk lies in `spare`. */
static bool predates_first_release(const struct envelope_header *header)
{
    const size_t n = 8; /* too many for a public key to end with zeros by chance */

    return IS_UNRELEASED(header->format) ||
           (header->format == 1 && sodium_is_zero(header->writer + sizeof(header->writer) - n, n) &&
            !sodium_is_zero(header->spare, sizeof(header->spare)));
}

enum km_err envelope_read_header(int fd, struct envelope_header *ret, struct km_error *error)
{
    struct envelope_header header = {0};
    ssize_t len = km_file_read_all(fd, &header, sizeof(header));

    if (len < 0)
        return km_fail(error, KM_ERR_IO, "%s", strerror(errno));
    if (len == 0)
        return km_fail(error, KM_ERR_CORRUPT, "it is empty");
    if (memcmp(header.magic, MAGIC, sizeof(header.magic)) != 0)
        return km_fail(error, KM_ERR_CORRUPT, "it was not written by `keymoot encrypt`");
    if (predates_first_release(&header))
        return km_fail(error, KM_ERR_TOO_OLD, "it was %s", km_err_text(KM_ERR_TOO_OLD));
    if (len > (ssize_t)sizeof(header.magic) && header.format != FORMAT)
        return fail_unknown("format", header.format, error);
    if (len != sizeof(header))
        return km_fail(error, KM_ERR_CORRUPT, "its header is truncated; use another copy");
    if (header.algorithm != ALGORITHM)
        return fail_unknown("algorithm", header.algorithm, error);

    /* In a request, version 0 would leave the choice to the server. */
    if (header.has_aad > 1 || envelope_get_key(&header).version == 0)
        return km_fail(error, KM_ERR_CORRUPT, "its header is damaged; use another copy");

    *ret = header;
    return KM_OK;
}

struct envelope_key envelope_get_key(const struct envelope_header *header)
{
    struct envelope_key key = {0};

    memcpy(key.cluster, header->cluster, sizeof(header->cluster));
    memcpy(key.token, header->token, sizeof(header->token));
    memcpy(key.label, header->label, sizeof(header->label));
    memcpy(key.series, header->series, sizeof(header->series));
    memcpy(&key.version, header->version, sizeof(header->version));

    km_sanitize_text(key.cluster);
    km_sanitize_text(key.token);
    km_sanitize_text(key.label);
    key.version = le32toh(key.version);
    return key;
}

static void set_label(uint8_t *field, size_t size, const char *label)
{
    memset(field, 0, size);
    memcpy(field, label, strnlen(label, size));
}

void envelope_set_key(struct envelope_header *header, const struct envelope_key *key)
{
    uint32_t version = htole32(key->version);

    set_label(header->cluster, sizeof(header->cluster), key->cluster);
    set_label(header->token, sizeof(header->token), key->token);
    set_label(header->label, sizeof(header->label), key->label);
    memcpy(header->series, key->series, sizeof(header->series));
    memcpy(header->version, &version, sizeof(header->version));
}

/* --- the data --- */

static ssize_t read_input(const struct envelope_stream *stream, uint8_t *data, size_t len_max,
                          struct km_error *error)
{
    ssize_t len = km_file_read_all(stream->input_fd, data, len_max);

    if (len < 0)
        km_error_set(error, "%s", strerror(errno));
    else
        progress_add(stream->progress, (size_t)len);
    return len;
}

/* The last chunk is never full, so reading it also shows that nothing follows it. */
static bool is_last(const struct chunk *chunk)
{
    return chunk->plaintext_len < ENVELOPE_CHUNK_LEN;
}

static uint8_t tag_of(const struct chunk *chunk)
{
    return is_last(chunk) ? TAG_FINAL : TAG_MESSAGE;
}

static size_t signed_len_of(const struct chunk *chunk)
{
    return chunk->plaintext_len + CIPHER_OVERHEAD;
}

/* Ed25519 would hash the whole chunk twice, and with a slower function. */
static enum km_err hash_chunk(const struct chunk *chunk, uint8_t ret[SHA256_DIGEST_LENGTH],
                              struct km_error *error)
{
    if (!SHA256(chunk->ciphertext, signed_len_of(chunk), ret))
        return km_fail(error, KM_ERR_NOMEM, "out of memory");
    return KM_OK;
}

static enum km_err encrypt_chunk(struct envelope_state *state, const struct envelope_stream *stream,
                                 struct chunk *chunk, struct km_error *error)
{
    ssize_t len = read_input(stream, chunk->plaintext, sizeof(chunk->plaintext), error);
    uint8_t hash[SHA256_DIGEST_LENGTH];

    if (len < 0)
        return KM_ERR_IO;

    chunk->plaintext_len = (size_t)len;
    crypto_secretstream_xchacha20poly1305_push(&state->cipher, chunk->ciphertext, NULL,
                                               chunk->plaintext, chunk->plaintext_len, NULL, 0,
                                               tag_of(chunk));
    KM_TRY(hash_chunk(chunk, hash, error));

    crypto_sign_detached(chunk->ciphertext + signed_len_of(chunk), NULL, hash, sizeof(hash),
                         state->signing_key);
    return KM_OK;
}

static enum km_err decrypt_chunk(struct envelope_state *state, const struct envelope_stream *stream,
                                 struct chunk *chunk, struct km_error *error)
{
    ssize_t len = read_input(stream, chunk->ciphertext, sizeof(chunk->ciphertext), error);
    uint8_t hash[SHA256_DIGEST_LENGTH];
    uint8_t tag;

    if (len < 0)
        return KM_ERR_IO;
    if ((size_t)len < OVERHEAD)
        return km_fail(error, KM_ERR_CORRUPT, "it is truncated; use another copy");

    chunk->plaintext_len = (size_t)len - OVERHEAD;
    KM_TRY(hash_chunk(chunk, hash, error));

    /* The signature fixes the chunk's bytes, and the stream its position. */
    if (crypto_sign_verify_detached(chunk->ciphertext + signed_len_of(chunk), hash, sizeof(hash),
                                    state->writer) == 0 &&
        crypto_secretstream_xchacha20poly1305_pull(&state->cipher, chunk->plaintext, NULL, &tag,
                                                   chunk->ciphertext, signed_len_of(chunk), NULL,
                                                   0) == 0 &&
        tag == tag_of(chunk))
        return KM_OK;

    uint64_t offset = sizeof(struct envelope_header) + chunk->number * sizeof(chunk->ciphertext);
    return km_fail(error, KM_ERR_CORRUPT, "it is %s after byte %" PRIu64 "; use another copy",
                   is_last(chunk) ? "truncated, extended or modified" : "modified", offset);
}

static void chunk_free(struct chunk *chunk)
{
    km_wipe(chunk, sizeof(*chunk));
    free(chunk);
}
KM_DEFINE_CLEANUP(chunk_freep, struct chunk, chunk_free)

static enum km_err process_chunks(chunk_fn process_chunk, struct km_secret *state,
                                  const struct envelope_stream *stream, struct km_error *error)
{
    KM_CLEANUP(chunk_freep) struct chunk *chunk = calloc(1, sizeof(*chunk));
    if (!chunk)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    do {
        KM_TRY(process_chunk((struct envelope_state *)state->data, stream, chunk, error));
        if (stream->write_plaintext)
            KM_TRY(stream->write_plaintext(stream->arg, chunk->plaintext, chunk->plaintext_len,
                                           error));
        if (stream->write_ciphertext)
            KM_TRY(stream->write_ciphertext(stream->arg, chunk->ciphertext,
                                            chunk->plaintext_len + OVERHEAD, error));
        chunk->number++;
    } while (!is_last(chunk));

    return KM_OK;
}

enum km_err envelope_encrypt(struct km_secret *state, const struct envelope_stream *stream,
                             struct km_error *error)
{
    return process_chunks(encrypt_chunk, state, stream, error);
}

enum km_err envelope_decrypt(const struct envelope_header *header, const struct km_secret *data_key,
                             const struct envelope_stream *stream, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;

    KM_TRY(envelope_new_secret(&secret, sizeof(struct envelope_state), error));

    struct envelope_state *state = (struct envelope_state *)secret.data;

    memcpy(state->writer, header->writer, sizeof(state->writer));
    crypto_secretstream_xchacha20poly1305_init_pull(&state->cipher, header->stream, data_key->data);
    return process_chunks(decrypt_chunk, &secret, stream, error);
}
