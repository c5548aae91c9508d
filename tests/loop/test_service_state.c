/* SPDX-License-Identifier: Apache-2.0
 *
 * The states of keys through the service: who may change them, and that each use stops that the
 * state forbids.
 */
#include "tests/loop/server_fixture.h"
#include "server/service/change.h"
#include "tests/unit/wait.h"

#include <pthread.h>
#include <unistd.h>

static struct caller app, officer;

static int setup(void **state)
{
    int rc = fixture_setup(state);

    caller_init(&app, "client/app");
    caller_init(&officer, "officer/eve");
    make_token(&app, "shared");
    memcpy(officer.token, app.token, 16);
    WAIT_UNTIL(km_store_feature_level(fixture_store) ==
               KM_FEATURE_LEVEL); /* raised by the new leader */
    return rc != 0 ? rc : login(&app, CKU_USER, USER_PIN) == CKR_OK ? 0 : -1;
}

struct kept {
    ProtobufCBinaryData id, sealed;
    uint8_t id_bytes[16], sealed_bytes[4096];
};

static void keep(struct kept *kept, Kmw__Reply *reply, size_t i)
{
    assert_int_equal(reply->rv, CKR_OK);
    const Kmw__Object *object = reply->objects->objects[i];
    assert_true(object->sealed.len <= sizeof(kept->sealed_bytes));
    memcpy(kept->id_bytes, object->id.data, 16);
    if (object->sealed.len > 0)
        memcpy(kept->sealed_bytes, object->sealed.data, object->sealed.len);

    kept->id = (ProtobufCBinaryData){16, kept->id_bytes};
    kept->sealed = (ProtobufCBinaryData){object->sealed.len, kept->sealed_bytes};
    kmw__reply__free_unpacked(reply, NULL);
}

static void make_aes(struct kept *ret, bool is_open)
{
    Kmw__Template *t = t_new();

    t_bool(t, CKA_TOKEN, true);
    t_ulong(t, CKA_VALUE_LEN, 32);
    t_bool(t, CKA_ENCRYPT, true);
    t_bool(t, CKA_DECRYPT, true);
    t_bool(t, CKA_SENSITIVE, !is_open);
    t_bool(t, CKA_EXTRACTABLE, is_open);
    keep(ret, send_request(&app, req_generate(CKM_AES_KEY_GEN, t), true), 0);
}

static Kmw__Request *req_state(const struct kept *key, Kmw__KeyState to, bool may_process)
{
    static Kmw__Request request;
    static Kmw__KeySetState body;
    static ProtobufCBinaryData id;

    kmw__request__init(&request);
    kmw__key_set_state__init(&body);
    id = key->id;
    body.ids = &id;
    body.n_ids = 1;
    body.state = to;
    body.may_process = may_process;
    request.op_case = KMW__REQUEST__OP_KEY_STATE;
    request.key_state = &body;
    return &request;
}

/* How many objects have the state now. */
static size_t set_state(const struct kept *key, Kmw__KeyState to, bool may_process)
{
    Kmw__Reply *reply = send_request(&officer, req_state(key, to, may_process), true);

    assert_int_equal(reply->verdict, KMW__REPLY__VERDICT__ANSWER);
    assert_int_equal(reply->rv, CKR_OK);

    size_t n = reply->key_list->n_keys;
    for (size_t i = 0; i < n; i++)
        assert_int_equal(reply->key_list->keys[i]->state, to);
    kmw__reply__free_unpacked(reply, NULL);
    return n;
}

static void a_suspended_pair_signs_nothing_until_it_is_resumed(void **state)
{
    (void)state;
    struct kept public;
    struct kept private;
    keep(&public, make_pair(&app, "signer"), 0);

    Kmw__Template *t = t_new();
    t_ulong(t, CKA_CLASS, CKO_PRIVATE_KEY);
    keep(&private, send_request(&app, req_find(t), false), 0);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_OK);
    assert_int_equal(set_state(&private, KMW__KEY_STATE__KEY_SUSPENDED, false),
                     2); /* both halves */
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&app, req_copy(&private.id, NULL, t_new()), true, CKR_ACTION_PROHIBITED);

    Kmw__Reply *seen = send_request(&app, req_get(&public.id, NULL, false), false);

    /* for the module, which verifies */
    assert_int_equal(seen->objects->objects[0]->state, KMW__KEY_STATE__KEY_SUSPENDED);
    kmw__reply__free_unpacked(seen, NULL);
    t = t_new();
    t_bytes(t, CKA_LABEL, "renamed", 7);
    EXPECT_RV(&app, req_set(&private.id, t), true, CKR_OK);

    /* a new name is no way out */
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert_int_equal(set_state(&public, KMW__KEY_STATE__KEY_ACTIVE, false), 2);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_OK);
    EXPECT_RV(&app, req_destroy(&private.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&public.id), true, CKR_OK);
}

