/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests the workarounds for libraft that have no mutant in the simulator; the letters are those of
 * docs/internals/workarounds.md. The test plays the leader of a real follower.
 */
#include "config.h"

#include "tests/unit/unit.h"

#include "server/raft/io_private.h"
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

static void receive(struct raft_message message)
{
    unsigned n = message.type == RAFT_APPEND_ENTRIES ? message.append_entries.n_entries : 0;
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

/* Delivers the first `n` entries of the log, at most two, together with their commit. As commands,
 * they are invalid. */
static void receive_entries(unsigned n, unsigned short type, raft_term term)
{
    uint8_t content[8] = {0xff, 0xff, 0xff};
    const struct raft_entry entry = {.term = term, .type = type, .buf = {content, sizeof(content)}};
    struct raft_entry entries[] = {entry, entry};

    receive((struct raft_message){
        .type = RAFT_APPEND_ENTRIES,
        .append_entries = {.term = term, .leader_commit = n, .entries = entries, .n_entries = n}});
}

/* Delivers a heartbeat from the leader of `term`, whose log ends at `index` in that term. */
static void receive_heartbeat(raft_index index, raft_term term)
{
    receive((struct raft_message){
        .type = RAFT_APPEND_ENTRIES,
        .append_entries = {.term = term, .prev_log_index = index, .prev_log_term = term}});
}

/* The follower must have stopped in `term`. libraft would have taken the message's later term, so
 * this shows that the check does not rely on how libraft reacts. */
static void assert_stopped_in(raft_term term)
{
    assert_non_null(strstr(follower.fatal_reason, "the leader's log lacks an entry"));
    assert_true(km_replica_is_superseded(follower.replica));
    assert_int_equal(raft_current_term(follower.replica->raft), term);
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
    assert_stopped_in(1);
}

static void a_heartbeat_shows_a_conflict_unless_its_leader_is_deposed(void **state)
{
    (void)state;
    receive_entries(2, RAFT_BARRIER, 2);
    receive_entries(2, RAFT_BARRIER, 1);
    receive_heartbeat(2, 1);
    receive_heartbeat(2, 2);
    receive_heartbeat(3, 3);
    assert_string_equal(follower.fatal_reason, "");

    receive_heartbeat(2, 4);
    assert_stopped_in(3);
}

static void a_snapshot_does_not_replace_a_committed_entry(void **state)
{
    (void)state;
    uint8_t data[8] = {0};
    struct raft_server leader = {.id = LEADER_ID, .address = "leader", .role = RAFT_VOTER};
    const struct raft_install_snapshot snapshot = {
        .term = 2,
        .last_index = 2,
        .last_term = 2,
        .conf = {.servers = &leader, .n = 1},
        .conf_index = 1,
        .data = {data, sizeof(data)},
    };

    receive_entries(2, RAFT_BARRIER, 1);
    receive((struct raft_message){.type = RAFT_INSTALL_SNAPSHOT, .install_snapshot = snapshot});
    assert_stopped_in(1);
}

/* bug F */
static void short_timers_are_not_tripled(void **state)
{
    (void)state;
    km_io_set_timers(follower.replica->io, 300, 15);
    km_io_set_timers(follower.replica->io, 150, 15);
    assert_int_equal(km_raft_election_timeout_ms(follower.replica->raft), 150);
}

static struct raft_message last_sent;

static void record_message(void *arg, uint64_t id, uint8_t *data, size_t len, raft_term ack_term)
{
    (void)arg, (void)id, (void)ack_term;
    assert_int_equal(
        km_codec_decode(data + KM_PEER_HEADER_LEN, len - KM_PEER_HEADER_LEN, &last_sent), KM_OK);
    free(data);
}

static void on_sent(struct raft_io_send *req, int status)
{
    (void)req, (void)status;
}

/* Returns what the leader receives if libraft sends `message`, which has no entries. */
static struct raft_message as_sent(struct raft_message message)
{
    struct km_io *io = follower.replica->io;
    const struct km_io_events *events = io->events;
    const struct km_io_events recorder = {.send = record_message};
    struct raft_io_send req;

    message.server_id = LEADER_ID;
    io->events = &recorder;
    assert_int_equal(km_io_send(&io->raft_io, &req, &message, on_sent), 0);
    io->events = events;
    return last_sent;
}

/* bug H */
static void a_leader_is_disrupted_only_in_the_term_after_a_transfer(void **state)
{
    (void)state;
    struct raft_message request = {
        .type = RAFT_REQUEST_VOTE,
        .request_vote = {
            .version = 2, .term = 2, .candidate_id = FIXTURE_ID, .disrupt_leader = true}};

    receive((struct raft_message){.type = RAFT_TIMEOUT_NOW, .timeout_now.term = 1});
    assert_true(as_sent(request).request_vote.disrupt_leader);

    request.request_vote.term++;
    assert_false(as_sent(request).request_vote.disrupt_leader);
}

static void refuse_delivery(struct raft_io *io, struct raft_message *message)
{
    (void)io;
    fail_msg("libraft has received a message of type %d", message->type);
}

/* bug I */
static void a_late_vote_does_not_reach_libraft(void **state)
{
    (void)state;
    struct km_io *io = follower.replica->io;

    io->recv = refuse_delivery;
    receive((struct raft_message){.type = RAFT_REQUEST_VOTE_RESULT,
                                  .request_vote_result = {.version = 2, .term = 2}});
}

static void on_appended(struct raft_io_append *req, int status)
{
    (void)req, (void)status;
}

/* bugs J and K */
static void uninitialized_memory_is_neither_sent_nor_stored(void **state)
{
    (void)state;
    struct km_io *io = follower.replica->io;
    const struct raft_message refusal = {
        .type = RAFT_APPEND_ENTRIES_RESULT,
        .append_entries_result = {.version = 2, .term = 2, .last_log_index = 12345}};

    io->receiving_term = 1;
    assert_int_equal(as_sent(refusal).append_entries_result.last_log_index, 0);

    /* The disk uses these until the follower stops. */
    static uint64_t content = 12345;
    static const struct raft_entry barrier = {
        .term = 1, .type = RAFT_BARRIER, .buf = {&content, sizeof(content)}};
    static struct raft_io_append req;

    receive_heartbeat(1, 1);
    assert_int_equal(io->raft_io.append(&io->raft_io, &req, &barrier, 1, on_appended), 0);
    assert_int_equal(content, 0);
}

/* bug K, in libraft 0.22.0 */
static void the_padding_of_a_configuration_is_zero(void **state)
{
    (void)state;
    struct raft_server server = {.id = 1, .address = "a", .role = RAFT_VOTER};
    const struct raft_configuration configuration = {.servers = &server, .n = 1};
    struct raft_buffer encoded;

    /* Leave used memory of the same size for the next allocation. */
    assert_int_equal(raft_configuration_encode(&configuration, &encoded), 0);
    ((volatile uint8_t *)encoded.base)[encoded.len - 1] = 0xff;
    raft_free(encoded.base);

    assert_int_equal(raft_configuration_encode(&configuration, &encoded), 0);
    assert_int_equal(((uint8_t *)encoded.base)[encoded.len - 1], 0);
    raft_free(encoded.base);
}

#define FOLLOWER_TEST(name) cmocka_unit_test_setup_teardown(name, start_follower, stop_follower)

int main(void)
{
    const struct CMUnitTest tests[] = {
        FOLLOWER_TEST(a_follower_stops_at_an_invalid_entry_without_crashing),
        FOLLOWER_TEST(a_committed_entry_may_be_repeated_but_not_replaced),
        FOLLOWER_TEST(a_heartbeat_shows_a_conflict_unless_its_leader_is_deposed),
        FOLLOWER_TEST(a_snapshot_does_not_replace_a_committed_entry),
        FOLLOWER_TEST(short_timers_are_not_tripled),
        FOLLOWER_TEST(a_leader_is_disrupted_only_in_the_term_after_a_transfer),
        FOLLOWER_TEST(a_late_vote_does_not_reach_libraft),
        FOLLOWER_TEST(uninitialized_memory_is_neither_sent_nor_stored),
        FOLLOWER_TEST(the_padding_of_a_configuration_is_zero),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
