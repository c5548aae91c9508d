/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the store's commands: their effects as readers see them, each cause of refusal, and that
 * a refused command changes nothing.
 */
#include "tests/unit/store_fixture.h"

#include "common/object/usability.h"

#include "common/util/clock.h"

#include <stdlib.h>
#include <string.h>

static const struct requester no_client = {0};

static struct km_token token_of(struct fixture *f, uint64_t id)
{
    struct km_token token;
    assert_true(km_store_token(f->store, id_of(id), &token));
    return token;
}

static const struct test_object private_key = {.id = 100,
                                               .token = 1,
                                               .instance = 1,
                                               .version = 1,
                                               .class = CKO_PRIVATE_KEY,
                                               .key_type = CKK_EC,
                                               .is_private = true,
                                               .cka_id = "k",
                                               .label = "key",
                                               .seal = "sealed"};
static const struct test_object public_key = {.id = 101,
                                              .token = 1,
                                              .instance = 1,
                                              .version = 1,
                                              .class = CKO_PUBLIC_KEY,
                                              .key_type = CKK_EC,
                                              .cka_id = "k",
                                              .label = "key"};

/* --- tokens --- */

static void a_new_token_takes_the_free_slot(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(km_store_free_slot(f->store), 1);
    Kml__Result *result = token_init(f, 1, 1, 0, no_client);
    assert_int_equal(result->n_ids, 1);
    assert_memory_equal(result->ids[0].data, id_of(1), KM_ID_LEN);
    assert_int_equal(rv_of(result), CKR_OK);
    assert_int_equal(km_store_free_slot(f->store), 2);

    struct km_token token = token_of(f, 1);
    assert_int_equal(token.slot, 1);
    assert_int_equal(token.instance, 1);
    assert_int_equal(token.so_generation, 1);
    assert_int_equal(token.user_generation, 0);
    assert_false(token.has_user_pin);
    assert_string_equal(token.label, "label 1");
    assert_string_equal(token.serial, "serial");
    assert_string_equal(token.owner, ALICE);
    assert_memory_equal(token.so_verifier.value, hash_data(0x50).data, 32);
}

static void only_one_of_two_tokens_gets_the_free_slot(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(rv_of(token_init(f, 1, 1, 0, no_client)), CKR_OK);
    assert_int_equal(rv_of(token_init(f, 2, 1, 0, no_client)), CKR_SLOT_ID_INVALID);

    /* The id is already in use. */
    assert_int_equal(rv_of(token_init(f, 1, 2, 0, no_client)), CKR_ARGUMENTS_BAD);
    assert_int_equal(km_store_free_slot(f->store), 2);

    struct km_token *tokens;
    size_t n;
    assert_int_equal(km_store_tokens(f->store, &tokens, &n), KM_OK);
    assert_int_equal(n, 1);
    free(tokens);
}

static void tokens_are_listed_by_slot(void **state)
{
    struct fixture *f = *state;
    struct km_token *tokens;
    size_t n = 9;

    assert_int_equal(km_store_tokens(f->store, &tokens, &n), KM_OK);
    assert_int_equal(n, 0);
    assert_null(tokens);

    for (uint64_t i = 1; i <= 20; i++)
        assert_int_equal(rv_of(token_init(f, 1000 - i, i, 0, no_client)), CKR_OK);
    assert_int_equal(km_store_tokens(f->store, &tokens, &n), KM_OK);
    assert_int_equal(n, 20);

    for (size_t i = 0; i < n; i++)
        assert_int_equal(tokens[i].slot, i + 1);
    free(tokens);
}

static void a_token_that_has_changed_is_not_erased(void **state)
{
    struct fixture *f = *state;
    Kml__Pin so = KML__PIN__INIT;
    Kml__TokenInit init = KML__TOKEN_INIT__INIT;
    Kml__TokenDelete deletion = KML__TOKEN_DELETE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    rv_of(token_init(f, 1, 1, 0, no_client));
    init.expect_version = deletion.expect_version = token_of(f, 1).version;
    assert_int_equal(rv_of(object_create(f, &private_key, 1, no_client)), CKR_OK);

    so.verifier = hash_data(0x50);
    init.so = &so;
    init.owner = (char[]){ALICE};
    init.slot = 1;
    init.id = deletion.token = id_data(1);
    init.expect_instance = deletion.expect_instance = 1;

    command.body_case = KML__COMMAND__BODY_TOKEN_INIT;
    command.token_init = &init;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_FUNCTION_REJECTED);

    command.body_case = KML__COMMAND__BODY_TOKEN_DELETE;
    command.token_delete = &deletion;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_FUNCTION_REJECTED);
    assert_int_equal(token_of(f, 1).objects, 1);

    deletion.token = id_data(1);
    deletion.expect_version = token_of(f, 1).version;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_OK);
}