static void a_revoked_key_processes_only_if_told_and_never_comes_back(void **state)
{
    (void)state;
    struct kept key;
    make_aes(&key, false);

    Kmw__Reply *made =
        send_request(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, &key.id, NULL), false);
    assert_int_equal(made->rv, CKR_OK);

    Kmw__Request *decrypt = req_crypt(KMW__USE__OPERATION__DECRYPT, &key.id, NULL);
    decrypt->use->data = made->use->data;
    EXPECT_RV(&app, decrypt, false, CKR_OK);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_DEACTIVATED, true), 1);
    decrypt = req_crypt(KMW__USE__OPERATION__DECRYPT, &key.id, NULL);
    decrypt->use->data = made->use->data;
    EXPECT_RV(&app, decrypt, false, CKR_OK);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_COMPROMISED, false), 1);
    decrypt = req_crypt(KMW__USE__OPERATION__DECRYPT, &key.id, NULL);
    decrypt->use->data = made->use->data;
    EXPECT_RV(&app, decrypt, false, CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false), true,
              CKR_ACTION_PROHIBITED);
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false), true,
              CKR_ACTION_PROHIBITED);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    kmw__reply__free_unpacked(made, NULL);
}

static void a_session_copy_stops_with_its_key_and_comes_back_with_it(void **state)
{
    (void)state;
    struct kept key;
    struct kept copy;
    Kmw__Template *t = t_new();

    make_aes(&key, true);
    t_bool(t, CKA_TOKEN, false);
    keep(&copy, send_request(&app, req_copy(&key.id, NULL, t), false), 0);
    assert_true(copy.sealed.len > 0);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, NULL, &copy.sealed), false, CKR_OK);
    set_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, true);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, NULL, &copy.sealed), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&app, req_get(&key.id, NULL, true), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED); /* its value would be as good */
    set_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, NULL, &copy.sealed), false, CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

static void programs_change_no_states_and_officers_use_no_keys(void **state)
{
    (void)state;
    struct kept key;
    make_aes(&key, false);
    EXPECT_RV(&app, req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false), true,
              CKR_FUNCTION_REJECTED);
    EXPECT_RV(&officer, req_crypt(KMW__USE__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_FUNCTION_REJECTED);
    EXPECT_RV(&officer, req_state(&key, (Kmw__KeyState)9, false), true, CKR_DEVICE_ERROR);
    key.id_bytes[3] ^= 1;
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false), true,
              CKR_OBJECT_HANDLE_INVALID);
    key.id_bytes[3] ^= 1;
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

/* The retry of a suspension that was lifted meanwhile must not suspend again. */
static void a_lost_reply_is_repeated_and_not_the_deed(void **state)
{
    (void)state;
    struct kept key;
    uint8_t first[4096];
    make_aes(&key, false);

    Kmw__Request *request = req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false);
    Kmw__Change change = KMW__CHANGE__INIT;
    request->version = KM_WIRE_VERSION;
    request->token = (ProtobufCBinaryData){16, officer.token};
    change.session = officer.session;
    change.number = ++officer.number;
    request->change = &change;

    size_t len = kmw__request__pack(request, first);
    assert_int_equal(rv_of(send_bytes(&officer, first, len)), CKR_OK);
    change.number = ++officer.number; /* nothing is acknowledged: the first reply was lost */
    request = req_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false);
    request->version = KM_WIRE_VERSION;
    request->token = (ProtobufCBinaryData){16, officer.token};
    request->change = &change;

    uint8_t second[4096];
    assert_int_equal(rv_of(send_bytes(&officer, second, kmw__request__pack(request, second))),
                     CKR_OK);
    assert_int_equal(rv_of(send_bytes(&officer, first, len)), CKR_OK);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, &key.id, NULL), false, CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

