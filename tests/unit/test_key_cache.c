/* SPDX-License-Identifier: Apache-2.0
 *
 * The cache of loaded keys: exact matching, eviction order, limits, and the lifetime of references.
 */
#include "tests/unit/unit.h"

#include "server/backend/key_cache.h"
#include "common/seal/seal.h"

#include <string.h>

#define SEAL_LEN (KM_SEAL_OVERHEAD + 8)

struct record {
    uint8_t metadata[4];
    uint8_t seal[SEAL_LEN];
    Kml__Object object;
};

static Kml__Object *record(struct record *r, unsigned number)
{
    memset(r, 0, sizeof(*r));
    memcpy(r->metadata, &number, sizeof(number));
    memcpy(r->seal + 1, &number, sizeof(number));
    kml__object__init(&r->object);
    r->object.metadata = (ProtobufCBinaryData){sizeof(r->metadata), r->metadata};
    r->object.seal = (ProtobufCBinaryData){sizeof(r->seal), r->seal};
    return &r->object;
}

static void put(struct km_key_cache *cache, unsigned number, bool is_secret)
{
    struct km_loaded_key *key = km_loaded_key_new(CKO_SECRET_KEY, CKK_AES);
    struct record r;

    assert_non_null(key);
    if (is_secret)
        assert_int_equal(km_secret_new(&key->raw, 16), KM_OK);
    km_key_cache_put(cache, record(&r, number), key);
    km_loaded_key_release(key);
}

static bool has(struct km_key_cache *cache, unsigned number)
{
    struct record r;
    struct km_loaded_key *key = km_key_cache_get(cache, record(&r, number));

    km_loaded_key_release(key);
    return key != NULL;
}

static void only_an_identical_record_hits(void **state)
{
    struct km_key_cache *cache = km_key_cache_new(64);
    struct record r;

    (void)state;

    put(cache, 1, false);
    assert_true(has(cache, 1));
    assert_false(has(cache, 2));
    record(&r, 1)->metadata.data[0] ^= 1;
    assert_null(km_key_cache_get(cache, &r.object));
    record(&r, 1)->seal.data[SEAL_LEN - 1] ^= 1;
    assert_null(km_key_cache_get(cache, &r.object));
    record(&r, 1)->seal.len--;
    assert_null(km_key_cache_get(cache, &r.object));
    record(&r, 1)->seal.len = 0;
    assert_null(km_key_cache_get(cache, &r.object));
    km_key_cache_free(cache);
}

static void the_least_recently_used_key_is_evicted(void **state)
{
    struct km_key_cache *cache = km_key_cache_new(4 * 16);

    (void)state;

    for (unsigned i = 0; i < 4; i++)
        put(cache, 16 * i, false); /* all in one shard */
    assert_true(has(cache, 0));
    put(cache, 16 * 4, false);
    assert_true(has(cache, 0));
    assert_false(has(cache, 16));
    assert_int_equal(km_key_cache_count(cache), 4);
    put(cache, 16 * 4, false); /* a duplicate is not added */
    assert_int_equal(km_key_cache_count(cache), 4);
    km_key_cache_free(cache);
}

static void secret_keys_have_a_lower_limit(void **state)
{
    struct km_key_cache *cache = km_key_cache_new(16 * 16);

    (void)state;

    for (unsigned i = 0; i < 10; i++)
        put(cache, 16 * i, true);
    assert_int_equal(km_key_cache_count(cache), 2);
    put(cache, 16 * 20, false);
    assert_true(has(cache, 16 * 9) && has(cache, 16 * 8) && has(cache, 16 * 20));
    km_key_cache_free(cache);
}

static void large_records_are_not_cached(void **state)
{
    static uint8_t metadata[KM_KEY_CACHE_RECORD_MAX];
    struct km_key_cache *cache = km_key_cache_new(64);
    struct km_loaded_key *key = km_loaded_key_new(CKO_SECRET_KEY, CKK_AES);
    struct record r;

    (void)state;

    record(&r, 1)->metadata = (ProtobufCBinaryData){sizeof(metadata), metadata};
    km_key_cache_put(cache, &r.object, key);
    assert_int_equal(km_key_cache_count(cache), 0);

    km_loaded_key_release(key);
    km_key_cache_free(cache);
}

/* Caches a session key whose ancestor's id consists of the byte `ancestor`. */
static void put_descendant(struct km_key_cache *cache, unsigned number, uint8_t ancestor)
{
    struct km_loaded_key *key = km_loaded_key_new(CKO_SECRET_KEY, CKK_AES);
    uint8_t id[16];
    uint8_t packed[64];
    ProtobufCBinaryData ancestors = {sizeof(id), id};
    Kml__Metadata metadata = KML__METADATA__INIT;
    struct record r;

    memset(id, ancestor, sizeof(id));
    metadata.is_session = true;
    metadata.n_ancestors = 1;
    metadata.ancestors = &ancestors;
    record(&r, number)->metadata =
        (ProtobufCBinaryData){kml__metadata__pack(&metadata, packed), packed};
    key->has_ancestors = true;
    km_key_cache_put(cache, &r.object, key);
    km_loaded_key_release(key);
}

static void evict_ancestor(struct km_key_cache *cache, uint8_t ancestor)
{
    Kml__Metadata metadata = KML__METADATA__INIT;
    Kml__Object object = KML__OBJECT__INIT;
    uint8_t packed[64];
    uint8_t id[16];

    memset(id, ancestor, sizeof(id));
    metadata.id = (ProtobufCBinaryData){sizeof(id), id};
    object.metadata = (ProtobufCBinaryData){kml__metadata__pack(&metadata, packed), packed};
    km_key_cache_evict_with_descendants(cache, &object);
}

static void descendants_are_evicted_with_their_ancestor(void **state)
{
    struct km_key_cache *cache = km_key_cache_new(64);

    (void)state;

    put(cache, 1, true);
    put_descendant(cache, 2, 7);
    put_descendant(cache, 3, 8);
    put_descendant(cache, 4, 7);
    evict_ancestor(cache, 7);
    assert_int_equal(km_key_cache_count(cache), 2);
    assert_true(has(cache, 1));
    evict_ancestor(cache, 8);
    assert_int_equal(km_key_cache_count(cache), 1);
    km_key_cache_free(cache);
}

static void a_reference_outlives_eviction(void **state)
{
    struct km_key_cache *cache = km_key_cache_new(64);
    struct km_loaded_key *key;
    struct record r;

    (void)state;

    put(cache, 1, true);
    key = km_key_cache_get(cache, record(&r, 1));
    assert_non_null(key);
    km_key_cache_evict(cache, &r.object);
    km_key_cache_evict(cache, &r.object);
    assert_false(has(cache, 1));
    assert_int_equal(key->raw.len, 16);
    put(cache, 2, false);
    km_key_cache_evict_idle(cache, 100);
    assert_true(has(cache, 2));
    km_key_cache_free(cache);
    assert_int_equal(key->raw.data[15], 0);
    km_loaded_key_release(key);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(only_an_identical_record_hits),
        cmocka_unit_test(the_least_recently_used_key_is_evicted),
        cmocka_unit_test(secret_keys_have_a_lower_limit),
        cmocka_unit_test(descendants_are_evicted_with_their_ancestor),
        cmocka_unit_test(a_reference_outlives_eviction),
        cmocka_unit_test(large_records_are_not_cached),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
