/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the [access] and [key_separation] sections: parsing and lookups.
 */
#include "tests/unit/unit.h"

#include "server/policy/access.h"
#include "server/policy/separation_mode.h"

#include <string.h>

static struct km_identity identity_of(const char *uri)
{
    struct km_identity identity;
    assert_int_equal(km_identity_parse(uri, &identity), KM_OK);
    return identity;
}

static void grants_apply_only_to_the_named_client(void **state)
{
    (void)state;
    struct km_access *access = km_access_new();
    struct km_identity app = identity_of("spiffe://c/client/app");
    struct km_identity web = identity_of("spiffe://c/client/web");
    struct km_identity ops = identity_of("spiffe://c/operator/app");
    assert_int_equal(km_access_add(access, "app", "create , token:one", NULL), KM_OK);
    assert_int_equal(km_access_add(access, "*", "token:two words", NULL), KM_OK);
    assert_true(km_access_may_create(access, &app));
    assert_false(km_access_may_create(access, &web));
    assert_false(km_access_may_create(access, &ops)); /* the same name in another role */
    assert_true(km_access_may_see(access, &app, "one", "x"));
    assert_false(km_access_may_see(access, &web, "one", "x"));
    assert_true(km_access_may_see(access, &web, "two words", "x"));
    assert_true(km_access_may_see(access, &web, "three", web.uri)); /* the owner needs no grant */
    assert_false(km_access_may_see(access, &ops, "one", "x"));
    assert_int_equal(km_access_add(access, "web", "token:*", NULL), KM_OK);
    assert_true(km_access_may_see(access, &web, "one", "x"));
    km_access_free(access);
}

static void invalid_grants_are_refused(void **state)
{
    (void)state;
    struct km_access *access = km_access_new();
    assert_int_equal(km_access_add(access, "App", "create", NULL), KM_ERR_CONF);
    assert_int_equal(km_access_add(access, "", "create", NULL), KM_ERR_CONF);
    assert_int_equal(km_access_add(access, "app", "crate", NULL), KM_ERR_CONF);
    assert_int_equal(km_access_add(access, "app", "token:", NULL), KM_ERR_CONF);
    assert_int_equal(km_access_add(access, "app", "create,", NULL), KM_ERR_CONF);
    assert_int_equal(km_access_add(access, "app", "token:123456789012345678901234567890123", NULL),
                     KM_ERR_CONF);
    km_access_free(access);
}

static void a_token_has_its_own_separation_mode_or_the_default(void **state)
{
    (void)state;
    struct km_token_setting *key_separation = km_separation_setting_new();
    assert_int_equal(km_separation_mode_of(NULL, "one"), KM_SEPARATION_LINEAGE);
    assert_int_equal(km_separation_mode_of(key_separation, "one"), KM_SEPARATION_LINEAGE);
    assert_int_equal(km_token_setting_add(key_separation, "one", "off", NULL), KM_OK);
    assert_int_equal(km_token_setting_add(key_separation, "default", "strict", NULL), KM_OK);
    assert_int_equal(km_separation_mode_of(key_separation, "one"), KM_SEPARATION_OFF);
    assert_int_equal(km_separation_mode_of(key_separation, "two"), KM_SEPARATION_STRICT);
    assert_int_equal(km_token_setting_add(key_separation, "one", "none", NULL), KM_ERR_CONF);
    assert_int_equal(
        km_token_setting_add(key_separation, "123456789012345678901234567890123", "off", NULL),
        KM_ERR_CONF);
    km_token_setting_free(key_separation);
    km_token_setting_free(NULL);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(grants_apply_only_to_the_named_client),
        cmocka_unit_test(invalid_grants_are_refused),
        cmocka_unit_test(a_token_has_its_own_separation_mode_or_the_default),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
