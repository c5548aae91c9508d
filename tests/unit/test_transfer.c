/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests chunked snapshot transfer over a simulated link that can lose a chunk.
 */
#include "server/raft/codec.h"
#include "server/raft/transfer.h"
#include "tests/unit/unit.h"

#include <stdlib.h>
#include <string.h>

#define SNAPSHOT_LEN (3 * 1024 * 1024 + 17)
#define IN_FLIGHT_MAX 64

static struct {
    struct km_peer_control control;
    uint8_t *bytes;
} in_flight[IN_FLIGHT_MAX];
static size_t n_in_flight;
static size_t n_sent;
static size_t max_in_flight;
static size_t lost; /* the number of the chunk to drop, or 0 */

static void send_control(void *arg, uint64_t id, int kind, const struct km_peer_control *control)
{
    (void)arg;
    assert_int_equal(id, 2);
    assert_int_equal(kind, KM_PEER_CHUNK);
    if (++n_sent == lost)
        return;

    assert_true(n_in_flight < IN_FLIGHT_MAX);
    in_flight[n_in_flight].control = *control;
    in_flight[n_in_flight].bytes = malloc(control->len + 1);
    memcpy(in_flight[n_in_flight].bytes, control->bytes, control->len);
    in_flight[n_in_flight].control.bytes = in_flight[n_in_flight].bytes;
    n_in_flight++;
    if (n_in_flight > max_in_flight)
        max_in_flight = n_in_flight;
}

static const struct km_io_events events = {.send_control = send_control};

/* Delivers and acknowledges chunks until none is in flight. Returns true if the message is
 * complete. */
static bool run(struct km_snapshot_sender *sender, struct km_snapshot_receiver *receiver,
                uint64_t now_us)
{
    bool is_complete = false;

    while (n_in_flight > 0) {
        struct km_peer_control chunk = in_flight[0].control;
        struct km_peer_control reply;
        uint8_t *bytes = in_flight[0].bytes;

        memmove(in_flight, in_flight + 1, --n_in_flight * sizeof(in_flight[0]));
        is_complete |= km_snapshot_receiver_add(receiver, 1, &chunk, &reply);
        free(bytes);
        km_snapshot_sender_on_reply(sender, 2, &reply, now_us);
    }

    return is_complete;
}

static struct raft_message make_message(uint8_t *data)
{
    struct raft_message m = {.type = RAFT_INSTALL_SNAPSHOT, .server_id = 2};

    m.install_snapshot = (struct raft_install_snapshot){
        .version = 1, .term = 3, .last_index = 100, .last_term = 2, .conf_index = 1};
    raft_configuration_init(&m.install_snapshot.conf);
    assert_int_equal(raft_configuration_add(&m.install_snapshot.conf, 1, "a;z;h:1;h:2", RAFT_VOTER),
                     0);
    m.install_snapshot.data = (struct raft_buffer){data, SNAPSHOT_LEN};
    return m;
}

static void transfer(size_t lost_chunk, unsigned seconds)
{
    struct km_snapshot_sender sender = {.events = &events};
    struct km_snapshot_receiver receiver = {0};
    uint8_t *data = malloc(SNAPSHOT_LEN);
    struct raft_message m;
    struct raft_message got;
    uint64_t now_us = 1000000;
    bool is_complete;

    for (size_t i = 0; i < SNAPSHOT_LEN; i++)
        data[i] = (uint8_t)(i * 31 + i / 4096);
    m = make_message(data);
    lost = lost_chunk;
    n_sent = max_in_flight = 0;
    assert_int_equal(km_snapshot_sender_start(&sender, &m, 77, now_us), KM_OK);
    is_complete = run(&sender, &receiver, now_us);

    for (unsigned i = 0; i < seconds && !is_complete; i++) {
        now_us += 1100000;
        km_snapshot_sender_tick(&sender, now_us);
        is_complete = run(&sender, &receiver, now_us);
    }

    assert_true(is_complete);
    assert_true(max_in_flight <= 6); /* bounds the delay of a heartbeat */
    assert_int_equal(sender.stage, KM_SENDING_INSTALLING);
    assert_int_equal(km_codec_decode(receiver.data, receiver.len, &got), KM_OK);
    assert_int_equal(got.install_snapshot.last_index, 100);
    assert_int_equal(got.install_snapshot.data.len, SNAPSHOT_LEN);
    assert_memory_equal(got.install_snapshot.data.base, data, SNAPSHOT_LEN);
    km_codec_free(&got);
    raft_configuration_close(&m.install_snapshot.conf);
    km_snapshot_sender_reset(&sender);
    km_snapshot_receiver_reset(&receiver);
    free(data);
}

