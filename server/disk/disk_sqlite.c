/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the storage thread, and the queues between it and the event loop:
 *
 *     event loop                         storage thread
 *     append, truncate, put, get    ->   queue: batched into one transaction, up to the next put
 *     set_term, set_vote (blocking) ->   call:  runs as the next transaction
 *     callbacks, in order           <-   done   (uv_async)
 *
 * Between two batches, the storage thread performs one step each of writing a snapshot, reading
 * a snapshot and deleting obsolete rows, so appends never wait for a large snapshot. A snapshot
 * from the leader (trailing 0) replaces the log, so the queue waits until it is complete.
 *
 * A term or vote may overtake queued appends. That is safe: it only makes the server's
 * commitment durable earlier.
 */
#include "server/disk/disk_sqlite.h"

#include "common/util/clock.h"
#include "common/util/try.h"
#include "server/disk/disk_writer.h"
#include "server/util/thread.h"

#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/queue.h>
#include <time.h>

#define GROUP_BYTES_MAX (8u * 1024 * 1024) /* maximum bytes of entries per transaction */

enum op { APPEND, TRUNCATE, PUT, GET };

struct request {
    STAILQ_ENTRY(request) link;
    enum op op;
    raft_index index;
    const struct raft_entry *entries;
    unsigned n;        /* of `entries` */
    unsigned trailing; /* entries to keep before `snapshot` */
    const struct raft_snapshot *snapshot;
    struct raft_snapshot *read_snapshot;
    km_disk_cb cb;
    km_disk_snapshot_cb snapshot_cb;
    void *arg;
};
STAILQ_HEAD(list, request);

/* A request that blocks the event loop until it is done. There is at most one. */
struct call {
    enum { LOAD, BOOTSTRAP, VOTE } kind;
    raft_term term;
    raft_id vote;
    const struct raft_configuration *configuration;
    struct km_disk_state *state;
    struct km_error *error;
    enum km_err err;
    bool is_done;
};

struct sqlite_disk {
    struct km_disk base;
    /* Used by the event loop only. */
    uv_async_t async;
    pthread_t thread;
    raft_term term;
    raft_id vote;
    bool is_loaded;
    bool is_closing;
    km_disk_cb close_cb;
    void *close_arg;
    /* Shared; protected by `lock` unless atomic. */
    pthread_mutex_t lock;
    pthread_cond_t work;
    pthread_cond_t call_done;
    struct list queue;
    struct list done;
    struct call *call;
    bool is_quitting;
    bool is_finished;
    struct km_peer_watermark *peer_watermarks; /* waiting to be written, or NULL */
    size_t n_peer_watermarks;
    atomic_ushort capacity;
    atomic_bool wants_scrub;
    /* Used by the storage thread only. */
    struct km_disk_writer writer;
    struct list gets;    /* pending snapshot reads */
    struct request *put; /* the snapshot that is being written */
};

static struct request *list_pop(struct list *list)
{
    struct request *request = STAILQ_FIRST(list);

    STAILQ_REMOVE_HEAD(list, link);
    return request;
}

/* --- storage thread --- */

static void run_call(struct sqlite_disk *disk, struct call *call)
{
    struct km_disk_writer *writer = &disk->writer;
    enum km_err err = KM_OK;

    switch (call->kind) {
    case LOAD:
        err = km_disk_writer_load(writer, call->state, call->error);
        break;
    case BOOTSTRAP:
        err = km_disk_writer_bootstrap(writer, call->configuration);
        break;
    case VOTE:
        km_disk_writer_begin(writer);
        km_disk_writer_set_vote(writer, call->term, call->vote);
        km_disk_writer_commit(writer, true /* sync the watermark */);
        break;
    }

    pthread_mutex_lock(&disk->lock);
    call->err = err;
    call->is_done = true;
    disk->call = NULL;
    pthread_cond_signal(&disk->call_done);
    pthread_mutex_unlock(&disk->lock);
}

/* Returns true if the first queued request can start. The caller holds the lock. */
static bool queue_is_ready(const struct sqlite_disk *disk)
{
    const struct request *head = STAILQ_FIRST(&disk->queue);

    if (!head)
        return false;
    if (disk->put && disk->put->trailing == 0 /* from the leader */)
        return false;

    return head->op != PUT || !disk->put;
}

/* Moves appends and truncations to `group`, up to the size limit or the next snapshot. A
 * snapshot starts only if `group` is empty. The caller holds the lock. */
