/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the TLS handshake of a channel, on the server and on the client side. The first byte of
 * the input selects the side. The rest is a sequence of frames, each preceded by a 16-bit
 * length. The input has no private key of the cluster, so the handshake must never complete.
 *
 * Mutated frames do not decrypt. So if the first byte is PLAINTEXT or the next value, the rest is
 * handshake messages, which the harness encrypts after a key exchange, as any stranger can.
 */
#include "tests/fuzz/fuzz.h"

#include "common/util/hex.h"
#include "common/wire/tls.h"
#include "tests/unit/pki.h"

#include <openssl/hmac.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define FRAMES_MAX 8
#define PLAINTEXT 0x50

/* The channel prefers TLS_AES_256_GCM_SHA384. */
#define SECRET_LEN 48
#define KEY_LEN 32
#define IV_LEN 12
#define TAG_LEN 16

static struct pki pki;
static struct km_tls *server_tls;
static struct km_tls *client_tls;

/* The latest handshake traffic secrets: what the server decrypts with, and what the client does. */
static uint8_t secrets[2][SECRET_LEN];

static void on_secret(const SSL *ssl, const char *line)
{
    const char *hex = strrchr(line, ' ') + 1;

    /* A mutated ClientHello can choose a cipher suite with shorter secrets, which are unused. */
    (void)ssl;
    if (strstr(line, "_HANDSHAKE_TRAFFIC_SECRET") && strlen(hex) == 2 * SECRET_LEN)
        assert(km_hex_decode(hex, secrets[line[0] == 'S'], SECRET_LEN));
}

static void init_credentials(void)
{
    if (server_tls != NULL)
        return;

    pki_init(&pki);
    pki_issue(&pki, "a", "spiffe://c1/server/a", 10);
    pki_issue(&pki, "app", "spiffe://c1/client/app", 10);
    server_tls = pki_tls(&pki, "a", &pki, true);
    client_tls = pki_tls(&pki, "app", &pki, false);
    SSL_CTX_set_keylog_callback(server_tls->ctx, on_secret);
    pki_fini(&pki); /* removes the files; the loaded credentials stay valid */
}

static size_t put_frame(uint8_t *out, size_t at, const uint8_t *frame, size_t len)
{
    out[at] = (uint8_t)(len >> 8);
    out[at + 1] = (uint8_t)len;
    memcpy(out + at + 2, frame, len);
    return at + 2 + len;
}

/* HKDF-Expand-Label (RFC 8446 7.1) for one block, of which the first `len` bytes count. */
static void expand(const uint8_t *secret, const char *label, int len, uint8_t ret[SECRET_LEN])
{
    char info[32];
    int n = snprintf(info, sizeof(info), "%c%c%c%s%c%c", 0, len, (int)strlen(label), label, 0, 1);

    assert(HMAC(EVP_sha384(), secret, SECRET_LEN, (uint8_t *)info, (size_t)n, ret, NULL));
}

/* Writes the first record under `secret` (RFC 8446 5.2), and returns its length. */
static size_t put_record(uint8_t *out, const uint8_t *secret, const uint8_t *messages, size_t len)
{
    const size_t body_len = len + 1 + TAG_LEN;
    const uint8_t header[] = {SSL3_RT_APPLICATION_DATA, 3, 3, (uint8_t)(body_len >> 8),
                              (uint8_t)body_len};
    uint8_t *body = out + sizeof(header);
    EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    uint8_t key[SECRET_LEN];
    uint8_t iv[SECRET_LEN];
    int n;

    expand(secret, "tls13 key", KEY_LEN, key);
    expand(secret, "tls13 iv", IV_LEN, iv);
    memcpy(out, header, sizeof(header));
    memcpy(body, messages, len);
    body[len] = SSL3_RT_HANDSHAKE;

    assert(EVP_EncryptInit(ctx, EVP_aes_256_gcm(), key, iv) &&
           EVP_EncryptUpdate(ctx, NULL, &n, header, sizeof(header)) &&
           EVP_EncryptUpdate(ctx, body, &n, body, (int)len + 1) &&
           EVP_EncryptFinal(ctx, body, &n) &&
           EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, body + len + 1));
    EVP_CIPHER_CTX_free(ctx);
    return sizeof(header) + body_len;
}

/* Sends `messages` as the first encrypted flight. Returns why the receiver has refused them. */
static struct km_error send_encrypted(bool is_to_client, const uint8_t *messages, size_t len)
{
    static uint8_t frame[KM_FRAME_MAX];
    struct km_channel *client;
    struct km_channel *server;
    const uint8_t *out;
    size_t out_len;
    bool is_done;

    assert(km_channel_new(client_tls, "a", NULL, &client) == KM_OK &&
           km_channel_new(server_tls, NULL, NULL, &server) == KM_OK &&
           km_channel_handshake(client, NULL, 0, &out, &out_len, &is_done) == KM_OK &&
           km_channel_handshake(server, out, out_len, &out, &out_len, &is_done) == KM_OK);

