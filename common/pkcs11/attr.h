/* SPDX-License-Identifier: Apache-2.0
 *
 * Object attributes. The table attr.def gives each attribute's value type, the classes that have
 * it, its default, and when it may be set (PKCS#11 v3.2 section 4). The module and the server use
 * the same table.
 *
 * Values are in wire form: a CK_ULONG is 8 bytes, little-endian; a CK_BBOOL is one byte, 0 or 1; a
 * nested template is a packed kmw.Template.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_ATTRS_MAX 128        /* attributes in one template */
#define KM_ATTR_VALUE_MAX 65536 /* bytes of one value */

/* A vendor attribute: the back end of a private or secret key, "builtin" or "hsm". */
#define CKA_KEYMOOT_BACKEND (CKA_VENDOR_DEFINED | 0x4B4D0001UL)

/* CK_BBOOL: Vault's `deletion_allowed` of a private or secret key. Only the agent interprets it. */
#define CKA_KEYMOOT_DELETION_ALLOWED (CKA_VENDOR_DEFINED | 0x4B4D0040UL)

/* The KMIP attributes of a secret key, which only the gateway interprets. KMIP's clients know no
 * versions, so such a key is never rotated. */
#define CKA_KEYMOOT_KMIP (CKA_VENDOR_DEFINED | 0x4B4D0002UL)

/* The KMIP fields that describe the key's value, such as its Object Type. They never change. */
#define CKA_KEYMOOT_KMIP_FORMAT (CKA_VENDOR_DEFINED | 0x4B4D0004UL)

/* CK_ULONG: the KeyState, deactivated or compromised, that a client has given this one object. The
 * key may still process data. */
#define CKA_KEYMOOT_REVOCATION (CKA_VENDOR_DEFINED | 0x4B4D0003UL)

/* CK_ULONG, in seconds since 1970 by the cluster's time. Before the first, a KMIP key is in the
 * state pre-activation. From the second on, it is deactivated as by CKA_KEYMOOT_REVOCATION. */
#define CKA_KEYMOOT_ACTIVATION (CKA_VENDOR_DEFINED | 0x4B4D0010UL)
#define CKA_KEYMOOT_DEACTIVATION (CKA_VENDOR_DEFINED | 0x4B4D0011UL)
#define KM_DATE_NEVER ((CK_ULONG)UINT32_MAX) /* in 2106; later dates mean the same */

enum km_attr_kind {
    KM_ATTR_BOOL,
    KM_ATTR_ULONG,
    KM_ATTR_BYTES,
    KM_ATTR_DATE,
    KM_ATTR_TEMPLATE,
    KM_ATTR_MECHANISMS
};

/* When an attribute may be set, and how it is protected. */
enum km_attr_flag {
    KM_AF_CREATE = 1 << 0,       /* allowed in C_CreateObject */
    KM_AF_GENERATE = 1 << 1,     /* allowed in C_GenerateKey and C_GenerateKeyPair */
    KM_AF_SET = 1 << 2,          /* C_SetAttributeValue and C_CopyObject may change it */
    KM_AF_COPY = 1 << 3,         /* only C_CopyObject may change it */
    KM_AF_SECRET = 1 << 4,       /* sealed; hidden if CKA_SENSITIVE or not CKA_EXTRACTABLE */
    KM_AF_STICKY_TRUE = 1 << 5,  /* may change only from false to true */
    KM_AF_STICKY_FALSE = 1 << 6, /* may change only from true to false */
    KM_AF_SO = 1 << 7,           /* only the security officer may set it to true */
    KM_AF_REQUIRED = 1 << 8,     /* required in C_CreateObject */
    KM_AF_SEALED = 1 << 9,       /* sealed if the object is private; readable after login */
};

/* Object classes, as a bit mask. */
enum km_attr_class {
    KM_AC_DATA = 1 << 0,
    KM_AC_CERT = 1 << 1,
    KM_AC_PUBLIC = 1 << 2,
    KM_AC_PRIVATE = 1 << 3,
    KM_AC_SECRET = 1 << 4,
    KM_AC_KEY = KM_AC_PUBLIC | KM_AC_PRIVATE | KM_AC_SECRET,
    KM_AC_PROFILE = 1 << 5,
    KM_AC_MECHANISM = 1 << 6,
    KM_AC_ALL = KM_AC_DATA | KM_AC_CERT | KM_AC_KEY,
};

struct km_attr_row {
    CK_ATTRIBUTE_TYPE type;
    const char *name;
    enum km_attr_kind kind;
    unsigned classes;     /* enum km_attr_class */
    CK_KEY_TYPE key_type; /* or KM_KEY_TYPE_ANY; for certificates, the CKC_* type */
    unsigned flags;       /* enum km_attr_flag */

    /* The default value of a boolean or CK_ULONG, and 0 (empty) for other kinds. -1 if there is
     * none or it is computed. */
    int init;
};
#define KM_KEY_TYPE_ANY (~0UL)

/* Returns the row for `type` in objects of `class` and `key_type` (for certificates, the CKC_*
 * type), or NULL if such objects do not have the attribute. */
const struct km_attr_row *km_attr_row(CK_ATTRIBUTE_TYPE type, CK_OBJECT_CLASS class,
                                      CK_KEY_TYPE key_type);

