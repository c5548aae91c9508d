/* SPDX-License-Identifier: Apache-2.0
 *
 * The work under the store's lock does not grow with what clients have stored, and one identity
 * cannot fill a table for the others. Linker wrappers count the steps through the store's trees.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/store_destruction.h"
#include "common/object/usability.h"
#include "server/store/store_series.h"
#include "server/store/state/tree.h"

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define WRAP(function) __typeof__(function) __real_##function, __wrap_##function
#define TOKEN 1
#define SECRETS 8000
#define SERIES(n) (1000000 + (n))
#define TICKS 20 /* enough to finish any deferred work */
#define FEW_STEPS 16

static const struct requester nobody;

static size_t steps;     /* since the lock was last released */
static size_t steps_max; /* in one hold of the lock */

WRAP(pthread_rwlock_unlock);
int __wrap_pthread_rwlock_unlock(pthread_rwlock_t *lock)
{
    if (steps > steps_max)
        steps_max = steps;
    steps = 0;
    return __real_pthread_rwlock_unlock(lock);
}

WRAP(km_tree_above);
struct km_tree_node *__wrap_km_tree_above(struct km_tree_node *root,
                                          const struct km_tree_node *probe, bool is_inclusive,
                                          km_tree_cmp cmp)
{
    steps++;
    return __real_km_tree_above(root, probe, is_inclusive, cmp);
}

WRAP(km_tree_remove);
void __wrap_km_tree_remove(struct km_tree_node **root, struct km_tree_node *node, km_tree_cmp cmp)
{
    steps++;
    __real_km_tree_remove(root, node, cmp);
}

static void count_step(void *arg, struct km_tree_node *node)
{
    (void)arg;
    (void)node;
    steps++;
}

WRAP(km_tree_each);
void __wrap_km_tree_each(struct km_tree_node *root, void (*each)(void *, struct km_tree_node *),
                         void *arg)
{
    __real_km_tree_each(root, count_step, NULL);
    __real_km_tree_each(root, each, arg);
}

/* Adds the object `id` to secret `n`. Each version but the first waits for a backup. */
static uint64_t put_secret(struct fixture *f, uint64_t token, uint64_t instance, unsigned n,
                           uint64_t id)
{
    char name[16];
    const struct test_object secret = {.id = id,
                                       .token = token,
                                       .instance = instance,
                                       .version = 1,
                                       .class = CKO_DATA,
                                       .label = name};
    Kml__Object object = KML__OBJECT__INIT;
    Kml__NewVersion version = KML__NEW_VERSION__INIT;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    snprintf(name, sizeof(name), "%u", n);
    object.metadata = metadata_of(&secret);
    version.series = id_data(SERIES(n));
    version.mode = KML__SERIES__MODE__VERSIONED;
    version.awaits_backup = true;

    body.objects = (Kml__Object *[]){&object};
    body.n_objects = 1;
    body.new_version = &version;
    command.body_case = KML__COMMAND__BODY_OBJECT_CREATE;
    command.object_create = &body;

    uint64_t rv = rv_of(apply(f, &command, nobody));
    free(object.metadata.data);
    return rv;
}

static int setup(void **state)
{
    if (fixture_setup(state) != 0)
        return -1;

    OK(token_init(*state, TOKEN, 1, 0, nobody));
    for (unsigned n = 1; n <= SECRETS; n++)
        assert_int_equal(put_secret(*state, TOKEN, 1, n, n), CKR_OK);

    steps_max = 0;
    return 0;
}

/* A second store that starts from a snapshot must take the same steps. */
static void finish_deferred_work(struct fixture *f)
{
    struct fixture restored = *f;
    uint8_t *data = NULL;
    size_t len = 0;

    assert_in_range(steps_max, 1, SECRETS / 2);
    restored.store = km_store_new();
    assert_int_equal(km_store_snapshot(f->store, &data, &len), KM_OK);
    assert_int_equal(km_store_restore(restored.store, data, len), KM_OK);
    free(data);

    steps_max = 0;
    for (size_t i = 0; i < TICKS; i++) {
        OK(tick(f));
        OK(tick(&restored));
        assert_memory_equal(digest_of(f), digest_of(&restored), 32);
    }

    assert_in_range(steps_max, 1, SECRETS / 2);
    fixture_fini(&restored);
}

static void delete_token(struct fixture *f)
{
    Kml__TokenDelete body = KML__TOKEN_DELETE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.token = id_data(TOKEN);
    body.expect_instance = 1;
    command.body_case = KML__COMMAND__BODY_TOKEN_DELETE;
    command.token_delete = &body;
    OK(apply(f, &command, nobody));
}

