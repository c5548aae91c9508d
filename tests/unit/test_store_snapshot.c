/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests determinism and snapshots: stores that reach the same index, with or without restoring
 * snapshots, have equal digests and snapshots, and a corrupted snapshot is refused.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/state/object.h"
#include "server/store/state/state.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

static const char *const identities[] = {ALICE, BOB, "spiffe://test/operator/carol"};

/* A store and a generator of random commands. The same seed yields the same commands. */
struct random_log {
    struct fixture f;
    uint64_t seed;
    uint64_t sessions[16];
    const char *owners[16];
    uint64_t numbers[16];
    unsigned n_sessions;
};

static uint64_t random_below(struct random_log *log, uint64_t below)
{
    log->seed += 0x9e3779b97f4a7c15u;
    uint64_t x = log->seed;
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9u;
    x = (x ^ (x >> 27)) * 0x94d049bb133111ebu;
    return (x ^ (x >> 31)) % below;
}

static struct requester random_requester(struct random_log *log)
{
    if (log->n_sessions == 0 || random_below(log, 4) == 0)
        return (struct requester){0};

    unsigned i = (unsigned)random_below(log, log->n_sessions);
    uint64_t number = log->numbers[i] += random_below(log, 4) ? 1 : 0; /* sometimes a retry */
    uint64_t acked = random_below(log, 3) || number < 9 ? 0 : number - random_below(log, 9);

    return (struct requester){log->sessions[i], number, acked, random_below(log, 9) ? 1 : 2,
                              log->owners[i]};
}

static struct test_object random_object(struct random_log *log, uint64_t version)
{
    static const char *const words[] = {NULL, "", "a", "b",
                                        "a long word that fills more than one block of the hash"};

    return (struct test_object){.id = 100 + random_below(log, 40),
                                .token = 1 + random_below(log, 3),
                                .instance = 1 + random_below(log, 2),
                                .version = version,
                                .class = random_below(log, 5),
                                .key_type = random_below(log, 2),
                                .is_private = random_below(log, 2) == 0,
                                .cka_id = words[random_below(log, 5)],
                                .label = words[random_below(log, 5)],
                                .seal = words[random_below(log, 5)],
                                .secret_id = random_below(log, 2) ? "a shared fingerprint" : NULL};
}

static void random_registration(struct random_log *log)
{
    unsigned i = log->n_sessions < 16 ? log->n_sessions++ : (unsigned)random_below(log, 16);
    log->owners[i] = identities[random_below(log, 3)];
    log->numbers[i] = 0;
    log->sessions[i] = client_register(&log->f, log->owners[i]);
}

static void random_key_state(struct random_log *log, const struct test_object *test_object)
{
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    const struct km_state_name name = state_name_of(&log->f, test_object->id);

    body.token = id_data(test_object->token);
    body.names = (ProtobufCBinaryData[]){km_state_name_bytes(&name)};
    body.n_names = 1;
    status.state = (Kml__KeyStatus__State)random_below(log, 3);
    status.may_process = random_below(log, 2);
    body.status = &status;
    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;
    rv_of(apply(&log->f, &command, random_requester(log)));
}

static void random_object_command(struct random_log *log, struct requester requester)
{
    struct test_object test_objects[2] = {random_object(log, 1), random_object(log, 1)};
    uint64_t kind = random_below(log, 5);

    if (kind == 4) {
        random_key_state(log, &test_objects[0]);
    } else if (kind == 0) {
        rv_of(object_destroy(&log->f, test_objects[0].token, test_objects[0].id));
    } else if (kind == 1) {
        test_objects[0].version = 2 + random_below(log, 2);
        rv_of(object_replace(&log->f, &test_objects[0], test_objects[0].version - 1));
    } else {
        rv_of(object_create(&log->f, test_objects, 1 + random_below(log, 2), requester));
    }
}

static void audit(struct random_log *log)
{
    Kml__AuditHead body = KML__AUDIT_HEAD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.server = random_below(log, 5);
    body.sequence = random_below(log, 1000);
    body.hash = hash_data((uint8_t)body.sequence);
    command.body_case = KML__COMMAND__BODY_AUDIT_HEAD;
    command.audit_head = &body;
    rv_of(apply(&log->f, &command, random_requester(log)));
}