static void a_snapshot_arrives_in_chunks(void **state)
{
    (void)state;
    transfer(0, 0);
}

static void lost_chunks_are_resent(void **state)
{
    (void)state;
    transfer(1, 1);
    transfer(5, 1);
    transfer(14, 1); /* the last */
}

static void a_transfer_to_a_silent_server_is_aborted(void **state)
{
    struct km_snapshot_sender sender = {.events = &events};
    uint8_t *data = calloc(1, SNAPSHOT_LEN);
    struct raft_message m = make_message(data);

    (void)state;

    assert_int_equal(km_snapshot_sender_start(&sender, &m, 78, 0), KM_OK);
    for (uint64_t us = 0; us < 40000000 && sender.stage != KM_SENDING_NONE; us += 100000) {
        km_snapshot_sender_tick(&sender, us);
        while (n_in_flight > 0)
            free(in_flight[--n_in_flight].bytes);
    }

    assert_int_equal(sender.stage, KM_SENDING_NONE);
    raft_configuration_close(&m.install_snapshot.conf);
    free(data);
}

static void invalid_chunks_are_dropped(void **state)
{
    struct km_snapshot_receiver receiver = {0};
    struct km_peer_control reply;
    struct km_peer_control chunk = {
        .id = 5, .code = 100, .index = 50, .bytes = (const uint8_t *)"x", .len = 1};

    (void)state;

    assert_false(km_snapshot_receiver_add(&receiver, 1, &chunk, &reply));
    assert_int_equal(reply.index, 0);
    chunk.index = 0;
    chunk.code = UINT32_MAX; /* more than any snapshot */
    assert_false(km_snapshot_receiver_add(&receiver, 1, &chunk, &reply));
    assert_null(receiver.data);
    chunk =
        (struct km_peer_control){.id = 5, .code = 4, .bytes = (const uint8_t *)"longer", .len = 6};
    assert_false(km_snapshot_receiver_add(&receiver, 1, &chunk, &reply));
    assert_int_equal(reply.index, 0);
    km_snapshot_receiver_reset(&receiver);
}

/* Only the first chunks are sent, so the rest of the snapshot need not exist. */
static void a_snapshot_of_the_largest_quota_is_accepted(void **state)
{
    const size_t len = (size_t)3000 * 1024 * 1024;
    struct km_snapshot_sender sender = {.events = &events};
    uint8_t *data = calloc(1, SNAPSHOT_LEN);
    struct raft_message m = make_message(data);

    (void)state;
    m.install_snapshot.data.len = len;
    lost = 0;
    assert_int_equal(km_snapshot_sender_start(&sender, &m, 77, 1000000), KM_OK);
    assert_int_equal(in_flight[0].control.code, sender.header_len + len);

    while (n_in_flight > 0)
        free(in_flight[--n_in_flight].bytes);
    km_snapshot_sender_reset(&sender);
    raft_configuration_close(&m.install_snapshot.conf);
    free(data);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_snapshot_arrives_in_chunks),
        cmocka_unit_test(lost_chunks_are_resent),
        cmocka_unit_test(a_transfer_to_a_silent_server_is_aborted),
        cmocka_unit_test(invalid_chunks_are_dropped),
        cmocka_unit_test(a_snapshot_of_the_largest_quota_is_accepted),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