static struct {
    uint8_t bytes[1024];
    size_t len;
} copies[8];

static void *copy(void *arg)
{
    (void)arg;
    for (size_t i = 0; i < sizeof(copies) / sizeof(copies[0]); i++)
        /* refused from some moment on */
        kmw__reply__free_unpacked(send_bytes(&app, copies[i].bytes, copies[i].len), NULL);
    return NULL;
}

static void a_copy_that_is_being_made_does_not_escape_the_suspension(void **state)
{
    (void)state;
    for (int round = 0; round < 20; round++) {
        pthread_t thread;
        struct kept private;
        keep(&private, make_pair(&app, "original"), 1);
        for (size_t i = 0; i < sizeof(copies) / sizeof(copies[0]); i++)
            copies[i].len = pack_request(&app, req_copy(&private.id, NULL, t_new()), true,
                                         copies[i].bytes, sizeof(copies[i].bytes));

        assert_int_equal(pthread_create(&thread, NULL, copy, NULL), 0);
        usleep((useconds_t)round * 100);
        set_state(&private, KMW__KEY_STATE__KEY_SUSPENDED, false);
        pthread_join(thread, NULL);
        Kmw__Template *t = t_new();
        t_ulong(t, CKA_CLASS, CKO_PRIVATE_KEY);
        Kmw__Reply *found = send_request(&app, req_find(t), false);
        for (size_t i = 0; i < found->objects->n_objects; i++) {
            assert_int_equal(found->objects->objects[i]->state, KMW__KEY_STATE__KEY_SUSPENDED);
            EXPECT_RV(&app, req_destroy(&found->objects->objects[i]->id), true, CKR_OK);
        }

        kmw__reply__free_unpacked(found, NULL);
    }
}

static Kmw__Mechanism *kwp(void)
{
    static Kmw__Mechanism mechanism;
    kmw__mechanism__init(&mechanism);
    mechanism.type = CKM_AES_KEY_WRAP_KWP;
    return &mechanism;
}

static Kmw__Key *key_named(Kmw__Key *key, const struct kept *kept)
{
    kmw__key__init(key);
    key->id = kept->id;
    return key;
}

/* `key` as a file would have it, under `with`. */
static size_t wrap(const struct kept *with, const struct kept *key, uint8_t ret[64])
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__KeyWrap body = KMW__KEY_WRAP__INIT;
    Kmw__Key wrapping;
    Kmw__Key wrapped;

    body.wrapping_key = key_named(&wrapping, with);
    body.key = key_named(&wrapped, key);
    body.mechanism = kwp();
    request.op_case = KMW__REQUEST__OP_KEY_WRAP;
    request.key_wrap = &body;

    Kmw__Reply *reply = send_request(&app, &request, false);
    assert_int_equal(reply->rv, CKR_OK);

    size_t len = reply->use->data.len;
    assert_true(len <= 64);
    memcpy(ret, reply->use->data.data, len);
    kmw__reply__free_unpacked(reply, NULL);
    return len;
}

static Kmw__Template *t_aes(bool on_token)
{
    Kmw__Template *t = t_new();

    t_ulong(t, CKA_CLASS, CKO_SECRET_KEY);
    t_ulong(t, CKA_KEY_TYPE, CKK_AES);
    t_bool(t, CKA_TOKEN, on_token);
    t_bool(t, CKA_ENCRYPT, true);
    return t;
}

static void unwrap(const struct kept *with, const uint8_t *wrapped, size_t len, bool on_token,
                   struct kept *ret)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__KeyUnwrap body = KMW__KEY_UNWRAP__INIT;
    Kmw__Key key;

    body.unwrapping_key = key_named(&key, with);
    body.mechanism = kwp();
    body.wrapped = (ProtobufCBinaryData){len, (uint8_t *)(uintptr_t)wrapped};
    body.template_ = t_aes(on_token);
    request.op_case = KMW__REQUEST__OP_KEY_UNWRAP;
    request.key_unwrap = &body;
    keep(ret, send_request(&app, &request, on_token), 0);
}

