/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests AppendEntries messages at which libraft fails (bug V in server/raft/io_private.h). The
 * test plays the leader of a real follower.
 */
#include "config.h"

#include "tests/unit/unit.h"

#include "server/raft/codec.h"
#include "server/raft/platform_uv.h"
#include "server/raft/replica_private.h"
#include "tests/unit/disk_fixture.h"
#include "tests/unit/server_fixture.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define LEADER_ID (FIXTURE_ID + 1)

static struct {
    struct km_platform *platform;
    struct km_store *store;
    struct km_replica *replica;
    uint64_t n_messages;
    char fatal_reason[512];
} follower;

static void on_fatal(void *arg, const char *reason)
{
    (void)arg;
    snprintf(follower.fatal_reason, sizeof(follower.fatal_reason), "%s", reason);
}

static int start_follower(void **state)
{
    (void)state;
    const struct km_member self = {.id = FIXTURE_ID,
                                   .name = FIXTURE_NAME,
                                   .zone = "a",
                                   .address = "127.0.0.1:1",
                                   .peer_address = "127.0.0.1:2"};
    char address[KM_MEMBER_PACKED_MAX];
    const struct km_replica_conf conf = {
        .id = FIXTURE_ID, .self_address = address, .skip_boot_wait = true};
    const char *dir = fixture_new_path();
    struct km_error error = {0};
    struct km_disk *disk = NULL;

    memset(&follower, 0, sizeof(follower));
    assert_int_equal(km_member_pack(&self, address), KM_OK);
    assert_int_equal(km_disk_provision(dir, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME, &error),
                     KM_OK);
    assert_int_equal(km_disk_sqlite_open(dir, NULL, FIXTURE_CLUSTER, FIXTURE_ID, FIXTURE_NAME,
                                         uv_default_loop(), &disk, &error),
                     KM_OK);
    assert_int_equal(km_platform_uv_new(uv_default_loop(), &follower.platform), KM_OK);
    follower.store = km_store_new();
    assert_int_equal(km_replica_start(&conf, follower.platform, disk, &fixture_link, follower.store,
                                      on_fatal, NULL, &follower.replica, &error),
                     KM_OK);
    return 0;
}

static void on_stopped(void *arg)
{
    (void)arg;
    km_platform_uv_free(follower.platform);
    km_store_free(follower.store);
}

static int stop_follower(void **state)
{
    (void)state;
    km_replica_stop(follower.replica, on_stopped, NULL);
    return uv_run(uv_default_loop(), UV_RUN_DEFAULT);
}

/* Delivers the first `n` entries of the log, at most two, together with their commit. As commands,
 * they are invalid. */
static void receive_entries(unsigned n, enum raft_entry_type type, raft_term term)
{
    uint8_t content[8] = {0xff, 0xff, 0xff};
    const struct raft_entry entry = {.term = term, .type = type, .buf = {content, sizeof(content)}};
    struct raft_entry entries[] = {entry, entry};
    const struct raft_message message = {
        .type = RAFT_APPEND_ENTRIES,
        .append_entries = {.term = term, .leader_commit = n, .entries = entries, .n_entries = n}};
    const struct km_peer_header header = {
        .kind = KM_PEER_RAFT, .incarnation = 1, .sequence = ++follower.n_messages};
    uint8_t frame[512] = {0};
    uint8_t *data = NULL;
    size_t len = 0;

    assert_int_equal(km_codec_encode(&message, 0, n, KM_PEER_HEADER_LEN, &data, &len), KM_OK);
    km_peer_header_encode(&header, data);
    memcpy(frame, data, len);
    free(data);

    km_replica_link_events.on_message(follower.replica, LEADER_ID, frame, len + KM_WATERMARK_LEN);
}

static void a_follower_stops_at_an_invalid_entry_without_crashing(void **state)
{
    (void)state;
    receive_entries(1, RAFT_COMMAND, 1);

    assert_non_null(strstr(follower.fatal_reason, "entry 1 of the log cannot be applied"));
    assert_false(km_replica_is_superseded(follower.replica));
}

static void a_committed_entry_may_be_repeated_but_not_replaced(void **state)
{
    (void)state;
    receive_entries(1, RAFT_BARRIER, 1);
    receive_entries(2, RAFT_BARRIER, 1);
    receive_entries(2, RAFT_BARRIER, 1);
    assert_string_equal(follower.fatal_reason, "");

    receive_entries(1, RAFT_BARRIER, 2);
    assert_non_null(strstr(follower.fatal_reason, "the leader's log lacks an entry"));
    assert_true(km_replica_is_superseded(follower.replica));
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(a_follower_stops_at_an_invalid_entry_without_crashing,
                                        start_follower, stop_follower),
        cmocka_unit_test_setup_teardown(a_committed_entry_may_be_repeated_but_not_replaced,
                                        start_follower, stop_follower),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
