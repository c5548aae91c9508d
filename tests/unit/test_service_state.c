/* SPDX-License-Identifier: Apache-2.0
 *
 * Key states through the service: which roles may change them, and which operations each state
 * forbids.
 */
#include "server/service/objects/change.h"
#include "tests/unit/server_fixture.h"
#include "tests/unit/wait.h"

#include <pthread.h>
#include <unistd.h>

static struct caller app;
static struct caller officer;

static int setup(void **state)
{
    int rc = fixture_setup(state);

    caller_init(&app, "client/app");
    caller_init(&officer, "officer/eve");
    make_token(&app, "shared");
    memcpy(officer.token, app.token, 16);
    assert_int_equal(login(&app, CKU_USER, USER_PIN), CKR_OK);
    return rc;
}

struct saved {
    ProtobufCBinaryData id;
    ProtobufCBinaryData sealed;
    uint8_t id_bytes[16];
    uint8_t sealed_bytes[4096];
};

static void save(struct saved *saved, Kmw__Reply *reply, size_t i)
{
    assert_int_equal(reply->rv, CKR_OK);
    const Kmw__Object *object = reply->objects->objects[i];
    assert_true(object->sealed.len <= sizeof(saved->sealed_bytes));
    memcpy(saved->id_bytes, object->id.data, 16);
    if (object->sealed.len > 0)
        memcpy(saved->sealed_bytes, object->sealed.data, object->sealed.len);

    saved->id = (ProtobufCBinaryData){16, saved->id_bytes};
    saved->sealed = (ProtobufCBinaryData){object->sealed.len, saved->sealed_bytes};
    kmw__reply__free_unpacked(reply, NULL);
}

static void make_aes(struct saved *ret, bool is_readable)
{
    Kmw__Template *t = t_new();

    t_bool(t, CKA_TOKEN, true);
    t_ulong(t, CKA_VALUE_LEN, 32);
    t_bool(t, CKA_ENCRYPT, true);
    t_bool(t, CKA_DECRYPT, true);
    t_bool(t, CKA_SENSITIVE, !is_readable);
    t_bool(t, CKA_EXTRACTABLE, is_readable);
    save(ret, send_request(&app, req_generate(CKM_AES_KEY_GEN, t), true), 0);
}

static Kmw__Request *req_state(const struct saved *key, Kmw__KeyState to, bool may_process)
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

/* Changes the key's state, and returns the number of objects affected. */
static size_t set_state(const struct saved *key, Kmw__KeyState to, bool may_process)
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
    struct saved public;
    struct saved private;
    save(&public, make_pair(&app, "signer"), 0);

    Kmw__Template *t = t_new();
    t_ulong(t, CKA_CLASS, CKO_PRIVATE_KEY);
    save(&private, send_request(&app, req_find(t), false), 0);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_OK);
    assert_int_equal(set_state(&private, KMW__KEY_STATE__KEY_SUSPENDED, false),
                     2); /* both halves */
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&app, req_copy(&private.id, NULL, t_new()), true, CKR_ACTION_PROHIBITED);

    Kmw__Reply *seen = send_request(&app, req_get(&public.id, NULL, false), false);

    /* The module needs the state, because it verifies signatures itself. */
    assert_int_equal(seen->objects->objects[0]->state, KMW__KEY_STATE__KEY_SUSPENDED);
    kmw__reply__free_unpacked(seen, NULL);
    t = t_new();
    t_bytes(t, CKA_LABEL, "renamed", 7);
    EXPECT_RV(&app, req_set(&private.id, t), true, CKR_ACTION_PROHIBITED);
    EXPECT_RV(&app, req_destroy(&public.id), true, CKR_ACTION_PROHIBITED);

    assert_int_equal(set_state(&public, KMW__KEY_STATE__KEY_ACTIVE, false), 2);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_OK);
    EXPECT_RV(&app, req_destroy(&private.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&public.id), true, CKR_OK);
}

static void a_revoked_key_decrypts_only_with_may_process_and_cannot_be_resumed(void **state)
{
    (void)state;
    struct saved key;
    make_aes(&key, false);

    Kmw__Reply *made = send_request(
        &app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL), false);
    assert_int_equal(made->rv, CKR_OK);

    Kmw__Request *decrypt = req_crypt(KMW__CRYPTO_REQUEST__OPERATION__DECRYPT, &key.id, NULL);
    decrypt->use->data = made->use->data;
    EXPECT_RV(&app, decrypt, false, CKR_OK);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_DEACTIVATED, true), 1);
    decrypt = req_crypt(KMW__CRYPTO_REQUEST__OPERATION__DECRYPT, &key.id, NULL);
    decrypt->use->data = made->use->data;
    EXPECT_RV(&app, decrypt, false, CKR_OK);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_COMPROMISED, false), 1);
    decrypt = req_crypt(KMW__CRYPTO_REQUEST__OPERATION__DECRYPT, &key.id, NULL);
    decrypt->use->data = made->use->data;
    EXPECT_RV(&app, decrypt, false, CKR_KEY_FUNCTION_NOT_PERMITTED);
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false), true,
              CKR_ACTION_PROHIBITED);
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false), true,
              CKR_ACTION_PROHIBITED);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    kmw__reply__free_unpacked(made, NULL);
}

