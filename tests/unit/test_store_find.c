/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests object search: with each index and without one, with pagination, with and without
 * private objects, and during concurrent changes. Also measures time and memory for 100,000 key
 * pairs.
 */
#include "tests/unit/store_fixture.h"
#include "server/store/state/state.h"

#include <malloc.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
#define SANITIZED 1
#else
#define SANITIZED 0
#endif

static const struct requester no_client = {0};

static int setup(void **state)
{
    struct fixture *f = malloc(sizeof(*f));
    if (!f)
        return -1;

    fixture_init(f);
    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(token_init(f, 2, 2, 0, no_client));
    *state = f;
    return 0;
}

static int teardown(void **state)
{
    fixture_fini(*state);
    free(*state);
    return 0;
}

/* A template in wire form, built up attribute by attribute. */
struct template
{
    Kml__Attr attrs[8];
    Kml__Attr *pointers[8];
    uint8_t ulongs[8][8];
    size_t n;
};

static void want_bytes(struct template *t, uint64_t type, const void *data, size_t len)
{
    kml__attr__init(&t->attrs[t->n]);
    t->attrs[t->n].type = type;
    t->attrs[t->n].value = (ProtobufCBinaryData){len, (uint8_t *)(size_t)data};
    t->pointers[t->n] = &t->attrs[t->n];
    t->n++;
}

static void want_text(struct template *t, uint64_t type, const char *text)
{
    want_bytes(t, type, text, strlen(text));
}

static void want_ulong(struct template *t, uint64_t type, uint64_t value)
{
    for (int i = 0; i < 8; i++)
        t->ulongs[t->n][i] = (uint8_t)(value >> (8 * i));
    want_bytes(t, type, t->ulongs[t->n], 8);
}

/* Searches in pages of `page` objects, checks the order, and returns the number of matches. The
 * first 64 ids are stored in `ret`. */
static size_t find(struct fixture *f, uint64_t token, const struct template *t, bool with_private,
                   size_t page, uint64_t ret[64])
{
    const struct km_object *objects[256];
    uint8_t after[KM_ID_LEN];
    size_t total = 0;
    bool more = true;

    while (more) {
        size_t n = km_store_find(f->store, id_of(token), t->pointers, t->n, with_private,
                                 total ? after : NULL, objects, page, &more);
        assert_true(n == page || !more);
        for (size_t i = 0; i < n; i++, total++) {
            assert_true(total == 0 || memcmp(objects[i]->id, after, KM_ID_LEN) > 0);
            memcpy(after, objects[i]->id, KM_ID_LEN);
            uint64_t id = 0;
            for (int byte = 0; byte < 8; byte++)
                id = id << 8 | objects[i]->id[byte];
            if (total < 64)
                ret[total] = id;
            km_object_unref(objects[i]);
        }
    }

    return total;
}

static const struct test_object test_objects[] = {
    {10, 1, 1, 1, CKO_PRIVATE_KEY, CKK_EC, true, "a", "web", "s", NULL, NULL},
    {11, 1, 1, 1, CKO_PUBLIC_KEY, CKK_EC, false, "a", "web", NULL, NULL, NULL},
    {12, 1, 1, 1, CKO_PRIVATE_KEY, CKK_RSA, true, "b", "web", "s", NULL, NULL},
    {13, 1, 1, 1, CKO_PUBLIC_KEY, CKK_RSA, false, "b", "web", NULL, NULL, NULL},
    {14, 1, 1, 1, CKO_SECRET_KEY, CKK_AES, true, NULL, "aes", "s", NULL, NULL},
    {15, 1, 1, 1, CKO_SECRET_KEY, CKK_AES, true, "", "", "s", NULL, NULL},
    {16, 1, 1, 1, CKO_DATA, 0, false, NULL, NULL, NULL, NULL, NULL},
    {9, 2, 1, 1, CKO_PUBLIC_KEY, CKK_EC, false, "a", "web", NULL, NULL, NULL},
};

