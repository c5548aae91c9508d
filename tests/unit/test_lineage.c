/* SPDX-License-Identifier: Apache-2.0
 *
 * The strength of keys with a parameter set. Linked with --wrap for the lookup of that set, because
 * the real table lacks the post-quantum sets before OpenSSL 3.5.
 */
#include "tests/unit/unit.h"

#include "common/pkcs11/param_set.h"
#include "common/util/array.h"
#include "server/policy/lineage.h"

static const struct km_param_set *found;

__typeof__(km_param_set_of_object) __wrap_km_param_set_of_object;

const struct km_param_set *__wrap_km_param_set_of_object(CK_KEY_TYPE key_type,
                                                         const struct km_attr_source *from)
{
    (void)key_type;
    (void)from;
    return found;
}

static void a_key_has_the_strength_of_its_parameter_set(void **state)
{
    static const struct {
        struct km_param_set set;
        unsigned strength;
    } rows[] = {
        {{CKK_EC_EDWARDS, .bits = 255}, 128},
        {{CKK_ML_KEM, .ckp = CKP_ML_KEM_512, .bits = 6400}, 128},
        {{CKK_ML_DSA, .ckp = CKP_ML_DSA_65, .bits = 15616}, 192},
        {{CKK_ML_DSA, .ckp = CKP_ML_DSA_87, .bits = 20736}, 256},
        {{CKK_SLH_DSA, .ckp = CKP_SLH_DSA_SHAKE_128S, .bits = 256}, 128},
        {{CKK_SLH_DSA, .ckp = CKP_SLH_DSA_SHA2_128F, .bits = 256}, 128},
        {{CKK_SLH_DSA, .ckp = CKP_SLH_DSA_SHA2_192S, .bits = 384}, 192},
        {{CKK_SLH_DSA, .ckp = CKP_SLH_DSA_SHAKE_256F, .bits = 512}, 256},
    };
    Kml__Metadata key = KML__METADATA__INIT;

    (void)state;
    key.class_ = CKO_PRIVATE_KEY;
    for (size_t i = 0; i < KM_COUNT(rows); i++) {
        found = &rows[i].set;
        key.key_type = found->key_type;
        assert_int_equal(km_lineage_strength(&key), rows[i].strength);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_key_has_the_strength_of_its_parameter_set),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
