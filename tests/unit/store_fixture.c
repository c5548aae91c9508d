/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds and applies commands for the store tests, encoded as the service encodes them.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/store_invariants.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CHECKED_COMMANDS_MAX 500 /* in a longer test, checking each would take quadratic time */

static void check_invariants(struct fixture *f)
{
    const char *broken = km_store_broken_invariant(f->store);

    if (broken)
        fail_msg("the store violates an invariant: %s", broken);
}

void fixture_init(struct fixture *f)
{
    *f = (struct fixture){.store = km_store_new(), .index = 0, .time_ms = 1000000};
    assert_non_null(f->store);
}

void fixture_fini(struct fixture *f)
{
    km_store_free(f->store);
}

static uint32_t level = KM_FEATURE_LEVEL_MIN;

int run_at_each_level(const struct CMUnitTest *tests, size_t n)
{
    int n_failed = 0;

    for (level = KM_FEATURE_LEVEL_MIN; level <= KM_FEATURE_LEVEL; level++)
        n_failed += _cmocka_run_group_tests("tests", tests, n, NULL, NULL);
    return n_failed;
}

static void raise_level(struct fixture *f)
{
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;
    Kml__Command command = km_command_of(&body.base);

    body.level = level;
    assert_int_equal(rv_of(apply(f, &command, (struct requester){0})), CKR_OK);
}

int fixture_setup(void **state)
{
    struct fixture *f = malloc(sizeof(*f));

    if (f == NULL)
        return -1;

    fixture_init(f);
    if (level > KM_FEATURE_LEVEL_MIN)
        raise_level(f);

    *state = f;
    return 0;
}

int fixture_teardown(void **state)
{
    check_invariants(*state);
    fixture_fini(*state);
    free(*state);
    return 0;
}

uint8_t *id_of(uint64_t n)
{
    static _Thread_local uint8_t ids[8][KM_ID_LEN];
    static _Thread_local unsigned next;

    uint8_t *id = ids[next++ % 8];
    memset(id, 0x5a, KM_ID_LEN);

    for (int i = 0; i < 8; i++)
        id[i] = (uint8_t)(n >> (8 * (7 - i)));
    return id;
}

ProtobufCBinaryData id_data(uint64_t n)
{
    return (ProtobufCBinaryData){KM_ID_LEN, id_of(n)};
}

ProtobufCBinaryData hash_data(uint8_t fill)
{
    static uint8_t hashes[8][32];
    static unsigned next;
    uint8_t *hash = hashes[next++ % 8];

    memset(hash, fill, 32);
    return (ProtobufCBinaryData){32, hash};
}

static enum km_err apply_packed(struct fixture *f, Kml__Command *command, Kml__Result **ret)
{
    if (!command->version)
        command->version = KM_LOG_VERSION;
    if (!command->time_ms)
        command->time_ms = f->time_ms;

    command->quota = f->quota;
    size_t len = kml__command__get_packed_size(command);
    uint8_t *packed = malloc(len + 1);
    assert_non_null(packed);
    kml__command__pack(command, packed);

    enum km_err predicted = km_store_check(f->store, packed, len, NULL);
    enum km_err err = km_store_apply(f->store, ++f->index, packed, len, ret);

    assert_int_equal(err, predicted);
    free(packed);

    if (f->index <= CHECKED_COMMANDS_MAX)
        check_invariants(f);
    return err;
}

Kml__Result *apply(struct fixture *f, Kml__Command *command, struct requester requester)
{
    Kml__Origin origin = KML__ORIGIN__INIT;
    Kml__Result *result = NULL;

    if (requester.identity) {
        origin.session = requester.session;
        origin.number = requester.number;
        origin.acked = requester.acked;
        origin.hash = hash_data(requester.hash);
        origin.identity = (char *)(size_t)requester.identity;
        command->origin = &origin;
    }

    assert_int_equal(apply_packed(f, command, &result), KM_OK);
    assert_non_null(result);
    assert_int_equal(km_store_index(f->store), f->index);
    command->origin = NULL;
    return result;
}

enum km_err apply_error(struct fixture *f, Kml__Command *command)
{
    Kml__Result *result = NULL;
    enum km_err err = apply_packed(f, command, &result);

    assert_int_not_equal(err, KM_OK);
    assert_null(result);
    return err;
}