/* Applies the next random command. It depends only on the seed and on session numbers, which are
 * log indexes. */
static void step(struct random_log *log)
{
    struct fixture *f = &log->f;
    struct requester requester = random_requester(log);

    f->time_ms += random_below(log, 100) == 0 ? KM_CLIENT_TTL_MS / 3 : random_below(log, 50);
    f->time_ms -= random_below(log, 20); /* a leader whose clock is behind */

    switch (random_below(log, 10)) {
    case 0:
        random_registration(log);
        break;
    case 1:
        rv_of(token_init(f, 1 + random_below(log, 4), 1 + random_below(log, 4),
                         random_below(log, 20) ? 0 : 1, requester));
        break;
    case 2:
        rv_of(
            pin_change(f, 1 + random_below(log, 3), random_below(log, 2), 1, random_below(log, 3)));
        break;
    case 3:
    case 4:
        rv_of(pin_attempt(f, 1 + random_below(log, 3), identities[random_below(log, 3)],
                          random_below(log, 30), random_below(log, 5) == 0, random_below(log, 3)));
        break;
    case 5:
        audit(log);
        break;
    default:
        random_object_command(log, requester);
    }
}

static struct random_log *log_new(uint64_t seed)
{
    struct random_log *log = calloc(1, sizeof(*log));

    assert_non_null(log);
    fixture_init(&log->f);
    log->seed = seed;
    return log;
}

static void log_free(struct random_log *log)
{
    fixture_fini(&log->f);
    free(log);
}

/* Takes a snapshot and restores it, into a new store or into the same one. */
static void snapshot_and_restore(struct random_log *log, bool into_fresh)
{
    uint8_t *data;
    size_t len;

    assert_int_equal(km_store_snapshot(log->f.store, &data, &len), KM_OK);
    if (into_fresh) {
        km_store_free(log->f.store);
        log->f.store = km_store_new();
    }

    assert_int_equal(km_store_restore(log->f.store, data, len), KM_OK);
    free(data);
}

static void assert_equal_stores(struct fixture *a, struct fixture *b)
{
    uint8_t *left;
    uint8_t *right;
    size_t left_len;
    size_t right_len;

    assert_memory_equal(digest_of(a), digest_of(b), 32);
    assert_int_equal(km_store_snapshot(a->store, &left, &left_len), KM_OK);
    assert_int_equal(km_store_snapshot(b->store, &right, &right_len), KM_OK);
    assert_int_equal(left_len, right_len);
    assert_memory_equal(left, right, left_len);
    assert_int_equal(km_store_free_slot(a->store), km_store_free_slot(b->store));
    assert_int_equal(km_store_time_ms(a->store), km_store_time_ms(b->store));
    free(left);
    free(right);
}

static void the_same_log_gives_the_same_bytes(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 20; seed++) {
        struct random_log *a = log_new(seed);
        struct random_log *b = log_new(seed);
        uint8_t before[32] = {0};
        unsigned same = 0;
        for (int i = 0; i < 500; i++) {
            step(a);
            step(b);
            assert_memory_equal(digest_of(&a->f), digest_of(&b->f), 32);
            same += memcmp(before, digest_of(&a->f), 32) == 0;
            memcpy(before, digest_of(&a->f), 32);
        }

        assert_int_equal(same, 0); /* the digest covers the index */
        assert_equal_stores(&a->f, &b->f);
        log_free(a);
        log_free(b);
    }
}

static void restoring_snapshots_does_not_change_the_outcome(void **state)
{
    (void)state;
    for (uint64_t seed = 1; seed <= 20; seed++) {
        struct random_log *a = log_new(seed);
        struct random_log *b = log_new(seed);
        for (int i = 0; i < 600; i++) {
            step(a);
            step(b);
            if (i % 97 == 96)
                snapshot_and_restore(b, i % 2);
            assert_memory_equal(digest_of(&a->f), digest_of(&b->f), 32);
        }

        assert_equal_stores(&a->f, &b->f);
        assert_true(a->f.store->state->n_objects > 0);
        assert_true(a->f.store->state->n_clients > 0);
        log_free(a);
        log_free(b);
    }
}

