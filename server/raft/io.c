/* SPDX-License-Identifier: Apache-2.0
 *
 * Implements the setup, clock and storage methods of struct raft_io, and libraft's heap. The other
 * methods are in io_message.c and io_snapshot.c. docs/internals/workarounds.md describes libraft's
 * bugs by letter.
 *
 * Invariants: no method fails after raft_start, because the disk terminates the process when a
 * write fails, and no disk callback runs inside a method. Runs on the event loop.
 */
#include "common/util/log.h"
#include "common/util/try.h"
#include "server/disk/disk_load.h"
#include "server/raft/io_private.h"

#include <assert.h>
#include <stdlib.h>
#include <string.h>

struct io_append {
    struct km_io *io;
    struct raft_io_append *req;
    raft_index last;
    raft_term last_term;
};
struct io_put {
    struct km_io *io;
    struct raft_io_snapshot_put *req;
    bool is_local; /* taken here; a snapshot from the leader has no trailing entries */
    raft_index last;
    raft_term last_term;
};

/* --- memory --- */

void *km_io_check_alloc(void *memory)
{
    if (!memory) {
        km_log(KM_LOG_ERROR, "raft: out of memory");
        abort();
    }

    return memory;
}

static void *heap_calloc(void *data, size_t count, size_t size)
{
    (void)data;
    return km_io_check_alloc(calloc(count, size));
}

/* libraft 0.22.0 does not initialize the padding of a configuration entry (bug K). */
static void *heap_malloc(void *data, size_t size)
{
    return heap_calloc(data, 1, size);
}

static void *heap_realloc(void *data, void *memory, size_t size)
{
    (void)data;
    return km_io_check_alloc(realloc(memory, size ? size : 1));
}

/* The batch of received entries that libraft is processing. libraft may free it twice (bug V), so
 * the heap only records the request, and km_io_deliver carries it out once. */
static _Thread_local void *received_batch;
static _Thread_local bool is_batch_released;

static void heap_free(void *data, void *memory)
{
    (void)data;
    if (memory == received_batch)
        is_batch_released = true;
    else
        free(memory);
}

/* After a failed allocation, libraft can go on with invalid log entries, so this heap aborts
 * instead. Only libraft's own disk back end, which is not used, allocates aligned memory. */
static struct raft_heap heap = {
    .malloc = heap_malloc,
    .calloc = heap_calloc,
    .realloc = heap_realloc,
    .free = heap_free,
};

void km_io_deliver(struct km_io *io, struct raft_message *message)
{
    assert(!received_batch);
    if (message->type == RAFT_APPEND_ENTRIES && message->append_entries.n_entries > 0)
        received_batch = message->append_entries.entries[0].batch;

    is_batch_released = false;
    io->recv(&io->raft_io, message);

    if (is_batch_released)
        free(received_batch);
    received_batch = NULL;
}

/* --- storage --- */

static int io_init(struct raft_io *io, raft_id id, const char *address)
{
    (void)address;
    raft_heap_set(&heap);
    km_io_self(io)->id = id;
    return 0;
}

static void copy_configuration(const struct raft_configuration *from,
                               struct raft_configuration *ret)
{
    raft_configuration_init(ret);
    for (unsigned i = 0; i < from->n; i++)
        if (raft_configuration_add(ret, from->servers[i].id, from->servers[i].address,
                                   from->servers[i].role) != 0)
            km_io_check_alloc(NULL);
}

raft_index km_io_configuration(const struct km_disk_state *state, struct raft_configuration *ret)
{
    for (size_t i = state->n_entries; i-- > 0;) {
        if (state->entries[i].type != RAFT_CHANGE ||
            (state->snapshot && state->start_index + i <= state->snapshot->configuration_index))
            continue;
        if (raft_configuration_decode(&state->entries[i].buf, ret) != 0)
            km_io_check_alloc(NULL);
        return state->start_index + i;
    }

    raft_configuration_init(ret);
    if (!state->snapshot)
        return 0;

    copy_configuration(&state->snapshot->configuration, ret);
    return state->snapshot->configuration_index;
}

static bool starts_as_sole_voter(const struct km_io *io)
{
    KM_CLEANUP(raft_configuration_close) struct raft_configuration configuration = {0};

    km_io_configuration(&io->state, &configuration);
    return km_io_is_sole_voter(io, &configuration);
}

static int io_load(struct raft_io *raft_io, raft_term *term, raft_id *voted_for,
                   struct raft_snapshot **snapshot, raft_index *start_index,
                   struct raft_entry *entries[], size_t *n_entries)
{
    struct km_io *io = km_io_self(raft_io);

    /* libraft would let a sole voter lead without starting a new term (bug M). */
    if (starts_as_sole_voter(io) && !KM_MUTANT(KM_MUTANT_BUG_M)) {
        io->state.term++;
        io->state.voted_for = 0;
        io->disk->ops->set_term(io->disk, io->state.term);
        io->sole_term = io->state.term;
    }

