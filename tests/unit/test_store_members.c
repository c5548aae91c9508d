/* SPDX-License-Identifier: Apache-2.0
 *
 * The history id and the server records, as a starting server reads them from its log.
 */
#include "server/store/store_members.h"

#include <setjmp.h>
#include <stdarg.h>

#include <cmocka.h>

#define ENTRIES_MAX 100

static uint8_t packed[ENTRIES_MAX][200];
static ProtobufCBinaryData entries[ENTRIES_MAX];
static size_t n_entries;
static Kml__ClusterState *cluster;

static void append(Kml__Command *command, Kml__Command__BodyCase body)
{
    command->body_case = body;
    entries[n_entries] =
        (ProtobufCBinaryData){kml__command__pack(command, packed[n_entries]), packed[n_entries]};

    kml__cluster_state__free_unpacked(cluster, NULL);
    cluster = km_members_preview((ProtobufCBinaryData){0}, entries, ++n_entries);
}

static void begin_history(uint8_t id)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__HistoryBegin body = KML__HISTORY_BEGIN__INIT;

    body.history = (ProtobufCBinaryData){KM_HISTORY_LEN, (uint8_t[KM_HISTORY_LEN]){id}};
    command.history_begin = &body;
    append(&command, KML__COMMAND__BODY_HISTORY_BEGIN);
}

static const Kml__ServerRecord *bind_server(uint8_t member_key, uint8_t tls_key)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__ServerBind body = KML__SERVER_BIND__INIT;

    body.id = 1;
    body.name = (char[]){"a"};
    body.member_key =
        (ProtobufCBinaryData){KM_MEMBER_KEY_LEN, (uint8_t[KM_MEMBER_KEY_LEN]){member_key}};
    body.tls_key = (ProtobufCBinaryData){KM_TLS_KEY_LEN, (uint8_t[KM_TLS_KEY_LEN]){tls_key}};
    command.server_bind = &body;
    append(&command, KML__COMMAND__BODY_SERVER_BIND);
    return km_server_record(cluster, 1);
}

static int clear(void **state)
{
    (void)state;
    kml__cluster_state__free_unpacked(cluster, NULL);
    cluster = NULL;
    n_entries = 0;
    return 0;
}

static void the_first_history_id_counts_once_it_is_known_to_be_committed(void **state)
{
    (void)state;
    begin_history(1);
    begin_history(2);
    assert_int_equal(cluster->history.len, 0);

    bind_server(1, 1);
    assert_int_equal(cluster->history.len, KM_HISTORY_LEN);
    assert_int_equal(cluster->history.data[0], 1);
}

static void a_binding_and_a_removal_are_final(void **state)
{
    Kml__Command command = KML__COMMAND__INIT;
    Kml__ServerRevoke body = KML__SERVER_REVOKE__INIT;

    (void)state;
    bind_server(1, 1);
    assert_int_equal(bind_server(2, 2)->member_key.data[0], 1);

    body.id = 1;
    command.server_revoke = &body;
    append(&command, KML__COMMAND__BODY_SERVER_REVOKE);

    const Kml__ServerRecord *record = bind_server(1, 3);
    assert_true(record->is_removed);
    assert_int_equal(record->tls_keys.len, KM_TLS_KEY_LEN);
}

static void the_most_recent_tls_keys_are_remembered(void **state)
{
    (void)state;
    for (uint8_t key = 0; key <= KM_TLS_KEYS_MAX; key++)
        bind_server(1, key);

    ProtobufCBinaryData keys = bind_server(1, 7)->tls_keys;
    assert_int_equal(keys.len, KM_TLS_KEYS_MAX * KM_TLS_KEY_LEN);
    assert_int_equal(keys.data[0], 7);
    assert_int_equal(keys.data[keys.len - KM_TLS_KEY_LEN], 1);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_teardown(the_first_history_id_counts_once_it_is_known_to_be_committed,
                                  clear),
        cmocka_unit_test_teardown(a_binding_and_a_removal_are_final, clear),
        cmocka_unit_test_teardown(the_most_recent_tls_keys_are_remembered, clear),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