static void a_reinitialized_token_is_empty(void **state)
{
    struct fixture *f = *state;
    const struct test_object test_objects[] = {private_key, public_key};
    const struct km_object *found[4];
    bool more;

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(token_init(f, 2, 2, 0, no_client));
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_OK);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 1, 0)), CKR_OK);
    rv_of(pin_attempt(f, 1, BOB, 7, false, 1));
    assert_int_equal(rv_of(token_init(f, 1, 1, 2, no_client)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(token_init(f, 3, 1, 1, no_client)), CKR_TOKEN_NOT_PRESENT);
    assert_int_equal(rv_of(token_init(f, 1, 2, 1, no_client)), CKR_SLOT_ID_INVALID);
    assert_int_equal(token_of(f, 1).objects, 2);

    uint64_t version = token_of(f, 1).version;
    assert_int_equal(rv_of(token_init(f, 1, 1, 1, no_client)), CKR_OK);

    struct km_token token = token_of(f, 1);
    assert_int_equal(token.instance, 2);
    assert_int_equal(token.so_generation, 2);
    assert_int_equal(token.user_generation, 2);
    assert_false(token.has_user_pin);
    assert_int_equal(token.objects, 0);
    assert_int_equal(token.slot, 1);
    assert_true(token.version > version);

    uint8_t last[16];
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, BOB, last), 0);
    assert_null(km_store_object(f->store, id_of(100)));
    assert_int_equal(km_store_find(f->store, id_of(1), NULL, 0, true, NULL, found, 4, &more), 0);

    /* Commands for the previous instance of the token are refused. */
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 1, 2)), CKR_FUNCTION_REJECTED);
}

static void a_token_needs_well_formed_fields(void **state)
{
    struct fixture *f = *state;
    Kml__TokenInit body = KML__TOKEN_INIT__INIT;
    Kml__Pin so = KML__PIN__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    command.body_case = KML__COMMAND__BODY_TOKEN_INIT;
    command.token_init = &body;
    body.id = id_data(1);
    body.slot = 1;
    body.serial = (char[]){"serial"};
    body.owner = (char[]){ALICE};

    /* No verifier at all. */
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_PIN_INVALID);
    body.so = &so;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_PIN_INVALID); /* an empty one */
    so.verifier = hash_data(1);
    body.label = (char[]){"123456789012345678901234567890123"};
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_ARGUMENTS_BAD);
    body.label = (char[]){"12345678901234567890123456789012"};
    body.serial = (char[]){"12345678901234567"};
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_ARGUMENTS_BAD);
    body.serial = (char[]){"1234567890123456"};
    body.owner = (char[]){""};
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_ARGUMENTS_BAD);
    body.owner = (char[]){ALICE};
    body.id.len = 15;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_ARGUMENTS_BAD);
    body.id.len = 16;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_OK);
    assert_string_equal(token_of(f, 1).label, body.label);
    assert_string_equal(token_of(f, 1).serial, body.serial);
}

/* --- PINs --- */

static void a_pin_change_requires_the_current_generation(void **state)
{
    struct fixture *f = *state;

    rv_of(token_init(f, 1, 1, 0, no_client));
    assert_int_equal(rv_of(pin_change(f, 2, CKU_USER, 1, 0)), CKR_TOKEN_NOT_PRESENT);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 2, 0)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 1, 1)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_CONTEXT_SPECIFIC, 1, 0)), CKR_USER_TYPE_INVALID);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 1, 0)), CKR_OK);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 1, 0)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(pin_change(f, 1, CKU_SO, 1, 1)), CKR_OK);

    struct km_token token = token_of(f, 1);
    assert_true(token.has_user_pin);
    assert_int_equal(token.user_generation, 1);
    assert_int_equal(token.so_generation, 2);
    assert_memory_equal(token.user_verifier.value, hash_data(0x70).data, 32);
    assert_memory_equal(token.so_verifier.value, hash_data(0x71).data, 32);
}

