/* SPDX-License-Identifier: Apache-2.0
 *
 * The bare cipher of `keymoot encrypt`, for tests/bench/envelope: libsodium's secretstream from
 * standard input to standard output, with a constant key and the same size of chunks.
 *
 * Usage: bare-stream encrypt|decrypt
 */
#include "cli/envelope/format.h"

#include "common/util/file.h"

#include <string.h>
#include <unistd.h>

static crypto_secretstream_xchacha20poly1305_state state;
static uint8_t key[ENVELOPE_KEY_LEN];
static uint8_t header[crypto_secretstream_xchacha20poly1305_HEADERBYTES];
static uint8_t plaintext[ENVELOPE_CHUNK_LEN];
static uint8_t ciphertext[ENVELOPE_CHUNK_LEN + crypto_secretstream_xchacha20poly1305_ABYTES];

static bool encrypt_input(void)
{
    unsigned long long out_len;
    ssize_t len;

    crypto_secretstream_xchacha20poly1305_init_push(&state, header, key);
    if (!km_file_write_all(STDOUT_FILENO, header, sizeof(header)))
        return false;

    while ((len = km_file_read_all(STDIN_FILENO, plaintext, sizeof(plaintext))) > 0) {
        crypto_secretstream_xchacha20poly1305_push(&state, ciphertext, &out_len, plaintext,
                                                   (size_t)len, NULL, 0, 0);
        if (!km_file_write_all(STDOUT_FILENO, ciphertext, out_len))
            return false;
    }

    return len == 0;
}

static bool decrypt_input(void)
{
    unsigned long long out_len;
    ssize_t len;

    if (km_file_read_all(STDIN_FILENO, header, sizeof(header)) != sizeof(header))
        return false;
    crypto_secretstream_xchacha20poly1305_init_pull(&state, header, key);

    while ((len = km_file_read_all(STDIN_FILENO, ciphertext, sizeof(ciphertext))) > 0) {
        if (crypto_secretstream_xchacha20poly1305_pull(&state, plaintext, &out_len, NULL,
                                                       ciphertext, (size_t)len, NULL, 0) != 0)
            return false;
        if (!km_file_write_all(STDOUT_FILENO, plaintext, out_len))
            return false;
    }

    return len == 0;
}

int main(int argc, char **argv)
{
    if (argc != 2 || sodium_init() < 0)
        return 2;

    bool is_done = strcmp(argv[1], "encrypt") == 0 ? encrypt_input() : decrypt_input();
    return is_done ? 0 : 1;
}