static void the_incremental_digest_equals_the_recomputed_one(void **state)
{
    (void)state;
    struct random_log *log = log_new(77);
    for (int i = 0; i < 2000; i++) {
        step(log);
        uint8_t before[32];
        memcpy(before, digest_of(&log->f), 32);
        if (i % 50 == 0)
            snapshot_and_restore(log, true); /* recomputes and verifies the digest */
        assert_memory_equal(before, digest_of(&log->f), 32);
    }

    log_free(log);
}

static void an_empty_store_survives_a_snapshot(void **state)
{
    (void)state;
    struct random_log *a = log_new(1);
    struct random_log *b = log_new(1);
    snapshot_and_restore(b, true);
    assert_equal_stores(&a->f, &b->f);
    assert_int_equal(km_store_free_slot(b->f.store), 1);
    assert_int_equal(km_store_feature_level(b->f.store), KM_FEATURE_LEVEL_MIN);
    log_free(a);
    log_free(b);
}

static void a_snapshot_is_the_message_that_protobuf_would_pack(void **state)
{
    (void)state;
    struct random_log *log = log_new(5);
    uint8_t *data;
    uint8_t *again;
    size_t len;

    for (int i = 0; i < 500; i++)
        step(log);
    assert_int_equal(km_store_snapshot(log->f.store, &data, &len), KM_OK);
    assert_memory_equal(data, "KMSNAP", 6);

    Kml__Snapshot *snapshot = kml__snapshot__unpack(NULL, len - 6, data + 6);
    assert_non_null(snapshot);
    assert_int_equal(snapshot->version, KM_SNAPSHOT_VERSION);
    assert_int_equal(snapshot->index, log->f.index);
    assert_int_equal(snapshot->n_objects, log->f.store->state->n_objects);
    assert_int_equal(snapshot->n_clients, log->f.store->state->n_clients);
    again = malloc(len);
    assert_int_equal(kml__snapshot__pack(snapshot, again), len - 6);
    assert_memory_equal(data + 6, again, len - 6);
    kml__snapshot__free_unpacked(snapshot, NULL);
    free(again);
    free(data);
    log_free(log);
}

/* --- corruption --- */

static void any_flipped_bit_is_noticed(void **state)
{
    (void)state;
    struct random_log *log = log_new(9);
    struct random_log *target = log_new(1);
    uint8_t *data;
    size_t len;
    const struct km_state *inside = log->f.store->state;

    for (int i = 0; i < 120 || !inside->n_objects || !inside->n_clients || !inside->n_tokens ||
                    !inside->tables[KM_TABLE_AUDIT_HEADS].n;
         i++)
        step(log); /* until the state has every kind of record */

    for (int i = 0; i < 10; i++)
        step(target);

    uint8_t before[32];
    memcpy(before, digest_of(&target->f), 32);
    assert_int_equal(km_store_snapshot(log->f.store, &data, &len), KM_OK);

    for (size_t bit = 0; bit < len * 8; bit++) {
        data[bit / 8] ^= (uint8_t)(1 << (bit % 8));
        assert_int_not_equal(km_store_restore(target->f.store, data, len), KM_OK);
        data[bit / 8] ^= (uint8_t)(1 << (bit % 8));
    }

    print_message("%zu bytes, %zu bits flipped, all refused\n", len, len * 8);
    for (size_t cut = 0; cut < len; cut++)
        assert_int_not_equal(km_store_restore(target->f.store, data, cut), KM_OK);
    assert_memory_equal(before, digest_of(&target->f), 32); /* unchanged by the failed restores */
    assert_int_equal(km_store_restore(target->f.store, data, len), KM_OK);
    assert_equal_stores(&log->f, &target->f);
    free(data);
    log_free(log);
    log_free(target);
}