static void failed_attempts_count_once_each_and_lock(void **state)
{
    struct fixture *f = *state;
    uint8_t last[16];

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(pin_change(f, 1, CKU_USER, 1, 0));

    Kml__Result *result = pin_attempt(f, 1, BOB, 1, false, 1);
    assert_int_equal(rv_of(result), CKR_PIN_INCORRECT);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, BOB, last), 1);
    result = pin_attempt(f, 1, BOB, 1, false, 1); /* the reply was lost */
    assert_int_equal(rv_of(result), CKR_PIN_INCORRECT);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, BOB, last), 1);
    assert_memory_equal(last, id_of(1), 16);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_SO, BOB, last), 0);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, ALICE, last), 0);

    for (uint64_t i = 2; i < KM_PIN_TRIES; i++)
        assert_int_equal(rv_of(pin_attempt(f, 1, BOB, i, false, 1)), CKR_PIN_INCORRECT);
    result = pin_attempt(f, 1, BOB, KM_PIN_TRIES, false, 1);
    assert_int_equal(rv_of(result), CKR_PIN_LOCKED);
    assert_int_equal(rv_of(pin_attempt(f, 1, BOB, 99, true, 1)), CKR_PIN_LOCKED);
    assert_int_equal(rv_of(pin_attempt(f, 1, BOB, 98, false, 1)), CKR_PIN_LOCKED);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, BOB, last), KM_PIN_TRIES);

    /* The lockout applies only to the identity that failed. */
    assert_int_equal(rv_of(pin_attempt(f, 1, ALICE, 1, false, 1)), CKR_PIN_INCORRECT);
    assert_int_equal(rv_of(pin_attempt(f, 1, ALICE, 2, true, 1)), CKR_OK);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, ALICE, last), 0);

    /* A new PIN resets the attempts of all identities. */
    rv_of(pin_attempt(f, 1, ALICE, 3, false, 1));
    assert_int_equal(rv_of(pin_change(f, 1, CKU_USER, 1, 1)), CKR_OK);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, BOB, last), 0);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, ALICE, last), 0);

    /* An attempt at the previous PIN. */
    assert_int_equal(rv_of(pin_attempt(f, 1, BOB, 100, false, 1)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(pin_attempt(f, 1, BOB, 100, false, 2)), CKR_PIN_INCORRECT);
}

static void a_delayed_retry_of_a_failed_attempt_counts_once(void **state)
{
    struct fixture *f = *state;

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(pin_change(f, 1, CKU_USER, 1, 0));

    for (uint64_t i = 1; i <= KM_PIN_TRIES; i++)
        rv_of(pin_attempt(f, 1, BOB, i, false, 1));

    Kml__Result *result = pin_attempt(f, 1, BOB, 3, false, 1); /* the reply was lost */
    assert_int_equal(rv_of(result), CKR_PIN_INCORRECT);
    assert_int_equal(km_store_pin_counted(f->store, id_of(1), CKU_USER, BOB, id_of(3)), 3);
    assert_int_equal(
        km_store_pin_counted(f->store, id_of(1), CKU_USER, BOB, id_of(KM_PIN_TRIES + 1)), 0);
    assert_int_equal(rv_of(pin_attempt(f, 1, BOB, KM_PIN_TRIES, false, 1)), CKR_PIN_LOCKED);
}

static void an_so_pin_change_leaves_attempts_at_the_user_pin(void **state)
{
    struct fixture *f = *state;
    uint8_t last[16];

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(pin_change(f, 1, CKU_USER, 1, 0));
    rv_of(pin_attempt(f, 1, BOB, 1, false, 1));
    assert_int_equal(rv_of(pin_change(f, 1, CKU_SO, 1, 1)), CKR_OK);
    assert_int_equal(km_store_pin_failed(f->store, id_of(1), CKU_USER, BOB, last), 1);
}

static void add_failures(void *total, const char *identity, uint64_t user_type, uint32_t failed)
{
    assert_string_equal(identity, BOB);
    assert_int_equal(user_type, CKU_USER);
    *(uint32_t *)total += failed;
}

static uint32_t failures_in(struct fixture *f, const uint8_t *token)
{
    uint32_t total = 0;

    km_store_each_pin_failures(f->store, token, add_failures, &total);
    return total;
}

static void reinitializing_a_token_leaves_the_attempts_at_others(void **state)
{
    struct fixture *f = *state;

    for (uint64_t token = 1; token <= 3; token++) {
        rv_of(token_init(f, token, token, 0, no_client));
        rv_of(pin_change(f, token, CKU_USER, 1, 0));
        rv_of(pin_attempt(f, token, BOB, 1, false, 1));
    }

    assert_int_equal(rv_of(token_init(f, 2, 2, 1, no_client)), CKR_OK);
    reload_from_snapshot(f);
    assert_int_equal(failures_in(f, id_of(1)), 1);
    assert_int_equal(failures_in(f, id_of(2)), 0);
    assert_int_equal(failures_in(f, NULL /* all tokens */), 2);
}