static void take_group(struct sqlite_disk *disk, struct list *group)
{
    size_t bytes = 0;

    while (queue_is_ready(disk) && bytes < GROUP_BYTES_MAX) {
        struct request *head = STAILQ_FIRST(&disk->queue);
        if (head->op == PUT && !STAILQ_EMPTY(group))
            return;

        list_pop(&disk->queue);
        if (head->op == GET) {
            STAILQ_INSERT_TAIL(&disk->gets, head, link);
            continue;
        }

        if (head->op == PUT) {
            disk->put = head;
            return;
        }

        STAILQ_INSERT_TAIL(group, head, link);
        for (unsigned i = 0; head->op == APPEND && i < head->n; i++)
            bytes += head->entries[i].buf.len;
    }
}

static void write_group(struct sqlite_disk *disk, struct list *group)
{
    struct km_disk_writer *writer = &disk->writer;
    const struct request *request;

    km_disk_writer_begin(writer);
    for (request = STAILQ_FIRST(group); request; request = STAILQ_NEXT(request, link))
        if (request->op == APPEND)
            km_disk_writer_append(writer, request->index, request->entries, request->n);
        else
            km_disk_writer_truncate(writer, request->index);
    km_disk_writer_commit(writer, false /* sync the watermark */);
}

static void complete(struct sqlite_disk *disk, struct list *requests)
{
    if (STAILQ_EMPTY(requests))
        return;

    pthread_mutex_lock(&disk->lock);
    STAILQ_CONCAT(&disk->done, requests);
    pthread_mutex_unlock(&disk->lock);
    uv_async_send(&disk->async);
}

static void advance_put(struct sqlite_disk *disk, struct list *finished)
{
    if (!disk->put)
        return;
    if (!disk->writer.put.snapshot)
        km_disk_writer_put_start(&disk->writer, disk->put->snapshot, disk->put->trailing);
    if (!km_disk_writer_put_step(&disk->writer))
        return;

    STAILQ_INSERT_TAIL(finished, disk->put, link);
    disk->put = NULL;
}

static void advance_get(struct sqlite_disk *disk, struct list *finished)
{
    if (STAILQ_EMPTY(&disk->gets))
        return;
    if (!disk->writer.get.snapshot)
        km_disk_writer_get_start(&disk->writer);

    struct raft_snapshot *snapshot = km_disk_writer_get_step(&disk->writer);
    if (!snapshot)
        return;

    struct request *request = list_pop(&disk->gets);
    request->read_snapshot = snapshot;
    STAILQ_INSERT_TAIL(finished, request, link);
}

/* Waits for work, but at most one second, so that the watermark is synced regularly. The caller
 * holds the lock. */
static void wait_for_work(struct sqlite_disk *disk)
{
    struct timespec until = km_clock_after(CLOCK_MONOTONIC, 1000);
    while (!disk->call && !queue_is_ready(disk) && !disk->is_quitting && !disk->wants_scrub)
        if (pthread_cond_timedwait(&disk->work, &disk->lock, &until) != 0)
            return;
}

static void *storage_main(void *arg)
{
    struct sqlite_disk *disk = arg;
    struct km_disk_writer *writer = &disk->writer;

    for (;;) {
        struct list group = STAILQ_HEAD_INITIALIZER(group);
        struct list finished = STAILQ_HEAD_INITIALIZER(finished);

        pthread_mutex_lock(&disk->lock);
        bool is_busy = disk->put || !STAILQ_EMPTY(&disk->gets) || writer->is_collecting;
        if (!is_busy)
            wait_for_work(disk);

        struct call *call = disk->call;
        take_group(disk, &group);
        struct km_peer_watermark *peer_watermarks = disk->peer_watermarks;
        size_t n_peer_watermarks = disk->n_peer_watermarks;
        disk->peer_watermarks = NULL;
        bool is_last = disk->is_quitting && STAILQ_EMPTY(&disk->queue) && STAILQ_EMPTY(&group) &&
                       !call && !disk->put && STAILQ_EMPTY(&disk->gets);
        pthread_mutex_unlock(&disk->lock);

        /* Peer watermarks do not wake this thread, so they wait for up to a second. */
        if (peer_watermarks)
            km_disk_writer_save_peer_watermarks(writer, peer_watermarks, n_peer_watermarks);

        free(peer_watermarks);
        if (is_last && !disk->wants_scrub)
            break;

        if (call)
            run_call(disk, call);
        if (!STAILQ_EMPTY(&group))
            write_group(disk, &group);

        complete(disk, &group);
        advance_put(disk, &finished);
        advance_get(disk, &finished);
        complete(disk, &finished);

        if (writer->is_collecting)
            km_disk_writer_collect(writer);
        if (!writer->is_collecting && atomic_exchange(&disk->wants_scrub, false))
            km_disk_writer_scrub(writer);

        km_disk_writer_maintain(writer);
        atomic_store_explicit(&disk->capacity, km_disk_writer_capacity(writer),
                              memory_order_relaxed);
    }

    km_disk_writer_close(writer);
    pthread_mutex_lock(&disk->lock);
    disk->is_finished = true;
    pthread_mutex_unlock(&disk->lock);
    uv_async_send(&disk->async);
    return NULL;
}

