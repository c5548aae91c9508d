/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and writes encrypted files. The header and the chunks have fixed sizes, so no value in a
 * file decides how much is read or allocated. Whoever may decrypt a file learns its data key, so
 * each chunk is also signed with a key that exists only while the file is written. Any thread.
 */
#include "config.h"

#include "cli/envelope/format.h"

#include "cli/core/cli.h"
#include "cli/envelope/pipeline.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/sanitize.h"
#include "common/util/sha256.h"
#include "common/util/try.h"

#include <assert.h>
#include <endian.h>
#include <errno.h>
#include <inttypes.h>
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

/* The argument of the stages. */
struct job {
    struct envelope_state *state;
    const struct envelope_stream *stream;
};

struct chunk {
    struct pipeline_chunk base;
    uint8_t plaintext[ENVELOPE_CHUNK_LEN];
    uint8_t ciphertext[ENVELOPE_CHUNK_LEN + OVERHEAD]; /* ends with the signature */
    size_t plaintext_len;                              /* the ciphertext is longer by OVERHEAD */
};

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
                   "it has the unknown %s %u" KM_REMEDY
                   "it is damaged or needs a newer release of keymoot",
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
        return km_fail(error, KM_ERR_CORRUPT,
                       "its header is truncated" KM_REMEDY "use another copy");
    if (header.algorithm != ALGORITHM)
        return fail_unknown("algorithm", header.algorithm, error);

    /* In a request, version 0 would leave the choice to the server. */
    if (header.has_aad > 1 || envelope_get_key(&header).version == 0)
        return km_fail(error, KM_ERR_CORRUPT, "its header is damaged" KM_REMEDY "use another copy");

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

/* --- chunks --- */

static struct chunk *chunk_of(struct pipeline_chunk *base)
{
    return (struct chunk *)base;
}

/* The last chunk is never full, so reading it also shows that nothing follows it. */
static ssize_t read_input(const struct job *job, struct pipeline_chunk *base, uint8_t *data,
                          size_t len_max, struct km_error *error)
{
    ssize_t len = pipeline_read(base, job->stream->input_fd, data, len_max);

    if (len < 0) {
        km_error_set(error, "%s", strerror(errno));
        return len;
    }

    progress_add(job->stream->progress, (size_t)len);
    base->is_last = (size_t)len < len_max;
    return len;
}

static uint8_t tag_of(const struct chunk *chunk)
{
    return chunk->base.is_last ? TAG_FINAL : TAG_MESSAGE;
}

static size_t signed_len_of(const struct chunk *chunk)
{
    return chunk->plaintext_len + CIPHER_OVERHEAD;
}

/* Ed25519 would hash the whole chunk twice, and with a slower function. */
static void hash_chunk(const struct chunk *chunk, uint8_t ret[KM_SHA256_LEN])
{
    km_sha256(chunk->ciphertext, signed_len_of(chunk), ret);
}

static enum km_err write_chunk(void *arg, struct pipeline_chunk *base, struct km_error *error)
{
    const struct envelope_stream *stream = ((const struct job *)arg)->stream;
    const struct chunk *chunk = chunk_of(base);

    if (stream->write_plaintext)
        KM_TRY(stream->write_plaintext(stream->arg, chunk->plaintext, chunk->plaintext_len, error));
    if (stream->write_ciphertext)
        KM_TRY(stream->write_ciphertext(stream->arg, chunk->ciphertext,
                                        chunk->plaintext_len + OVERHEAD, error));
    return KM_OK;
}

/* --- encrypting --- */

static enum km_err read_plaintext(void *job, struct pipeline_chunk *base, struct km_error *error)
{
    struct chunk *chunk = chunk_of(base);
    ssize_t len = read_input(job, base, chunk->plaintext, sizeof(chunk->plaintext), error);

    if (len < 0)
        return KM_ERR_IO;

    chunk->plaintext_len = (size_t)len;
    return KM_OK;
}

static enum km_err encrypt_chunk(void *arg, struct pipeline_chunk *base, struct km_error *)
{
    const struct job *job = arg;
    struct chunk *chunk = chunk_of(base);