    *term = io->term = io->state.term;
    *voted_for = io->vote = io->state.voted_for;
    *snapshot = io->state.snapshot;
    *start_index = io->state.start_index;
    *entries = io->state.entries;
    *n_entries = io->state.n_entries;
    io->next_index = io->state.start_index + io->state.n_entries;
    memset(&io->state, 0, sizeof(io->state));
    return 0;
}

static int io_start(struct raft_io *raft_io, unsigned msecs, raft_io_tick_cb tick,
                    raft_io_recv_cb recv)
{
    struct km_io *io = km_io_self(raft_io);

    (void)msecs; /* replica.c calls km_io_tick at this interval */
    io->tick = tick;
    io->recv = recv;
    return 0;
}

static int io_set_term(struct raft_io *raft_io, raft_term term)
{
    struct km_io *io = km_io_self(raft_io);

    /* libraft sets the same term again with each vote. That must not clear a vote already cast. */
    if (term == io->term)
        return 0;

    io->term = term;
    io->vote = 0;
    io->disk->ops->set_term(io->disk, term);
    return 0;
}

static int io_set_vote(struct raft_io *raft_io, raft_id server_id)
{
    struct km_io *io = km_io_self(raft_io);

    io->disk->ops->set_vote(io->disk, server_id);
    io->vote = server_id;
    return 0;
}

static void on_append(void *arg)
{
    struct io_append *append = arg;
    struct km_io *io = append->io;

    io->stored = append->last;
    io->stored_term = append->last_term;
    append->req->cb(append->req, io->is_closing ? RAFT_CANCELED : 0);
    free(append);
    if (!io->is_closing)
        io->events->on_disk_event(io->arg);
}

static int io_append(struct raft_io *raft_io, struct raft_io_append *req,
                     const struct raft_entry entries[], unsigned n, raft_io_append_cb cb)
{
    struct km_io *io = km_io_self(raft_io);
    struct io_append *append = km_io_check_alloc(malloc(sizeof(*append)));

    /* A barrier holds uninitialized heap memory (bug K), which must not reach the disk. */
    for (unsigned i = 0; i < n; i++)
        if (entries[i].type == RAFT_BARRIER && entries[i].buf.len > 0)
            memset(entries[i].buf.base, 0, entries[i].buf.len);
    req->cb = cb;
    *append = (struct io_append){io, req, io->next_index + n - 1, entries[n - 1].term};
    io->disk->ops->append(io->disk, io->next_index, entries, n, on_append, append);
    io->next_index += n;
    return 0;
}

static int io_truncate(struct raft_io *raft_io, raft_index index)
{
    struct km_io *io = km_io_self(raft_io);

    /* libraft calls this before every append, usually with nothing to remove. */
    if (index < io->next_index) {
        io->disk->ops->truncate(io->disk, index);
        io->next_index = index;
    }

    return 0;
}

/* --- snapshots --- */

static void on_put(void *arg)
{
    struct io_put *put = arg;
    struct km_io *io = put->io;

    if (!put->is_local) {
        io->stored = put->last;
        io->stored_term = put->last_term;
    }

    put->req->cb(put->req, io->is_closing ? RAFT_CANCELED : 0);
    if (put->is_local) {
        assert(io->n_local_puts > 0);
        io->n_local_puts--;
    }

    free(put);
    if (io->n_local_puts == 0)
        km_io_deliver_deferred(io);
    if (!io->is_closing)
        io->events->on_disk_event(io->arg);
}

static int io_snapshot_put(struct raft_io *raft_io, unsigned trailing,
                           struct raft_io_snapshot_put *req, const struct raft_snapshot *snapshot,
                           raft_io_snapshot_put_cb cb)
{
    struct km_io *io = km_io_self(raft_io);
    struct io_put *put = km_io_check_alloc(malloc(sizeof(*put)));

    req->cb = cb;
    *put = (struct io_put){io, req, trailing > 0, snapshot->index, snapshot->term};
    if (trailing > 0)
        io->n_local_puts++;
    else
        io->next_index = snapshot->index + 1;

    io->disk->ops->snapshot_put(io->disk, trailing, snapshot, on_put, put);
    return 0;
}

/* --- clock and shutdown --- */

static raft_time io_time(struct raft_io *raft_io)
{
    struct km_io *io = km_io_self(raft_io);

    /* Do not cache the time: a stale value would shorten the election timers. */
    return io->platform->boottime_us(io->platform) / 1000;
}

static int io_random(struct raft_io *raft_io, int min, int max)
{
    struct km_io *io = km_io_self(raft_io);

    return min + (int)(io->platform->random(io->platform) % (uint64_t)((int64_t)max - min + 1));
}

