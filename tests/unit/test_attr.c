/* SPDX-License-Identifier: Apache-2.0
 *
 * The attribute table, and the conversion between CK_ATTRIBUTE arrays and wire attributes.
 */
#include "tests/unit/unit.h"

#include "common/pkcs11/attr.h"

#include <string.h>

static CK_RV from_ck(const CK_ATTRIBUTE *attrs, CK_ULONG n, Kmw__Template **ret)
{
    *ret = NULL;

    CK_RV rv = km_template_from_ck(attrs, n, ret, NULL);
    assert_true((*ret == NULL) == (rv != CKR_OK));
    return rv;
}

static void rows_depend_on_class_and_key_type(void **state)
{
    (void)state;
    assert_true((km_attr_row(CKA_VALUE, CKO_PRIVATE_KEY, CKK_EC)->flags & KM_AF_SECRET) != 0);
    assert_null(km_attr_row(CKA_VALUE, CKO_PRIVATE_KEY, CKK_RSA));
    assert_true((km_attr_row(CKA_VALUE, CKO_DATA, 0)->flags & KM_AF_SECRET) == 0);
    assert_null(km_attr_row(CKA_MODULUS, CKO_PUBLIC_KEY, CKK_EC));
    assert_int_equal(km_attr_row(CKA_DECRYPT, CKO_PRIVATE_KEY, CKK_RSA)->init, 1);
    assert_int_equal(km_attr_row(CKA_DECRYPT, CKO_PRIVATE_KEY, CKK_EC)->init, 0);
    assert_int_equal(km_attr_row(CKA_PRIVATE, CKO_SECRET_KEY, CKK_AES)->init, 1);
    assert_int_equal(km_attr_row(CKA_PRIVATE, CKO_PUBLIC_KEY, CKK_RSA)->init, 0);
    assert_null(km_attr_row(CKA_LABEL, CKO_MECHANISM, 0));
    assert_null(km_attr_row(CKA_VENDOR_DEFINED | 1, CKO_DATA, 0));
}

static void one_type_has_one_kind(void **state)
{
    const struct km_attr_row *rows;
    size_t n;

    (void)state;

    rows = km_attr_rows(&n);
    for (size_t i = 0; i < n; i++) {
        assert_int_equal(km_attr_kind(rows[i].type), rows[i].kind);
        if (rows[i].flags & (KM_AF_STICKY_TRUE | KM_AF_STICKY_FALSE | KM_AF_SO))
            assert_int_equal(rows[i].kind, KM_ATTR_BOOL);
        if (rows[i].flags & KM_AF_SECRET)
            assert_true((rows[i].flags & (KM_AF_SET | KM_AF_COPY | KM_AF_GENERATE)) == 0);
    }

    assert_int_equal(km_attr_kind(CKA_VENDOR_DEFINED | 1), KM_ATTR_BYTES);
}

