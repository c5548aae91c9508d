/* SPDX-License-Identifier: Apache-2.0
 *
 * Objects and keys through the service, over a real replica. Every kind of change is also sent
 * twice, as after a lost reply.
 */
#include "tests/unit/server_fixture.h"
#include "tests/unit/wait.h"

#include <unistd.h>

static struct caller app;
static struct caller friend;

static int setup(void **state)
{
    int rc = fixture_setup(state);

    fixture_apply_test_policy();
    caller_init(&app, "client/app");
    caller_init(&friend, "client/friend");
    make_token(&app, "shared");
    memcpy(friend.token, app.token, 16);
    return rc;
}

static int log_in(void **state)
{
    (void)state;
    return login(&app, CKU_USER, USER_PIN) == CKR_OK && login(&friend, CKU_USER, USER_PIN) == CKR_OK
               ? 0
               : -1;
}

/* An object's id and session blob, copied out of a reply. */
struct saved {
    ProtobufCBinaryData id;
    ProtobufCBinaryData sealed;
    uint8_t id_bytes[16];
    uint8_t sealed_bytes[4096];
};

static void save(struct saved *saved, const Kmw__Reply *reply, size_t i)
{
    assert_int_equal(reply->rv, CKR_OK);
    const Kmw__Object *object = reply->objects->objects[i];
    assert_true(object->id.len == 16 && object->sealed.len <= sizeof(saved->sealed_bytes));
    memcpy(saved->id_bytes, object->id.data, 16);
    if (object->sealed.len > 0)
        memcpy(saved->sealed_bytes, object->sealed.data, object->sealed.len);

    saved->id = (ProtobufCBinaryData){16, saved->id_bytes};
    saved->sealed = (ProtobufCBinaryData){object->sealed.len, saved->sealed_bytes};
}

static void save_and_free(struct saved *saved, Kmw__Reply *reply, size_t i)
{
    save(saved, reply, i);
    kmw__reply__free_unpacked(reply, NULL);
}

static Kmw__Template *t_private_data(bool is_token)
{
    Kmw__Template *t = t_new();

    t_ulong(t, CKA_CLASS, CKO_DATA);
    t_bool(t, CKA_TOKEN, is_token);
    t_bytes(t, CKA_LABEL, "note", 4);
    t_bytes(t, CKA_VALUE, "text", 4);
    return t;
}

static Kmw__Template *t_data(bool is_token)
{
    Kmw__Template *t = t_private_data(is_token);

    t_bool(t, CKA_PRIVATE, false);
    return t;
}

static Kmw__Template *t_aes(bool is_token, bool is_readable)
{
    Kmw__Template *t = t_new();

    t_bool(t, CKA_TOKEN, is_token);
    t_ulong(t, CKA_VALUE_LEN, 32);
    t_bool(t, CKA_ENCRYPT, true);
    t_bool(t, CKA_DECRYPT, true);
    t_bool(t, CKA_SENSITIVE, !is_readable);
    t_bool(t, CKA_EXTRACTABLE, is_readable);
    return t;
}

static void make_aes(struct saved *ret, bool is_token, bool is_readable)
{
    save_and_free(
        ret,
        send_request(&app, req_generate(CKM_AES_KEY_GEN, t_aes(is_token, is_readable)), is_token),
        0);
    assert_int_equal(ret->sealed.len > 0, !is_token);
}

static void signing_needs_the_right_key_mechanism_and_login(void **state)
{
    (void)state;
    struct saved public;
    struct saved private;
    Kmw__Reply *pair = make_pair(&app, "signer");

    save(&public, pair, 0);
    save_and_free(&private, pair, 1);

    Kmw__Reply *reply = send_request(&app, req_sign(&private.id, CKM_ECDSA, NULL), false);
    assert_int_equal(reply->rv, CKR_OK);
    assert_int_equal(reply->use->data.len, 64);
    kmw__reply__free_unpacked(reply, NULL);
    EXPECT_RV(&friend, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_OK);
    EXPECT_RV(&app, req_sign(&private.id, 0x7fff, NULL), false, CKR_MECHANISM_INVALID);
    EXPECT_RV(&app, req_sign(&private.id, CKM_RSA_PKCS, NULL), false, CKR_KEY_TYPE_INCONSISTENT);
    EXPECT_RV(&app, req_sign(&public.id, CKM_ECDSA, NULL), false, CKR_KEY_TYPE_INCONSISTENT);
    private.id_bytes[0] ^= 1;
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_HANDLE_INVALID);
    private.id_bytes[0] ^= 1;
    logout(&app);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_HANDLE_INVALID);
    assert_int_equal(login(&app, CKU_SO, SO_PIN), CKR_OK);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_HANDLE_INVALID);
    assert_int_equal(log_in(NULL), 0);
    EXPECT_RV(&app, req_destroy(&private.id), true, CKR_OK);
    EXPECT_RV(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, CKR_KEY_HANDLE_INVALID);
}

