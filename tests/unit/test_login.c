/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests PIN verifiers, login tickets and PIN attempt locks with the built-in back end.
 */
#include "tests/unit/unit.h"

#include "common/util/clock.h"
#include "server/auth/pin_lock.h"
#include "server/auth/ticket_cache.h"
#include "server/backend/builtin/builtin.h"

#include <pthread.h>
#include <string.h>
#include <time.h>

static struct km_backend *backend;
static const uint8_t token[KM_ID_LEN] = {9};
static const uint8_t other_token[KM_ID_LEN] = {8};

static int setup(void **state)
{
    struct km_secret master = KM_SECRET_EMPTY;

    (void)state;
    if (km_secret_new(&master, 32))
        return -1;

    memset(master.data, 3, 32);
    return km_builtin_open(&master, &backend) == KM_OK ? 0 : -1;
}

static int teardown(void **state)
{
    (void)state;
    backend->ops->close(backend);
    return 0;
}

static bool matches(const struct km_pin_binding *binding, const uint8_t *verifier, const char *pin,
                    size_t len)
{
    struct km_pin_proof proof;
    struct km_token stored = {.instance = binding->instance,
                              .so_generation = binding->generation,
                              .user_generation = binding->generation};

    memcpy(stored.id, binding->token, KM_ID_LEN);
    memcpy(stored.so_verifier.value, verifier, 32);
    stored.user_verifier = stored.so_verifier;
    assert_int_equal(
        km_pin_prove(backend, &stored, binding->user_type, (const uint8_t *)pin, len, &proof),
        KM_OK);
    return proof.is_right;
}

static void a_verifier_is_salted_and_matches_one_pin_and_binding(void **state)
{
    const struct km_pin_binding bindings[] = {{token, 1, CKU_USER, 1},
                                              {token, 1, CKU_USER, 2},
                                              {token, 2, CKU_USER, 1},
                                              {token, 1, CKU_SO, 1},
                                              {other_token, 1, CKU_USER, 1}};
    uint8_t verifier[32];
    uint8_t same[32];
    uint8_t pin[KM_PIN_LEN_MAX + 1] = "1234";

    (void)state;
    assert_int_equal(km_pin_verifier(backend, 0, &bindings[0], pin, 4, verifier), KM_OK);
    for (size_t i = 0; i < 5; i++)
        assert_int_equal(matches(&bindings[i], verifier, "1234", 4), i == 0);
    assert_false(matches(&bindings[0], verifier, "1234\0", 5));

    assert_int_equal(km_pin_verifier(backend, 0, &bindings[0], pin, 4, same), KM_OK);
    assert_memory_not_equal(same + 16, verifier + 16, KM_PIN_DIGEST_LEN);
    assert_int_equal(km_pin_verifier(backend, 0, &bindings[0], pin, KM_PIN_LEN_MAX, same), KM_OK);
    assert_int_equal(km_pin_verifier(backend, 0, &bindings[0], pin, KM_PIN_LEN_MAX + 1, same),
                     KM_ERR_TOO_LARGE);
}

static enum km_err open_ticket(const struct km_token *now, const uint8_t *data, size_t len,
                               struct km_ticket *ret)
{
    if (!km_ticket_decode(data, len, ret) || ret->mac_generation > 0)
        return KM_ERR_DENIED;
    return km_ticket_verify(backend, ret, data, len, now);
}

static void a_cached_ticket_ends_with_its_version_or_by_eviction(void **state)
{
    struct km_ticket_cache *cache = km_ticket_cache_new();

    (void)state;
    km_ticket_cache_add(cache, 1, token, sizeof(token));
    assert_true(km_ticket_cache_has(cache, 1, token, sizeof(token)));
    assert_false(km_ticket_cache_has(cache, 2, token, sizeof(token)));
    assert_false(km_ticket_cache_has(cache, 1, other_token, sizeof(token)));

    for (uint32_t i = 0; i < 20000; i++)
        km_ticket_cache_add(cache, 1, (const uint8_t *)&i, sizeof(i));
    assert_false(km_ticket_cache_has(cache, 1, token, sizeof(token)));
    km_ticket_cache_free(cache);
}