/* Returns the kind of `type`, or KM_ATTR_BYTES if it is not in the table. */
enum km_attr_kind km_attr_kind(CK_ATTRIBUTE_TYPE type);

/* Returns the table's type for an application's `type`. They differ for the two templates to which
 * the published header of PKCS#11 v3.2 does not give CKF_ARRAY_ATTRIBUTE. */
CK_ATTRIBUTE_TYPE km_attr_type_from_ck(CK_ATTRIBUTE_TYPE type);

/* Returns the name of `type`, such as "CKA_LABEL" (static), or NULL if it is not in the table. */
const char *km_attr_name(CK_ATTRIBUTE_TYPE type);

/* Sets `error` (may be NULL) to `rv` and the reason "CKA_NAME problem". Returns `rv`. */
CK_RV km_attr_refuse(struct km_error *error, CK_RV rv, CK_ATTRIBUTE_TYPE type, const char *problem);

/* Problems that both the module and the server report with km_attr_refuse. */
#define KM_ATTR_IS_MISSING "is missing" KM_REMEDY "add it to the template"
#define KM_ATTR_IS_FOREIGN \
    "is not valid for this type of object" KM_REMEDY "remove it from the template"
#define KM_ATTR_IS_READ_ONLY \
    "cannot be specified for this operation" KM_REMEDY "remove it from the template"
#define KM_ATTR_IS_MALFORMED "has a malformed value" KM_REMEDY "check its length and encoding"
#define KM_ATTR_IS_REPEATED "appears twice with different values" KM_REMEDY "remove one"
#define KM_ATTR_IS_UNSUPPORTED "is not supported for this class" KM_REMEDY "see the mechanism list"
#define KM_ATTR_NEEDS_SO "can be set to true only by the SO"
#define KM_ATTR_MISMATCHES_KEY \
    "does not match the key" KM_REMEDY "correct it or remove it from the template"

/* Returns the whole table, which has `*ret_n` rows. */
const struct km_attr_row *km_attr_rows(size_t *ret_n);

/* Writes the default of a row that has one to `ret`, in wire form, and returns its length.
 * `template` is that of the new object, and `is_unwrapped` says that C_UnwrapKey makes it. */
size_t km_attr_default(const struct km_attr_row *row, const Kmw__Template *template,
                       bool is_unwrapped, uint8_t ret[8]);

/* True if the untrusted `value` is well-formed for the attribute's kind: the right length, a
 * boolean of 0 or 1, a valid date. Nested templates are not examined. */
bool km_attr_is_valid(CK_ATTRIBUTE_TYPE type, const uint8_t *value, size_t len);

/* True if `list`, a value of CKA_ALLOWED_MECHANISMS, permits the mechanism. A NULL or empty list
 * permits all. */
bool km_attr_allows(const ProtobufCBinaryData *list, CK_MECHANISM_TYPE type);

/* Read and write a CK_ULONG in wire form: 8 bytes, little-endian. */
uint64_t km_attr_get_u64(const uint8_t *p);
void km_attr_put_u64(uint8_t *p, uint64_t v);

/* Returns the first attribute of this type among the `n` in `attrs` (borrowed), or NULL. */
const Kmw__Attr *km_attr_find(Kmw__Attr *const *attrs, size_t n, CK_ATTRIBUTE_TYPE type);

/* Return the value of a CK_BBOOL or CK_ULONG attribute, or `absent` if it is missing or
 * malformed. */
bool km_attr_bool(Kmw__Attr *const *attrs, size_t n, CK_ATTRIBUTE_TYPE type, bool absent);
CK_ULONG km_attr_ulong(Kmw__Attr *const *attrs, size_t n, CK_ATTRIBUTE_TYPE type, CK_ULONG absent);

/* Returns the `key_type` argument for km_attr_row: CKA_CERTIFICATE_TYPE for a certificate,
 * otherwise CKA_KEY_TYPE, or KM_KEY_TYPE_ANY if that is absent. */
CK_KEY_TYPE km_attr_subtype(Kmw__Attr *const *attrs, size_t n);

/* True if `now_ms` (UTC) is between the values of CKA_START_DATE and CKA_END_DATE, both days
 * included. A NULL or empty date is no bound. Pass false for `checks_end` when verifying or
 * decrypting, which remain allowed after the end date. */
bool km_attr_is_within_dates(const ProtobufCBinaryData *start, const ProtobufCBinaryData *end,
                             uint64_t now_ms, bool checks_end);

/* Converts an application's template, which may be unaligned, to wire form and checks each value.
 * Nested templates are converted too and sorted by type. The caller frees `*ret` with
 * kmw__template__free_unpacked. Errors: CKR_ARGUMENTS_BAD, CKR_ATTRIBUTE_VALUE_INVALID,
 * CKR_HOST_MEMORY. `error`, which may be NULL, names an invalid attribute. */
CK_RV km_template_from_ck(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret,
                          struct km_error *error);

/* Writes a wire value to an application's CK_ATTRIBUTE by the rules of C_GetAttributeValue,
 * including size queries and nested templates. Errors: CKR_BUFFER_TOO_SMALL,
 * CKR_ATTRIBUTE_VALUE_INVALID. */
CK_RV km_attr_to_ck(const Kmw__Attr *attr, CK_ATTRIBUTE *out);