/* --- key states --- */

static void suspend(struct fixture *f, uint64_t token, uint64_t key)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    const struct km_state_name name = state_name_of(f, key);

    status.state = KML__KEY_STATUS__STATE__SUSPENDED;
    body.token = id_data(token);
    body.names = (ProtobufCBinaryData[]){km_state_name_bytes(&name)};
    body.n_names = 1;
    body.status = &status;
    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_OK);
}

static Kml__KeyStatus__State state_of(struct fixture *f, uint64_t id)
{
    const struct km_object *object = km_store_object(f->store, id_of(id));

    assert_non_null(object);
    Kml__KeyStatus__State state =
        (Kml__KeyStatus__State)km_listed_state(km_store_key_state(f->store, object).restrictions);
    km_object_unref(object);
    return state;
}

static void a_new_key_inherits_the_state_of_its_fingerprint(void **state)
{
    struct fixture *f = *state;
    struct test_object key = {.token = 1,
                              .instance = 1,
                              .version = 1,
                              .class = CKO_SECRET_KEY,
                              .key_type = CKK_AES,
                              .seal = "s",
                              .secret_id = "0123456789abcdef"};
    const uint64_t other = 150;

    rv_of(token_init(f, 1, 1, 0, no_client));

    for (key.id = 100; key.id < 104; key.id++) {
        assert_int_equal(rv_of(object_create(f, &key, 1, no_client)), CKR_OK);
        if (key.id == 101)
            suspend(f, 1, 101);
    }

    assert_int_equal(state_of(f, 100), KML__KEY_STATUS__STATE__SUSPENDED);
    assert_int_equal(state_of(f, 102), KML__KEY_STATUS__STATE__SUSPENDED);
    assert_int_equal(state_of(f, 103), KML__KEY_STATUS__STATE__SUSPENDED);
    key.id = other;
    key.secret_id = "another material";
    assert_int_equal(rv_of(object_create(f, &key, 1, no_client)), CKR_OK);
    assert_int_equal(state_of(f, other), KML__KEY_STATUS__STATE__ACTIVE);
}

static void a_key_cannot_change_its_fingerprint(void **state)
{
    struct fixture *f = *state;
    struct test_object key = {
        .id = 100, .token = 1, .instance = 1, .version = 1, .class = CKO_SECRET_KEY};

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(object_create(f, &key, 1, no_client));
    suspend(f, 1, key.id);

    key.version = 2;
    key.secret_id = "0123456789abcdef";
    assert_int_equal(rv_of(object_replace(f, &key, 1)), CKR_ACTION_PROHIBITED);
    assert_int_equal(state_of(f, key.id), KML__KEY_STATUS__STATE__SUSPENDED);
}

static void a_destroyed_key_keeps_its_state_across_snapshots(void **state)
{
    struct fixture *f = *state;
    struct test_object key = {.id = 100,
                              .token = 1,
                              .instance = 1,
                              .version = 1,
                              .class = CKO_SECRET_KEY,
                              .secret_id = "0123456789abcdef"};

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(object_create(f, &key, 1, no_client));

    const struct km_state_name name = state_name_of(f, key.id);

    suspend(f, 1, key.id);
    assert_int_equal(rv_of(object_destroy(f, 1, key.id)), CKR_OK);

    reload_from_snapshot(f);
    assert_int_equal(km_store_status(f->store, id_of(1), name).state,
                     KML__KEY_STATUS__STATE__SUSPENDED);
    key.id++;
    rv_of(object_create(f, &key, 1, no_client));
    assert_int_equal(state_of(f, key.id), KML__KEY_STATUS__STATE__SUSPENDED);

    assert_int_equal(rv_of(token_init(f, 1, 1, 1, no_client)), CKR_OK);
    reload_from_snapshot(f);
    assert_int_equal(km_store_status(f->store, id_of(1), name).state,
                     KML__KEY_STATUS__STATE__SUSPENDED);
}

