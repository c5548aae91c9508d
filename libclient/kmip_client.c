/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the certificate of a KMIP client, in the same way for its admission and for its
 * connections. No state; any thread.
 */
#include "libclient/kmip_client.h"

#include "common/util/sanitize.h"
#include "common/util/x509_name.h"

#include <openssl/x509.h>

bool kmip_client_of(const X509 *cert, struct kmip_client *ret)
{
    const X509_NAME *subject = X509_get_subject_name(cert);

    if (!km_x509_name_text(subject, NID_commonName, ret->name, sizeof(ret->name)) ||
        !km_is_name(ret->name))
        return false;

    km_serial_format(cert, ret->serial);
    kmw__kmip_client__init(&ret->message);
    ret->message.name = ret->name;
    ret->message.key = km_bytes(ret->key, sizeof(ret->key));
    ret->message.serial = ret->serial;
    return X509_pubkey_digest(cert, EVP_sha256(), ret->key, NULL) == 1;
}