    crypto_secretstream_xchacha20poly1305_push(&job->state->cipher, chunk->ciphertext, NULL,
                                               chunk->plaintext, chunk->plaintext_len, NULL, 0,
                                               tag_of(chunk));
    return KM_OK;
}

static enum km_err sign_chunk(void *arg, struct pipeline_chunk *base, struct km_error *)
{
    const struct job *job = arg;
    struct chunk *chunk = chunk_of(base);
    uint8_t hash[KM_SHA256_LEN];

    hash_chunk(chunk, hash);
    crypto_sign_detached(chunk->ciphertext + signed_len_of(chunk), NULL, hash, sizeof(hash),
                         job->state->signing_key);
    return KM_OK;
}

static const struct pipeline_stage encryption[] = {
    {read_plaintext, .is_ordered = true},
    {encrypt_chunk, .is_ordered = true},
    {sign_chunk, .is_ordered = false},
    {write_chunk, .is_ordered = true},
};

enum km_err envelope_encrypt(struct km_secret *state, const struct envelope_stream *stream,
                             struct km_error *error)
{
    return pipeline_run(encryption, KM_COUNT(encryption), sizeof(struct chunk),
                        &(struct job){(struct envelope_state *)state->data, stream}, error);
}

/* --- decrypting: the signature fixes a chunk's bytes, and the stream its position --- */

static enum km_err read_ciphertext(void *job, struct pipeline_chunk *base, struct km_error *error)
{
    struct chunk *chunk = chunk_of(base);
    ssize_t len = read_input(job, base, chunk->ciphertext, sizeof(chunk->ciphertext), error);

    if (len < 0)
        return KM_ERR_IO;
    if ((size_t)len < OVERHEAD)
        return km_fail(error, KM_ERR_CORRUPT, "it is truncated" KM_REMEDY "use another copy");

    chunk->plaintext_len = (size_t)len - OVERHEAD;
    return KM_OK;
}

static enum km_err fail_modified(const struct chunk *chunk, struct km_error *error)
{
    uint64_t offset =
        sizeof(struct envelope_header) + chunk->base.number * sizeof(chunk->ciphertext);

    return km_fail(error, KM_ERR_CORRUPT,
                   "it is %s after byte %" PRIu64 KM_REMEDY "use another copy",
                   chunk->base.is_last ? "truncated, extended or modified" : "modified", offset);
}

static enum km_err verify_chunk(void *arg, struct pipeline_chunk *base, struct km_error *error)
{
    const struct job *job = arg;
    const struct chunk *chunk = chunk_of(base);
    uint8_t hash[KM_SHA256_LEN];

    hash_chunk(chunk, hash);
    if (crypto_sign_verify_detached(chunk->ciphertext + signed_len_of(chunk), hash, sizeof(hash),
                                    job->state->writer) != 0)
        return fail_modified(chunk, error);
    return KM_OK;
}

static enum km_err decrypt_chunk(void *arg, struct pipeline_chunk *base, struct km_error *error)
{
    const struct job *job = arg;
    struct chunk *chunk = chunk_of(base);
    uint8_t tag;

    if (crypto_secretstream_xchacha20poly1305_pull(&job->state->cipher, chunk->plaintext, NULL,
                                                   &tag, chunk->ciphertext, signed_len_of(chunk),
                                                   NULL, 0) != 0 ||
        tag != tag_of(chunk))
        return fail_modified(chunk, error);
    return KM_OK;
}

static const struct pipeline_stage decryption[] = {
    {read_ciphertext, .is_ordered = true},
    {verify_chunk, .is_ordered = false},
    {decrypt_chunk, .is_ordered = true},
    {write_chunk, .is_ordered = true},
};

enum km_err envelope_decrypt(const struct envelope_header *header, const struct km_secret *data_key,
                             const struct envelope_stream *stream, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret secret = KM_SECRET_EMPTY;

    KM_TRY(envelope_new_secret(&secret, sizeof(struct envelope_state), error));

    struct envelope_state *state = (struct envelope_state *)secret.data;

    memcpy(state->writer, header->writer, sizeof(state->writer));
    crypto_secretstream_xchacha20poly1305_init_pull(&state->cipher, header->stream, data_key->data);
    return pipeline_run(decryption, KM_COUNT(decryption), sizeof(struct chunk),
                        &(struct job){state, stream}, error);
}