/* --- event loop thread --- */

static void on_closed(uv_handle_t *handle)
{
    struct sqlite_disk *disk = handle->data;

    km_disk_cb cb = disk->close_cb;
    void *arg = disk->close_arg;
    pthread_mutex_destroy(&disk->lock);
    pthread_cond_destroy(&disk->work);
    pthread_cond_destroy(&disk->call_done);
    free(disk);
    if (cb)
        cb(arg);
}

static void on_async(uv_async_t *async)
{
    struct sqlite_disk *disk = async->data;
    struct list done = STAILQ_HEAD_INITIALIZER(done);

    pthread_mutex_lock(&disk->lock);
    STAILQ_CONCAT(&done, &disk->done);

    bool is_finished = disk->is_finished;
    pthread_mutex_unlock(&disk->lock);

    while (!STAILQ_EMPTY(&done)) {
        struct request *request = list_pop(&done);
        if (request->op == GET)
            request->snapshot_cb(request->arg, request->read_snapshot);
        else if (request->cb)
            request->cb(request->arg);
        free(request);
    }

    if (!is_finished)
        return;

    pthread_join(disk->thread, NULL);
    uv_close((uv_handle_t *)&disk->async, on_closed);
}

static struct sqlite_disk *from_base(struct km_disk *base)
{
    return (struct sqlite_disk *)base;
}

static enum km_err call_and_wait(struct sqlite_disk *disk, struct call *call)
{
    pthread_mutex_lock(&disk->lock);
    assert(!disk->call && !disk->is_quitting);
    disk->call = call;
    pthread_cond_signal(&disk->work);

    while (!call->is_done)
        pthread_cond_wait(&disk->call_done, &disk->lock);
    pthread_mutex_unlock(&disk->lock);
    return call->err;
}

static enum km_err load(struct km_disk *base, struct km_disk_state *ret, struct km_error *error)
{
    struct sqlite_disk *disk = from_base(base);
    struct call call = {.kind = LOAD, .state = ret, .error = error};

    assert(!disk->is_loaded && !disk->is_closing);
    KM_TRY(call_and_wait(disk, &call));

    disk->term = ret->term;
    disk->vote = ret->voted_for;
    disk->is_loaded = true;
    return KM_OK;
}

static enum km_err bootstrap(struct km_disk *base, const struct raft_configuration *configuration)
{
    struct sqlite_disk *disk = from_base(base);
    struct call call = {.kind = BOOTSTRAP, .configuration = configuration};

    assert(!disk->is_closing);
    KM_TRY(call_and_wait(disk, &call));
    disk->term = 1;
    return KM_OK;
}

static void set_vote_in(struct sqlite_disk *disk, raft_term term, raft_id vote)
{
    struct call call = {.kind = VOTE, .term = term, .vote = vote};

    assert(disk->is_loaded && !disk->is_closing);
    enum km_err err = call_and_wait(disk, &call);
    assert(err == KM_OK);
    disk->term = term;
    disk->vote = vote;
}

static void set_term(struct km_disk *base, raft_term term)
{
    struct sqlite_disk *disk = from_base(base);

    assert(term >= disk->term);

    /* libraft sets the current term again with every vote. That must not clear the vote. */
    if (term != disk->term)
        set_vote_in(disk, term, 0);
}

static void set_vote(struct km_disk *base, raft_id server_id)
{
    struct sqlite_disk *disk = from_base(base);
    assert(disk->vote == 0 || disk->vote == server_id); /* at most one vote per term */
    if (server_id != disk->vote)
        set_vote_in(disk, disk->term, server_id);
}

static void submit(struct km_disk *base, const struct request *filled)
{
    struct sqlite_disk *disk = from_base(base);

    assert(disk->is_loaded && !disk->is_closing);
    struct request *request = malloc(sizeof(*request));
    if (!request)
        km_disk_stop_process(disk->writer.dir, "request", km_err_text(KM_ERR_NOMEM));

    *request = *filled;
    pthread_mutex_lock(&disk->lock);

    bool was_empty = STAILQ_EMPTY(&disk->queue);
    STAILQ_INSERT_TAIL(&disk->queue, request, link);
    if (was_empty)
        pthread_cond_signal(&disk->work);
    pthread_mutex_unlock(&disk->lock);
}

