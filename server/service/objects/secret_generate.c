/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns random bytes into text. Every value of a format is equally likely. Runs on the call's
 * thread.
 */
#include "server/service/objects/secret_generate.h"

#include "common/util/hex.h"
#include "common/wire/message.h"
#include "server/service/call/memory.h"
#include "server/service/call/result.h"
#include "server/service/state/state_private.h"

#include <openssl/evp.h>
#include <string.h>

#define ALPHANUMERIC "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"

static enum km_flow fill_randomly(struct km_call *call, uint8_t *ret, size_t len)
{
    struct km_backend *backend = call->service->backend;

    return km_call_backend(call, backend->ops->random(backend, ret, len), NULL);
}

/* Each character takes six bits. The two values beyond the alphabet are skipped, because mapping
 * them to characters would make those more likely. `random` is a buffer of `len` bytes. */
static enum km_flow choose_characters(struct km_call *call, uint8_t *random, size_t len, char *ret)
{
    size_t n = 0;

    while (n < len) {
        KM_STEP(fill_randomly(call, random, len));

        for (size_t i = 0; i < len && n < len; i++)
            if (random[i] % 64 < strlen(ALPHANUMERIC))
                ret[n++] = ALPHANUMERIC[random[i] % 64];
    }

    return KM_FLOW_CONTINUE;
}

enum km_flow km_named_secret_generate(struct km_call *call, const Kmw__SecretFormat *format,
                                      ProtobufCBinaryData *ret)
{
    size_t size = KM_HEX_SIZE(format->len); /* the longest of the encodings */
    uint8_t *random = km_call_alloc(call, format->len, 1);
    char *text = km_call_alloc(call, size, 1);

    KM_CHECK_MEMORY(call, random && text);

    if (format->alphabet == KMW__SECRET_FORMAT__ALPHABET__ALPHANUMERIC) {
        KM_STEP(choose_characters(call, random, format->len, text));
    } else if (format->alphabet == KMW__SECRET_FORMAT__ALPHABET__BASE64) {
        KM_STEP(fill_randomly(call, random, format->len));
        EVP_EncodeBlock((uint8_t *)text, random, (int)format->len);
    } else {
        KM_STEP(fill_randomly(call, random, format->len));
        km_hex_encode(random, format->len, text, size);
    }

    *ret = km_text_bytes(text);
    return KM_FLOW_CONTINUE;
}
