/* SPDX-License-Identifier: Apache-2.0
 *
 * The attribute table, and conversion between an application's CK_ATTRIBUTE arrays and wire
 * attributes. This is the only place where the module checks the form of a value. The server checks
 * it again, because it does not trust the module. No state; any thread.
 */
#include "common/pkcs11/attr.h"

#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <stdlib.h>
#include <string.h>
#include <time.h>

#define NESTING_MAX 2 /* a nested template cannot contain another */

static const struct km_attr_row table[] = {
#define KM_ATTR(type, kind, classes, key_type, flags, init) \
    {type, #type, KM_ATTR_##kind, KM_AC_##classes, key_type, flags, init},
#include "common/pkcs11/attr.def"
#undef KM_ATTR
};

static unsigned class_mask(CK_OBJECT_CLASS class)
{
    switch (class) {
    case CKO_DATA:
        return KM_AC_DATA;
    case CKO_CERTIFICATE:
        return KM_AC_CERT;
    case CKO_PUBLIC_KEY:
        return KM_AC_PUBLIC;
    case CKO_PRIVATE_KEY:
        return KM_AC_PRIVATE;
    case CKO_SECRET_KEY:
        return KM_AC_SECRET;
    case CKO_PROFILE:
        return KM_AC_PROFILE;
    case CKO_MECHANISM:
        return KM_AC_MECHANISM;
    default:
        return 0;
    }
}

const struct km_attr_row *km_attr_row(CK_ATTRIBUTE_TYPE type, CK_OBJECT_CLASS class,
                                      CK_KEY_TYPE key_type)
{
    unsigned mask = class_mask(class);

    for (size_t i = 0; i < KM_COUNT(table); i++) {
        const struct km_attr_row *row = &table[i];
        if (row->type == type && (row->classes & mask) != 0 &&
            (row->key_type == KM_KEY_TYPE_ANY || row->key_type == key_type))
            return row;
    }

    return NULL;
}

enum km_attr_kind km_attr_kind(CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(table); i++)
        if (table[i].type == type)
            return table[i].kind;
    return KM_ATTR_BYTES;
}

CK_ATTRIBUTE_TYPE km_attr_type_from_ck(CK_ATTRIBUTE_TYPE type)
{
    const CK_ATTRIBUTE_TYPE flagged = type | CKF_ARRAY_ATTRIBUTE;

    if (flagged == CKA_ENCAPSULATE_TEMPLATE || flagged == CKA_DECAPSULATE_TEMPLATE)
        return flagged;
    return type;
}

const struct km_attr_row *km_attr_rows(size_t *ret_n)
{
    *ret_n = KM_COUNT(table);
    return table;
}

const char *km_attr_name(CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < KM_COUNT(table); i++)
        if (table[i].type == type)
            return table[i].name;

    return NULL;
}

CK_RV km_attr_refuse(struct km_error *error, CK_RV rv, CK_ATTRIBUTE_TYPE type, const char *problem)
{
    const char *name = km_attr_name(type);

    if (!error)
        return rv;

    km_error_set_constant(error, problem);
    if (name)
        km_error_amend(error, "%s %s", name, error->cause);
    else
        km_error_amend(error, "attribute 0x%lx %s", type, error->cause);
    error->rv = rv;
    return rv;
}

static int default_of(const struct km_attr_row *row, const Kmw__Template *template,
                      bool is_unwrapped)
{
    Kmw__Attr *const *attrs = template->attrs;
    size_t n = template->n_attrs;

    /* Java's SunPKCS11 creates secret session keys without these attributes, and reads them. */
    bool is_readable = row->classes == KM_AC_SECRET && !km_attr_bool(attrs, n, CKA_TOKEN, false);

    switch (row->type) {
    case CKA_SENSITIVE:
        return row->init && !is_readable;
    case CKA_EXTRACTABLE:
        return row->init || is_readable || is_unwrapped; /* PKCS#11 v3.2 5.18.5 */

    /* Give a wrapping key no other use, which would keep it from wrapping sensitive keys. */
    case CKA_ENCRYPT:
    case CKA_DECRYPT:
    case CKA_SIGN:
    case CKA_SIGN_RECOVER:
    case CKA_VERIFY:
    case CKA_VERIFY_RECOVER:
    case CKA_DERIVE:
    case CKA_ENCAPSULATE:
    case CKA_DECAPSULATE:
        return row->init && !km_attr_bool(attrs, n, CKA_WRAP, false) &&
               !km_attr_bool(attrs, n, CKA_UNWRAP, false);

    default:
        return row->init;
    }
}