static void token_labels_are_unique(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(rv_of(token_init(f, 1, 1, 0, no_client)), CKR_OK);
    assert_int_equal(rv_of(token_init(f, 2, 2, 0, no_client)), CKR_OK);

    f->label = "label 1  ";
    assert_int_equal(rv_of(token_init(f, 3, 3, 0, no_client)), CKR_ARGUMENTS_BAD);
    assert_int_equal(rv_of(token_init(f, 2, 2, 1, no_client)), CKR_ARGUMENTS_BAD);
    assert_int_equal(rv_of(token_init(f, 1, 1, 1, no_client)), CKR_OK);

    struct km_token token = token_of(f, 1);
    assert_string_equal(token.label, "label 1");
}

static void the_auto_promote_setting_survives_a_snapshot(void **state)
{
    struct fixture *f = *state;
    Kml__AutoPromote body = KML__AUTO_PROMOTE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    uint32_t wait_s = 0;

    body.voters = 3;
    body.after_s = UINT32_MAX;
    command.body_case = KML__COMMAND__BODY_AUTO_PROMOTE;
    command.auto_promote = &body;

    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_OK);

    reload_from_snapshot(f);
    assert_int_equal(km_store_auto_promote(f->store, &wait_s), 3);
    assert_int_equal(wait_s, UINT32_MAX);
}

/* --- objects --- */

static void an_object_is_created_replaced_and_destroyed(void **state)
{
    struct fixture *f = *state;
    const struct test_object test_objects[] = {private_key, public_key};

    rv_of(token_init(f, 1, 1, 0, no_client));
    Kml__Result *result = object_create(f, test_objects, 2, no_client);
    assert_int_equal(result->n_ids, 2);
    assert_memory_equal(result->ids[0].data, id_of(100), KM_ID_LEN);
    assert_memory_equal(result->ids[1].data, id_of(101), KM_ID_LEN);
    assert_int_equal(rv_of(result), CKR_OK);
    assert_int_equal(token_of(f, 1).objects, 2);

    const struct km_object *old = km_store_object(f->store, id_of(100));
    assert_non_null(old);
    assert_int_equal(old->version, 1);
    assert_int_equal(old->class, CKO_PRIVATE_KEY);
    assert_int_equal(old->key_type, CKK_EC);
    assert_true(old->is_private);
    assert_memory_equal(old->token, id_of(1), KM_ID_LEN);
    assert_int_equal(old->seal_len, 6);
    assert_memory_equal(old->seal, "sealed", 6);

    ProtobufCBinaryData metadata = metadata_of(&private_key);
    assert_int_equal(old->metadata_len, metadata.len);
    assert_memory_equal(old->metadata, metadata.data, metadata.len);
    free(metadata.data);

    struct test_object changed = private_key;
    changed.version = 2;
    changed.label = "other";
    changed.seal = "sealed again";

    uint64_t version = token_of(f, 1).version;
    assert_int_equal(rv_of(object_replace(f, &changed, 1)), CKR_OK);
    assert_true(token_of(f, 1).version > version);
    assert_memory_equal(old->seal, "sealed", 6); /* a reader's reference is immutable */

    const struct km_object *new = km_store_object(f->store, id_of(100));
    assert_int_equal(new->version, 2);
    assert_int_equal(new->seal_len, 12);

    assert_int_equal(rv_of(object_destroy(f, 1, 100)), CKR_OK);
    assert_null(km_store_object(f->store, id_of(100)));
    assert_int_equal(rv_of(object_destroy(f, 1, 100)), CKR_OBJECT_HANDLE_INVALID);
    assert_memory_equal(new->seal, "sealed again", 12);
    assert_int_equal(token_of(f, 1).objects, 1);
    km_object_unref(old);
    km_object_unref(new);
    km_object_unref(NULL);
}

static void count_wakes(void *arg)
{
    ++*(int *)arg;
}