uint64_t rv_of(Kml__Result *result)
{
    uint64_t rv = result->rv;
    assert_true((rv == CKR_OK) == (result->reason[0] == 0));
    kml__result__free_unpacked(result, NULL);
    return rv;
}

void reload_from_snapshot(struct fixture *f)
{
    uint8_t *data = NULL;
    size_t len = 0;

    assert_int_equal(km_store_snapshot(f->store, &data, &len), KM_OK);
    assert_int_equal(km_store_restore(f->store, data, len), KM_OK);
    free(data);
}

uint64_t client_register(struct fixture *f, const char *identity)
{
    Kml__ClientRegister body = KML__CLIENT_REGISTER__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.identity = (char *)(size_t)identity;
    command.body_case = KML__COMMAND__BODY_CLIENT_REGISTER;
    command.client_register = &body;

    Kml__Result *result = apply(f, &command, (struct requester){0});
    uint64_t session = result->session;
    assert_int_equal(rv_of(result), CKR_OK);
    assert_int_not_equal(session, 0);
    return session;
}

Kml__Result *token_init(struct fixture *f, uint64_t id, uint64_t slot, uint64_t expect_instance,
                        struct requester requester)
{
    Kml__TokenInit body = KML__TOKEN_INIT__INIT;
    Kml__Pin so = KML__PIN__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    so.verifier = hash_data(0x50);
    body.id = id_data(id);
    body.slot = slot;

    char label[33];
    snprintf(label, sizeof(label), "label %llu", (unsigned long long)id);
    body.label = f->label ? (char *)(size_t)f->label : label;
    body.serial = (char[]){"serial"};
    body.owner = (char *)(size_t)(requester.identity ? requester.identity : ALICE);
    body.so = &so;
    body.expect_instance = expect_instance;
    command.body_case = KML__COMMAND__BODY_TOKEN_INIT;
    command.token_init = &body;
    return apply(f, &command, requester);
}

Kml__Result *pin_change(struct fixture *f, uint64_t token, uint64_t user_type, uint64_t instance,
                        uint64_t generation)
{
    Kml__PinChange body = KML__PIN_CHANGE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(token);
    body.user_type = user_type;
    body.verifier = hash_data((uint8_t)(0x70 + generation));
    body.expect_instance = instance;
    body.expect_generation = generation;
    command.body_case = KML__COMMAND__BODY_PIN_CHANGE;
    command.pin_change = &body;
    return apply(f, &command, (struct requester){0});
}

Kml__Result *pin_attempt(struct fixture *f, uint64_t token, const char *identity, uint64_t attempt,
                         bool is_good, uint64_t generation)
{
    Kml__PinAttempt body = KML__PIN_ATTEMPT__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(token);
    body.user_type = CKU_USER;
    body.identity = (char *)(size_t)identity;
    body.attempt = id_data(attempt);
    body.is_good = is_good;
    body.expect_instance = 1;
    body.expect_generation = generation;
    command.body_case = KML__COMMAND__BODY_PIN_ATTEMPT;
    command.pin_attempt = &body;
    return apply(f, &command, (struct requester){0});
}

Kml__Result *tick(struct fixture *f)
{
    Kml__Tick body = KML__TICK__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    command.body_case = KML__COMMAND__BODY_TICK;
    command.tick = &body;
    return apply(f, &command, (struct requester){0});
}

static void put_ulong(Kml__Attr *attr, uint64_t type, uint64_t value, uint8_t bytes[8])
{
    kml__attr__init(attr);
    for (int i = 0; i < 8; i++)
        bytes[i] = (uint8_t)(value >> (8 * i));
    attr->type = type;
    attr->value = (ProtobufCBinaryData){8, bytes};
}

static void put_bytes(Kml__Attr *attr, uint64_t type, const void *data, size_t len)
{
    kml__attr__init(attr);
    attr->type = type;
    attr->value = (ProtobufCBinaryData){len, (uint8_t *)(size_t)data};
}

