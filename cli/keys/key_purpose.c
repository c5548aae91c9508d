/* SPDX-License-Identifier: Apache-2.0
 *
 * Translates the purposes in a key file into usages. A usage cannot be added to a stored key, so
 * the key gets all that its file states. No state; main thread.
 */
#include "cli/keys/key_purpose.h"

#include "common/util/array.h"
#include "common/util/log.h"

#include <openssl/x509v3.h>
#include <stdio.h>

#define CIPHER (KEY_FOR_ENCRYPTION | KEY_FOR_DECRYPTION)

/* The types that have several usages. Other programs transport keys under RSA by
 * plain decryption, which the usage `wrap` forbids. An EC key decrypts by key agreement. */
static const struct {
    CK_KEY_TYPE type;
    unsigned purposes;
    const char *usage;
} usages[] = {
    {CKK_RSA, KEY_FOR_SIGNING, "sign"},
    {CKK_RSA, CIPHER | KEY_FOR_WRAPPING, "decrypt"},
    {CKK_EC, KEY_FOR_SIGNING, "sign"},
    {CKK_EC, KEY_FOR_DERIVATION | KEY_FOR_ENCRYPTION, "derive"},
    {CKK_AES, KEY_FOR_SIGNING, "sign"},
    {CKK_AES, KEY_FOR_ENCRYPTION, "encrypt"},
    {CKK_AES, KEY_FOR_DECRYPTION, "decrypt"},
    {CKK_AES, KEY_FOR_WRAPPING, "wrap"},
    {CKK_AES, KEY_FOR_DERIVATION, "derive"},
    {CKK_GENERIC_SECRET, KEY_FOR_SIGNING, "sign"},
    {CKK_GENERIC_SECRET, KEY_FOR_DERIVATION, "derive"},
};

/* RFC 5280 4.2.1.3. Many certificates of EC keys that only sign also claim keyEncipherment, so that
 * bit means nothing for them. */
static unsigned purposes_of_certificate(X509 *certificate)
{
    unsigned purposes = 0;

    if (!certificate || !(X509_get_extension_flags(certificate) & EXFLAG_KUSAGE))
        return 0;

    uint32_t bits = X509_get_key_usage(certificate);
    if (bits & (KU_DIGITAL_SIGNATURE | KU_NON_REPUDIATION | KU_KEY_CERT_SIGN | KU_CRL_SIGN))
        purposes |= KEY_FOR_SIGNING;
    if (bits & (KU_KEY_ENCIPHERMENT | KU_DATA_ENCIPHERMENT))
        purposes |= KEY_FOR_DECRYPTION;
    if (bits & KU_KEY_AGREEMENT)
        purposes |= KEY_FOR_DERIVATION;
    return purposes;
}

enum cli_exit key_stated_usage(const struct key_bundle *bundle, CK_KEY_TYPE type,
                               char ret[KEY_USAGE_SIZE])
{
    unsigned purposes = bundle->purposes;
    bool has_choice = false;
    size_t len = 0;

    if (purposes == 0)
        purposes = purposes_of_certificate(sk_X509_value(bundle->certificates, 0));
    if (purposes & KEY_FOR_ENCRYPTION) /* that usage includes decryption */
        purposes &= ~(unsigned)KEY_FOR_DECRYPTION;

    ret[0] = '\0';
    for (size_t i = 0; i < KM_COUNT(usages); i++) {
        has_choice |= usages[i].type == type;
        if (usages[i].type == type && (usages[i].purposes & purposes))
            len += (size_t)snprintf(ret + len, KEY_USAGE_SIZE - len, "%s%s", len > 0 ? "," : "",
                                    usages[i].usage);
    }

    if (purposes != 0 && has_choice && len == 0)
        return KM_LOG_FAILURE(
            CLI_USAGE, "the input states a purpose that this type of key cannot have" KM_REMEDY
                       "choose one with --usage");
    return CLI_OK;
}