static void removed_sealed_objects_are_queued_once(void **state)
{
    struct fixture *f = *state;
    struct test_object test_objects[] = {private_key, private_key, public_key};
    const struct km_object *removed[4];
    int n_wakes = 0;

    test_objects[1].id = 200;
    rv_of(token_init(f, 1, 1, 0, no_client));
    assert_int_equal(rv_of(object_create(f, test_objects, 3, no_client)), CKR_OK);

    struct test_object changed = private_key;
    changed.version = 2;
    assert_int_equal(rv_of(object_replace(f, &changed, 1)), CKR_OK); /* not watched yet */
    assert_int_equal(km_store_take_removed(f->store, removed, 4), 0);
    km_store_watch_removed(f->store, count_wakes, &n_wakes);
    changed.version = 3;
    assert_int_equal(rv_of(object_replace(f, &changed, 2)), CKR_OK);
    assert_int_equal(n_wakes, 1);

    const struct km_object *now = km_store_object(f->store, id_of(100));
    assert_false(km_object_is_removed(now));
    assert_int_equal(rv_of(object_destroy(f, 1, 101)), CKR_OK); /* a public key, not sealed */
    assert_int_equal(km_store_take_removed(f->store, removed, 4), 1);
    assert_int_equal(removed[0]->version, 2);
    km_object_unref(removed[0]);
    assert_int_equal(rv_of(token_init(f, 1, 1, 1, no_client)), CKR_OK);
    assert_true(km_object_is_removed(now));
    assert_int_equal(km_store_take_removed(f->store, removed, 1), 1);
    km_object_unref(removed[0]);
    km_object_unref(now);
    km_store_watch_removed(f->store, NULL, NULL); /* km_store_free releases the remaining one */
}

static void object_creation_is_atomic(void **state)
{
    struct fixture *f = *state;
    struct test_object test_objects[] = {private_key, public_key};

    rv_of(token_init(f, 1, 1, 0, no_client));
    assert_int_equal(rv_of(object_create(f, test_objects, 0, no_client)), CKR_ARGUMENTS_BAD);
    test_objects[1].version = 2;
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_FUNCTION_REJECTED);
    test_objects[1] = public_key;
    test_objects[1].instance = 2;
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_FUNCTION_REJECTED);
    test_objects[1] = public_key;
    test_objects[1].token = 9;
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_TOKEN_NOT_PRESENT);
    test_objects[1] = public_key;
    test_objects[1].id = private_key.id;
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_FUNCTION_REJECTED);
    assert_null(km_store_object(f->store, id_of(100)));
    assert_int_equal(token_of(f, 1).objects, 0);
    assert_int_equal(token_of(f, 1).version, 1);
    test_objects[1] = public_key;
    assert_int_equal(rv_of(object_create(f, test_objects, 1, no_client)), CKR_OK);

    /* The first id is already in use. */
    assert_int_equal(rv_of(object_create(f, test_objects, 2, no_client)), CKR_FUNCTION_REJECTED);
    assert_null(km_store_object(f->store, id_of(101)));
}

static void a_replacement_requires_the_current_version(void **state)
{
    struct fixture *f = *state;
    struct test_object test_object = private_key;

    rv_of(token_init(f, 1, 1, 0, no_client));
    rv_of(token_init(f, 2, 2, 0, no_client));
    rv_of(object_create(f, &test_object, 1, no_client));
    test_object.version = 2;
    assert_int_equal(rv_of(object_replace(f, &test_object, 2)), CKR_FUNCTION_REJECTED);
    test_object.version = 3;
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_FUNCTION_REJECTED);
    test_object.version = 2;
    test_object.class = CKO_SECRET_KEY;
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_FUNCTION_REJECTED);
    test_object = private_key;
    test_object.version = 2;
    test_object.token = 2;
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_FUNCTION_REJECTED);
    test_object.token = 1;
    test_object.id = 7;
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_OBJECT_HANDLE_INVALID);
    test_object.id = 100;
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_OK);
    assert_int_equal(rv_of(object_replace(f, &test_object, 1)), CKR_FUNCTION_REJECTED);

    /* The wrong token. */
    assert_int_equal(rv_of(object_destroy(f, 2, 100)), CKR_OBJECT_HANDLE_INVALID);
}

/* Creates an object from raw metadata bytes and returns the CK_RV. */
static uint64_t create_raw(struct fixture *f, const uint8_t *data, size_t len)
{
    Kml__Object object = KML__OBJECT__INIT;
    Kml__Object *pointer = &object;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    object.metadata = (ProtobufCBinaryData){len, (uint8_t *)(size_t)data};
    body.objects = &pointer;
    body.n_objects = 1;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;
    return rv_of(apply(f, &command, no_client));
}