size_t km_attr_default(const struct km_attr_row *row, const Kmw__Template *template,
                       bool is_unwrapped, uint8_t ret[8])
{
    km_attr_put_u64(ret, (uint64_t)default_of(row, template, is_unwrapped));
    if (row->kind == KM_ATTR_BOOL)
        return 1;

    return row->kind == KM_ATTR_ULONG ? 8 : 0;
}

uint64_t km_attr_get_u64(const uint8_t *p)
{
    uint64_t v = 0;

    for (int i = 7; i >= 0; i--)
        v = v << 8 | p[i];
    return v;
}

bool km_attr_allows(const ProtobufCBinaryData *list, CK_MECHANISM_TYPE type)
{
    if (!list || list->len == 0)
        return true;

    for (size_t i = 0; i + 8 <= list->len; i += 8)
        if (km_attr_get_u64(list->data + i) == type)
            return true;

    return false;
}

void km_attr_put_u64(uint8_t *p, uint64_t v)
{
    for (int i = 0; i < 8; i++, v >>= 8)
        p[i] = (uint8_t)v;
}

const Kmw__Attr *km_attr_find(Kmw__Attr *const *attrs, size_t n, CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < n; i++)
        if (attrs[i]->type == type)
            return attrs[i];
    return NULL;
}

bool km_attr_bool(Kmw__Attr *const *attrs, size_t n, CK_ATTRIBUTE_TYPE type, bool absent)
{
    const Kmw__Attr *attr = km_attr_find(attrs, n, type);

    return attr && attr->value.len == 1 ? attr->value.data[0] != 0 : absent;
}

CK_ULONG km_attr_ulong(Kmw__Attr *const *attrs, size_t n, CK_ATTRIBUTE_TYPE type, CK_ULONG absent)
{
    const Kmw__Attr *attr = km_attr_find(attrs, n, type);

    return attr && attr->value.len == 8 ? km_attr_get_u64(attr->value.data) : absent;
}

CK_KEY_TYPE km_attr_subtype(Kmw__Attr *const *attrs, size_t n)
{
    bool is_cert =
        km_attr_ulong(attrs, n, CKA_CLASS, CK_UNAVAILABLE_INFORMATION) == CKO_CERTIFICATE;

    return km_attr_ulong(attrs, n, is_cert ? CKA_CERTIFICATE_TYPE : CKA_KEY_TYPE, KM_KEY_TYPE_ANY);
}

static int parse_digits(const uint8_t *digits, int n)
{
    int v = 0;

    for (int i = 0; i < n; i++) {
        if (digits[i] < '0' || digits[i] > '9')
            return -1;
        v = v * 10 + digits[i] - '0';
    }

    return v;
}

/* A CK_DATE is YYYYMMDD. */
static bool is_valid_date(const uint8_t *date)
{
    static const int days[] = {31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31};
    int year = parse_digits(date, 4);
    int month = parse_digits(date + 4, 2);
    int day = parse_digits(date + 6, 2);
    bool is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);

    return year >= 0 && month >= 1 && month <= 12 && day >= 1 &&
           day <= days[month - 1] + (month == 2 && is_leap);
}

