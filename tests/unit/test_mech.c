/* SPDX-License-Identifier: Apache-2.0
 *
 * The mechanism and hash tables: lookup, uniqueness and internal consistency.
 */
#include "tests/unit/unit.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/mech.h"

#include <openssl/evp.h>
#include <openssl/objects.h>
#include <string.h>

static void every_mechanism_has_exactly_one_row(void **state)
{
    const struct km_mech *rows;
    size_t n;

    (void)state;

    rows = km_mechs(&n);
    assert_true(n > 30);

    for (size_t i = 0; i < n; i++)
        assert_ptr_equal(km_mech(rows[i].type), &rows[i]);
    assert_null(km_mech(CKM_DES3_ECB));
    assert_null(km_mech(CKM_RSA_9796));
    assert_null(km_mech(CK_UNAVAILABLE_INFORMATION));
}

static void every_row_is_consistent(void **state)
{
    const struct km_mech *rows;
    size_t n;

    (void)state;

    rows = km_mechs(&n);
    for (size_t i = 0; i < n; i++) {
        const struct km_mech *m = &rows[i];
        bool makes_key = (m->flags & (CKF_DERIVE | CKF_WRAP | CKF_ENCAPSULATE)) != 0 ||
                         m->type == CKM_PKCS5_PBKD2;
        bool is_use =
            makes_key || (m->flags & (CKF_SIGN | CKF_VERIFY | CKF_ENCRYPT | CKF_DECRYPT)) != 0;
        assert_true(strncmp(m->name, "CKM_", 4) == 0);
        assert_true(m->min <= m->max);
        assert_true(is_use == (m->scheme != KM_MS_NONE));
        assert_true((m->key_type == KM_KEY_TYPE_ANY) == (m->flags == CKF_DIGEST) ||
                    (m->flags & CKF_DERIVE) != 0);
        if (m->digest != CK_UNAVAILABLE_INFORMATION)
            assert_string_equal(km_mech_md(m->digest, NULL), m->md);
        else
            assert_true((m->md != NULL) ==
                        (m->scheme == KM_MS_HMAC ||
                         (m->scheme == KM_MS_PREHASH && m->param == KM_MP_CONTEXT)));
    }
}

static void the_hash_table_agrees_with_openssl(void **state)
{
    (void)state;

    for (int i = 0; i < KM_HASHES; i++) {
        const struct km_hash *h = &km_hashes[i];
        size_t len = 0;
        EVP_MD *md = EVP_MD_fetch(NULL, h->md, NULL);
        assert_non_null(md);
        assert_int_equal(EVP_MD_get_size(md), h->len);
        assert_string_equal(km_mech_md(h->digest, &len), h->md);
        assert_int_equal(len, h->len);
        if (h->mgf != 0)
            assert_string_equal(km_mech_mgf_md(h->mgf), h->md);
        /* OpenSSL maps the OID to the same hash. */
        if (h->oid != 0) {
            uint8_t der[] = {0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, h->oid};
            ASN1_OBJECT *oid = d2i_ASN1_OBJECT(NULL, &(const unsigned char *){der}, sizeof(der));
            assert_true(EVP_MD_is_a(md, OBJ_nid2sn(OBJ_obj2nid(oid))));
            ASN1_OBJECT_free(oid);
        }

        EVP_MD_free(md);
    }

    assert_null(km_mech_mgf_md(0));
    assert_null(km_mech_md(CKM_ECDSA, NULL));
    assert_null(km_mech_mgf_md(77));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_mechanism_has_exactly_one_row),
        cmocka_unit_test(every_row_is_consistent),
        cmocka_unit_test(the_hash_table_agrees_with_openssl),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