/* Packs a modified snapshot message and restores it into a new store. */
static enum km_err restore_message(Kml__Snapshot *snapshot)
{
    struct random_log *log = log_new(1);
    size_t len = kml__snapshot__get_packed_size(snapshot);
    uint8_t *data = malloc(len + 6);

    memcpy(data, "KMSNAP", 6);
    kml__snapshot__pack(snapshot, data + 6);

    enum km_err err = km_store_restore(log->f.store, data, len + 6);
    free(data);
    log_free(log);
    return err;
}

static void unsupported_and_inconsistent_snapshots_are_refused(void **state)
{
    (void)state;
    struct random_log *log = log_new(3);
    uint8_t *data;
    size_t len;

    for (int i = 0; i < 300; i++)
        step(log);
    assert_int_equal(km_store_snapshot(log->f.store, &data, &len), KM_OK);

    Kml__Snapshot *snapshot = kml__snapshot__unpack(NULL, len - 6, data + 6);
    assert_int_equal(restore_message(snapshot), KM_OK);

    uint8_t *twice = malloc(len + 3);
    assert_true(data[8] == 0x10 && data[9] >= 0x80 &&
                data[10] < 0x80); /* the index in three bytes */
    memcpy(twice, data, 11);
    memcpy(twice + 11, data + 8, len - 8); /* duplicate the field */
    assert_int_equal(km_store_restore(log->f.store, twice, len + 3), KM_ERR_CORRUPT);
    free(twice);
    snapshot->version = KM_SNAPSHOT_VERSION + 1;
    assert_int_equal(restore_message(snapshot), KM_ERR_VERSION);
    snapshot->version = KM_SNAPSHOT_VERSION;
    snapshot->feature_level = KM_FEATURE_LEVEL + 1;
    assert_int_equal(restore_message(snapshot), KM_ERR_VERSION);
    snapshot->feature_level = KM_FEATURE_LEVEL_MIN - 1;
    assert_int_equal(restore_message(snapshot), KM_ERR_VERSION);
    snapshot->feature_level = km_store_feature_level(log->f.store);
    snapshot->index++;
    assert_int_equal(restore_message(snapshot), KM_ERR_CORRUPT);
    snapshot->index--;

    Kml__Object *swap = snapshot->objects[0];
    snapshot->objects[0] = snapshot->objects[1];
    snapshot->objects[1] = swap;
    assert_int_equal(restore_message(snapshot), KM_ERR_CORRUPT);
    snapshot->objects[1] = snapshot->objects[0];
    snapshot->objects[0] = swap;
    snapshot->n_clients--; /* omit one client */
    assert_int_equal(restore_message(snapshot), KM_ERR_CORRUPT);
    snapshot->n_clients++;

    size_t n_entries = snapshot->n_entries;
    snapshot->n_entries = 0; /* objects without a token */
    assert_int_equal(restore_message(snapshot), KM_ERR_CORRUPT);
    snapshot->n_entries = n_entries;
    snapshot->digest.len = 31;
    assert_int_equal(restore_message(snapshot), KM_ERR_CORRUPT);
    snapshot->digest.len = 32;
    assert_int_equal(restore_message(snapshot), KM_OK);
    kml__snapshot__free_unpacked(snapshot, NULL);
    free(data);
    log_free(log);
}

static void clients_keep_their_window_through_a_snapshot(void **state)
{
    (void)state;
    struct random_log *log = log_new(1);
    struct fixture *f = &log->f;
    struct requester requester = {client_register(f, ALICE), 1, 0, 1, ALICE};

    assert_int_equal(rv_of(token_init(f, 1, 1, 0, requester)), CKR_OK);
    requester.number = 2;
    assert_int_equal(rv_of(token_init(f, 2, 9, 0, requester)), CKR_SLOT_ID_INVALID);
    snapshot_and_restore(log, true);
    assert_int_equal(rv_of(token_init(f, 2, 2, 0, requester)), CKR_SLOT_ID_INVALID);
    requester.number = 1;

    /* The first result, not a second token. */
    assert_int_equal(rv_of(token_init(f, 2, 2, 0, requester)), CKR_OK);
    assert_int_equal(km_store_free_slot(f->store), 2);
    requester.hash = 2;
    assert_int_equal(rv_of(token_init(f, 2, 2, 0, requester)), CKR_DEVICE_ERROR);
    log_free(log);
}