static void a_session_copy_is_suspended_and_resumed_with_its_key(void **state)
{
    (void)state;
    struct saved key;
    struct saved copy;
    Kmw__Template *t = t_new();

    make_aes(&key, true);
    t_bool(t, CKA_TOKEN, false);
    save(&copy, send_request(&app, req_copy(&key.id, NULL, t), false), 0);
    assert_true(copy.sealed.len > 0);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &copy.sealed), false,
              CKR_OK);
    set_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, true);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &copy.sealed), false,
              CKR_KEY_FUNCTION_NOT_PERMITTED);

    /* Reading the value would be equivalent to using the key. */
    EXPECT_RV(&app, req_get(&key.id, NULL, true), false, CKR_KEY_FUNCTION_NOT_PERMITTED);
    set_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &copy.sealed), false,
              CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

static void applications_cannot_change_states_and_officers_cannot_use_keys(void **state)
{
    (void)state;
    struct saved key;
    make_aes(&key, false);
    EXPECT_RV(&app, req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false), true,
              CKR_FUNCTION_REJECTED);
    EXPECT_RV(&officer, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_FUNCTION_REJECTED);
    EXPECT_RV(&officer, req_state(&key, (Kmw__KeyState)9, false), true, CKR_FUNCTION_NOT_SUPPORTED);
    key.id_bytes[3] ^= 1;
    EXPECT_RV(&officer, req_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false), true,
              CKR_OBJECT_HANDLE_INVALID);
    key.id_bytes[3] ^= 1;
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

/* The retry of a suspension that was lifted meanwhile must not suspend again. */
static void a_retried_state_change_is_not_applied_again(void **state)
{
    (void)state;
    struct saved key;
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
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_OK);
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
        /* The copy is refused once the suspension is applied. */
        kmw__reply__free_unpacked(send_bytes(&app, copies[i].bytes, copies[i].len), NULL);
    return NULL;
}

static void a_concurrent_copy_does_not_escape_a_suspension(void **state)
{
    (void)state;
    for (int round = 0; round < 20; round++) {
        pthread_t thread;
        struct saved private;
        save(&private, make_pair(&app, "original"), 1);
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
        for (size_t i = 0; i < found->objects->n_objects; i++)
            assert_int_equal(found->objects->objects[i]->state, KMW__KEY_STATE__KEY_SUSPENDED);

        set_state(&private, KMW__KEY_STATE__KEY_ACTIVE, false);
        for (size_t i = 0; i < found->objects->n_objects; i++)
            EXPECT_RV(&app, req_destroy(&found->objects->objects[i]->id), true, CKR_OK);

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

static Kmw__Key *key_named(Kmw__Key *key, const struct saved *saved)
{
    kmw__key__init(key);
    key->id = saved->id;
    return key;
}

/* Wraps `key` under `with`, and returns the length. */
static size_t wrap(const struct saved *with, const struct saved *key, uint8_t ret[64])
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

static void unwrap(const struct saved *with, const uint8_t *wrapped, size_t len, bool on_token,
                   struct saved *ret)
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
    save(ret, send_request(&app, &request, on_token), 0);
}

/* Reads the key's value and imports it as a new key. */
static void import_again(const struct saved *key, struct saved *ret)
{
    Kmw__Reply *shown = send_request(&app, req_get(&key->id, NULL, true), false);
    const Kmw__Object *object = shown->objects->objects[0];
    const Kmw__Attr *value = km_attr_find(object->attrs, object->n_attrs, CKA_VALUE);

    assert_non_null(value);
    Kmw__Template *t = t_aes(true);
    t_bytes(t, CKA_VALUE, value->value.data, value->value.len);
    save(ret, send_request(&app, req_create(t), true), 0);
    kmw__reply__free_unpacked(shown, NULL);
}

static void make_wrapping_key(struct saved *ret)
{
    Kmw__Template *t = t_new();

    t_bool(t, CKA_TOKEN, true);
    t_ulong(t, CKA_VALUE_LEN, 32);
    t_bool(t, CKA_WRAP, true);
    t_bool(t, CKA_UNWRAP, true);
    save(ret, send_request(&app, req_generate(CKM_AES_KEY_GEN, t), true), 0);
}

#define MAY_ENCRYPT(key, rv)                                        \
    EXPECT_RV(&app,                                                 \
              req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT,    \
                        (key)->sealed.len ? NULL : &(key)->id,      \
                        (key)->sealed.len ? &(key)->sealed : NULL), \
              false, rv)

