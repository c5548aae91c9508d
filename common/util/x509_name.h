/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and builds the distinguished names of certificates. Any thread.
 */
#pragma once

#include "common/util/try.h"

#include <openssl/x509.h>

/* Copies the first attribute `nid` of `name` to `ret`. Returns false, and leaves `ret` empty, if
 * that is missing or empty, has a zero byte, or does not fit in `size` bytes with its NUL. */
bool km_x509_name_text(const X509_NAME *name, int nid, char *ret, size_t size);

/* Returns a new name with these two attributes, or NULL. Free it with X509_NAME_free. */
X509_NAME *km_x509_name_new(const char *organization, const char *common_name);
KM_DEFINE_CLEANUP(km_x509_name_freep, X509_NAME, X509_NAME_free)