bool km_attr_is_within_dates(const ProtobufCBinaryData *start, const ProtobufCBinaryData *end,
                             uint64_t now_ms, bool checks_end)
{
    bool has_start = start && start->len == sizeof(CK_DATE);
    bool has_end = checks_end && end && end->len == sizeof(CK_DATE);
    time_t now = (time_t)(now_ms / 1000);
    char today[32];
    struct tm tm;

    if (!has_start && !has_end)
        return true;
    if (!gmtime_r(&now, &tm) || strftime(today, sizeof(today), "%Y%m%d", &tm) != sizeof(CK_DATE))
        return false;

    return (!has_start || memcmp(today, start->data, sizeof(CK_DATE)) >= 0) &&
           (!has_end || memcmp(today, end->data, sizeof(CK_DATE)) <= 0);
}

bool km_attr_is_valid(CK_ATTRIBUTE_TYPE type, const uint8_t *value, size_t len)
{
    if (len > KM_ATTR_VALUE_MAX)
        return false;

    switch (km_attr_kind(type)) {
    case KM_ATTR_BOOL:
        return len == 1 && value[0] <= 1;
    case KM_ATTR_ULONG:
        return len == 8;
    case KM_ATTR_DATE:
        return len == 0 || (len == sizeof(CK_DATE) && is_valid_date(value));
    case KM_ATTR_MECHANISMS:
        return len % 8 == 0;
    case KM_ATTR_TEMPLATE:
    case KM_ATTR_BYTES:
        return true;
    }

    return false;
}

/* --- from the application --- */

static CK_RV template_from_ck(const void *attrs, CK_ULONG n, int depth, Kmw__Template **ret,
                              struct km_error *error);

/* The application's array may be unaligned. */
static CK_ATTRIBUTE entry_at(const void *attrs, CK_ULONG i)
{
    CK_ATTRIBUTE entry;

    memcpy(&entry, (const uint8_t *)attrs + i * sizeof(entry), sizeof(entry));
    return entry;
}

static int compare_types(const void *a, const void *b)
{
    uint64_t x = (*(Kmw__Attr *const *)a)->type;
    uint64_t y = (*(Kmw__Attr *const *)b)->type;

    return (x > y) - (x < y);
}

/* Allocates `len` bytes for `value`. Returns NULL if out of memory. */
static uint8_t *allocate_value(ProtobufCBinaryData *value, size_t len)
{
    value->data = malloc(len > 0 ? len : 1);
    value->len = value->data ? len : 0;
    return value->data;
}

static CK_RV bool_from_ck(const CK_ATTRIBUTE *in, ProtobufCBinaryData *value)
{
    if (in->ulValueLen != sizeof(CK_BBOOL))
        return CKR_ATTRIBUTE_VALUE_INVALID;
    if (!allocate_value(value, 1))
        return CKR_HOST_MEMORY;

    value->data[0] = *(const CK_BBOOL *)in->pValue != CK_FALSE;
    return CKR_OK;
}

static CK_RV ulongs_from_ck(const CK_ATTRIBUTE *in, ProtobufCBinaryData *value)
{
    size_t n = in->ulValueLen / sizeof(CK_ULONG);

    if (in->ulValueLen % sizeof(CK_ULONG) != 0)
        return CKR_ATTRIBUTE_VALUE_INVALID;
    if (!allocate_value(value, 8 * n))
        return CKR_HOST_MEMORY;

    for (size_t i = 0; i < n; i++) {
        CK_ULONG v;
        /* The array may be unaligned. */
        memcpy(&v, (const uint8_t *)in->pValue + i * sizeof(v), sizeof(v));
        km_attr_put_u64(value->data + 8 * i, v);
    }

    return CKR_OK;
}