static void append(struct km_disk *base, raft_index first, const struct raft_entry *entries,
                   unsigned n, km_disk_cb cb, void *arg)
{
    submit(base,
           &(struct request){
               .op = APPEND, .index = first, .entries = entries, .n = n, .cb = cb, .arg = arg});
}

static void truncate_from(struct km_disk *base, raft_index index)
{
    submit(base, &(struct request){.op = TRUNCATE, .index = index});
}

static void snapshot_put(struct km_disk *base, unsigned trailing,
                         const struct raft_snapshot *snapshot, km_disk_cb cb, void *arg)
{
    submit(base, &(struct request){
                     .op = PUT, .trailing = trailing, .snapshot = snapshot, .cb = cb, .arg = arg});
}

static void snapshot_get(struct km_disk *base, km_disk_snapshot_cb cb, void *arg)
{
    submit(base, &(struct request){.op = GET, .snapshot_cb = cb, .arg = arg});
}

static void scrub(struct km_disk *base)
{
    struct sqlite_disk *disk = from_base(base);

    pthread_mutex_lock(&disk->lock);
    disk->wants_scrub = true;
    pthread_cond_signal(&disk->work);
    pthread_mutex_unlock(&disk->lock);
}

static void save_peer_watermarks(struct km_disk *base,
                                 const struct km_peer_watermark *peer_watermarks, size_t n)
{
    struct sqlite_disk *disk = from_base(base);
    struct km_peer_watermark *copy = malloc((n + 1) * sizeof(*copy));

    if (!copy)
        return;

    memcpy(copy, peer_watermarks, n * sizeof(*copy));
    pthread_mutex_lock(&disk->lock);
    free(disk->peer_watermarks);
    disk->peer_watermarks = copy;
    disk->n_peer_watermarks = n;
    pthread_mutex_unlock(&disk->lock);
}

static unsigned short capacity(struct km_disk *base)
{
    return atomic_load_explicit(&from_base(base)->capacity, memory_order_relaxed);
}

static void close_disk(struct km_disk *base, km_disk_cb cb, void *arg)
{
    struct sqlite_disk *disk = from_base(base);

    assert(!disk->is_closing);
    disk->is_closing = true;
    disk->close_cb = cb;
    disk->close_arg = arg;
    pthread_mutex_lock(&disk->lock);
    disk->is_quitting = true;
    pthread_cond_signal(&disk->work);
    pthread_mutex_unlock(&disk->lock);
}

static const struct km_disk_ops ops = {
    .load = load,
    .bootstrap = bootstrap,
    .set_term = set_term,
    .set_vote = set_vote,
    .append = append,
    .truncate = truncate_from,
    .snapshot_put = snapshot_put,
    .snapshot_get = snapshot_get,
    .scrub = scrub,
    .save_peer_watermarks = save_peer_watermarks,
    .capacity = capacity,
    .close = close_disk,
};

static void free_unstarted(uv_handle_t *handle)
{
    free(handle->data);
}

enum km_err km_disk_sqlite_open(const char *dir, const char *watermark_dir, const char *cluster,
                                uint64_t server_id, const char *name, uv_loop_t *loop,
                                struct km_disk **ret, struct km_error *error)
{
    KM_CLEANUP(km_freep) struct sqlite_disk *disk = calloc(1, sizeof(*disk));
    if (!disk)
        return km_fail(error, KM_ERR_NOMEM, "%s", km_err_text(KM_ERR_NOMEM));

    KM_TRY(km_disk_writer_open(dir, watermark_dir, cluster, server_id, name, &disk->writer, error));

    pthread_mutex_init(&disk->lock, NULL);
    km_cond_init_monotonic(&disk->work);
    pthread_cond_init(&disk->call_done, NULL);
    STAILQ_INIT(&disk->queue);
    STAILQ_INIT(&disk->done);
    STAILQ_INIT(&disk->gets);
    disk->base.ops = &ops;
    disk->async.data = disk;
    atomic_store(&disk->capacity, km_disk_writer_capacity(&disk->writer));
    if (uv_async_init(loop, &disk->async, on_async) != 0) {
        km_disk_writer_close(&disk->writer);
        return km_fail(error, KM_ERR_IO, "uv_async_init failed");
    }

    if (!km_thread_start(&disk->thread, NULL, "km-disk", storage_main, disk)) {
        km_disk_writer_close(&disk->writer);
        uv_close((uv_handle_t *)&KM_TAKE(disk)->async, free_unstarted);
        return km_fail(error, KM_ERR_NOMEM, "cannot start the storage thread");
    }

    *ret = &KM_TAKE(disk)->base;
    return KM_OK;
}