/* The same key, given by its value. */
static void import_again(const struct kept *key, struct kept *ret)
{
    Kmw__Reply *shown = send_request(&app, req_get(&key->id, NULL, true), false);
    const Kmw__Object *object = shown->objects->objects[0];
    const Kmw__Attr *value = km_attr_find(object->attrs, object->n_attrs, CKA_VALUE);

    assert_non_null(value);
    Kmw__Template *t = t_aes(true);
    t_bytes(t, CKA_VALUE, value->value.data, value->value.len);
    keep(ret, send_request(&app, req_create(t), true), 0);
    kmw__reply__free_unpacked(shown, NULL);
}

static void make_wrapping_key(struct kept *ret)
{
    Kmw__Template *t = t_new();

    t_bool(t, CKA_TOKEN, true);
    t_ulong(t, CKA_VALUE_LEN, 32);
    t_bool(t, CKA_WRAP, true);
    t_bool(t, CKA_UNWRAP, true);
    keep(ret, send_request(&app, req_generate(CKM_AES_KEY_GEN, t), true), 0);
}

#define MAY_ENCRYPT(key, rv)                                                                 \
    EXPECT_RV(&app,                                                                          \
              req_crypt(KMW__USE__OPERATION__ENCRYPT, (key)->sealed.len ? NULL : &(key)->id, \
                        (key)->sealed.len ? &(key)->sealed : NULL),                          \
              false, rv)

static void every_copy_of_a_secret_key_goes_out_of_use_with_it(void **state)
{
    (void)state;
    struct kept key, other, with,
        twins[4]; /* copied, unwrapped, imported; unwrapped for the session */
    uint8_t wrapped[64];
    make_aes(&key, true);
    make_aes(&other, true);
    make_wrapping_key(&with);

    size_t len = wrap(&with, &key, wrapped);
    keep(&twins[0], send_request(&app, req_copy(&key.id, NULL, t_new()), true), 0);
    unwrap(&with, wrapped, len, true, &twins[1]);
    import_again(&key, &twins[2]);
    unwrap(&with, wrapped, len, false, &twins[3]);

    /* it does not matter which one is named */
    assert_int_equal(set_state(&twins[1], KMW__KEY_STATE__KEY_SUSPENDED, false), 4);
    MAY_ENCRYPT(&key, CKR_KEY_FUNCTION_NOT_PERMITTED);

    for (int i = 0; i < 4; i++)
        MAY_ENCRYPT(&twins[i], CKR_KEY_FUNCTION_NOT_PERMITTED);
    MAY_ENCRYPT(&other, CKR_OK);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false), 4);

    for (int i = 0; i < 4; i++)
        MAY_ENCRYPT(&twins[i], CKR_OK);

    for (int i = 0; i < 3; i++)
        EXPECT_RV(&app, req_destroy(&twins[i].id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&other.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&with.id), true, CKR_OK);
}

static void a_revoked_key_does_not_come_back_out_of_a_file(void **state)
{
    (void)state;
    struct kept key;
    struct kept with;
    struct kept again;
    struct kept for_session;
    uint8_t wrapped[64];

    make_aes(&key, true);
    make_wrapping_key(&with);

    size_t len = wrap(&with, &key, wrapped);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_COMPROMISED, false), 1);
    unwrap(&with, wrapped, len, true, &again);
    unwrap(&with, wrapped, len, false, &for_session);
    MAY_ENCRYPT(&again, CKR_KEY_FUNCTION_NOT_PERMITTED);
    MAY_ENCRYPT(&for_session, CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&officer, req_state(&again, KMW__KEY_STATE__KEY_ACTIVE, false), true,
              CKR_ACTION_PROHIBITED);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&again.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&with.id), true, CKR_OK);
}

static void many_copies_do_not_save_a_key(void **state)
{
    (void)state;
    struct kept key;
    struct kept twins[KM_OBJECTS_PER_COMMAND + 5];
    const size_t n = sizeof(twins) / sizeof(twins[0]);

    make_aes(&key, false);
    for (size_t i = 0; i < n; i++)
        keep(&twins[i], send_request(&app, req_copy(&key.id, NULL, t_new()), true), 0);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_DEACTIVATED, false), n + 1);

    for (size_t i = 0; i < n; i++) {
        MAY_ENCRYPT(&twins[i], CKR_KEY_FUNCTION_NOT_PERMITTED);
        EXPECT_RV(&app, req_destroy(&twins[i].id), true, CKR_OK);
    }

    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