static CK_RV nested_from_ck(const CK_ATTRIBUTE *in, int depth, ProtobufCBinaryData *value)
{
    KM_CLEANUP(km_message_freep) Kmw__Template *t = NULL;

    if (in->ulValueLen % sizeof(CK_ATTRIBUTE) != 0 || depth == NESTING_MAX)
        return CKR_ATTRIBUTE_VALUE_INVALID;

    KM_TRY(
        template_from_ck(in->pValue, in->ulValueLen / sizeof(CK_ATTRIBUTE), depth + 1, &t, NULL));

    /* Sorting gives equal templates equal encodings. */
    if (t->n_attrs > 1)
        qsort(t->attrs, t->n_attrs, sizeof(t->attrs[0]), compare_types);
    return km_message_pack(&t->base, value) == KM_OK ? CKR_OK : CKR_HOST_MEMORY;
}

static CK_RV bytes_from_ck(const CK_ATTRIBUTE *in, ProtobufCBinaryData *value)
{
    if (!allocate_value(value, in->ulValueLen))
        return CKR_HOST_MEMORY;
    if (in->ulValueLen > 0)
        memcpy(value->data, in->pValue, in->ulValueLen);
    return CKR_OK;
}

/* Before version 2.20 defined the empty date, applications wrote it as zeros. */
static bool is_zero_date(const ProtobufCBinaryData *date)
{
    static const CK_DATE zero;

    return date->len == sizeof(zero) && (memcmp(date->data, &zero, sizeof(zero)) == 0 ||
                                         memcmp(date->data, "00000000", sizeof(zero)) == 0);
}

static CK_RV attr_from_ck(const CK_ATTRIBUTE *in, int depth, Kmw__Attr *out)
{
    if (in->ulValueLen == CK_UNAVAILABLE_INFORMATION || in->ulValueLen > KM_ATTR_VALUE_MAX)
        return CKR_ATTRIBUTE_VALUE_INVALID;
    if (!in->pValue && in->ulValueLen > 0)
        return CKR_ATTRIBUTE_VALUE_INVALID;

    out->type = in->type;
    switch (km_attr_kind(in->type)) {
    case KM_ATTR_BOOL:
        KM_TRY(bool_from_ck(in, &out->value));
        break;
    case KM_ATTR_ULONG: /* km_attr_is_valid checks that there is exactly one */
    case KM_ATTR_MECHANISMS:
        KM_TRY(ulongs_from_ck(in, &out->value));
        break;
    case KM_ATTR_TEMPLATE:
        KM_TRY(nested_from_ck(in, depth, &out->value));
        break;
    case KM_ATTR_DATE:
        KM_TRY(bytes_from_ck(in, &out->value));
        if (is_zero_date(&out->value))
            out->value.len = 0;
        break;
    case KM_ATTR_BYTES:
        KM_TRY(bytes_from_ck(in, &out->value));
        break;
    }

    return km_attr_is_valid(in->type, out->value.data, out->value.len)
               ? CKR_OK
               : CKR_ATTRIBUTE_VALUE_INVALID;
}

static CK_RV template_from_ck(const void *attrs, CK_ULONG n, int depth, Kmw__Template **ret,
                              struct km_error *error)
{
    if ((!attrs && n > 0) || n > KM_ATTRS_MAX)
        return CKR_ARGUMENTS_BAD;

    KM_CLEANUP(km_message_freep) Kmw__Template *t = malloc(sizeof(*t));
    if (!t)
        return CKR_HOST_MEMORY;

    kmw__template__init(t);
    t->attrs = calloc(n > 0 ? n : 1, sizeof(t->attrs[0]));
    if (!t->attrs)
        return CKR_HOST_MEMORY;

    for (CK_ULONG i = 0; i < n; i++) {
        CK_ATTRIBUTE in = entry_at(attrs, i);
        Kmw__Attr *attr = malloc(sizeof(*attr));
        if (!attr)
            return CKR_HOST_MEMORY;

        in.type = km_attr_type_from_ck(in.type);
        kmw__attr__init(attr);
        t->attrs[t->n_attrs++] = attr;
        CK_RV rv = attr_from_ck(&in, depth, attr);
        if (rv == CKR_ATTRIBUTE_VALUE_INVALID)
            return km_attr_refuse(error, rv, in.type, KM_ATTR_IS_MALFORMED);
        KM_TRY(rv);
    }