static void a_ticket_round_trips_and_is_validated(void **state)
{
    struct km_ticket ticket = {.instance = 2,
                               .generation = 3,
                               .user_type = CKU_USER,
                               .issued_ms = 5,
                               .epoch = 77,
                               .identity = "spiffe://c/client/app"};
    const struct km_pin_binding binding = {token, 2, CKU_USER, 3};
    const uint8_t pin[4] = {1, 2, 3, 4};
    struct km_ticket back;
    struct km_pin_proof proof;
    struct km_token now = {.instance = 2, .user_generation = 3, .has_user_pin = true};
    uint8_t data[KM_TICKET_MAX];
    size_t len;
    bool is_ahead;

    (void)state;
    memcpy(ticket.token, token, KM_ID_LEN);
    memcpy(now.id, token, KM_ID_LEN);
    assert_int_equal(km_pin_verifier(backend, 0, &binding, pin, 4, now.user_verifier.value), KM_OK);
    assert_int_equal(km_pin_prove(backend, &now, CKU_USER, pin, 4, &proof), KM_OK);
    assert_int_equal(km_ticket_issue(backend, &ticket, &proof, data, &len), KM_OK);
    assert_int_equal(open_ticket(&now, data, len, &back), KM_OK);
    assert_memory_equal(&back, &ticket, sizeof(ticket));

    for (size_t i = 0; i < len; i++) {
        data[i] ^= 1;
        assert_int_equal(open_ticket(&now, data, len, &back), KM_ERR_DENIED);
        data[i] ^= 1;
    }

    for (size_t i = 0; i < len; i++)
        assert_int_equal(open_ticket(&now, data, i, &back), KM_ERR_DENIED);
    assert_true(km_ticket_is_valid(&ticket, &now, ticket.identity, &is_ahead, NULL));
    assert_false(km_ticket_is_valid(&ticket, &now, "spiffe://c/client/other", &is_ahead, NULL));
    now.history[0] = 1; /* the cluster was restored */
    assert_false(km_ticket_is_valid(&ticket, &now, ticket.identity, &is_ahead, NULL));
    now.history[0] = 0;
    assert_true(km_ticket_is_valid(&ticket, &now, ticket.identity, &is_ahead, NULL));
    now.user_generation = 4;
    assert_false(km_ticket_is_valid(&ticket, &now, ticket.identity, &is_ahead, NULL));
    assert_false(is_ahead);
    now.user_generation = 2;
    assert_false(km_ticket_is_valid(&ticket, &now, ticket.identity, &is_ahead, NULL));
    assert_true(is_ahead);
}

static const struct km_pin_failure no_failure;

static void *unlock(void *locks)
{
    km_pin_unlock(locks, "a", token, &(struct km_pin_failure){.is_pending = true, .generation = 7});
    return NULL;
}

static void one_attempt_at_a_time(void **state)
{
    struct km_pin_locks *locks = km_pin_locks_new();
    struct km_pin_failure failure;
    pthread_t thread;

    (void)state;

    assert_int_equal(km_pin_lock(locks, "a", token, km_now_ms(), &failure), KM_OK);
    assert_int_equal(km_pin_lock(locks, "a", token, km_now_ms() + 20, &failure), KM_ERR_BUSY);
    assert_int_equal(km_pin_lock(locks, "b", token, km_now_ms(), &failure), KM_OK);
    assert_int_equal(km_pin_lock(locks, "a", other_token, km_now_ms(), &failure), KM_OK);
    assert_false(failure.is_pending);

    pthread_create(&thread, NULL, unlock, locks);
    assert_int_equal(km_pin_lock(locks, "a", token, km_now_ms() + 60000, &failure), KM_OK);
    pthread_join(thread, NULL);
    assert_true(failure.is_pending && failure.generation == 7);

    km_pin_unlock(locks, "a", token, &no_failure);
    km_pin_unlock(locks, "b", token, &no_failure);
    km_pin_unlock(locks, "a", other_token, &no_failure);
    km_pin_locks_free(locks);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_verifier_is_salted_and_matches_one_pin_and_binding),
        cmocka_unit_test(a_ticket_round_trips_and_is_validated),
        cmocka_unit_test(a_cached_ticket_ends_with_its_version_or_by_eviction),
        cmocka_unit_test(one_attempt_at_a_time),
    };

    return cmocka_run_group_tests(tests, setup, teardown);
}