static Kmw__Reply *send_batch(const ProtobufCBinaryData *messages, size_t n)
{
    Kmw__Request request = KMW__REQUEST__INIT;
    Kmw__Batch batch = KMW__BATCH__INIT;

    batch.n_messages = n;
    batch.messages = (ProtobufCBinaryData *)(uintptr_t)messages;
    request.op_case = KMW__REQUEST__OP_BATCH;
    request.batch = &batch;
    return send_request(&app, &request, false);
}

static void a_batch_runs_only_key_uses(void **state)
{
    enum { SIGNS, WRONG_KEY, IS_CHANGE, IS_BATCH, IS_GARBAGE, N };
    static uint8_t bytes[N][4096];
    static uint8_t large[KM_BATCH_ENTRY_LEN_MAX + 1];
    (void)state;

    ProtobufCBinaryData messages[KM_BATCH_MAX + 1] = {{0}};
    struct saved public;
    struct saved private;
    Kmw__Reply *pair = make_pair(&app, "several");

    save(&public, pair, 0);
    save_and_free(&private, pair, 1);

    size_t all = count_objects(&app);

    Kmw__Request inner = KMW__REQUEST__INIT;
    Kmw__Batch nested = KMW__BATCH__INIT;

    inner.op_case = KMW__REQUEST__OP_BATCH;
    inner.batch = &nested;
    messages[SIGNS].len =
        pack_request(&app, req_sign(&private.id, CKM_ECDSA, NULL), false, bytes[SIGNS], 4096);
    messages[WRONG_KEY].len =
        pack_request(&app, req_sign(&public.id, CKM_ECDSA, NULL), false, bytes[WRONG_KEY], 4096);
    messages[IS_CHANGE].len =
        pack_request(&app, req_create(t_data(true)), true, bytes[IS_CHANGE], 4096);
    messages[IS_BATCH].len = pack_request(&app, &inner, false, bytes[IS_BATCH], 4096);
    messages[IS_GARBAGE].len = 100;
    memset(bytes[IS_GARBAGE], 0xff, 100);

    for (int i = 0; i < N; i++)
        messages[i].data = bytes[i];

    Kmw__Reply *reply = send_batch(messages, N);
    assert_int_equal(reply->rv, CKR_OK);
    assert_int_equal(reply->batch->n_messages, N);

    for (int i = 0; i < N; i++) { /* in the same order */
        const ProtobufCBinaryData *message = &reply->batch->messages[i];
        Kmw__Reply *one = kmw__reply__unpack(NULL, message->len, message->data);
        assert_non_null(one);
        assert_int_equal(one->version, KM_WIRE_VERSION);
        assert_int_equal(one->verdict,
                         i <= WRONG_KEY ? KMW__REPLY__VERDICT__ANSWER : KMW__REPLY__VERDICT__BUSY);
        if (i == SIGNS) {
            assert_int_equal(one->use->data.len, 64);
            assert_true(one->concurrency > 0);
        }

        if (i == WRONG_KEY)
            assert_int_equal(one->rv, CKR_KEY_TYPE_INCONSISTENT);
        kmw__reply__free_unpacked(one, NULL);
    }

    kmw__reply__free_unpacked(reply, NULL);
    assert_int_equal(count_objects(&app), all);

    assert_int_equal(rv_of(send_batch(messages, 0)), CKR_DEVICE_ERROR);
    for (size_t i = 0; i <= KM_BATCH_MAX; i++)
        messages[i] = messages[SIGNS];
    assert_int_equal(rv_of(send_batch(messages, KM_BATCH_MAX)), CKR_OK);
    assert_int_equal(rv_of(send_batch(messages, KM_BATCH_MAX + 1)), CKR_DEVICE_ERROR);
    messages[1] = (ProtobufCBinaryData){sizeof(large), large};
    assert_int_equal(rv_of(send_batch(messages, 2)), CKR_DEVICE_ERROR);
}