static void on_closed(void *arg)
{
    struct km_io *io = arg;

    io->close(&io->raft_io);
}

static void io_close(struct raft_io *raft_io, raft_io_close_cb cb)
{
    struct km_io *io = km_io_self(raft_io);

    io->is_closing = true;
    io->close = cb;
    if (io->has_deferred)
        km_codec_free(&io->deferred);

    io->has_deferred = false;
    km_io_snapshot_close(io);
    io->disk->ops->close(io->disk, on_closed, io);
}

void km_io_tick(struct km_io *io)
{
    if (!io->tick || io->is_closing)
        return;

    io->raft_io.capacity = io->disk->ops->capacity(io->disk);
    km_io_snapshot_tick(io);
    km_io_renew_sole_term(io);
    km_io_stagger_elections(io);
    io->tick(&io->raft_io);
}

struct raft_io *km_io_raft(struct km_io *io)
{
    return &io->raft_io;
}

raft_index km_io_stored_index(const struct km_io *io)
{
    return io->stored;
}

struct km_peer_watermark km_io_watermark(const struct km_io *io)
{
    return (struct km_peer_watermark){io->id, io->term, io->vote,
                                      io->stored_term == io->term ? io->stored : 0};
}

enum km_err km_io_new(struct km_platform *platform, struct km_disk *disk,
                      struct km_disk_state *state, const struct km_io_events *events, void *arg,
                      struct km_io **ret)
{
    struct km_io *io = calloc(1, sizeof(*io));

    if (!io)
        return KM_ERR_NOMEM;

    io->platform = platform;
    io->disk = disk;
    io->state = *state;
    io->term = state->term;
    io->vote = state->voted_for;
    io->stored = state->start_index + state->n_entries - 1;
    if (state->n_entries > 0)
        io->stored_term = state->entries[state->n_entries - 1].term;
    else if (state->snapshot)
        io->stored_term = state->snapshot->term;
    memset(state, 0, sizeof(*state));
    io->events = io->sender.events = events;
    io->arg = io->sender.arg = arg;

    /* `bootstrap` and `recover` are never called: server/recovery writes a new log by itself. */
    io->raft_io = (struct raft_io){
        .version = 2,
        .capacity = disk->ops->capacity(disk),
        .impl = io,
        .init = io_init,
        .close = io_close,
        .load = io_load,
        .start = io_start,
        .set_term = io_set_term,
        .set_vote = io_set_vote,
        .send = km_io_send,
        .append = io_append,
        .truncate = io_truncate,
        .snapshot_put = io_snapshot_put,
        .snapshot_get = km_io_snapshot_get,
        .time = io_time,
        .random = io_random,
    };
    *ret = io;
    return KM_OK;
}

void km_io_free(struct km_io *io)
{
    if (!io)
        return;

    km_snapshot_sender_reset(&io->sender);
    km_snapshot_receiver_reset(&io->receiver);
    km_disk_state_free(&io->state);
    free(io);
}

enum km_err km_io_check_state(const struct km_disk_state *state, struct km_error *error)
{
    const struct raft_snapshot *snapshot = state->snapshot;
    raft_index last = state->start_index + state->n_entries - 1;
    raft_term term = 0;

    raft_index covered = snapshot ? snapshot->index : 0;
    if (state->start_index == 0 || state->start_index > covered + 1 || last < covered)
        return km_fail(error, KM_ERR_CORRUPT, "the Raft log does not continue the snapshot");
    if (state->term == 0 && (state->voted_for != 0 || snapshot || state->n_entries != 0))
        return km_fail(error, KM_ERR_CORRUPT, "the Raft state has entries or a vote, but no term");
    if (snapshot && (snapshot->index == 0 || snapshot->term == 0 || snapshot->term > state->term ||
                     snapshot->n_bufs != 1 || snapshot->configuration.n == 0))
        return km_fail(error, KM_ERR_CORRUPT, "the snapshot's metadata is damaged");

    for (size_t i = 0; i < state->n_entries; i++) {
        const struct raft_entry *entry = &state->entries[i];
        bool has_valid_term = entry->term != 0 && entry->term >= term && entry->term <= state->term;
        bool has_valid_type = entry->type >= RAFT_COMMAND && entry->type <= RAFT_CHANGE;
        bool needs_configuration = entry->type == RAFT_CHANGE || (!snapshot && i == 0);
        bool has_configuration =
            entry->type == RAFT_CHANGE &&
            km_codec_check_configuration(entry->buf.base, entry->buf.len) == KM_OK;

        if (!has_valid_term || !has_valid_type || (needs_configuration && !has_configuration))
            return km_fail(error, KM_ERR_CORRUPT, "entry %llu is damaged", state->start_index + i);

        term = entry->term;
    }

    return KM_OK;
}
