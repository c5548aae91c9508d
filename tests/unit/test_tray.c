/* SPDX-License-Identifier: Apache-2.0
 *
 * Trays beside a socket pair: each message comes once and whole whichever way it takes, nothing of
 * it stays in the shared memory, and what the other end scribbles there does no harm.
 */
#define _GNU_SOURCE /* memmem */
#include "server/backend/pkcs11/ipc/channel.h"
#include "server/backend/pkcs11/ipc/hsm.pb-c.h"
#include "tests/unit/unit.h"
#include "tests/unit/wait.h"

#include "common/util/clock.h"

#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

static struct km_talk ends[2];
static int memory;
static atomic_bool stops;

static int open_ends(void **state)
{
    int pair[2];

    (void)state;

    memory = km_trays_make(1);
    assert_true(memory >= 0 && socketpair(AF_UNIX, SOCK_SEQPACKET, 0, pair) == 0);

    for (int i = 0; i < 2; i++) {
        km_talk_init(&ends[i], pair[i]);
        km_trays_init(&ends[i].trays, memory, 0, i == 1);
        km_talk_hurry(&ends[i], true);
        km_talk_patience(&ends[i], WAIT_TIMEOUT_MS);
    }

    stops = false;
    return 0;
}

static int close_ends(void **state)
{
    (void)state;
    km_talk_fini(&ends[0]);
    km_talk_fini(&ends[1]);
    return close(memory);
}

/* Now and then about as long as the other end watches, which never tires of it. */
static void dawdle(struct km_talk *talk, unsigned *seed)
{
    talk->trays.skips = 0;
    if (rand_r(seed) % 4 == 0)
        usleep((unsigned)rand_r(seed) % 150);
}

static void *echo(void *arg)
{
    ProtobufCMessage *message;
    enum km_err err = KM_OK;
    unsigned seed = 2;

    while (err == KM_OK && km_talk_receive(arg, &kmh__answer__descriptor, &message) == KM_OK) {
        dawdle(arg, &seed);
        err = km_talk_send(arg, message);
        protobuf_c_message_free_unpacked(message, NULL);
    }

    return NULL;
}

static void each_message_comes_once_and_leaves_nothing(void **state)
{
    static uint8_t data[3 * KM_TRAY_MAX];
    static uint8_t left[2 * KM_PACKET_MAX];
    Kmh__Answer sent = KMH__ANSWER__INIT;
    unsigned seed = 1;
    pthread_t thread;

    (void)state;

    memset(data, 's', sizeof(data));
    assert_int_equal(pthread_create(&thread, NULL, echo, &ends[1]), 0);

    for (size_t len = 1; len < sizeof(data); len += len < KM_TRAY_MAX ? 1 : 100) {
        ProtobufCMessage *back = NULL;
        sent.data = (ProtobufCBinaryData){len, data};
        dawdle(&ends[0], &seed);
        assert_int_equal(km_talk_send(&ends[0], &sent.base), KM_OK);
        assert_int_equal(km_talk_receive(&ends[0], &kmh__answer__descriptor, &back), KM_OK);
        assert_int_equal(((Kmh__Answer *)back)->data.len, len);
        assert_memory_equal(((Kmh__Answer *)back)->data.data, data, len);
        protobuf_c_message_free_unpacked(back, NULL);
        assert_true(pread(memory, left, sizeof(left), 0) > 2 * KM_TRAY_MAX);
        assert_null(memmem(left, sizeof(left), "ssss", 4));
    }

    shutdown(ends[0].fd, SHUT_RDWR);
    pthread_join(thread, NULL);
}

/* Fills the tray whenever it is watched (tray.c: state 1 becomes 2), with lengths that are too
 * long, then a good one.
 */
static void *scribble(void *arg)
{
    static const unsigned lens[] = {KM_TRAY_MAX + 1, UINT32_MAX, 7};
    atomic_uint *state = arg;
    atomic_uint *len = state + 1;

    for (size_t i = 0; i < 3 && !stops;) {
        unsigned watched = 1;
        if (*state != watched)
            continue;

        *len = lens[i];
        i += atomic_compare_exchange_strong(state, &watched, 2);
    }

    return NULL;
}

static void the_other_end_is_not_believed(void **state)
{
    struct km_trays *trays = &ends[0].trays;
    uint8_t message[KM_TRAY_MAX] = {0};
    pthread_t thread;
    size_t len = 0;

    (void)state;

    assert_int_equal(ftruncate(memory, 0), -1);
    assert_int_equal(pthread_create(&thread, NULL, scribble, ends[1].trays.out), 0);

    for (int64_t end = km_now_ms() + WAIT_TIMEOUT_MS; len == 0 && km_now_ms() < end;) {
        assert_false(km_trays_put(trays, message, 1)); /* nobody watches there */
        trays->skips = 0;
        len = km_trays_watch(trays, message);
    }

    stops = true;
    pthread_join(thread, NULL);
    assert_int_equal(len, 7);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test_setup_teardown(each_message_comes_once_and_leaves_nothing, open_ends,
                                        close_ends),
        cmocka_unit_test_setup_teardown(the_other_end_is_not_believed, open_ends, close_ends),
    };

    return cmocka_run_group_tests(tests, NULL, NULL);
}