static void invalid_metadata_is_refused(void **state)
{
    struct fixture *f = *state;

    rv_of(token_init(f, 1, 1, 0, no_client));
    ProtobufCBinaryData good = metadata_of(&private_key);
    Kml__Metadata *metadata = kml__metadata__unpack(NULL, good.len, good.data);
    uint8_t *bytes = malloc(good.len + 64);

    assert_int_equal(create_raw(f, NULL, 0), CKR_FUNCTION_REJECTED);
    assert_int_equal(create_raw(f, good.data, good.len - 1), CKR_FUNCTION_REJECTED);

    memcpy(bytes, good.data, good.len);

    /* A duplicate class field: parsers could disagree on its value. */
    memcpy(bytes + good.len, "\x28\x03", 2);
    assert_int_equal(create_raw(f, bytes, good.len + 2), CKR_FUNCTION_REJECTED);

    memcpy(bytes, good.data + 18, good.len - 18);
    memcpy(bytes + good.len - 18, good.data, 18); /* the id last: fields out of order */
    assert_int_equal(create_raw(f, bytes, good.len), CKR_FUNCTION_REJECTED);

    Kml__Attr *swap = metadata->attrs[0];
    metadata->attrs[0] = metadata->attrs[1];
    metadata->attrs[1] = swap;
    assert_int_equal(create_raw(f, bytes, kml__metadata__pack(metadata, bytes)),
                     CKR_FUNCTION_REJECTED);
    metadata->attrs[1] = metadata->attrs[0];
    metadata->attrs[0] = swap;

    metadata->class_ = CKO_SECRET_KEY;
    assert_int_equal(create_raw(f, bytes, kml__metadata__pack(metadata, bytes)),
                     CKR_FUNCTION_REJECTED);
    metadata->class_ = CKO_PRIVATE_KEY;
    metadata->key_type = CKK_RSA;
    assert_int_equal(create_raw(f, bytes, kml__metadata__pack(metadata, bytes)),
                     CKR_FUNCTION_REJECTED);
    metadata->key_type = CKK_EC;
    metadata->is_private = false;
    assert_int_equal(create_raw(f, bytes, kml__metadata__pack(metadata, bytes)),
                     CKR_FUNCTION_REJECTED);
    metadata->is_private = true;
    metadata->is_session = true;
    assert_int_equal(create_raw(f, bytes, kml__metadata__pack(metadata, bytes)),
                     CKR_FUNCTION_REJECTED);
    metadata->is_session = false;
    assert_int_equal(create_raw(f, bytes, kml__metadata__pack(metadata, bytes)), CKR_OK);
    kml__metadata__free_unpacked(metadata, NULL);
    free(good.data);
    free(bytes);
}

/* --- cluster-wide records and format versions --- */

static Kml__Result *audit_head(struct fixture *f, uint64_t server, uint64_t sequence)
{
    Kml__AuditHead body = KML__AUDIT_HEAD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.server = server;
    body.sequence = sequence;
    body.hash = hash_data((uint8_t)sequence);
    command.body_case = KML__COMMAND__BODY_AUDIT_HEAD;
    command.audit_head = &body;
    return apply(f, &command, no_client);
}

static void audit_heads_only_advance(void **state)
{
    struct fixture *f = *state;

    assert_int_equal(rv_of(audit_head(f, 2, 5)), CKR_OK);
    assert_int_equal(rv_of(audit_head(f, 1, 1)), CKR_OK);
    assert_int_equal(rv_of(audit_head(f, 2, 5)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(audit_head(f, 2, 4)), CKR_FUNCTION_REJECTED);
    assert_int_equal(rv_of(audit_head(f, 2, 6)), CKR_OK);
}

static void the_feature_level_is_bounded(void **state)
{
    struct fixture *f = *state;
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    command.body_case = KML__COMMAND__BODY_FEATURE_LEVEL;
    command.feature_level = &body;
    body.level = KM_FEATURE_LEVEL;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_OK);
    body.level = 0;
    assert_int_equal(rv_of(apply(f, &command, no_client)), CKR_FUNCTION_REJECTED);
    body.level = KM_FEATURE_LEVEL + 1;
    assert_int_equal(apply_error(f, &command), KM_ERR_VERSION);
    assert_int_equal(km_store_feature_level(f->store), KM_FEATURE_LEVEL);
}

static enum km_err apply_raw(struct fixture *f, const char *bytes, size_t len)
{
    Kml__Result *result = NULL;
    enum km_err err = km_store_apply(f->store, ++f->index, (const uint8_t *)bytes, len, &result);

    if (!err)
        kml__result__free_unpacked(result, NULL);
    return err;
}

