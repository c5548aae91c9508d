/* SPDX-License-Identifier: Apache-2.0
 *
 * A version of a secret (docs/reference/secrets.md) is a private data object that is labeled with
 * the secret's name. Only the requests for secrets set the attributes below: attr.def has no rows
 * for them, so no template of a new or changed object can contain them.
 */
#pragma once

#include "common/pkcs11/attr.h"

#define CKA_KEYMOOT_SECRET (CKA_VENDOR_DEFINED | 0x4B4D0101UL)     /* CK_BBOOL, always true */
#define CKA_KEYMOOT_HAS_FIELDS (CKA_VENDOR_DEFINED | 0x4B4D0102UL) /* CK_BBOOL */
#define CKA_KEYMOOT_FORMAT (CKA_VENDOR_DEFINED | 0x4B4D0103UL)     /* kmw.SecretFormat, if any */

/* 64 bits, encoded like a CK_ULONG: the cluster time at which the version was deleted, or 0. */
#define CKA_KEYMOOT_DELETED_MS (CKA_VENDOR_DEFINED | 0x4B4D0030UL)

/* Bytes. A data object of its own holds them, because they can be written before any version. */
#define CKA_KEYMOOT_CUSTOM_METADATA (CKA_VENDOR_DEFINED | 0x4B4D0031UL)

#define KM_SECRET_NAME_MAX 255                /* bytes */
#define KM_SECRET_VALUE_MAX KM_ATTR_VALUE_MAX /* bytes */
#define KM_CUSTOM_METADATA_MAX (16 * 1024)    /* bytes */

/* The range of SecretFormat.len. */
#define KM_SECRET_RANDOM_MIN 8
#define KM_SECRET_RANDOM_MAX 1024

/* The result of a SecretPut whose expectation does not hold. */
#define CKR_KEYMOOT_VERSION_MISMATCH (CKR_VENDOR_DEFINED | 0x4B4D0101UL)
