/* SPDX-License-Identifier: Apache-2.0
 *
 * The format of encrypted files: a header with the wrapped data key, followed by the data as a
 * signed libsodium secretstream. See docs/formats/ciphertexts.md. Nothing here uses the cluster.
 * The reasons of errors do not name the file, so the caller adds its name. Call sodium_init first.
 */
#pragma once

#include "libclient/wrapped_key.h"
#include "cli/core/progress.h"

#include "common/util/identity.h"
#include "common/util/quote.h"
#include "common/util/secret.h"

#include <sodium.h>

#define ENVELOPE_CHUNK_LEN (64 * 1024) /* bytes of plaintext in each chunk but the last */
#define ENVELOPE_KEY_LEN crypto_secretstream_xchacha20poly1305_KEYBYTES
#define ENVELOPE_SERIES_LEN 16
#define ENVELOPE_TOKEN_LEN 32
#define ENVELOPE_LABEL_LEN 73

/* The header as it is stored. Labels are padded with zero bytes, and may contain anything. */
struct envelope_header {
    uint8_t magic[8];
    uint8_t format;
    uint8_t has_aad;
    uint8_t token[ENVELOPE_TOKEN_LEN];
    uint8_t label[ENVELOPE_LABEL_LEN];
    uint8_t writer[crypto_sign_PUBLICKEYBYTES]; /* verifies the chunks */
    uint8_t series[ENVELOPE_SERIES_LEN];
    uint8_t version[4];
    uint8_t stream[crypto_secretstream_xchacha20poly1305_HEADERBYTES];
    uint8_t algorithm;
    uint8_t cluster[KM_NAME_MAX];
    uint8_t spare[191]; /* zero; for later fields that a reader may ignore */
    struct wrapped_key wrapped_key;
};

/* The length of the part of the header that is associated data of the wrapped key. */
#define ENVELOPE_ASSOCIATED_LEN offsetof(struct envelope_header, wrapped_key)

/* One version of a cluster key. Labels from a header are printable, but may be cut. */
struct envelope_key {
    char cluster[KM_NAME_MAX + 1]; /* only for messages; the key may have been imported elsewhere */
    char token[ENVELOPE_TOKEN_LEN + 1];
    char label[KM_LISTED_LABEL_MAX + 1]; /* may be out of date */
    uint8_t series[ENVELOPE_SERIES_LEN];
    uint32_t version;
    bool is_current;    /* false for a key from a header, or if the current version was destroyed */
    uint32_t successor; /* a newer version that waits for a backup, or 0 */
};

/* The secret state of one file's encryption. */
struct envelope_state {
    crypto_secretstream_xchacha20poly1305_state cipher;
    uint8_t signing_key[crypto_sign_SECRETKEYBYTES]; /* is never stored */
    uint8_t writer[crypto_sign_PUBLICKEYBYTES];      /* instead of that, to decrypt */
};

/* Receives the next `len` bytes of a result. `data` is borrowed. It is called on any thread, but
 * on one at a time. */
typedef enum km_err (*envelope_write_fn)(void *arg, const uint8_t *data, size_t len,
                                         struct km_error *error);

/* Where the data of a file comes from and goes to. */
struct envelope_stream {
    int input_fd;
    struct progress *progress;          /* counts the input */
    envelope_write_fn write_plaintext;  /* NULL: discard it */
    envelope_write_fn write_ciphertext; /* NULL: discard it */
    void *arg;                          /* of both */
};

/* As km_secret_new, with a reason. */
enum km_err envelope_new_secret(struct km_secret *ret, size_t len,
                                struct km_error *error) KM_CHECKED;

/* Generates the data key of a new file, and the envelope_state for envelope_encrypt. Fills in the
 * header except for the cluster key and the wrapped key. The caller frees both secrets, also after
 * a failure. Errors: KM_ERR_NOMEM. */
enum km_err envelope_create(bool has_aad, struct envelope_header *ret_header,
                            struct km_secret *ret_data_key, struct km_secret *ret_state,
                            struct km_error *error) KM_CHECKED;

/* Reads a header and checks its form. Only unwrapping the data key authenticates it. Errors:
 * KM_ERR_IO, KM_ERR_CORRUPT, KM_ERR_VERSION, KM_ERR_TOO_OLD. */
enum km_err envelope_read_header(int fd, struct envelope_header *ret,
                                 struct km_error *error) KM_CHECKED;

/* Returns the key that `header` names. */
struct envelope_key envelope_get_key(const struct envelope_header *header);

/* Makes `header` name `key`. */
void envelope_set_key(struct envelope_header *header, const struct envelope_key *key);

/* Encrypts the input up to its end. Errors: KM_ERR_IO, KM_ERR_NOMEM, those of the callbacks. */
enum km_err envelope_encrypt(struct km_secret *state, const struct envelope_stream *stream,
                             struct km_error *error) KM_CHECKED;

/* Decrypts the input, which follows `header`, up to its end. Each chunk is written only after it is
 * authenticated, but the result is complete only after success. Errors: KM_ERR_CORRUPT for
 * truncated, extended or modified input; those of envelope_encrypt. */
enum km_err envelope_decrypt(const struct envelope_header *header, const struct km_secret *data_key,
                             const struct envelope_stream *stream,
                             struct km_error *error) KM_CHECKED;
