/* SPDX-License-Identifier: Apache-2.0
 *
 * The ALPN protocols. The oldest servers select none and the oldest clients offer none, so every
 * part is acknowledged on their connections. No state.
 */
#include "common/wire/streaming.h"

#include "common/wire/tls.h"

#include <string.h>

/* Each name follows its length. The first is preferred, and includes the second. */
static const unsigned char protocols[] = "\015keymoot-early\016keymoot-stream";
#define PROTOCOLS_LEN (sizeof(protocols) - 1)

static int select_protocol(SSL *ssl, const unsigned char **ret, unsigned char *ret_len,
                           const unsigned char *offer, unsigned offer_len, void *arg)
{
    (void)ssl, (void)arg;

    int status = SSL_select_next_proto((unsigned char **)ret, ret_len, protocols, PROTOCOLS_LEN,
                                       offer, offer_len);
    return status == OPENSSL_NPN_NEGOTIATED ? SSL_TLSEXT_ERR_OK : SSL_TLSEXT_ERR_NOACK;
}

void km_streaming_accept(SSL_CTX *ctx)
{
    SSL_CTX_set_alpn_select_cb(ctx, select_protocol, NULL);
}

enum km_err km_streaming_offer(struct km_channel *channel)
{
    return SSL_set_alpn_protos(channel->ssl, protocols, PROTOCOLS_LEN) == 0 ? KM_OK : KM_ERR_NOMEM;
}

bool km_streaming_needs_acknowledgment(const struct km_channel *channel, bool is_first_part)
{
    const unsigned char *name;
    unsigned len;

    SSL_get0_alpn_selected(channel->ssl, &name, &len);
    return is_first_part || len == 0;
}

bool km_streaming_allows_early_request(const struct km_channel *channel)
{
    const unsigned char *name;
    unsigned len;

    SSL_get0_alpn_selected(channel->ssl, &name, &len);
    return len == protocols[0] && memcmp(name, protocols + 1, len) == 0;
}