static void an_erased_token_is_empty_at_once_and_is_freed_in_steps(void **state)
{
    struct fixture *f = *state;
    struct test_object object = {.id = SECRETS, .token = TOKEN, .instance = 2, .version = 1};

    OK(token_init(f, TOKEN, 1, 1, nobody));
    uint64_t erasure_index = f->index;

    assert_in_range(steps_max, 1, SECRETS / 2);
    assert_null(km_store_object(f->store, id_of(SECRETS)));
    assert_null(km_store_series(f->store, id_of(SERIES(SECRETS))));
    assert_int_equal(rv_of(object_create(f, &object, 1, nobody)), CKR_FUNCTION_REJECTED);

    object.id++;
    OK(object_create(f, &object, 1, nobody));
    finish_deferred_work(f);
    assert_int_equal(km_store_object_count(f->store), 1);
    assert_true(km_store_obsolete_index(f->store) > erasure_index + TICKS / 2);
    OK(object_destroy(f, TOKEN, object.id));
}

static void a_secret_continues_the_numbers_of_a_token_that_is_being_freed(void **state)
{
    struct fixture *f = *state;

    delete_token(f);
    f->label = "label 1";
    OK(token_init(f, 2, 2, 0, nobody));
    assert_int_equal(put_secret(f, 2, 1, SECRETS, SECRETS + 1), CKR_FUNCTION_REJECTED);

    finish_deferred_work(f);
    assert_int_equal(put_secret(f, 2, 1, SECRETS, SECRETS + 1), CKR_OK);
    assert_int_equal(km_store_version_of(f->store, id_of(SECRETS + 1)).number, 2);
}

static struct km_state_name key_name(unsigned n)
{
    return km_state_name_of(km_fingerprint_from(id_data(n)), NULL);
}

static void set_states(struct fixture *f, uint64_t token, unsigned first, unsigned last,
                       Kml__KeyStatus__State state)
{
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    status.state = state;
    body.status = &status;
    body.n_names = 1;
    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;

    for (unsigned n = first; n <= last; n++) {
        const struct km_state_name name = key_name(n);

        body.token = id_data(token);
        body.names = (ProtobufCBinaryData[]){km_state_name_bytes(&name)};
        OK(apply(f, &command, nobody));
    }
}

static void revoke_keys(struct fixture *f, uint64_t token, unsigned first, unsigned last)
{
    set_states(f, token, first, last, KML__KEY_STATUS__STATE__COMPROMISED);
}

/* Returns the slot of the token in which key `n` is revoked; 0 for a deleted token. */
static uint64_t slot_of_revoked(struct fixture *f, unsigned n)
{
    struct km_key_location location;

    assert_true(km_store_locate_key(f->store, key_name(n), &location));
    assert_true(location.is_revoked);
    return location.token.slot;
}

static void state_entries_pass_to_the_next_token_without_being_visited(void **state)
{
    struct fixture *f = *state;

    revoke_keys(f, TOKEN, 1, SECRETS);
    delete_token(f);
    finish_deferred_work(f);
    reload_from_snapshot(f);
    assert_int_equal(slot_of_revoked(f, SECRETS), 0);

    OK(token_init(f, 2, 2, 0, nobody));
    OK(token_init(f, 3, 3, 0, nobody));
    revoke_keys(f, 2, 2 * SECRETS, 2 * SECRETS + 1024);
    revoke_keys(f, 3, SECRETS, SECRETS + 1);

    steps_max = 0;
    f->label = "label 1";
    assert_int_equal(rv_of(token_init(f, 2, 2, 1, nobody)), CKR_ARGUMENTS_BAD);
    OK(token_init(f, 3, 3, 1, nobody));
    assert_in_range(steps_max, 1, FEW_STEPS);

    reload_from_snapshot(f);
    for (unsigned n = 1; n <= SECRETS + 1; n++)
        assert_int_equal(slot_of_revoked(f, n), 3);
}

static void one_command_revokes_all_versions(void **state)
{
    struct fixture *f = *state;
    const struct km_state_name name = state_name_of(f, 1);
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;
    Kml__KeyState body = KML__KEY_STATE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    for (unsigned n = 1; n < KM_VERSIONS_MAX; n++)
        assert_int_equal(put_secret(f, TOKEN, 1, 1, SECRETS + n), CKR_OK);

    body.token = id_data(TOKEN);
    body.series = id_data(SERIES(1));
    body.names = (ProtobufCBinaryData[]){km_state_name_bytes(&name)};
    body.n_names = 1;
    body.status = &status;
    command.body_case = KML__COMMAND__BODY_KEY_STATE;
    command.key_state = &body;

    steps_max = 0;
    status.state = KML__KEY_STATUS__STATE__SUSPENDED;
    OK(apply(f, &command, nobody));
    status.state = KML__KEY_STATUS__STATE__COMPROMISED;
    OK(apply(f, &command, nobody));
    status.state = KML__KEY_STATUS__STATE__ACTIVE;
    body.is_resumption = true;
    OK(apply(f, &command, nobody));
    assert_in_range(steps_max, 1, KM_VERSIONS_MAX + FEW_STEPS);

    for (unsigned n = 1; n < KM_VERSIONS_MAX; n++) {
        status = km_store_status(f->store, id_of(TOKEN), state_name_of(f, SECRETS + n));
        assert_int_equal(status.state, KML__KEY_STATUS__STATE__COMPROMISED);
    }
}