static void private_objects_need_a_user_login(void **state)
{
    (void)state;
    Kmw__Template *secret = t_private_data(true);
    Kmw__Template *set = t_new();
    struct saved saved;
    size_t all = count_objects(&app);

    save_and_free(&saved, send_request(&app, req_create(t_data(true)), true), 0);
    EXPECT_RV(&app, req_create(secret), true, CKR_OK);
    assert_int_equal(count_objects(&app), all + 2);

    struct caller anonymous = app;
    struct caller so = app;
    logout(&anonymous);
    assert_int_equal(login(&so, CKU_SO, SO_PIN), CKR_OK);
    anonymous.number = so.number = app.number;

    size_t open = count_objects(&anonymous);
    assert_true(open < all + 2);
    assert_int_equal(count_objects(&so), open);
    t_bytes(set, CKA_LABEL, "renamed", 7);
    EXPECT_RV(&anonymous, req_set(&saved.id, set), true, CKR_OK); /* a public object */
    app.number = anonymous.number;
    secret = t_private_data(true);
    EXPECT_RV(&anonymous, req_create(secret), true, CKR_USER_NOT_LOGGED_IN);
    app.number = anonymous.number;

    Kmw__Reply *reply = send_request(&app, req_get(&saved.id, NULL, false), false);
    assert_int_equal(reply->objects->objects[0]->version, 2);

    const Kmw__Attr *label = km_attr_find(reply->objects->objects[0]->attrs,
                                          reply->objects->objects[0]->n_attrs, CKA_LABEL);
    assert_true(label && label->value.len == 7);
    kmw__reply__free_unpacked(reply, NULL);
}

static void objects_are_found_by_attribute(void **state)
{
    (void)state;
    Kmw__Template *t = t_data(true);
    Kmw__Template *by_application = t_new();
    Kmw__Template *no_match = t_new();

    t_bytes(t, CKA_APPLICATION, "finder", 6);
    EXPECT_RV(&app, req_create(t), true, CKR_OK);
    t_bytes(by_application, CKA_APPLICATION, "finder", 6);

    Kmw__Reply *reply = send_request(&app, req_find(by_application), false);
    assert_int_equal(reply->objects->n_objects, 1);
    assert_false(reply->objects->more);
    kmw__reply__free_unpacked(reply, NULL);
    t_bytes(no_match, CKA_APPLICATION, "nobody", 6);
    reply = send_request(&app, req_find(no_match), false);
    assert_int_equal(reply->objects->n_objects, 0);
    kmw__reply__free_unpacked(reply, NULL);
}

static void session_keys_work_for_one_login_of_one_identity(void **state)
{
    (void)state;
    struct saved key;
    make_aes(&key, false, true);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &key.sealed), false,
              CKR_OK);

    struct caller thief = friend;
    EXPECT_RV(&thief, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &key.sealed), false,
              CKR_KEY_HANDLE_INVALID);

    struct caller again = app;
    assert_int_equal(login(&again, CKU_USER, USER_PIN), CKR_OK);
    EXPECT_RV(&again, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &key.sealed), false,
              CKR_KEY_HANDLE_INVALID);
    logout(&again);
    EXPECT_RV(&again, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &key.sealed), false,
              CKR_KEY_HANDLE_INVALID);

    unsigned accepted = 0;
    for (size_t i = 0; i < key.sealed.len; i++) {
        key.sealed.data[i] ^= 4;
        accepted += rv_of(send_request(
                        &app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &key.sealed),
                        false)) == CKR_OK;
        key.sealed.data[i] ^= 4;
    }

    assert_int_equal(accepted, 0);

    /* The module keeps session objects without a secret itself. */
    EXPECT_RV(&app, req_create(t_data(false)), false, CKR_TEMPLATE_INCONSISTENT);
}

