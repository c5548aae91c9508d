/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests that km_store_broken_invariant notices damage to the store's private state.
 */
#include "tests/unit/store_fixture.h"

#include "server/store/keys/keys.h"
#include "server/store/state/client.h"
#include "server/store/store_invariants.h"

#include <stdlib.h>
#include <string.h>

#define OK(result) assert_int_equal(rv_of(result), CKR_OK)
#define TOKEN 1
#define KEY 100
#define MISSING 999

static struct km_token_state *token_of(struct km_state *state)
{
    return km_token_find(state, id_of(TOKEN), KM_ID_LEN);
}

/* Stores a series of one version, which lists the object `id` if that is not 0. */
static void put_series(struct km_state *state, uint64_t id, uint32_t current)
{
    Kml__Series series = KML__SERIES__INIT;
    Kml__SeriesVersion version = KML__SERIES_VERSION__INIT;

    version.number = 1;
    version.ids = (ProtobufCBinaryData[]){id_data(id)};
    version.n_ids = id != 0;
    series.id = id_data(KEY);
    series.token = id_data(TOKEN);
    series.current = current;
    series.newest = 1;
    series.versions = (Kml__SeriesVersion *[]){&version};
    series.n_versions = 1;
    km_table_put(state, KM_TABLE_SERIES, id_of(KEY), KM_ID_LEN, &series.base);
}

static void forget_to_save_a_token(struct km_state *state)
{
    token_of(state)->token.version++;
}

static void miscount_objects(struct km_state *state)
{
    token_of(state)->token.objects++;
}

static void lose_a_label(struct km_state *state)
{
    token_of(state)->by_label = NULL;
}

static void lose_a_fingerprint(struct km_state *state)
{
    token_of(state)->by_fingerprint = NULL;
}

static void keep_a_finished_erasure(struct km_state *state)
{
    km_table_put(state, KM_TABLE_ERASURES, "x", 1, &((Kml__Token)KML__TOKEN__INIT).base);
}

static void keep_a_finished_destruction(struct km_state *state)
{
    km_table_put(state, KM_TABLE_DESTRUCTIONS, id_of(MISSING), KM_ID_LEN,
                 &((Kml__Destruction)KML__DESTRUCTION__INIT).base);
}

static void orphan_a_state_entry(struct km_state *state)
{
    struct km_token_state stranger = {.entry_set = MISSING};
    Kml__KeyStatus status = KML__KEY_STATUS__INIT;

    status.state = KML__KEY_STATUS__STATE__COMPROMISED;
    km_state_entry_put(state, &stranger, (struct km_state_name){.kind = KM_STATE_OF_OBJECT},
                       &status);
}

static void keep_an_empty_series(struct km_state *state)
{
    put_series(state, 0, 1);
}

static void list_a_destroyed_object(struct km_state *state)
{
    put_series(state, MISSING, 1);
}

static void forget_a_link(struct km_state *state)
{
    put_series(state, KEY, 1);
}

static void promote_a_future_version(struct km_state *state)
{
    put_series(state, KEY, 2);
}

static void keep_a_link(struct km_state *state)
{
    km_table_put(state, KM_TABLE_VERSION_LINKS, id_of(KEY), KM_ID_LEN,
                 &((Kml__VersionLink)KML__VERSION_LINK__INIT).base);
}

static void keep_an_acknowledged_result(struct km_state *state)
{
    KM_TREE_OF(state->clients, struct km_client_session, by_session)->floor = 1;
}

static const struct {
    void (*damage)(struct km_state *state);
    const char *invariant; /* a part of its text */
} cases[] = {
    {forget_to_save_a_token, "equals its entry"},
    {miscount_objects, "a token counts its objects"},
    {lose_a_label, "indexes the CKA_ID, the label"},
    {lose_a_fingerprint, "found by its fingerprint"},
    {keep_a_finished_erasure, "ERASURES"},
    {keep_a_finished_destruction, "waits for its destruction"},
    {orphan_a_state_entry, "belongs to one token"},
    {keep_an_empty_series, "removed with its last object"},
    {list_a_destroyed_object, "lists only existing objects"},
    {forget_a_link, "linked to the version"},
    {promote_a_future_version, "the current version"},
    {keep_a_link, "has a link"},
    {keep_an_acknowledged_result, "floor"},
};

static void each_kind_of_damage_is_named(void **unused)
{
    const struct test_object key = {.id = KEY,
                                    .token = TOKEN,
                                    .instance = 1,
                                    .version = 1,
                                    .class = CKO_SECRET_KEY,
                                    .key_type = CKK_AES,
                                    .label = "key",
                                    .secret_id = "sixteen bytes..."};

    (void)unused;
    for (size_t i = 0; i < sizeof(cases) / sizeof(cases[0]); i++) {
        struct fixture f;

        fixture_init(&f);
        const struct requester alice = {
            .session = client_register(&f, ALICE), .number = 1, .identity = ALICE};
        OK(token_init(&f, TOKEN, 1, 0, (struct requester){0}));
        OK(object_create(&f, &key, 1, alice));
        assert_null(km_store_broken_invariant(f.store));

        cases[i].damage(f.store->state);
        const char *broken = km_store_broken_invariant(f.store);
        if (!broken || !strstr(broken, cases[i].invariant))
            fail_msg("expected '%s', got '%s'", cases[i].invariant, broken ? broken : "nothing");

        fixture_fini(&f);
    }
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(each_kind_of_damage_is_named),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