static void objects_are_found_by_every_index(void **state)
{
    struct fixture *f = *state;
    struct template t = {.n = 0};
    uint64_t ids[64];

    assert_int_equal(
        rv_of(object_create(f, test_objects, sizeof(test_objects) / sizeof(test_objects[0]),
                            no_client)),
        CKR_OK);
    assert_int_equal(find(f, 1, &t, true, 256, ids), 7);
    assert_int_equal(find(f, 1, &t, false, 256, ids), 3);
    assert_int_equal(ids[0], 11);
    assert_int_equal(find(f, 2, &t, true, 256, ids), 1);
    assert_int_equal(find(f, 3, &t, true, 256, ids), 0);

    want_text(&t, CKA_LABEL, "web");
    assert_int_equal(find(f, 1, &t, true, 3, ids), 4);
    assert_int_equal(find(f, 1, &t, false, 256, ids), 2);
    want_ulong(&t, CKA_CLASS, CKO_PRIVATE_KEY);
    assert_int_equal(find(f, 1, &t, true, 256, ids), 2);
    assert_int_equal(find(f, 1, &t, false, 256, ids), 0);
    want_text(&t, CKA_ID, "b");
    assert_int_equal(find(f, 1, &t, true, 256, ids), 1);
    assert_int_equal(ids[0], 12);
    want_ulong(&t, CKA_KEY_TYPE, CKK_EC);
    assert_int_equal(find(f, 1, &t, true, 256, ids), 0);

    t.n = 0; /* CKA_CLASS and CKO_DATA are both 0, which protobuf omits */
    want_ulong(&t, CKA_CLASS, CKO_DATA);
    assert_int_equal(find(f, 1, &t, true, 256, ids), 1);
    assert_int_equal(ids[0], 16);

    t.n = 0;
    want_text(&t, CKA_ID, ""); /* an empty value differs from a missing one */
    assert_int_equal(find(f, 1, &t, true, 256, ids), 1);
    assert_int_equal(ids[0], 15);

    t.n = 0; /* no index applies: a full scan */
    want_bytes(&t, CKA_PRIVATE, "\1", 1);
    assert_int_equal(find(f, 1, &t, true, 1, ids), 4);
    t.n = 0;
    want_bytes(&t, CKA_CLASS, "\3", 1); /* a value of the wrong size matches nothing */
    assert_int_equal(find(f, 1, &t, true, 256, ids), 0);
    t.n = 0;
    want_text(&t, CKA_VALUE, "s"); /* sealed attributes are not searchable */
    assert_int_equal(find(f, 1, &t, true, 256, ids), 0);
}

static void indexes_follow_changes(void **state)
{
    struct fixture *f = *state;
    struct template t = {.n = 0};
    struct test_object test_object = test_objects[0];
    uint64_t ids[64];

    rv_of(
        object_create(f, test_objects, sizeof(test_objects) / sizeof(test_objects[0]), no_client));
    test_object.version = 2;
    test_object.label = "mail";
    test_object.cka_id = NULL;
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_OK);
    want_text(&t, CKA_LABEL, "web");
    assert_int_equal(find(f, 1, &t, true, 256, ids), 3);
    t.n = 0;
    want_text(&t, CKA_LABEL, "mail");
    assert_int_equal(find(f, 1, &t, true, 256, ids), 1);
    t.n = 0;
    want_text(&t, CKA_ID, "a");
    assert_int_equal(find(f, 1, &t, true, 256, ids), 1);
    assert_int_equal(rv_of(object_destroy(f, 1, 11)), CKR_OK);
    assert_int_equal(find(f, 1, &t, true, 256, ids), 0);
    t.n = 0;
    want_ulong(&t, CKA_CLASS, CKO_PUBLIC_KEY);
    assert_int_equal(find(f, 1, &t, true, 256, ids), 1);
}

