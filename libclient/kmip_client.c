/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the certificate of a KMIP client, in the same way for its admission and for its
 * connections. No state; any thread.
 */
#include "libclient/kmip_client.h"

#include "common/util/sanitize.h"

#include <openssl/x509.h>
#include <string.h>

bool kmip_client_of(const X509 *cert, struct kmip_client *ret)
{
    const X509_NAME *subject = X509_get_subject_name(cert);
    int full_len = X509_NAME_get_text_by_NID(subject, NID_commonName, NULL, 0);

    /* The lengths differ if the name was truncated or contains a NUL byte. */
    if (X509_NAME_get_text_by_NID(subject, NID_commonName, ret->name, sizeof(ret->name)) <= 0 ||
        strlen(ret->name) != (size_t)full_len || !km_is_name(ret->name))
        return false;

    km_serial_format(cert, ret->serial);
    kmw__kmip_client__init(&ret->message);
    ret->message.name = ret->name;
    ret->message.key = km_bytes(ret->key, sizeof(ret->key));
    ret->message.serial = ret->serial;
    return X509_pubkey_digest(cert, EVP_sha256(), ret->key, NULL) == 1;
}