static double now_ms(void)
{
    struct timespec ts;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &ts);
    return (double)ts.tv_sec * 1e3 + (double)ts.tv_nsec / 1e6;
}

static void a_large_snapshot_is_written_and_restored(void **state)
{
    (void)state;
    struct random_log *log = log_new(1);
    struct km_snapshot_part *parts;
    uint8_t *data;
    size_t len;
    size_t n_parts;

    rv_of(token_init(&log->f, 1, 1, 0, (struct requester){0}));
#if defined(__SANITIZE_ADDRESS__) || defined(__SANITIZE_THREAD__)
    const uint64_t n = 10000;
#else
    const uint64_t n = 200000;
#endif
    for (uint64_t i = 0; i < n; i += 50) {
        struct test_object test_objects[50];
        for (uint64_t j = 0; j < 50; j++)
            test_objects[j] = (struct test_object){.id = (i + j) * 0x9e3779b97f4a7c15u,
                                                   .token = 1,
                                                   .instance = 1,
                                                   .version = 1,
                                                   .class = 2 + j % 2,
                                                   .cka_id = "id",
                                                   .label = "label",
                                                   .seal = "sealed"};
        assert_int_equal(rv_of(object_create(&log->f, test_objects, 50, (struct requester){0})),
                         CKR_OK);
    }

    double start = now_ms();
    assert_int_equal(km_store_snapshot_parts(log->f.store, &parts, &n_parts), KM_OK);

    double image = now_ms();
    km_snapshot_parts_free(parts, n_parts);

    double image_freed = now_ms();
    assert_int_equal(km_store_snapshot(log->f.store, &data, &len), KM_OK);

    double packed = now_ms();
    assert_int_equal(km_store_restore(log->f.store, data, len), KM_OK);
    print_message("%llu objects, %zu bytes: parts %.0f ms, freed in %.0f ms, snapshot %.0f ms, "
                  "restore %.0f ms\n",
                  (unsigned long long)n, len, image - start, image_freed - image,
                  packed - image_freed, now_ms() - packed);
    free(data);
    log_free(log);
}

/* Another thread writes the parts of a snapshot to disk while objects are replaced and
 * destroyed. */
static void snapshot_parts_are_unaffected_by_later_commands(void **state)
{
    struct random_log *log = log_new(7);
    struct km_snapshot_part *parts;
    uint8_t *data;
    uint8_t *joined;
    size_t n;
    size_t len;
    size_t at = 0;

    (void)state;

    for (int i = 0; i < 2000; i++)
        step(log);
    assert_int_equal(km_store_snapshot(log->f.store, &data, &len), KM_OK);
    assert_int_equal(km_store_snapshot_parts(log->f.store, &parts, &n), KM_OK);
    assert_true(n > 10);

    for (int i = 0; i < 2000; i++)
        step(log);
    km_store_free(log->f.store);
    joined = malloc(len);

    for (size_t i = 0; i < n; at += parts[i++].len) {
        assert_true(at + parts[i].len <= len);
        memcpy(joined + at, parts[i].base, parts[i].len);
    }

    assert_int_equal(at, len);
    assert_memory_equal(joined, data, len);
    km_snapshot_parts_free(parts, n);
    log->f.store = km_store_new();
    assert_int_equal(km_store_restore(log->f.store, joined, len), KM_OK);
    free(joined);
    free(data);
    log_free(log);
}