static void pagination_continues_after_a_destroyed_object(void **state)
{
    struct fixture *f = *state;
    const struct km_object *objects[8];
    struct template t = {.n = 0};
    bool more;

    rv_of(object_create(f, test_objects, 7, no_client));
    assert_int_equal(
        km_store_find(f->store, id_of(1), t.pointers, 0, true, NULL, objects, 3, &more), 3);
    assert_true(more);

    for (int i = 0; i < 3; i++)
        km_object_unref(objects[i]);
    rv_of(object_destroy(f, 1, 12));
    assert_int_equal(
        km_store_find(f->store, id_of(1), t.pointers, 0, true, id_of(12), objects, 8, &more), 4);
    assert_false(more);
    assert_memory_equal(objects[0]->id, id_of(13), KM_ID_LEN);

    for (int i = 0; i < 4; i++)
        km_object_unref(objects[i]);
    assert_int_equal(
        km_store_find(f->store, id_of(1), t.pointers, 0, true, NULL, objects, 0, &more), 0);
    assert_true(more);
}

/* --- concurrent readers --- */

struct reader {
    struct fixture *f;
    atomic_bool should_stop;
    uint64_t errors; /* cmocka's assertions work only on the main thread */
    uint64_t rounds; /* cmocka's assertions work only on the main thread */
};

static void *reader_main(void *arg)
{
    struct reader *reader = arg;
    struct km_store *store = reader->f->store;
    struct template t = {.n = 0};

    want_text(&t, CKA_LABEL, "web");
    while (!atomic_load(&reader->should_stop)) {
        const struct km_object *found[4];
        uint8_t digest[32];
        uint8_t last[16];
        struct km_token token;
        uint64_t index;
        uint64_t seen = km_store_index(store);
        bool more;
        size_t n = km_store_find(store, id_of(1), t.pointers, t.n, true, NULL, found, 4, &more);
        for (size_t i = 0; i < n; i++) {
            reader->errors +=
                memcmp(found[i]->token, id_of(1), KM_ID_LEN) != 0 || found[i]->version != 1;
            reader->errors += found[i]->seal_len && found[i]->seal[0] != 's';
            km_object_unref(found[i]);
        }

        km_store_digest(store, digest, &index);
        reader->errors += index < seen;
        reader->errors += !km_store_token(store, id_of(1), &token);
        reader->errors += km_store_pin_failed(store, id_of(1), CKU_USER, ALICE, last) != 0;
        km_object_unref(km_store_object(store, id_of(11)));
        reader->rounds++;
    }

    return NULL;
}

static void readers_see_consistent_state_during_changes(void **state)
{
    struct fixture *f = *state;
    struct reader readers[2] = {{.f = f}, {.f = f}};
    pthread_t threads[2];

    for (int i = 0; i < 2; i++)
        assert_int_equal(pthread_create(&threads[i], NULL, reader_main, &readers[i]), 0);

    for (int round = 0; round < 300; round++) {
        assert_int_equal(rv_of(object_create(f, test_objects, 7, no_client)), CKR_OK);
        for (int i = 0; i < 7; i++)
            assert_int_equal(rv_of(object_destroy(f, 1, test_objects[i].id)), CKR_OK);
    }

    for (int i = 0; i < 2; i++) {
        atomic_store(&readers[i].should_stop, true);
        pthread_join(threads[i], NULL);
        assert_int_equal(readers[i].errors, 0);
        assert_true(readers[i].rounds > 0);
    }

    assert_int_equal(f->store->state->n_objects, 0);
}

/* --- scale --- */

/* Returns this thread's CPU time, which other load on the machine does not affect. */
static double now_us(void)
{
    struct timespec ts;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &ts);
    return (double)ts.tv_sec * 1e6 + (double)ts.tv_nsec / 1e3;
}

