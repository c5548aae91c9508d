/* SPDX-License-Identifier: Apache-2.0
 *
 * A snapshot of several pieces over a link that loses some. The network is a list of notes; time is
 * a number.
 */
#include "server/raft/codec.h"
#include "server/raft/transfer.h"
#include "tests/unit/unit.h"

#include <stdlib.h>
#include <string.h>

#define SNAPSHOT_LEN (3 * 1024 * 1024 + 17)
#define NOTES_MAX 64

static struct {
    struct km_peer_note note;
    uint8_t *bytes;
} under_way[NOTES_MAX];
static size_t n_under_way, n_sent, most_under_way;
static size_t lost; /* the number of the piece that the network loses; 0: none */

static void send_note(void *arg, uint64_t id, int kind, const struct km_peer_note *note)
{
    (void)arg;
    assert_int_equal(id, 2);
    assert_int_equal(kind, KM_PEER_PIECE);
    if (++n_sent == lost)
        return;

    assert_true(n_under_way < NOTES_MAX);
    under_way[n_under_way].note = *note;
    under_way[n_under_way].bytes = malloc(note->len + 1);
    memcpy(under_way[n_under_way].bytes, note->bytes, note->len);
    under_way[n_under_way].note.bytes = under_way[n_under_way].bytes;
    n_under_way++;
    if (n_under_way > most_under_way)
        most_under_way = n_under_way;
}

static const struct km_io_events events = {.note = send_note};

/* Lets everything arrive and be answered until nothing moves; true when the message is whole. */
static bool run(struct km_sending *sending, struct km_receiving *receiving, uint64_t now_us)
{
    bool is_whole = false;

    while (n_under_way > 0) {
        struct km_peer_note piece = under_way[0].note;
        struct km_peer_note answer;
        uint8_t *bytes = under_way[0].bytes;

        memmove(under_way, under_way + 1, --n_under_way * sizeof(under_way[0]));
        is_whole |= km_receiving_take(receiving, 1, &piece, &answer);
        free(bytes);
        km_sending_on_answer(sending, 2, &answer, now_us);
    }

    return is_whole;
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

static void transfer(size_t piece_that_is_lost, unsigned seconds)
{
    struct km_sending sending = {.events = &events};
    struct km_receiving receiving = {0};
    uint8_t *data = malloc(SNAPSHOT_LEN);
    struct raft_message m;
    struct raft_message got;
    uint64_t now_us = 1000000;
    bool is_whole;

    for (size_t i = 0; i < SNAPSHOT_LEN; i++)
        data[i] = (uint8_t)(i * 31 + i / 4096);
    m = make_message(data);
    lost = piece_that_is_lost;
    n_sent = most_under_way = 0;
    assert_int_equal(km_sending_begin(&sending, &m, 77, now_us), KM_OK);
    is_whole = run(&sending, &receiving, now_us);

    for (unsigned i = 0; i < seconds && !is_whole; i++) {
        now_us += 1100000;
        km_sending_tick(&sending, now_us);
        is_whole = run(&sending, &receiving, now_us);
    }

    assert_true(is_whole);
    assert_true(most_under_way <= 6); /* a heartbeat waits for no more than that */
    assert_int_equal(sending.stage, KM_SENDING_WAITS);
    assert_int_equal(km_codec_decode(receiving.data, receiving.len, &got), KM_OK);
    assert_int_equal(got.install_snapshot.last_index, 100);
    assert_int_equal(got.install_snapshot.data.len, SNAPSHOT_LEN);
    assert_memory_equal(got.install_snapshot.data.base, data, SNAPSHOT_LEN);
    km_codec_drop(&got);
    raft_configuration_close(&m.install_snapshot.conf);
    km_sending_end(&sending);
    km_receiving_end(&receiving);
    free(data);
}

static void a_snapshot_arrives_in_pieces(void **state)
{
    (void)state;
    transfer(0, 0);
}

static void what_is_lost_is_sent_again(void **state)
{
    (void)state;
    transfer(1, 1);
    transfer(5, 1);
    transfer(14, 1); /* the last */
}

static void a_server_that_is_silent_is_given_up(void **state)
{
    struct km_sending sending = {.events = &events};
    uint8_t *data = calloc(1, SNAPSHOT_LEN);
    struct raft_message m = make_message(data);

    (void)state;

    assert_int_equal(km_sending_begin(&sending, &m, 78, 0), KM_OK);
    for (uint64_t us = 0; us < 40000000 && sending.stage != KM_SENDING_NONE; us += 100000) {
        km_sending_tick(&sending, us);
        while (n_under_way > 0)
            free(under_way[--n_under_way].bytes);
    }

    assert_int_equal(sending.stage, KM_SENDING_NONE);
    raft_configuration_close(&m.install_snapshot.conf);
    free(data);
}

static void a_piece_that_belongs_nowhere_is_dropped(void **state)
{
    struct km_receiving receiving = {0};
    struct km_peer_note answer,
        piece = {.id = 5, .code = 100, .index = 50, .bytes = (const uint8_t *)"x", .len = 1};

    (void)state;

    assert_false(km_receiving_take(&receiving, 1, &piece, &answer));
    assert_int_equal(answer.index, 0);
    piece.index = 0;
    piece.code = UINT32_MAX; /* more than any snapshot */
    assert_false(km_receiving_take(&receiving, 1, &piece, &answer));
    assert_null(receiving.data);
    piece = (struct km_peer_note){.id = 5, .code = 4, .bytes = (const uint8_t *)"longer", .len = 6};
    assert_false(km_receiving_take(&receiving, 1, &piece, &answer));
    assert_int_equal(answer.index, 0);
    km_receiving_end(&receiving);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(a_snapshot_arrives_in_pieces),
        cmocka_unit_test(what_is_lost_is_sent_again),
        cmocka_unit_test(a_server_that_is_silent_is_given_up),
        cmocka_unit_test(a_piece_that_belongs_nowhere_is_dropped),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