static void an_object_that_outlives_its_token_is_disabled(void **state)
{
    struct fixture *f = *state;
    const struct km_object *object = km_store_object(f->store, id_of(1));

    delete_token(f);
    assert_int_equal(km_listed_state(km_store_key_state(f->store, object).restrictions),
                     KML__KEY_STATUS__STATE__SUSPENDED);
    km_object_unref(object);
}

static void of_two_merged_state_entries_the_stricter_stays(void **state)
{
    struct fixture *f = *state;

    OK(token_init(f, 2, 2, 0, nobody));
    set_states(f, TOKEN, 0, 3, KML__KEY_STATUS__STATE__SUSPENDED);
    set_states(f, 2, 0, 3, KML__KEY_STATUS__STATE__SUSPENDED);
    revoke_keys(f, TOKEN, 0, 1);
    revoke_keys(f, 2, 2, 3);
    delete_token(f);

    f->label = "label 1";
    OK(token_init(f, 2, 2, 1, nobody));
    reload_from_snapshot(f);

    for (unsigned n = 0; n <= 3; n++) {
        Kml__KeyStatus status = km_store_status(f->store, id_of(2), key_name(n));

        assert_int_equal(status.state, KML__KEY_STATUS__STATE__COMPROMISED);
    }
}

static void a_new_token_visits_no_series_or_state_entries_of_others(void **state)
{
    struct fixture *f = *state;
    struct km_key_location location;

    revoke_keys(f, TOKEN, 1, 100);
    delete_token(f);
    steps_max = 0;
    OK(token_init(f, 2, 2, 0, nobody));
    OK(token_init(f, 2, 2, 1, nobody));
    assert_true(km_store_locate_key(f->store, key_name(100), &location));
    assert_false(km_store_locate_key(f->store, key_name(0), &location));
    assert_in_range(steps_max, 1, FEW_STEPS);
}

static void a_backup_activates_versions_in_steps(void **state)
{
    struct fixture *f = *state;
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    for (unsigned n = 1; n <= SECRETS; n++)
        assert_int_equal(put_secret(f, TOKEN, 1, n, SECRETS + n), CKR_OK);

    body.index = f->index;
    command.body_case = KML__COMMAND__BODY_BACKUP_RECORD;
    body.has_master_key = true;
    command.backup_record = &body;
    OK(apply(f, &command, nobody));

    finish_deferred_work(f);
    for (unsigned n = 1; n <= SECRETS; n++)
        assert_int_equal(km_store_version_of(f->store, id_of(n)).current, 2);
}

static void a_backup_that_does_not_count_leaves_no_work(void **state)
{
    struct fixture *f = *state;
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.index = f->index;
    command.body_case = KML__COMMAND__BODY_BACKUP_RECORD;
    command.backup_record = &body;
    OK(apply(f, &command, nobody));

    assert_false(km_store_has_deferred_work(f->store));
}

static void put_key(struct fixture *f, uint64_t id)
{
    const struct test_object key = {
        .id = id, .token = TOKEN, .instance = 1, .version = 1, .class = CKO_SECRET_KEY};

    OK(object_create(f, &key, 1, nobody));
}

static void the_keys_that_a_backup_lacks_are_counted_in_steps(void **state)
{
    struct fixture *f = *state;
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    put_key(f, SECRETS + 1);
    body.index = f->index;
    put_key(f, SECRETS + 2);

    command.body_case = KML__COMMAND__BODY_BACKUP_RECORD;
    body.has_master_key = true;
    command.backup_record = &body;
    OK(apply(f, &command, nobody));

    /* These ids are on both sides of the count's position. */
    for (unsigned id = 1; id <= SECRETS; id += SECRETS / 10) {
        OK(object_destroy(f, TOKEN, id));
        put_key(f, id);
    }

    OK(object_destroy(f, TOKEN, 1));
    while (km_store_continue_recount(f->store))
        continue;

    assert_int_equal(km_store_backup_status(f->store).n_keys_missing, 10);
    assert_in_range(steps_max, 1, SECRETS / 2);
}