static void destroying_a_key_does_not_clear_its_state(void **state)
{
    struct kept wrapping;
    struct kept key;
    struct kept session;
    uint8_t wrapped[64];

    (void)state;

    make_wrapping_key(&wrapping);
    make_aes(&key, true);

    size_t len = wrap(&wrapping, &key, wrapped);

    set_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    unwrap(&wrapping, wrapped, len, false /* on_token */, &session);
    MAY_ENCRYPT(&session, CKR_KEY_FUNCTION_NOT_PERMITTED);
    unwrap(&wrapping, wrapped, len, true /* on_token */, &key);
    MAY_ENCRYPT(&key, CKR_KEY_FUNCTION_NOT_PERMITTED);

    set_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false);
    MAY_ENCRYPT(&key, CKR_OK);
    MAY_ENCRYPT(&session, CKR_OK);

    set_state(&key, KMW__KEY_STATE__KEY_COMPROMISED, false);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    MAY_ENCRYPT(&session, CKR_KEY_FUNCTION_NOT_PERMITTED);
    unwrap(&wrapping, wrapped, len, true /* on_token */, &key);
    MAY_ENCRYPT(&key, CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false), true,
              CKR_ACTION_PROHIBITED);
}

static void import_fixed_value(CK_KEY_TYPE type, struct kept *ret)
{
    Kmw__Template *t = t_new();

    t_ulong(t, CKA_CLASS, CKO_SECRET_KEY);
    t_ulong(t, CKA_KEY_TYPE, type);
    t_bool(t, CKA_TOKEN, true);
    t_bool(t, CKA_SIGN, true);
    t_bytes(t, CKA_VALUE, "the same value under either type", 32);
    keep(ret, send_request(&app, req_create(t), true), 0);
}

static void a_revoked_key_does_not_return_under_another_type(void **state)
{
    struct kept key;

    (void)state;

    import_fixed_value(CKK_GENERIC_SECRET, &key);
    EXPECT_RV(&app, req_sign(&key.id, CKM_SHA256_HMAC, NULL), false, CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);

    import_fixed_value(CKK_AES, &key);
    set_state(&key, KMW__KEY_STATE__KEY_COMPROMISED, false);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);

    import_fixed_value(CKK_GENERIC_SECRET, &key);
    EXPECT_RV(&app, req_sign(&key.id, CKM_SHA256_HMAC, NULL), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED);
}

static void an_interrupted_revocation_stops_the_copies_that_it_did_not_reach(void **state)
{
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    Kml__Result *result = NULL;
    struct kept key;
    struct kept copy;

    (void)state;

    make_aes(&key, false /* is_open */);
    keep(&copy, send_request(&app, req_copy(&key.id, NULL, t_new()), true), 0);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, &copy.id, NULL), false, CKR_OK);

    /* Only the first of the revocation's log entries. */
    status.state = KML__KEY_STATUS__STATE__COMPROMISED;
    body.token = (ProtobufCBinaryData){KM_ID_LEN, app.token};
    body.status = &status;
    body.ids = &key.id;
    body.n_ids = 1;
    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;
    assert_int_equal(km_service_propose(fixture_service, &command, 60000, &result), KM_OK);
    kml__result__free_unpacked(result, NULL);

    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    EXPECT_RV(&app, req_crypt(KMW__USE__OPERATION__ENCRYPT, &copy.id, NULL), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_suspended_pair_signs_nothing_until_it_is_resumed),
        cmocka_unit_test(a_revoked_key_processes_only_if_told_and_never_comes_back),
        cmocka_unit_test(a_session_copy_stops_with_its_key_and_comes_back_with_it),
        cmocka_unit_test(programs_change_no_states_and_officers_use_no_keys),
        cmocka_unit_test(a_lost_reply_is_repeated_and_not_the_deed),
        cmocka_unit_test(a_copy_that_is_being_made_does_not_escape_the_suspension),
        cmocka_unit_test(every_copy_of_a_secret_key_goes_out_of_use_with_it),
        cmocka_unit_test(a_revoked_key_does_not_come_back_out_of_a_file),
        cmocka_unit_test(many_copies_do_not_save_a_key),
        cmocka_unit_test(destroying_a_key_does_not_clear_its_state),
        cmocka_unit_test(a_revoked_key_does_not_return_under_another_type),
        cmocka_unit_test(an_interrupted_revocation_stops_the_copies_that_it_did_not_reach),
    };

    return cmocka_run_group_tests(tests, setup, fixture_teardown);
}