static void suspending_a_secret_key_suspends_every_copy(void **state)
{
    (void)state;
    struct saved key;
    struct saved other;
    struct saved with;
    struct saved duplicates[4]; /* copied, unwrapped, imported, and unwrapped as a session key */
    uint8_t wrapped[64];
    make_aes(&key, true);
    make_aes(&other, true);
    make_wrapping_key(&with);

    size_t len = wrap(&with, &key, wrapped);
    save(&duplicates[0], send_request(&app, req_copy(&key.id, NULL, t_new()), true), 0);
    unwrap(&with, wrapped, len, true, &duplicates[1]);
    import_again(&key, &duplicates[2]);
    unwrap(&with, wrapped, len, false, &duplicates[3]);

    /* Any of the copies can be named. */
    assert_int_equal(set_state(&duplicates[1], KMW__KEY_STATE__KEY_SUSPENDED, false), 4);
    MAY_ENCRYPT(&key, CKR_KEY_FUNCTION_NOT_PERMITTED);

    for (int i = 0; i < 4; i++)
        MAY_ENCRYPT(&duplicates[i], CKR_KEY_FUNCTION_NOT_PERMITTED);
    MAY_ENCRYPT(&other, CKR_OK);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_ACTIVE, false), 4);

    for (int i = 0; i < 4; i++)
        MAY_ENCRYPT(&duplicates[i], CKR_OK);

    for (int i = 0; i < 3; i++)
        EXPECT_RV(&app, req_destroy(&duplicates[i].id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&other.id), true, CKR_OK);
    EXPECT_RV(&app, req_destroy(&with.id), true, CKR_OK);
}

static void a_revoked_key_stays_revoked_when_unwrapped_again(void **state)
{
    (void)state;
    struct saved key;
    struct saved with;
    struct saved again;
    struct saved for_session;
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

static void a_revocation_reaches_more_copies_than_one_command_holds(void **state)
{
    (void)state;
    struct saved key;
    struct saved duplicates[KM_OBJECTS_PER_COMMAND + 5];
    const size_t n = sizeof(duplicates) / sizeof(duplicates[0]);

    make_aes(&key, false);
    for (size_t i = 0; i < n; i++)
        save(&duplicates[i], send_request(&app, req_copy(&key.id, NULL, t_new()), true), 0);
    assert_int_equal(set_state(&key, KMW__KEY_STATE__KEY_DEACTIVATED, false), n + 1);

    for (size_t i = 0; i < n; i++) {
        MAY_ENCRYPT(&duplicates[i], CKR_KEY_FUNCTION_NOT_PERMITTED);
        EXPECT_RV(&app, req_destroy(&duplicates[i].id), true, CKR_OK);
    }

    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
}

static void destroy_as_officer(const struct saved *key)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__KeyDestroy body = KMW__KEY_DESTROY__INIT;
    Kmw__Key reference = KMW__KEY__INIT;

    reference.id = key->id;
    body.key = &reference;
    request.op_case = KMW__REQUEST__OP_KEY_DESTROY;
    request.key_destroy = &body;
    EXPECT_RV(&officer, &request, true, CKR_OK);
}

static void destroying_a_key_does_not_clear_its_state(void **state)
{
    struct saved wrapping;
    struct saved key;
    struct saved session;
    uint8_t wrapped[64];

    (void)state;

    make_wrapping_key(&wrapping);
    make_aes(&key, true);

    size_t len = wrap(&wrapping, &key, wrapped);

    set_state(&key, KMW__KEY_STATE__KEY_SUSPENDED, false);
    destroy_as_officer(&key);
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

static void import_fixed_value(CK_KEY_TYPE type, struct saved *ret)
{
    Kmw__Template *t = t_new();

    t_ulong(t, CKA_CLASS, CKO_SECRET_KEY);
    t_ulong(t, CKA_KEY_TYPE, type);
    t_bool(t, CKA_TOKEN, true);
    t_bool(t, CKA_SIGN, true);
    t_bytes(t, CKA_VALUE, "the same value under either type", 32);
    save(ret, send_request(&app, req_create(t), true), 0);
}

static void a_revoked_key_does_not_return_under_another_type(void **state)
{
    struct saved key;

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

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_suspended_pair_signs_nothing_until_it_is_resumed),
        cmocka_unit_test(a_revoked_key_decrypts_only_with_may_process_and_cannot_be_resumed),
        cmocka_unit_test(a_session_copy_is_suspended_and_resumed_with_its_key),
        cmocka_unit_test(applications_cannot_change_states_and_officers_cannot_use_keys),
        cmocka_unit_test(a_retried_state_change_is_not_applied_again),
        cmocka_unit_test(a_concurrent_copy_does_not_escape_a_suspension),
        cmocka_unit_test(suspending_a_secret_key_suspends_every_copy),
        cmocka_unit_test(a_revoked_key_stays_revoked_when_unwrapped_again),
        cmocka_unit_test(a_revocation_reaches_more_copies_than_one_command_holds),
        cmocka_unit_test(destroying_a_key_does_not_clear_its_state),
        cmocka_unit_test(a_revoked_key_does_not_return_under_another_type),
    };

    return cmocka_run_group_tests(tests, setup, fixture_teardown);
}
