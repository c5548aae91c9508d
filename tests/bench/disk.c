/* SPDX-License-Identifier: Apache-2.0
 *
 * Usage: disk [SECONDS]
 *
 * Benchmarks the SQLite disk, for SECONDS (3) in each measurement. It writes below $TMPDIR
 * (default /tmp), which must not be a tmpfs.
 */
#include "tests/unit/disk_fixture.h"

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

#define LARGE_SNAPSHOT_LEN 40000000

static double now_us(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec * 1e6 + (double)now.tv_nsec / 1e3;
}

static int compare(const void *a, const void *b)
{
    double x = *(const double *)a;
    double y = *(const double *)b;
    return (x > y) - (x < y);
}

static double sent[1 << 20];
static double latencies[1 << 20];
static unsigned n_latencies;

static void record_latency(struct fixture *fixture, char what, uint64_t index, uint64_t term)
{
    (void)fixture, (void)term;
    if (what == 'A')
        latencies[n_latencies++] = now_us() - sent[index % (1 << 20)];
}

/* Allocated once: filling 40 MB on the event loop would dominate the measurement. */
static struct raft_snapshot snapshot = {.n_bufs = 1};
static struct raft_buffer content;
static bool is_putting;

static void put_done(void *arg)
{
    (void)arg;
    is_putting = false;
}

static void put(struct fixture *fixture, size_t len)
{
    content.len = len;
    snapshot.bufs = &content;
    snapshot.index = fixture->acked;
    snapshot.term = fixture->term;
    snapshot.configuration_index = 1;
    is_putting = true;
    fixture->disk->ops->snapshot_put(fixture->disk, 8192, &snapshot, put_done, NULL);
}

/* Keeps `outstanding` requests of `n` entries in flight for `seconds`, and periodically writes a
 * snapshot of `snapshot_len` bytes. */
static void measure(const char *dir, unsigned outstanding, unsigned n, size_t len, double seconds,
                    size_t snapshot_len)
{
    struct fixture fixture;

    if (fixture_open(&fixture, dir) != KM_OK)
        abort();
    fixture.on_ack = record_latency;
    n_latencies = 0;

    unsigned n_puts = 0;
    uint64_t first = fixture.last;
    uint64_t put_at = fixture.last;
    double began = now_us();
    double end = began + seconds * 1e6;

    do {
        sent[(fixture.last + n) % (1 << 20)] = now_us();
        fixture_append(&fixture, n, len);
        if (fixture.acked - put_at > 20000 && !is_putting) {
            put_at = fixture.acked;
            put(&fixture, snapshot_len);
            n_puts++;
        }

        fixture_wait(&fixture, outstanding - 1);
    } while (now_us() < end && n_latencies < (1 << 20) - 1000);

    fixture_wait(&fixture, 0);
    while (is_putting)
        uv_run(&fixture.loop, UV_RUN_ONCE);

    double all = (now_us() - began) / 1e6;
    qsort(latencies, n_latencies, sizeof(latencies[0]), compare);
    printf("%3u outstanding x %2u entries x %4zu bytes, %2u snapshots of %8zu: %7.0f requests/s "
           "%8.0f entries/s; us "
           "p50 %.0f p99 "
           "%.0f max %.0f\n",
           outstanding, n, len, n_puts, snapshot_len, n_latencies / all,
           (double)(fixture.last - first) / all, latencies[n_latencies / 2],
           latencies[n_latencies * 99 / 100], latencies[n_latencies - 1]);
    fixture_close(&fixture);
}

int main(int argc, char **argv)
{
    double seconds = argc > 1 ? atof(argv[1]) : 3;
    const char *dir = fixture_new_path();

    fixture_create(dir);
    content.base = calloc(1, LARGE_SNAPSHOT_LEN);
    raft_configuration_init(&snapshot.configuration);
    if (!content.base || raft_configuration_add(&snapshot.configuration, 1, "one", RAFT_VOTER) != 0)
        abort();

    for (int round = 0; round < 2; round++) {
        measure(dir, 1, 1, 64, seconds, 1000);
        measure(dir, 64, 1, 64, seconds, 1000);
        measure(dir, 64, 16, 64, seconds, 1000);
        measure(dir, 64, 1, 1024, seconds, 1000);
        measure(dir, 1, 4, 64, seconds, LARGE_SNAPSHOT_LEN);
        measure(dir, 64, 1, 64, seconds, LARGE_SNAPSHOT_LEN);
    }

    struct fixture fixture;
    if (fixture_open(&fixture, dir) != KM_OK)
        abort();

    double began = now_us();
    unsigned n_votes = 0;
    do {
        fixture.disk->ops->set_term(fixture.disk, ++fixture.term);
        fixture.disk->ops->set_vote(fixture.disk, 1);
        n_votes++;
    } while (now_us() < began + seconds * 1e6);

    printf("set_term + set_vote: %.0f us\n", (now_us() - began) / n_votes);

    /* A short or slow run has written no snapshot yet. */
    fixture_append(&fixture, 1, 64);
    fixture_wait(&fixture, 0);
    put(&fixture, LARGE_SNAPSHOT_LEN);
    while (is_putting)
        uv_run(&fixture.loop, UV_RUN_ONCE);

    fixture_close(&fixture);
    began = now_us();
    if (fixture_open(&fixture, dir) != KM_OK)
        abort();

    printf("start with a snapshot of %zu bytes and %zu entries: %.0f ms\n",
           fixture.state.snapshot->bufs[0].len, fixture.state.n_entries, (now_us() - began) / 1000);
    fixture_close(&fixture);
    raft_configuration_close(&snapshot.configuration);
    free(content.base);
    return 0;
}