    *ret = KM_TAKE(t);
    return CKR_OK;
}

CK_RV km_template_from_ck(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret,
                          struct km_error *error)
{
    return template_from_ck(attrs, n, 1, ret, error);
}

/* --- to the application --- */

/* Sets out->ulValueLen for a value of `len` bytes (PKCS#11 v3.2 5.7.5). After CKR_OK the caller
 * writes the value, unless out->pValue is NULL: then only the size was requested. */
static CK_RV set_output_len(CK_ATTRIBUTE *out, size_t len)
{
    /* CK_UNAVAILABLE_INFORMATION is left over from an earlier call, not a buffer size. */
    if (out->pValue && (out->ulValueLen < len || out->ulValueLen == CK_UNAVAILABLE_INFORMATION)) {
        out->ulValueLen = CK_UNAVAILABLE_INFORMATION;
        return CKR_BUFFER_TOO_SMALL;
    }

    out->ulValueLen = len;
    return CKR_OK;
}

static CK_RV ulongs_to_ck(const ProtobufCBinaryData *value, CK_ATTRIBUTE *out)
{
    size_t n = value->len / 8;

    KM_TRY(set_output_len(out, n * sizeof(CK_ULONG)));

    if (!out->pValue)
        return CKR_OK;

    for (size_t i = 0; i < n; i++) {
        CK_ULONG v = km_attr_get_u64(value->data + 8 * i);
        memcpy((uint8_t *)out->pValue + i * sizeof(v), &v, sizeof(v));
    }

    return CKR_OK;
}

/* Each element has its own buffer, or NULL to query its size (PKCS#11 v3.2 5.7.5). All elements are
 * copied before any is written, because a buffer may overlap the array. */
static CK_RV nested_to_ck(const ProtobufCBinaryData *value, CK_ATTRIBUTE *out)
{
    KM_CLEANUP(km_message_freep)
    Kmw__Template *t = kmw__template__unpack(NULL, value->len, value->data);
    CK_ATTRIBUTE elements[KM_ATTRS_MAX];
    CK_RV rv = CKR_OK;

    if (!t || t->n_attrs > KM_ATTRS_MAX)
        return CKR_ATTRIBUTE_VALUE_INVALID;

    KM_TRY(set_output_len(out, t->n_attrs * sizeof(CK_ATTRIBUTE)));
    if (!out->pValue)
        return CKR_OK;

    memcpy(elements, out->pValue, t->n_attrs * sizeof(CK_ATTRIBUTE));
    for (size_t i = 0; i < t->n_attrs; i++) {
        elements[i].type = t->attrs[i]->type;
        CK_RV element_rv = km_attr_to_ck(t->attrs[i], &elements[i]);
        if (element_rv != CKR_OK)
            rv = element_rv;
    }

    memcpy(out->pValue, elements, t->n_attrs * sizeof(CK_ATTRIBUTE));
    return rv;
}

CK_RV km_attr_to_ck(const Kmw__Attr *attr, CK_ATTRIBUTE *out)
{
    if (!km_attr_is_valid(attr->type, attr->value.data, attr->value.len)) {
        out->ulValueLen = CK_UNAVAILABLE_INFORMATION;
        return CKR_ATTRIBUTE_VALUE_INVALID;
    }

    switch (km_attr_kind(attr->type)) {
    case KM_ATTR_ULONG:
    case KM_ATTR_MECHANISMS:
        return ulongs_to_ck(&attr->value, out);
    case KM_ATTR_TEMPLATE:
        return nested_to_ck(&attr->value, out);
    case KM_ATTR_BOOL:
    case KM_ATTR_DATE:
    case KM_ATTR_BYTES:
        KM_TRY(set_output_len(out, attr->value.len));
        if (out->pValue && attr->value.len > 0)
            memcpy(out->pValue, attr->value.data, attr->value.len);
        return CKR_OK;
    }

    return CKR_ATTRIBUTE_VALUE_INVALID;
}