    /* Keep the frame's kind, and for a client the record with the ServerHello. */
    size_t at = 1;
    if (is_to_client)
        at += SSL3_RT_HEADER_LENGTH + ((size_t)out[4] << 8 | out[5]);
    memcpy(frame, out, at);
    at += put_record(frame + at, secrets[is_to_client], messages, len);

    struct km_channel *receiver = is_to_client ? client : server;
    assert(km_channel_handshake(receiver, frame, at, &out, &out_len, &is_done) != KM_OK);

    struct km_error error = *km_channel_error(receiver);
    km_channel_free(client);
    km_channel_free(server);
    return error;
}

/* Adds a seed with the genuine certificate of the other side. */
static void add_plaintext(void (*add)(const void *data, size_t len), bool is_to_client)
{
    static const uint8_t no_extensions[] = {SSL3_MT_ENCRYPTED_EXTENSIONS, 0, 0, 2, 0, 0};
    const struct km_tls *sender = is_to_client ? server_tls : client_tls;
    uint8_t seed[2048] = {PLAINTEXT + is_to_client};
    uint8_t entry[2048] = {0};
    uint8_t body[2048] = {0};
    uint8_t *der = NULL;
    size_t at = 1;

    if (is_to_client) {
        memcpy(seed + at, no_extensions, sizeof(no_extensions));
        at += sizeof(no_extensions);
    }

    /* The skipped zeros are empty vectors and the high bytes of lengths (RFC 8446 4.4.2). */
    size_t len = (size_t)i2d_X509(SSL_CTX_get0_certificate(sender->ctx), &der);
    len = put_frame(entry, 1, der, len) + 2;
    len = put_frame(body, 2, entry, len);
    seed[at] = SSL3_MT_CERTIFICATE;
    len = put_frame(seed, at + 2, body, len);
    OPENSSL_free(der);

    /* This shows that the encryption is right. */
    struct km_error error = send_encrypted(is_to_client, seed + 1, len - 1);
    assert(strstr(KM_ERROR_TEXT(&error), sender->self.uri));
    add(seed, len);
}

/* The other seeds are the prefixes of a genuine handshake, as received by each side. */
void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    static uint8_t to_server[65536];
    static uint8_t to_client[65536];
    size_t server_len = 1;
    size_t client_len = 1;
    struct km_channel *client;
    struct km_channel *server;
    const uint8_t *in = NULL;
    const uint8_t *out;
    size_t in_len = 0;
    size_t out_len;
    bool is_client_done = false;
    bool is_server_done = false;

    init_credentials();
    add_plaintext(add, false /* is_to_client */);
    add_plaintext(add, true /* is_to_client */);

    to_server[0] = 0;
    to_client[0] = 1;
    assert(km_channel_new(client_tls, "a", NULL, &client) == KM_OK &&
           km_channel_new(server_tls, NULL, NULL, &server) == KM_OK);

    for (int i = 0; i < 10 && !is_client_done; i++) {
        assert(km_channel_handshake(client, in, in_len, &out, &out_len, &is_client_done) == KM_OK);
        if (out_len == 0)
            break;

        server_len = put_frame(to_server, server_len, out, out_len);
        add(to_server, server_len);
        assert(km_channel_handshake(server, out, out_len, &in, &in_len, &is_server_done) == KM_OK);
        client_len = put_frame(to_client, client_len, in, in_len);
        add(to_client, client_len);
    }

    assert(is_client_done && is_server_done);
    km_channel_free(client);
    km_channel_free(server);

    fuzz_limit_time(250 /* ms */);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    init_credentials();
    if (len == 0)
        return 0;

    bool is_client = data[0] & 1;
    if (data[0] - is_client == PLAINTEXT && len <= SSL3_RT_MAX_PLAIN_LENGTH) {
        send_encrypted(is_client, data + 1, len - 1);
        return 0;
    }

    bool is_done = false;
    struct km_channel *channel;
    const uint8_t *out;
    size_t out_len = 0;
    size_t at = 1;

    assert(km_channel_new(is_client ? client_tls : server_tls, is_client ? "a" : NULL, NULL,
                          &channel) == KM_OK);
    enum km_err err =
        is_client ? km_channel_handshake(channel, NULL, 0, &out, &out_len, &is_done) : KM_OK;
    for (int i = 0; i < FRAMES_MAX && err == KM_OK && len - at >= 2; i++) {
        size_t frame_len = (size_t)data[at] << 8 | data[at + 1];
        at += 2;
        frame_len = frame_len < len - at ? frame_len : len - at;
        err = km_channel_handshake(channel, data + at, frame_len, &out, &out_len, &is_done);
        assert(!is_done && out_len <= KM_FRAME_MAX);
        at += frame_len;
    }

    assert(err == KM_OK || km_channel_error(channel)->cause[0] != '\0');
    assert(km_channel_peer(channel) == NULL);
    km_channel_free(channel);
    return 0;
}