static void destroying_a_key_invalidates_its_session_copies(void **state)
{
    (void)state;
    struct saved key;
    struct saved copy;
    struct saved sensitive;
    struct saved on_token;
    Kmw__Template *to_session = t_new();
    Kmw__Template *to_token = t_new();

    t_bool(to_session, CKA_TOKEN, false);
    t_bool(to_token, CKA_TOKEN, true);
    make_aes(&sensitive, true, false);
    EXPECT_RV(&app, req_copy(&sensitive.id, NULL, to_session), false, CKR_ACTION_PROHIBITED);
    make_aes(&key, true, true);
    save_and_free(&copy, send_request(&app, req_copy(&key.id, NULL, to_session), false), 0);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &copy.sealed), false,
              CKR_OK);
    save_and_free(&on_token, send_request(&app, req_copy(NULL, &copy.sealed, to_token), true), 0);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, NULL, &copy.sealed), false,
              CKR_KEY_HANDLE_INVALID);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &on_token.id, NULL), false,
              CKR_OK);
}

static bool shows_value(const ProtobufCBinaryData *id)
{
    Kmw__Reply *reply = send_request(&app, req_get(id, NULL, true), false);

    assert_int_equal(reply->rv, CKR_OK);
    const Kmw__Attr *value = km_attr_find(reply->objects->objects[0]->attrs,
                                          reply->objects->objects[0]->n_attrs, CKA_VALUE);
    bool shows = value && value->value.len == 32;
    kmw__reply__free_unpacked(reply, NULL);
    return shows;
}

static void sensitive_values_are_not_revealed(void **state)
{
    (void)state;
    struct saved open;
    struct saved sensitive;
    Kmw__Template *close = t_new();

    make_aes(&open, true, true);
    make_aes(&sensitive, true, false);
    assert_true(shows_value(&open.id));
    assert_false(shows_value(&sensitive.id));
    t_bool(close, CKA_SENSITIVE, true);
    EXPECT_RV(&app, req_set(&open.id, close), true, CKR_OK);
    assert_false(shows_value(&open.id));
    close = t_new();
    t_bool(close, CKA_SENSITIVE, false);
    EXPECT_RV(&app, req_set(&open.id, close), true, CKR_ATTRIBUTE_READ_ONLY);
}

static void always_authenticate_needs_the_pin_for_each_use(void **state)
{
    (void)state;
    static const uint8_t p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
    Kmw__Template *public = t_new();
    Kmw__Template *private = t_new();
    struct saved key;

    t_bytes(public, CKA_EC_PARAMS, p256, sizeof(p256));
    t_bool(public, CKA_TOKEN, true);
    t_bool(private, CKA_TOKEN, true);
    t_bool(private, CKA_SIGN, true);
    t_bool(private, CKA_ALWAYS_AUTHENTICATE, true);
    save_and_free(&key, send_request(&app, req_pair(public, private), true), 1);
    EXPECT_RV(&app, req_sign(&key.id, CKM_ECDSA, NULL), false, CKR_USER_NOT_LOGGED_IN);

    uint8_t last[16];
    Kmw__Request *request = req_sign(&key.id, CKM_ECDSA, "wrong");

    EXPECT_RV(&app, request, false, CKR_PIN_INCORRECT);
    assert_int_equal(rv_of(resend_request(&app)), CKR_PIN_INCORRECT); /* hedged, or retried */
    assert_int_equal(
        km_store_pin_failed(fixture_store, app.token, CKU_USER, app.identity.uri, last), 1);
    EXPECT_RV(&app, req_sign(&key.id, CKM_ECDSA, USER_PIN), false, CKR_OK);
}

/* --- exactly once --- */

/* Sends a change twice. The replies must be equal, and the token must change only once. */
static Kmw__Reply *send_twice(struct caller *a, Kmw__Request *request)
{
    Kmw__Reply *first = send_request(a, request, true);
    uint64_t version = first->token_version;

    assert_int_equal(first->rv, CKR_OK);
    Kmw__Reply *second = resend_request(a);
    assert_int_equal(second->verdict, KMW__REPLY__VERDICT__ANSWER);
    assert_int_equal(second->rv, CKR_OK);
    assert_int_equal(second->token_version, version);
    assert_int_equal(second->result_case, first->result_case);
    if (first->result_case == KMW__REPLY__RESULT_OBJECTS) {
        assert_int_equal(second->objects->n_objects, first->objects->n_objects);
        for (size_t i = 0; i < first->objects->n_objects; i++) {
            assert_memory_equal(second->objects->objects[i]->id.data,
                                first->objects->objects[i]->id.data, 16);
            assert_int_equal(second->objects->objects[i]->version,
                             first->objects->objects[i]->version);
            assert_int_equal(second->objects->objects[i]->n_attrs,
                             first->objects->objects[i]->n_attrs);
        }
    }

    kmw__reply__free_unpacked(first, NULL);
    return second;
}