static void values_survive_a_round_trip(void **state)
{
    CK_ULONG class = CKO_SECRET_KEY;
    CK_ULONG mechs[3] = {CKM_ECDSA, CKM_AES_GCM, 0x123456789abUL};
    CK_ULONG got_class = 0;
    CK_ULONG got_mechs[3];
    CK_BBOOL yes = CK_TRUE;
    CK_BBOOL got = 7;
    char label[6];
    CK_ATTRIBUTE attrs[] = {{CKA_CLASS, &class, sizeof(class)},
                            {CKA_TOKEN, &yes, 1},
                            {CKA_LABEL, "hello", 5},
                            {CKA_ALLOWED_MECHANISMS, mechs, sizeof(mechs)},
                            {CKA_ID, NULL, 0}};
    CK_ATTRIBUTE out;
    Kmw__Template *t;

    (void)state;

    assert_int_equal(from_ck(attrs, 5, &t), CKR_OK);
    assert_int_equal(t->n_attrs, 5);
    assert_int_equal(km_attr_ulong(t->attrs, 5, CKA_CLASS, 0), CKO_SECRET_KEY);
    assert_true(km_attr_bool(t->attrs, 5, CKA_TOKEN, false));
    assert_true(km_attr_bool(t->attrs, 5, CKA_PRIVATE, true));
    assert_null(km_attr_find(t->attrs, 5, CKA_MODULUS));
    out = (CK_ATTRIBUTE){CKA_CLASS, &got_class, sizeof(got_class)};
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    assert_int_equal(got_class, CKO_SECRET_KEY);
    out = (CK_ATTRIBUTE){CKA_TOKEN, &got, 1};
    assert_int_equal(km_attr_to_ck(t->attrs[1], &out), CKR_OK);
    assert_int_equal(got, 1);
    out = (CK_ATTRIBUTE){CKA_LABEL, label, sizeof(label)};
    assert_int_equal(km_attr_to_ck(t->attrs[2], &out), CKR_OK);
    assert_int_equal(out.ulValueLen, 5);
    assert_memory_equal(label, "hello", 5);
    out = (CK_ATTRIBUTE){CKA_ALLOWED_MECHANISMS, got_mechs, sizeof(got_mechs)};
    assert_int_equal(km_attr_to_ck(t->attrs[3], &out), CKR_OK);
    assert_memory_equal(got_mechs, mechs, sizeof(mechs));
    out = (CK_ATTRIBUTE){CKA_ID, label, sizeof(label)};
    assert_int_equal(km_attr_to_ck(t->attrs[4], &out), CKR_OK);
    assert_int_equal(out.ulValueLen, 0);
    kmw__template__free_unpacked(t, NULL);
}

static void sizes_are_reported_and_short_buffers_refused(void **state)
{
    CK_ATTRIBUTE in = {CKA_LABEL, "hello", 5};
    CK_ATTRIBUTE out = {CKA_LABEL, NULL, 99};
    Kmw__Template *t;
    char small[4];

    (void)state;

    assert_int_equal(from_ck(&in, 1, &t), CKR_OK);
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    assert_int_equal(out.ulValueLen, 5);
    out = (CK_ATTRIBUTE){CKA_LABEL, small, sizeof(small)};
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_BUFFER_TOO_SMALL);
    assert_true(out.ulValueLen == CK_UNAVAILABLE_INFORMATION);
    kmw__template__free_unpacked(t, NULL);
}

static void malformed_values_are_refused(void **state)
{
    CK_ULONG v = 0;
    char date[] = "2026112x";
    CK_ATTRIBUTE bad[] = {
        {CKA_TOKEN, &v, sizeof(v)},
        {CKA_CLASS, &v, 4},
        {CKA_CLASS, NULL, 8},
        {CKA_LABEL, NULL, 3},
        {CKA_LABEL, "x", CK_UNAVAILABLE_INFORMATION},
        {CKA_LABEL, "x", KM_ATTR_VALUE_MAX + 1},
        {CKA_START_DATE, date, 8},
        {CKA_START_DATE, date, 7},
        {CKA_ALLOWED_MECHANISMS, &v, 7},
        {CKA_WRAP_TEMPLATE, &v, 7},
    };
    Kmw__Template *t;

    (void)state;

    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++)
        assert_int_equal(from_ck(&bad[i], 1, &t), CKR_ATTRIBUTE_VALUE_INVALID);
    assert_int_equal(from_ck(NULL, 1, &t), CKR_ARGUMENTS_BAD);
    assert_int_equal(from_ck(bad, KM_ATTRS_MAX + 1, &t), CKR_ARGUMENTS_BAD);
    assert_int_equal(from_ck(NULL, 0, &t), CKR_OK);
    kmw__template__free_unpacked(t, NULL);
}

