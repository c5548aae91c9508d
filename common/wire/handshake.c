/* SPDX-License-Identifier: Apache-2.0
 *
 * Refuses TLS handshake messages that would be expensive to decode (x509.c). TLS libraries decode a
 * peer's certificates before they call a verification callback, and no deadline can interrupt that.
 * So the check must see the message itself. Any thread.
 */
#include "common/wire/handshake.h"

#include "common/util/array.h"
#include "common/util/bytes.h"

#include <openssl/err.h>

/* In bytes. Its lists are compared pairwise. It must hold a ticket, which holds a certificate. */
#define CLIENT_HELLO_MAX (16 * 1024)

/* From OpenSSL 3.2. A program that was built with 3.0 can run with a later version. */
#ifndef SSL_OP_NO_RX_CERTIFICATE_COMPRESSION
#define SSL_OP_NO_RX_CERTIFICATE_COMPRESSION SSL_OP_BIT(33)
#define SSL3_MT_COMPRESSED_CERTIFICATE 25
#endif

/* Reads a vector whose length has `width` bytes (RFC 8446 3.4). It is empty after an error. */
static ProtobufCBinaryData get_vector(struct km_reader *in, unsigned width)
{
    size_t len = 0;

    for (unsigned i = 0; i < width; i++)
        len = len << 8 | km_get_uint(in, 1);

    const uint8_t *data = km_get(in, len);
    return km_bytes(data, data ? len : 0);
}

/* RFC 8446 4.4.2 and RFC 5246 7.4.2. A truncated entry counts as a malformed certificate. */
static bool check_certificates(int version, ProtobufCBinaryData body, struct km_error *error)
{
    struct km_reader in = {.data = body.data, .len = body.len};
    ProtobufCBinaryData chain[KM_TLS_CHAIN_MAX + 1] = {0};
    size_t n = 0;

    if (version == TLS1_3_VERSION)
        get_vector(&in, 1); /* the request's context */
    km_get(&in, 3);         /* the length of the rest */

    while (in.len > 0 && n < KM_COUNT(chain)) {
        chain[n++] = get_vector(&in, 3);
        if (version == TLS1_3_VERSION)
            get_vector(&in, 2); /* extensions */
    }

    return km_x509_check_chain(chain, n, error);
}

bool km_handshake_check(int version, unsigned type, ProtobufCBinaryData body,
                        struct km_error *error)
{
    if (type == SSL3_MT_CERTIFICATE)
        return check_certificates(version, body, error);

    if (type == SSL3_MT_COMPRESSED_CERTIFICATE)
        km_error_set(error, "the certificates are compressed");
    else if (type == SSL3_MT_CLIENT_HELLO && body.len > CLIENT_HELLO_MAX)
        km_error_set(error, "the ClientHello is longer than %d bytes", CLIENT_HELLO_MAX);
    else
        return true;
    return false;
}

static void on_message(int is_sent, int version, int content_type, const void *data, size_t len,
                       SSL *ssl, void *arg)
{
    const uint8_t *message = data;

    (void)ssl, (void)arg;
    if (is_sent || content_type != SSL3_RT_HANDSHAKE || len < SSL3_HM_HEADER_LENGTH)
        return;

    struct km_error error = {0};
    ProtobufCBinaryData body =
        km_bytes(message + SSL3_HM_HEADER_LENGTH, len - SSL3_HM_HEADER_LENGTH);

    if (km_handshake_check(version, message[0], body, &error))
        return;

    /* This is libssl's only callback between decryption and decoding, and it has no result. But it
     * gets the buffer that libssl parses next, and these bytes make the first length invalid. */
    memset(body.data, 0xff, body.len);
    ERR_raise_data(ERR_LIB_USER, ERR_R_UNSUPPORTED, "%s", KM_ERROR_TEXT(&error));
}

SSL_CTX *km_handshake_context_new(const SSL_METHOD *method)
{
    SSL_CTX *ctx = SSL_CTX_new(method);
    if (!ctx)
        return NULL;

    SSL_CTX_set_msg_callback(ctx, on_message);
    SSL_CTX_set_options(ctx, SSL_OP_NO_RX_CERTIFICATE_COMPRESSION);
    return ctx;
}

const char *km_handshake_refusal(void)
{
    const char *reason = NULL;

    return ERR_GET_LIB(ERR_peek_error_data(&reason, NULL)) == ERR_LIB_USER ? reason : NULL;
}