/* Packs realistic metadata with about 25 attributes. `bits` is the RSA key size, or 0 for P-256. */
static size_t pack_key(uint8_t *out, uint64_t id, bool is_private, unsigned bits)
{
    static const uint64_t booleans[] = {CKA_TOKEN,
                                        CKA_SENSITIVE,
                                        CKA_ENCRYPT,
                                        CKA_DECRYPT,
                                        CKA_WRAP,
                                        CKA_UNWRAP,
                                        CKA_SIGN,
                                        CKA_SIGN_RECOVER,
                                        CKA_VERIFY,
                                        CKA_DERIVE,
                                        CKA_EXTRACTABLE,
                                        CKA_LOCAL,
                                        CKA_NEVER_EXTRACTABLE,
                                        CKA_ALWAYS_SENSITIVE,
                                        CKA_MODIFIABLE,
                                        CKA_COPYABLE,
                                        CKA_DESTROYABLE,
                                        CKA_ALWAYS_AUTHENTICATE};
    Kml__Metadata metadata = KML__METADATA__INIT;
    Kml__Attr attrs[32];
    Kml__Attr *pointers[32];
    struct template t = {.n = 0};
    static uint8_t modulus[512];
    static uint8_t spki[600];
    static uint8_t yes = 1;
    char text[32];
    size_t n = 0;

    for (size_t i = 0; i < sizeof(booleans) / sizeof(booleans[0]); i++) {
        kml__attr__init(&attrs[n]);
        attrs[n].type = booleans[i];
        attrs[n++].value = (ProtobufCBinaryData){1, &yes};
    }

    snprintf(text, sizeof(text), "key-%llu", (unsigned long long)(id / 2));
    want_ulong(&t, CKA_CLASS, is_private ? CKO_PRIVATE_KEY : CKO_PUBLIC_KEY);
    want_bytes(&t, CKA_PRIVATE, is_private ? "\1" : "\0", 1);
    want_text(&t, CKA_LABEL, text);
    want_text(&t, CKA_ID, text);
    want_ulong(&t, CKA_KEY_TYPE, bits ? CKK_RSA : CKK_EC);
    if (bits)
        want_bytes(&t, CKA_MODULUS, modulus, bits / 8);
    else
        want_bytes(&t, CKA_EC_PARAMS, modulus, 10);

    want_bytes(&t, bits ? CKA_PUBLIC_EXPONENT : CKA_EC_POINT, modulus, bits ? 3 : 67);
    if (!is_private)
        want_bytes(&t, CKA_PUBLIC_KEY_INFO, spki, bits ? bits / 8 + 38 : 91);

    for (size_t i = 0; i < t.n; i++)
        attrs[n++] = t.attrs[i];

    for (size_t i = 0; i < n; i++)
        for (size_t j = i; j > 0 && attrs[j - 1].type > attrs[j].type; j--) {
            Kml__Attr swap = attrs[j];
            attrs[j] = attrs[j - 1];
            attrs[j - 1] = swap;
        }

    for (size_t i = 0; i < n; i++)
        pointers[i] = &attrs[i];
    metadata.id = id_data(id * 0x9e3779b97f4a7c15u); /* spread like random ids */
    metadata.token = id_data(1);
    metadata.token_instance = 1;
    metadata.version = 1;
    metadata.class_ = is_private ? CKO_PRIVATE_KEY : CKO_PUBLIC_KEY;
    metadata.key_type = bits ? CKK_RSA : CKK_EC;
    metadata.is_private = is_private;
    metadata.attrs = pointers;
    metadata.n_attrs = n;
    metadata.owner = (char[]){ALICE};
    metadata.created_ms = 1700000000000;
    metadata.backend = (char[]){"builtin"};
    return kml__metadata__pack(&metadata, out);
}

static void create_pair(struct fixture *f, uint64_t pair, unsigned bits, size_t *metadata_bytes,
                        size_t *seal_bytes)
{
    uint8_t metadata[2][2048];
    uint8_t seal[1400];
    Kml__Object objects[2];
    Kml__Object *pointers[2] = {&objects[0], &objects[1]};
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    memset(seal, 's', sizeof(seal));
    for (int i = 0; i < 2; i++) {
        kml__object__init(&objects[i]);
        objects[i].metadata =
            (ProtobufCBinaryData){pack_key(metadata[i], 2 * pair + i, i == 1, bits), metadata[i]};
        *metadata_bytes += objects[i].metadata.len;
    }

    objects[1].seal = (ProtobufCBinaryData){bits ? 1250 : 180, seal};
    *seal_bytes += objects[1].seal.len;
    body.objects = pointers;
    body.n_objects = 2;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_OK);
}

