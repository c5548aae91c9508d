/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns a PKCS#11 URI into the PEM form that pkcs11-provider decodes. keymoot reads no openssl.cnf,
 * so it loads the provider itself, and only for such a key. One thread at a time.
 */
#include "config.h"

#include "cli/pki/token_key.h"

#include "cli/pki/identity.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/tls_key.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/provider.h>
#include <stdlib.h>
#include <string.h>

#define PEM_DESCRIPTION "PKCS#11 Provider URI v1.0"

static int der_string_size(const char *text, int tag)
{
    return ASN1_object_size(0 /* constructed */, (int)strlen(text), tag);
}

static void put_der_string(uint8_t **end, const char *text, int tag)
{
    size_t len = strlen(text);

    ASN1_put_object(end, 0 /* constructed */, (int)len, tag, V_ASN1_UNIVERSAL);
    memcpy(*end, text, len);
    *end += len;
}

/* The content is a SEQUENCE of the description and the URI; see provider-pkcs11(7). */
BIO *token_key_pem(const char *uri)
{
    int content_len = der_string_size(PEM_DESCRIPTION, V_ASN1_VISIBLESTRING) +
                      der_string_size(uri, V_ASN1_UTF8STRING);
    int len = ASN1_object_size(1 /* constructed */, content_len, V_ASN1_SEQUENCE);
    KM_CLEANUP(km_freep) uint8_t *der = malloc((size_t)len);
    BIO *pem = BIO_new(BIO_s_mem());
    uint8_t *end = der;

    km_check_allocation(der && pem);
    ASN1_put_object(&end, 1 /* constructed */, content_len, V_ASN1_SEQUENCE, V_ASN1_UNIVERSAL);
    put_der_string(&end, PEM_DESCRIPTION, V_ASN1_VISIBLESTRING);
    put_der_string(&end, uri, V_ASN1_UTF8STRING);
    km_check_allocation(PEM_write_bio(pem, TOKEN_KEY_PEM_TYPE, "", der, len) > 0);

    km_wipe(der, (size_t)len);
    return pem;
}

bool token_key_is_uri(const struct km_secret *content)
{
    return content->len > strlen(TOKEN_KEY_SCHEME) &&
           memcmp(content->data, TOKEN_KEY_SCHEME, strlen(TOKEN_KEY_SCHEME)) == 0;
}

bool token_key_needs_pin(const struct km_secret *content)
{
    return !memmem(content->data, content->len, "pin-source=", strlen("pin-source="));
}

/* Returns a memory BIO with the URI in `content`, then `pin`, and a zero byte. */
static BIO *add_pin(const struct km_secret *content, const struct km_secret *pin)
{
    const uint8_t *line_end = memchr(content->data, '\n', content->len);
    size_t len = line_end ? (size_t)(line_end - content->data) : content->len;
    BIO *uri = BIO_new(BIO_s_secmem());
    bool is_written = uri && BIO_write(uri, content->data, (int)len) > 0;

    if (is_written && pin->len > 0)
        is_written =
            BIO_printf(uri, "%cpin-value=", memchr(content->data, '?', len) ? '&' : '?') > 0;
    for (size_t i = 0; is_written && i < pin->len; i++)
        is_written = BIO_printf(uri, "%%%02X", pin->data[i]) > 0;

    km_check_allocation(is_written && BIO_write(uri, "", 1) == 1);
    return uri;
}

enum km_err token_key_open(const char *path, const struct km_secret *pin, struct km_secret *content,
                           struct km_error *error)
{
    /* OpenSSL prefers the provider that was loaded first, which must stay the default one. */
    static OSSL_PROVIDER *provider;

    if (!provider && OSSL_PROVIDER_load(NULL, "default"))
        provider = OSSL_PROVIDER_load(NULL, "pkcs11");
    ERR_clear_error();
    if (!provider)
        return km_fail(error, KM_ERR_CONF,
                       "%s names a key in a token, but OpenSSL has no PKCS#11 provider" KM_REMEDY
                       "install pkcs11-provider",
                       path);

    KM_CLEANUP(km_bio_freep) BIO *uri = add_pin(content, pin);
    KM_CLEANUP(km_bio_freep) BIO *pem = token_key_pem((char *)identity_bio_bytes(uri).data);
    const ProtobufCBinaryData text = identity_bio_bytes(pem);

    km_secret_free(content);
    km_check_allocation(km_secret_new_from(content, text.data, text.len) == KM_OK);
    if (km_tls_key_decode(path, content, NULL /* ret */, NULL) != KM_OK)
        return km_fail(error, KM_ERR_DENIED,
                       "cannot use the key that %s names" KM_REMEDY
                       "check the token and its PIN; if p11-kit does not list its library, name "
                       "that in PKCS11_PROVIDER_MODULE",
                       path);
    return KM_OK;
}
