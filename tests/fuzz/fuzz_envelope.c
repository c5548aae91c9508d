/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the input of `keymoot decrypt`, `rewrap` and `inspect`. The labels in an accepted header
 * must be printable, and only the genuine data may decrypt. The cluster authenticates the rest of
 * the header; tests/system/admin/test_envelope.py changes each of its bytes.
 */
#define _GNU_SOURCE /* memfd_create */
#include "tests/fuzz/fuzz.h"

#include "cli/envelope/format.h"
#include "common/util/sanitize.h"

#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#define PLAINTEXT "the plaintext"

static struct km_secret data_key;
static struct envelope_header genuine_header;
static uint8_t genuine[sizeof(genuine_header) + sizeof(PLAINTEXT) +
                       crypto_secretstream_xchacha20poly1305_ABYTES + crypto_sign_BYTES];

/* The keys and the stream's header are constant, so that the file is the same in every run. */
void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    const struct envelope_key key = {.token = "token", .label = "label", .version = 7};
    struct km_secret state = KM_SECRET_EMPTY;

    assert(sodium_init() >= 0);
    assert(envelope_create(true, &genuine_header, &data_key, &state, NULL) == KM_OK);
    envelope_set_key(&genuine_header, &key);
    memset(data_key.data, 7, data_key.len);
    memset(genuine_header.stream, 9, sizeof(genuine_header.stream));

    /* Both directions of a stream start from the same state. */
    crypto_secretstream_xchacha20poly1305_init_pull((void *)state.data, genuine_header.stream,
                                                    data_key.data);
    crypto_secretstream_xchacha20poly1305_push(
        (void *)state.data, genuine + sizeof(genuine_header), NULL, (const uint8_t *)PLAINTEXT,
        sizeof(PLAINTEXT), NULL, 0, crypto_secretstream_xchacha20poly1305_TAG_FINAL);
    km_secret_free(&state);

    uint8_t *signature = genuine + sizeof(genuine) - crypto_sign_BYTES;
    const uint8_t *chunk = genuine + sizeof(genuine_header);
    uint8_t signing_key[crypto_sign_SECRETKEYBYTES];
    uint8_t hash[crypto_hash_sha256_BYTES];

    crypto_sign_seed_keypair(genuine_header.writer, signing_key, data_key.data);
    crypto_hash_sha256(hash, chunk, (size_t)(signature - chunk));
    crypto_sign_detached(signature, NULL, hash, sizeof(hash), signing_key);

    memcpy(genuine, &genuine_header, sizeof(genuine_header));
    add(genuine, sizeof(genuine));
    add(genuine, sizeof(genuine) - 1);
    add(genuine, sizeof(genuine_header));
    add(genuine, sizeof(genuine_header) - 1);
}

static enum km_err check_plaintext(void *arg, const uint8_t *data, size_t len,
                                   struct km_error *error)
{
    (void)arg;
    (void)error;
    assert(len == sizeof(PLAINTEXT) && memcmp(data, PLAINTEXT, len) == 0);
    return KM_OK;
}

static bool has_genuine_data(const struct envelope_header *header, const uint8_t *data, size_t len)
{
    size_t start = sizeof(*header);

    return len == sizeof(genuine) && memcmp(data + start, genuine + start, len - start) == 0 &&
           memcmp(header->writer, genuine_header.writer, sizeof(header->writer)) == 0 &&
           memcmp(header->stream, genuine_header.stream, sizeof(header->stream)) == 0;
}

int fuzz_input(const uint8_t *data, size_t len)
{
    int fd = memfd_create("envelope", MFD_CLOEXEC);
    const struct envelope_stream stream = {
        .input_fd = fd,
        .progress = &(struct progress){0},
        .write_plaintext = check_plaintext,
    };
    struct envelope_header header;

    assert(fd >= 0 && pwrite(fd, data, len, 0) == (ssize_t)len);

    if (envelope_read_header(fd, &header, NULL) == KM_OK) {
        struct envelope_key key = envelope_get_key(&header);
        bool is_accepted = envelope_decrypt(&header, &data_key, &stream, NULL) == KM_OK;

        assert(km_is_printable(key.token) && km_is_printable(key.label) && key.version > 0);
        assert(is_accepted == has_genuine_data(&header, data, len));
    }

    close(fd);
    return 0;
}