/* Either half of a pair may be a session object. A retry still gets the same two objects. */
static void a_key_pair_may_mix_token_and_session_objects(void **state)
{
    (void)state;
    for (int is_private_stored = 0; is_private_stored < 2; is_private_stored++) {
        Kmw__Template *public = t_new();
        Kmw__Template *private = t_new();
        t_bytes(public, CKA_EC_PARAMS, "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", 10);
        t_bool(public, CKA_TOKEN, !is_private_stored);
        t_bool(private, CKA_TOKEN, is_private_stored);
        Kmw__Reply *first = send_request(&app, req_pair(public, private), true);
        Kmw__Reply *second = resend_request(&app);
        assert_int_equal(first->rv, CKR_OK);
        assert_int_equal(second->rv, CKR_OK);
        assert_int_equal(first->objects->n_objects, 2);
        assert_int_equal(second->objects->n_objects, 2);
        assert_int_equal(first->token_version, second->token_version);
        for (int i = 0; i < 2; i++) {
            const Kmw__Object *a = first->objects->objects[i];
            const Kmw__Object *b = second->objects->objects[i];
            bool is_sealed = i == 1 && !is_private_stored;
            assert_int_equal(km_attr_ulong(a->attrs, a->n_attrs, CKA_CLASS, 99),
                             i == 0 ? CKO_PUBLIC_KEY : CKO_PRIVATE_KEY);
            assert_memory_equal(a->id.data, b->id.data, 16);
            assert_true((a->sealed.len > 0) == is_sealed);
            assert_int_equal(a->sealed.len, b->sealed.len);
            assert_true(a->sealed.len == 0 ||
                        memcmp(a->sealed.data, b->sealed.data, a->sealed.len) == 0);
        }

        kmw__reply__free_unpacked(first, NULL);
        kmw__reply__free_unpacked(second, NULL);
    }
}

static void wait_for_evictions(int n)
{
    WAIT_UNTIL(atomic_load(&fixture_n_evicted) >= n);
}

static void a_replaced_or_destroyed_key_is_evicted(void **state)
{
    (void)state;
    struct saved key;
    make_aes(&key, true, false);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_OK);
    wait_for_evictions(atomic_load(&fixture_n_evicted));

    int before = atomic_load(&fixture_n_evicted);
    Kmw__Template *label = t_new();
    t_bytes(label, CKA_LABEL, "other", 5);
    EXPECT_RV(&app, req_set(&key.id, label), true, CKR_OK);

    /* The wipe job evicts the old version, and so does the request that referenced it. */
    wait_for_evictions(before + 2);
    EXPECT_RV(&app, req_crypt(KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT, &key.id, NULL), false,
              CKR_OK);
    EXPECT_RV(&app, req_destroy(&key.id), true, CKR_OK);
    wait_for_evictions(before + 4);
}