static void only_seals_that_the_state_lacks_need_an_erasure(void **state)
{
    struct fixture f;
    struct test_object key = {
        .id = 9, .token = 1, .instance = 1, .version = 1, .class = CKO_SECRET_KEY, .seal = "seal"};

    (void)state;
    fixture_init(&f);
    assert_int_equal(rv_of(token_init(&f, 1, 1, 0, (struct requester){0})), CKR_OK);
    const uint64_t before = km_store_obsolete_index(f.store);
    const struct requester alice = {
        .session = client_register(&f, ALICE), .number = 1, .hash = 1, .identity = ALICE};

    assert_int_equal(rv_of(object_create(&f, &key, 1, alice)), CKR_OK);
    assert_int_equal(km_store_obsolete_index(f.store), before);

    /* A retry, a refusal, a replacement and a destruction. */
    assert_int_equal(rv_of(object_create(&f, &key, 1, alice)), CKR_OK);
    assert_int_equal(km_store_obsolete_index(f.store), km_store_index(f.store));
    assert_int_not_equal(rv_of(object_create(&f, &key, 1, (struct requester){0})), CKR_OK);
    assert_int_equal(km_store_obsolete_index(f.store), km_store_index(f.store));
    key.version++;
    assert_int_equal(rv_of(object_replace(&f, &key, 1)), CKR_OK);
    assert_int_equal(km_store_obsolete_index(f.store), km_store_index(f.store));
    assert_int_equal(rv_of(object_destroy(&f, key.token, key.id)), CKR_OK);
    assert_int_equal(km_store_obsolete_index(f.store), km_store_index(f.store));
    fixture_fini(&f);
}

static void assert_agrees_with_protobuf(uint8_t *data, size_t len)
{
    Kml__Metadata *metadata = kml__metadata__unpack(NULL, len, data);
    struct km_stored_metadata stored;
    struct km_error error = {0};
    uint8_t again[1024];

    bool is_canonical = metadata && !km_has_unknown_fields(&metadata->base) &&
                        kml__metadata__pack(metadata, again) == len && !memcmp(again, data, len);

    if (km_metadata_read_stored((ProtobufCBinaryData){len, data}, &stored, &error) == KM_OK)
        assert_true(is_canonical && stored.n_attrs == metadata->n_attrs);
    else if (strstr(KM_ERROR_TEXT(&error), "object metadata"))
        assert_false(is_canonical);

    kml__metadata__free_unpacked(stored.fields, NULL);
    kml__metadata__free_unpacked(metadata, NULL);
}

static void metadata_is_canonical_exactly_if_protobuf_packs_it_so(void **state)
{
    const ProtobufCBinaryData good = metadata_of(&(struct test_object){.id = 9,
                                                                       .token = 1,
                                                                       .instance = 1,
                                                                       .version = 1,
                                                                       .class = CKO_SECRET_KEY,
                                                                       .label = "",
                                                                       .cka_id = "id"});
    uint8_t data[512];

    (void)state;
    for (size_t at = 0; at < good.len; at++) {
        assert_agrees_with_protobuf(good.data, at);

        /* Replace one byte, and then also insert a zero, which can pad a varint. */
        for (unsigned byte = 0; byte <= UINT8_MAX; byte++) {
            memcpy(data, good.data, good.len);
            data[at] = (uint8_t)byte;
            assert_agrees_with_protobuf(data, good.len);

            memmove(data + at + 1, data + at, good.len - at);
            data[at + 1] = 0;
            assert_agrees_with_protobuf(data, good.len + 1);
        }
    }

    free(good.data);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(the_same_log_gives_the_same_bytes),
        cmocka_unit_test(restoring_snapshots_does_not_change_the_outcome),
        cmocka_unit_test(the_incremental_digest_equals_the_recomputed_one),
        cmocka_unit_test(an_empty_store_survives_a_snapshot),
        cmocka_unit_test(a_snapshot_is_the_message_that_protobuf_would_pack),
        cmocka_unit_test(any_flipped_bit_is_noticed),
        cmocka_unit_test(only_seals_that_the_state_lacks_need_an_erasure),
        cmocka_unit_test(metadata_is_canonical_exactly_if_protobuf_packs_it_so),
        cmocka_unit_test(unsupported_and_inconsistent_snapshots_are_refused),
        cmocka_unit_test(clients_keep_their_window_through_a_snapshot),
        cmocka_unit_test(snapshot_parts_are_unaffected_by_later_commands),
        cmocka_unit_test(a_large_snapshot_is_written_and_restored),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