ProtobufCBinaryData metadata_of(const struct test_object *test_object)
{
    Kml__Metadata metadata = KML__METADATA__INIT;
    Kml__Attr attrs[6];
    Kml__Attr *pointers[6];
    uint8_t class[8];
    uint8_t key_type[8];
    uint8_t is_private = test_object->is_private;
    size_t n = 0;

    metadata.id = id_data(test_object->id);
    metadata.token = id_data(test_object->token);
    metadata.token_instance = test_object->instance;
    metadata.version = test_object->version;
    metadata.class_ = test_object->class;
    metadata.key_type = test_object->key_type;
    metadata.is_private = test_object->is_private;
    metadata.owner = (char *)(size_t)(test_object->owner ? test_object->owner : ALICE);
    metadata.backend = (char[]){"builtin"};
    if (test_object->secret_id)
        metadata.secret_id = (ProtobufCBinaryData){16, (uint8_t *)(size_t)test_object->secret_id};

    put_ulong(&attrs[n++], CKA_CLASS, test_object->class, class);
    put_bytes(&attrs[n++], CKA_PRIVATE, &is_private, 1);
    if (test_object->label)
        put_bytes(&attrs[n++], CKA_LABEL, test_object->label, strlen(test_object->label));

    put_ulong(&attrs[n++], CKA_KEY_TYPE, test_object->key_type, key_type);
    if (test_object->cka_id)
        put_bytes(&attrs[n++], CKA_ID, test_object->cka_id, strlen(test_object->cka_id));

    for (size_t i = 0; i < n; i++)
        pointers[i] = &attrs[i];
    metadata.attrs = pointers;
    metadata.n_attrs = n;

    ProtobufCBinaryData packed = {kml__metadata__get_packed_size(&metadata), NULL};
    packed.data = malloc(packed.len);
    assert_non_null(packed.data);
    kml__metadata__pack(&metadata, packed.data);
    return packed;
}

static void fill_object(Kml__Object *object, const struct test_object *test_object)
{
    kml__object__init(object);
    object->metadata = metadata_of(test_object);
    if (test_object->seal)
        object->seal =
            (ProtobufCBinaryData){strlen(test_object->seal), (uint8_t *)(size_t)test_object->seal};
}

Kml__Result *object_create(struct fixture *f, const struct test_object *test_objects, size_t n,
                           struct requester requester)
{
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    Kml__Object *objects = calloc(n + 1, sizeof(*objects));
    Kml__Object **pointers = calloc(n + 1, sizeof(*pointers));

    for (size_t i = 0; i < n; i++) {
        fill_object(&objects[i], &test_objects[i]);
        pointers[i] = &objects[i];
    }

    body.objects = pointers;
    body.n_objects = n;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;

    Kml__Result *result = apply(f, &command, requester);
    for (size_t i = 0; i < n; i++)
        free(objects[i].metadata.data);
    free(objects);
    free(pointers);
    return result;
}

static Kml__Result *replace(struct fixture *f, const struct test_object *test_object,
                            uint64_t expect_version, struct requester requester)
{
    Kml__ObjectReplace body = KML__OBJECT_REPLACE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    Kml__Object object;

    fill_object(&object, test_object);
    body.object = &object;
    body.expect_version = expect_version;
    command.body_case = KML__COMMAND__BODY_OBJECT_REPLACE;
    command.object_replace = &body;

    Kml__Result *result = apply(f, &command, requester);
    free(object.metadata.data);
    return result;
}

Kml__Result *object_replace(struct fixture *f, const struct test_object *test_object,
                            uint64_t expect_version)
{
    return replace(f, test_object, expect_version, (struct requester){0});
}

Kml__Result *object_replace_as(struct fixture *f, const struct test_object *test_object,
                               struct requester requester)
{
    return replace(f, test_object, test_object->version - 1, requester);
}

Kml__Result *object_destroy(struct fixture *f, uint64_t token, uint64_t id)
{
    Kml__ObjectDestroy body = KML__OBJECT_DESTROY__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(token);
    body.ids = (ProtobufCBinaryData[]){id_data(id)};
    body.n_ids = 1;
    command.body_case = KML__COMMAND__BODY_OBJECT_DESTROY;
    command.object_destroy = &body;
    return apply(f, &command, (struct requester){0});
}

const uint8_t *digest_of(const struct fixture *f)
{
    static uint8_t digests[4][32];
    static unsigned next;
    uint8_t *digest = digests[next++ % 4];
    uint64_t index;

    km_store_digest(f->store, digest, &index);
    assert_int_equal(index, km_store_index(f->store));
    return digest;
}

struct km_state_name state_name_of(struct fixture *f, uint64_t id)
{
    const struct km_object *object = km_store_object(f->store, id_of(id));
    struct km_state_name name = km_state_name_of((struct km_fingerprint){0}, id_of(id));

    if (object)
        name = object->state_name;
    km_object_unref(object);
    return name;
}
