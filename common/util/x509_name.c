/* SPDX-License-Identifier: Apache-2.0
 *
 * Uses only functions that OpenSSL 3.0 to 4.0 all have, and none deprecates.
 */
#include "common/util/x509_name.h"

#include <string.h>

bool km_x509_name_text(const X509_NAME *name, int nid, char *ret, size_t size)
{
    int position = X509_NAME_get_index_by_NID(name, nid, -1 /* lastpos */);

    ret[0] = '\0';
    if (position < 0)
        return false;

    const ASN1_STRING *value = X509_NAME_ENTRY_get_data(X509_NAME_get_entry(name, position));
    const uint8_t *text = ASN1_STRING_get0_data(value);
    size_t len = (size_t)ASN1_STRING_length(value);

    if (len == 0 || len >= size || memchr(text, '\0', len))
        return false;

    memcpy(ret, text, len);
    ret[len] = '\0';
    return true;
}

static bool add_attribute(X509_NAME *name, int nid, const char *value)
{
    return X509_NAME_add_entry_by_NID(name, nid, MBSTRING_UTF8, (const uint8_t *)value,
                                      -1 /* len */, -1 /* at the end */, 0 /* as a new RDN */) == 1;
}

X509_NAME *km_x509_name_new(const char *organization, const char *common_name)
{
    KM_CLEANUP(km_x509_name_freep) X509_NAME *name = X509_NAME_new();

    if (!name || !add_attribute(name, NID_organizationName, organization) ||
        !add_attribute(name, NID_commonName, common_name))
        return NULL;
    return KM_TAKE(name);
}