static void unknown_commands_and_fields_are_errors(void **state)
{
    struct fixture *f = *state;
    uint8_t digest[32];

    memcpy(digest, digest_of(f), 32);
    assert_int_equal(apply_raw(f, "\x08\x02\xca\x01\x00", 5), KM_ERR_VERSION); /* version 2 */
    assert_int_equal(apply_raw(f, "\x08\x01\x82\x04\x00", 5), KM_ERR_VERSION); /* body 64 */

    /* Field 15 in a tick. */
    assert_int_equal(apply_raw(f, "\x08\x01\xca\x01\x02\x78\x01", 7), KM_ERR_VERSION);

    /* In the origin. */
    assert_int_equal(apply_raw(f, "\x08\x01\x1a\x02\x78\x01\xca\x01\x00", 9), KM_ERR_VERSION);
    assert_int_equal(apply_raw(f, "\x08\x01", 2), KM_ERR_CORRUPT); /* no body */
    assert_int_equal(apply_raw(f, "", 0), KM_ERR_VERSION);
    assert_int_equal(apply_raw(f, "\xff\xff\xff", 3), KM_ERR_CORRUPT);
    assert_memory_equal(digest, digest_of(f), 32);
    assert_int_equal(apply_raw(f, "\x08\x01\xca\x01\x00", 5), KM_OK);
}

static void unknown_metadata_fields_are_errors(void **state)
{
    struct fixture *f = *state;
    Kml__Object object = KML__OBJECT__INIT;
    Kml__Object *pointer = &object;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    uint8_t bytes[256];

    rv_of(token_init(f, 1, 1, 0, no_client));
    ProtobufCBinaryData metadata = metadata_of(&private_key);
    memcpy(bytes, metadata.data, metadata.len);
    memcpy(bytes + metadata.len, "\xf8\x07\x01", 3);
    object.metadata = (ProtobufCBinaryData){metadata.len + 3, bytes};
    body.objects = &pointer;
    body.n_objects = 1;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;
    assert_int_equal(apply_error(f, &command), KM_ERR_VERSION);
    assert_null(km_store_object(f->store, id_of(100)));
    free(metadata.data);
}

static void an_index_is_applied_once(void **state)
{
    struct fixture *f = *state;

    rv_of(tick(f));
    f->index--;
    assert_int_equal(apply_raw(f, "\x08\x01\xca\x01\x00", 5), KM_ERR_CORRUPT);
    f->index += 10; /* barriers and configuration entries leave gaps */
    assert_int_equal(apply_raw(f, "\x08\x01\xca\x01\x00", 5), KM_OK);
}

static void time_goes_back_only_for_a_corrected_clock(void **state)
{
    struct fixture *f = *state;

    rv_of(tick(f));
    assert_int_equal(km_store_time_ms(f->store), 1000000);
    f->time_ms = 1000000 - KM_CLOCK_TOLERANCE_MS;
    rv_of(tick(f));
    assert_int_equal(km_store_time_ms(f->store), 1000000);
    f->time_ms = 1000001;
    rv_of(tick(f));
    assert_int_equal(km_store_time_ms(f->store), 1000001);
    f->time_ms = 5;
    rv_of(tick(f));
    assert_int_equal(km_store_time_ms(f->store), 5);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, fixture_setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(a_new_token_takes_the_free_slot),
        TEST(only_one_of_two_tokens_gets_the_free_slot),
        TEST(tokens_are_listed_by_slot),
        TEST(a_token_that_has_changed_is_not_erased),
        TEST(a_reinitialized_token_is_empty),
        TEST(a_token_needs_well_formed_fields),
        TEST(a_pin_change_requires_the_current_generation),
        TEST(failed_attempts_count_once_each_and_lock),
        TEST(a_delayed_retry_of_a_failed_attempt_counts_once),
        TEST(an_so_pin_change_leaves_attempts_at_the_user_pin),
        TEST(reinitializing_a_token_leaves_the_attempts_at_others),
        TEST(an_object_is_created_replaced_and_destroyed),
        TEST(removed_sealed_objects_are_queued_once),
        TEST(object_creation_is_atomic),
        TEST(a_replacement_requires_the_current_version),
        TEST(a_key_cannot_change_its_fingerprint),
        TEST(a_destroyed_key_keeps_its_state_across_snapshots),
        TEST(token_labels_are_unique),
        TEST(the_auto_promote_setting_survives_a_snapshot),
        TEST(invalid_metadata_is_refused),
        TEST(audit_heads_only_advance),
        TEST(the_feature_level_is_bounded),
        TEST(a_new_key_inherits_the_state_of_its_fingerprint),
        TEST(unknown_commands_and_fields_are_errors),
        TEST(unknown_metadata_fields_are_errors),
        TEST(an_index_is_applied_once),
        TEST(time_goes_back_only_for_a_corrected_clock),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
