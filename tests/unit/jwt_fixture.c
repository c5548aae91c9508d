/* SPDX-License-Identifier: Apache-2.0
 *
 * See jwt_fixture.h. Any failure aborts.
 */
#include "tests/unit/jwt_fixture.h"

#undef NDEBUG
#include <assert.h>
#include <stdio.h>
#include <string.h>

#define NUMBER_MAX 512 /* bytes */

void jwt_append(struct jwt_text *out, const void *data, size_t len, const char *suffix)
{
    char *at = strchr(out->text, '\0');

    assert(strlen(out->text) + len / 3 * 4 + 4 + strlen(suffix) < sizeof(out->text));
    EVP_EncodeBlock((unsigned char *)at, data, (int)len);

    for (; *at && *at != '='; at++) {
        if (*at == '+')
            *at = '-';
        if (*at == '/')
            *at = '_';
    }

    strcpy(at, suffix);
}

static int width_of(EVP_PKEY *key)
{
    return (EVP_PKEY_get_bits(key) + 7) / 8;
}

static void append_number(struct jwt_text *out, EVP_PKEY *key, const char *name, const char *suffix)
{
    unsigned char bytes[NUMBER_MAX];
    BIGNUM *number = NULL;

    assert(EVP_PKEY_get_bn_param(key, name, &number));
    jwt_append(out, bytes, BN_bn2binpad(number, bytes, width_of(key)), suffix);
    BN_free(number);
}

struct jwt_text jwk_of(EVP_PKEY *key, const char *members)
{
    struct jwt_text out;

    if (EVP_PKEY_is_a(key, "RSA")) {
        sprintf(out.text, "{%s, \"kty\": \"RSA\", \"e\": \"AQAB\", \"n\": \"", members);
        append_number(&out, key, "n", "\"}");
    } else {
        sprintf(out.text, "{%s, \"kty\": \"EC\", \"crv\": \"P-%d\", \"x\": \"", members,
                EVP_PKEY_get_bits(key));
        append_number(&out, key, "qx", "\", \"y\": \"");
        append_number(&out, key, "qy", "\"}");
    }

    return out;
}

/* Converts DER to r and s in place (RFC 7518 3.4), and returns their length. */
static size_t convert_ecdsa(unsigned char *signature, size_t len, int width)
{
    const unsigned char *der = signature;
    ECDSA_SIG *numbers = d2i_ECDSA_SIG(NULL, &der, (long)len);

    BN_bn2binpad(ECDSA_SIG_get0_r(numbers), signature, width);
    BN_bn2binpad(ECDSA_SIG_get0_s(numbers), signature + width, width);
    ECDSA_SIG_free(numbers);
    return 2 * (size_t)width;
}

struct jwt_text jwt_sign(EVP_PKEY *key, const char *hash, const char *content, size_t len)
{
    size_t header_len = (const char *)memchr(content, '\n', len) - content;
    EVP_MD_CTX *context = EVP_MD_CTX_new();
    unsigned char signature[NUMBER_MAX];
    size_t signature_len = sizeof(signature);
    struct jwt_text out = {""};

    jwt_append(&out, content, header_len, ".");
    jwt_append(&out, content + header_len + 1, len - header_len - 1, ".");

    assert(EVP_DigestSignInit_ex(context, NULL, hash, NULL, NULL, key, NULL) == 1);
    assert(EVP_DigestSign(context, signature, &signature_len, (unsigned char *)out.text,
                          strlen(out.text) - 1) == 1);
    EVP_MD_CTX_free(context);

    if (EVP_PKEY_is_a(key, "EC"))
        signature_len = convert_ecdsa(signature, signature_len, width_of(key));
    jwt_append(&out, signature, signature_len, "");
    return out;
}