static void templates_nest(void **state)
{
    CK_BBOOL yes = 1;
    CK_BBOOL got = 0;
    CK_ULONG type = CKK_AES;
    CK_ULONG got_type = 0;
    CK_ATTRIBUTE inner[] = {{CKA_SENSITIVE, &yes, 1}, {CKA_KEY_TYPE, &type, sizeof(type)}};
    CK_ATTRIBUTE outer = {CKA_UNWRAP_TEMPLATE, inner, sizeof(inner)};
    CK_ATTRIBUTE deep = {CKA_WRAP_TEMPLATE, &outer, sizeof(outer)};
    CK_ATTRIBUTE deeper;
    CK_ATTRIBUTE out;
    CK_ATTRIBUTE into[2];
    Kmw__Template *t;
    Kmw__Template *other;

    (void)state;

    assert_int_equal(from_ck(&outer, 1, &t), CKR_OK);
    out = (CK_ATTRIBUTE){CKA_UNWRAP_TEMPLATE, NULL, 0};
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    assert_int_equal(out.ulValueLen, 2 * sizeof(CK_ATTRIBUTE));
    memset(into, 0, sizeof(into));
    out.pValue = into;
    /* Query the sizes of the nested attributes, which are sorted by type. */
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    assert_true(into[0].type == CKA_KEY_TYPE && into[0].ulValueLen == sizeof(CK_ULONG));
    assert_true(into[1].type == CKA_SENSITIVE && into[1].ulValueLen == 1);
    into[0].pValue = &got_type;
    into[1].pValue = &got;
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    assert_true(got == 1 && got_type == CKK_AES);
    into[0].ulValueLen = 3;
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_BUFFER_TOO_SMALL);
    kmw__template__free_unpacked(t, NULL);
    deeper = (CK_ATTRIBUTE){CKA_WRAP_TEMPLATE, &deep, sizeof(deep)};
    assert_int_equal(from_ck(&deeper, 1, &other), CKR_ATTRIBUTE_VALUE_INVALID);
}

static void templates_may_be_unaligned_or_overlap(void **state)
{
    CK_BBOOL yes = 1;
    CK_ULONG type = CKK_AES;
    CK_ATTRIBUTE inner[] = {{CKA_SENSITIVE, &yes, 1}, {CKA_KEY_TYPE, &type, sizeof(type)}};
    CK_ATTRIBUTE into[2];
    uint8_t unaligned_inner[1 + sizeof(inner)];
    uint8_t unaligned_outer[1 + sizeof(CK_ATTRIBUTE)];
    CK_ATTRIBUTE outer = {CKA_UNWRAP_TEMPLATE, unaligned_inner + 1, sizeof(inner)};
    CK_ATTRIBUTE out = {CKA_UNWRAP_TEMPLATE, unaligned_inner + 1, sizeof(inner)};
    Kmw__Template *t;

    (void)state;

    memcpy(unaligned_inner + 1, inner, sizeof(inner));
    memcpy(unaligned_outer + 1, &outer, sizeof(outer));
    assert_int_equal(from_ck((CK_ATTRIBUTE *)(void *)(unaligned_outer + 1), 1, &t), CKR_OK);
    memset(unaligned_inner, 0, sizeof(unaligned_inner));
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    memcpy(into, unaligned_inner + 1, sizeof(into));
    assert_true(into[0].type == CKA_KEY_TYPE && into[1].type == CKA_SENSITIVE);

    /* The buffer for the first value is the second entry. */
    memset(into, 0, sizeof(into));
    into[0] = (CK_ATTRIBUTE){0, &into[1], sizeof(CK_ATTRIBUTE)};
    into[1] = (CK_ATTRIBUTE){0, &yes, 1};
    out.pValue = into;
    assert_int_equal(km_attr_to_ck(t->attrs[0], &out), CKR_OK);
    assert_true(into[1].type == CKA_SENSITIVE && into[1].pValue == &yes);
    kmw__template__free_unpacked(t, NULL);
}