static void a_clock_jump_visits_no_destructions_and_few_sessions(void **state)
{
    struct fixture *f = *state;
    Kml__ObjectDestroy body = KML__OBJECT_DESTROY__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.wait_ms = 1000;
    body.n_ids = 1;
    command.body_case = KML__COMMAND__BODY_OBJECT_DESTROY;
    command.object_destroy = &body;

    for (unsigned n = 1; n <= SECRETS; n++) {
        body.token = id_data(TOKEN);
        body.ids = (ProtobufCBinaryData[]){id_data(n)};
        OK(apply(f, &command, nobody));
        client_register(f, ALICE);
    }

    f->time_ms += 2 * KM_CLIENT_TTL_MS;
    OK(tick(f));
    finish_deferred_work(f);
    assert_int_equal(km_store_destruction(f->store, id_of(1)).erase_ms, f->time_ms + body.wait_ms);
}

static void checking_the_key_sets_visits_no_objects(void **state)
{
    Kml__KeySetReset body = KML__KEY_SET_RESET__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    command.body_case = KML__COMMAND__BODY_KEY_SET_RESET;
    command.key_set_reset = &body;
    OK(apply(*state, &command, nobody));
    assert_in_range(steps_max, 0, FEW_STEPS);
}

static bool count_entry(void *n, ProtobufCBinaryData key, const void *value)
{
    (void)key;
    (void)value;
    ++*(size_t *)n;
    return true;
}

static void a_reader_of_a_long_table_releases_the_lock(void **state)
{
    struct fixture *f = *state;
    size_t n = 0;

    km_store_table_each(f->store, KM_TABLE_SERIES, count_entry, &n);
    assert_int_equal(n, SECRETS);
    assert_in_range(steps_max, 1, 256);
}

/* Invites or revokes client number `n`. An odd one is only suspended. */
static uint64_t change_identity(struct fixture *f, const char *officer, Kml__Command__BodyCase kind,
                                unsigned n)
{
    Kml__Credential actor = KML__CREDENTIAL__INIT;
    Kml__IdentityInvite invite = KML__IDENTITY_INVITE__INIT;
    Kml__IdentityRevoke revoke = KML__IDENTITY_REVOKE__INIT;
    Kml__Command command = KML__COMMAND__INIT;
    char who[32];

    snprintf(who, sizeof(who), "client/%u", n);
    actor.who = (char *)(uintptr_t)officer;
    actor.key = hash_data(1);
    invite.who = who;
    invite.key = hash_data(2);
    invite.valid_s = 60;
    revoke.who = who;
    if (n % 2 == 1)
        revoke.kind = KML__IDENTITY_REVOKE__KIND__SUSPEND;

    command.actor = &actor;
    command.body_case = kind;
    if (kind == KML__COMMAND__BODY_IDENTITY_INVITE)
        command.identity_invite = &invite;
    else
        command.identity_revoke = &revoke;
    return rv_of(apply(f, &command, nobody));
}

static void revoked_names_count_only_against_their_officer(void **state)
{
    const Kml__Command__BodyCase invite = KML__COMMAND__BODY_IDENTITY_INVITE;
    const Kml__Command__BodyCase revoke = KML__COMMAND__BODY_IDENTITY_REVOKE;
    struct fixture *f = *state;
    unsigned n = 0;

    while (n < 40000 && change_identity(f, "officer/chi", revoke, n) == CKR_OK)
        n++;
    assert_int_equal(n, 10000);

    reload_from_snapshot(f);
    assert_int_equal(change_identity(f, "officer/chi", invite, n), CKR_DEVICE_MEMORY);
    assert_int_equal(change_identity(f, "officer/ana", invite, n), CKR_OK);
    assert_int_equal(change_identity(f, "officer/ana", revoke, n + 1), CKR_OK);
    assert_int_equal(change_identity(f, "officer/chi", revoke, n), CKR_OK);
}

#define TEST(name) cmocka_unit_test_setup_teardown(name, setup, fixture_teardown)
int main(void)
{
    const struct CMUnitTest tests[] = {
        TEST(an_erased_token_is_empty_at_once_and_is_freed_in_steps),
        TEST(a_secret_continues_the_numbers_of_a_token_that_is_being_freed),
        TEST(state_entries_pass_to_the_next_token_without_being_visited),
        TEST(one_command_revokes_all_versions),
        TEST(an_object_that_outlives_its_token_is_disabled),
        TEST(of_two_merged_state_entries_the_stricter_stays),
        TEST(a_new_token_visits_no_series_or_state_entries_of_others),
        TEST(a_backup_activates_versions_in_steps),
        TEST(a_backup_that_does_not_count_leaves_no_work),
        TEST(the_keys_that_a_backup_lacks_are_counted_in_steps),
        TEST(a_clock_jump_visits_no_destructions_and_few_sessions),
        TEST(checking_the_key_sets_visits_no_objects),
        TEST(a_reader_of_a_long_table_releases_the_lock),
        TEST(revoked_names_count_only_against_their_officer),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