static void every_change_happens_once(void **state)
{
    (void)state;
    struct saved object;
    struct saved copy;
    struct caller own;
    Kmw__Template *label = t_new();

    caller_init(&own, "client/app");
    Kmw__Reply *reply =
        send_twice(&own, req_token_init(km_store_free_slot(fixture_store), SO_PIN, "once"));
    memcpy(own.token, reply->token_init->token->id.data, 16);

    uint64_t slot = reply->token_init->token->slot;
    kmw__reply__free_unpacked(reply, NULL);
    assert_int_equal(login(&own, CKU_SO, SO_PIN), CKR_OK);
    kmw__reply__free_unpacked(send_twice(&own, req_pin_init(USER_PIN)), NULL);
    assert_int_equal(login(&own, CKU_USER, USER_PIN), CKR_OK);
    save_and_free(&object, send_twice(&own, req_create(t_data(true))), 0);
    save_and_free(&copy, send_twice(&own, req_copy(&object.id, NULL, t_new())), 0);
    t_bytes(label, CKA_LABEL, "other", 5);
    kmw__reply__free_unpacked(send_twice(&own, req_set(&copy.id, label)), NULL);
    kmw__reply__free_unpacked(send_twice(&own, req_destroy(&copy.id)), NULL);
    kmw__reply__free_unpacked(send_twice(&own, req_generate(CKM_AES_KEY_GEN, t_aes(true, false))),
                              NULL);
    assert_int_equal(count_objects(&own), 2);
    kmw__reply__free_unpacked(make_pair(&own, "pair"), NULL);
    assert_int_equal(rv_of(resend_request(&own)), CKR_OK);
    assert_int_equal(count_objects(&own), 4);
    reply = send_twice(&own, req_pin_set(CKU_USER, USER_PIN, "next pin"));
    assert_int_equal(reply->result_case, KMW__REPLY__RESULT_LOGIN);
    kmw__reply__free_unpacked(reply, NULL);
    reply = send_twice(&own, req_token_init(slot, SO_PIN, "again"));
    assert_int_equal(reply->token_init->token->instance, 2);
    kmw__reply__free_unpacked(reply, NULL);
}

static void a_change_number_identifies_one_change_of_one_session(void **state)
{
    (void)state;
    struct caller own = app;
    Kmw__Request *create = req_create(t_data(true));
    size_t before = count_objects(&own);

    EXPECT_RV(&own, create, true, CKR_OK);
    app.number = own.number;

    Kmw__Template *other = t_data(true);
    t_bytes(other, CKA_APPLICATION, "x", 1);
    own.number--;
    EXPECT_RV(&own, req_create(other), true, CKR_FUNCTION_REJECTED);
    own.session = 999999;
    EXPECT_RV(&own, req_create(t_data(true)), true, CKR_FUNCTION_REJECTED);
    own = friend;
    own.session = app.session; /* another identity's */
    own.number = app.number;
    EXPECT_RV(&own, req_create(t_data(true)), true, CKR_FUNCTION_REJECTED);
    EXPECT_RV(&app, req_create(t_data(true)), false, CKR_ARGUMENTS_BAD); /* without a number */
    assert_int_equal(count_objects(&app), before + 1);
}

static void out_of_memory_redirects_the_client(void **state)
{
    (void)state;
    Kmw__Template *secret = t_private_data(true);
    atomic_store(&fixture_is_out_of_memory, true);

    Kmw__Reply *reply = send_request(&app, req_create(secret), true);
    atomic_store(&fixture_is_out_of_memory, false);

    /* CKR_DEVICE_MEMORY is reserved for a full disk or HSM. */
    assert_int_equal(reply->verdict, KMW__REPLY__VERDICT__RETRY_OTHER);
    kmw__reply__free_unpacked(reply, NULL);
    EXPECT_RV(&app, req_create(secret), true, CKR_OK);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup(signing_needs_the_right_key_mechanism_and_login, log_in),
        cmocka_unit_test_setup(a_batch_runs_only_key_uses, log_in),
        cmocka_unit_test_setup(private_objects_need_a_user_login, log_in),
        cmocka_unit_test_setup(objects_are_found_by_attribute, log_in),
        cmocka_unit_test_setup(session_keys_work_for_one_login_of_one_identity, log_in),
        cmocka_unit_test_setup(destroying_a_key_invalidates_its_session_copies, log_in),
        cmocka_unit_test_setup(sensitive_values_are_not_revealed, log_in),
        cmocka_unit_test_setup(always_authenticate_needs_the_pin_for_each_use, log_in),
        cmocka_unit_test_setup(a_key_pair_may_mix_token_and_session_objects, log_in),
        cmocka_unit_test_setup(a_replaced_or_destroyed_key_is_evicted, log_in),
        cmocka_unit_test_setup(every_change_happens_once, log_in),
        cmocka_unit_test_setup(a_change_number_identifies_one_change_of_one_session, log_in),
        cmocka_unit_test_setup(out_of_memory_redirects_the_client, log_in),
    };

    return cmocka_run_group_tests(tests, setup, fixture_teardown);
}