static void dates_are_validated_and_compared(void **state)
{
    static const char *const good[] = {"20240229", "20000229", "20261231", "00010101", "20260430"};
    static const char *const bad[] = {"20250229", "19000229", "20261301", "20260001", "20260100",
                                      "20260431", "20260132", "2026013a", "        "};
    ProtobufCBinaryData start = {8, (uint8_t *)"20261122"};
    ProtobufCBinaryData end = {8, (uint8_t *)"20261123"};
    ProtobufCBinaryData none = {0, NULL};
    uint64_t day = 86400000;
    uint64_t first = UINT64_C(1795305600) * 1000;

    (void)state;

    for (size_t i = 0; i < sizeof(good) / sizeof(good[0]); i++)
        assert_true(km_attr_is_valid(CKA_START_DATE, (const uint8_t *)good[i], 8));

    for (size_t i = 0; i < sizeof(bad) / sizeof(bad[0]); i++)
        assert_false(km_attr_is_valid(CKA_END_DATE, (const uint8_t *)bad[i], 8));
    assert_true(km_attr_is_within_dates(&none, NULL, 0, true));
    assert_false(km_attr_is_within_dates(&start, &end, first - 1, true));
    assert_true(km_attr_is_within_dates(&start, &end, first, true));
    assert_true(km_attr_is_within_dates(&start, &end, first + 2 * day - 1, true));
    assert_false(km_attr_is_within_dates(&start, &end, first + 2 * day, true));
    assert_true(km_attr_is_within_dates(&start, &end, first + 2 * day, false));
}

static void malformed_values_from_a_server_are_refused(void **state)
{
    uint8_t three[3] = {1, 2, 3};
    Kmw__Attr attr = KMW__ATTR__INIT;
    CK_ULONG v = 0;
    CK_ATTRIBUTE out = {CKA_CLASS, &v, sizeof(v)};

    (void)state;

    attr.value = (ProtobufCBinaryData){3, three};
    attr.type = CKA_CLASS;
    assert_int_equal(km_attr_to_ck(&attr, &out), CKR_ATTRIBUTE_VALUE_INVALID);
    assert_true(out.ulValueLen == CK_UNAVAILABLE_INFORMATION);
    attr.type = CKA_WRAP_TEMPLATE;
    attr.value.len = 2;
    out = (CK_ATTRIBUTE){CKA_WRAP_TEMPLATE, NULL, 0};
    assert_int_equal(km_attr_to_ck(&attr, &out), CKR_ATTRIBUTE_VALUE_INVALID);
}

/* The published header of PKCS#11 v3.2 has the first two numbers, and the corrected one the others.
 */
static void the_templates_of_a_kem_have_two_numbers(void **state)
{
    static const CK_ATTRIBUTE_TYPE types[] = {0x62a, 0x62b, 0x4000062a, 0x4000062b};
    CK_ATTRIBUTE inner = {CKA_SENSITIVE, &(CK_BBOOL){CK_TRUE}, sizeof(CK_BBOOL)};

    (void)state;
    for (size_t i = 0; i < 4; i++) {
        CK_ATTRIBUTE size = {types[i], NULL, 0};
        Kmw__Template *t = NULL;

        assert_int_equal(from_ck(&(CK_ATTRIBUTE){types[i], &inner, sizeof(inner)}, 1, &t), CKR_OK);
        assert_int_equal(t->attrs[0]->type,
                         i % 2 ? CKA_DECAPSULATE_TEMPLATE : CKA_ENCAPSULATE_TEMPLATE);
        assert_int_equal(km_attr_to_ck(t->attrs[0], &size), CKR_OK);
        assert_int_equal(size.ulValueLen, sizeof(inner));
        kmw__template__free_unpacked(t, NULL);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(rows_depend_on_class_and_key_type),
        cmocka_unit_test(one_type_has_one_kind),
        cmocka_unit_test(values_survive_a_round_trip),
        cmocka_unit_test(sizes_are_reported_and_short_buffers_refused),
        cmocka_unit_test(malformed_values_are_refused),
        cmocka_unit_test(templates_nest),
        cmocka_unit_test(the_templates_of_a_kem_have_two_numbers),
        cmocka_unit_test(templates_may_be_unaligned_or_overlap),
        cmocka_unit_test(dates_are_validated_and_compared),
        cmocka_unit_test(malformed_values_from_a_server_are_refused),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