/* Returns the mean time in microseconds to find one key by class and label or id. */
static double find_us(struct fixture *f, uint64_t pairs)
{
    const struct km_object *found[4];
    bool more;
    double start = now_us();

    for (uint64_t i = 0; i < 2000; i++) {
        struct template t = {.n = 0};
        char text[32];
        snprintf(text, sizeof(text), "key-%llu", (unsigned long long)(i * 7919 % pairs));
        want_ulong(&t, CKA_CLASS, CKO_PRIVATE_KEY);
        want_text(&t, i % 2 ? CKA_ID : CKA_LABEL, text);
        assert_int_equal(
            km_store_find(f->store, id_of(1), t.pointers, t.n, true, NULL, found, 4, &more), 1);
        km_object_unref(found[0]);
    }

    return (now_us() - start) / 2000;
}

static void measure(struct fixture *f, const char *name, unsigned bits, uint64_t pairs)
{
    size_t metadata_bytes = 0;
    size_t seal_bytes = 0;
    double few = 0;
    size_t before = mallinfo2().uordblks;
    double start = now_us();

    for (uint64_t i = 0; i < pairs; i++) {
        create_pair(f, i, bits, &metadata_bytes, &seal_bytes);
        if (i == 99)
            few = find_us(f, 100);
    }

    double create = (now_us() - start) / (double)pairs;
    double used =
        ((double)mallinfo2().uordblks - (double)before - (double)seal_bytes) / (double)pairs;
    double many = find_us(f, pairs);

    print_message(
        "%s, %llu pairs: %.0f bytes per pair beside the seal (metadata %.0f), create %.1f us, "
        "find among 100: %.2f us, among all: %.2f us\n",
        name, (unsigned long long)pairs, used, (double)metadata_bytes / (double)pairs, create, few,
        many);
#if !SANITIZED /* sanitizers distort both memory statistics and timing */
    assert_true(used <= 2048);

    /* A linear search would take pairs / 100 times as long. */
    assert_true(many < few * 50 + 50);
#endif
    start = now_us();
    assert_int_equal(rv_of(token_init(f, 1, 1, 1, no_client)), CKR_OK);
    print_message("  token reinitialized: %.1f ms\n", (now_us() - start) / 1e3);
}

/* Accepts `budget` objects, and counts how often each was accepted. */
struct slice {
    unsigned budget;
    unsigned visits[200];
};

static bool visit_within_budget(void *arg, const struct km_object *object)
{
    struct slice *slice = arg;

    if (slice->budget == 0)
        return false;

    slice->budget--;
    for (uint64_t i = 0; i < 200; i++)
        slice->visits[i] += memcmp(object->id, id_of(1 + i), KM_ID_LEN) == 0;
    return true;
}

static void an_interrupted_walk_continues_where_it_stopped(void **state)
{
    struct fixture *f = *state;
    struct km_walk_position position = {0};
    struct slice slice = {0};

    for (uint64_t i = 0; i < 200; i++) {
        const struct test_object object = {
            .id = 1 + i, .token = 1 + i % 2, .instance = 1, .version = 1};

        assert_int_equal(rv_of(object_create(f, &object, 1, no_client)), CKR_OK);
    }

    /* The walk ends in the third slice, and the next three repeat it. */
    for (unsigned pass = 1; pass <= 2; pass++) {
        for (int n = 0; n < 3; n++) {
            slice.budget = 70;
            assert_int_equal(km_store_walk_from(f->store, &position, visit_within_budget, &slice),
                             KM_OK);
        }

        for (size_t i = 0; i < 200; i++)
            assert_int_equal(slice.visits[i], pass);
    }
}

[[maybe_unused]] static void a_hundred_thousand_pairs_fit_and_are_found(void **state)
{
    measure(*state, "P-256", 0, SANITIZED ? 5000 : 100000);
}

[[maybe_unused]] static void rsa_pairs_fit_too(void **state)
{
    measure(*state, "RSA-2048", 2048, SANITIZED ? 2000 : 20000);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(objects_are_found_by_every_index),
        TEST(indexes_follow_changes),
        TEST(pagination_continues_after_a_destroyed_object),
        TEST(readers_see_consistent_state_during_changes),
        TEST(an_interrupted_walk_continues_where_it_stopped),
#ifndef __SANITIZE_THREAD__ /* they start no thread, and would take minutes */
        TEST(a_hundred_thousand_pairs_fit_and_are_found),
        TEST(rsa_pairs_fit_too),
#endif
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
