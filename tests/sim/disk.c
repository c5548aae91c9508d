/* SPDX-License-Identifier: Apache-2.0
 *
 * The simulated disk. Durable state is kept in the node, and pending writes in a FIFO queue. A
 * crash makes a random prefix of the queue durable and discards the rest, without callbacks.
 * Local snapshots and snapshot reads bypass the queue, as server/disk/disk.h allows.
 *
 * If sim.has_real_storage is set, this is the reference model, and the real storage layer
 * (directory.c) performs the same operations. A restart must then load exactly what the model
 * has, or refuse to start because the files were damaged.
 */
#include "tests/sim/sim.h"

#include "server/disk/disk_load.h"

#include <stdlib.h>
#include <string.h>

static struct incarnation *incarnation_of(struct km_disk *disk)
{
    return (struct incarnation *)((char *)disk - offsetof(struct incarnation, disk));
}

static void *copy(const void *data, size_t len)
{
    void *to = raft_malloc(len + 1);

    if (to == NULL)
        abort();
    if (len > 0)
        memcpy(to, data, len);
    return to;
}

static void cut_entries(struct node *node, raft_index from)
{
    while (node->n_entries > 0 && node->start + node->n_entries - 1 >= from)
        raft_free(node->entries[--node->n_entries].data);
    if (node->n_entries == 0 && node->start > from)
        node->start = from;
}

static void configuration_copy(const struct raft_configuration *from, struct raft_configuration *to)
{
    raft_configuration_init(to);
    for (unsigned i = 0; i < from->n; i++)
        if (raft_configuration_add(to, from->servers[i].id, from->servers[i].address,
                                   from->servers[i].role) != 0)
            abort();
}

static void put_snapshot(struct node *node, const struct raft_snapshot *snapshot, unsigned trailing)
{
    size_t len = 0;
    uint8_t *data;

    if (trailing > 0 && node->snapshot.index >= snapshot->index)
        return;

    for (size_t i = 0; trailing > 0 && i < node->n_entries; i++)
        if (node->entries[i].type == RAFT_CHANGE &&
            node->start + i > snapshot->configuration_index && node->start + i <= snapshot->index)
            fail("server %llu: its snapshot at %llu has the configuration of %llu and lost that of "
                 "%llu",
                 (unsigned long long)node->id, snapshot->index, snapshot->configuration_index,
                 node->start + i);

    for (unsigned i = 0; i < snapshot->n_bufs; i++)
        len += snapshot->bufs[i].len;
    data = copy(NULL, 0);
    data = raft_realloc(data, len + 1);
    len = 0;

    for (unsigned i = 0; i < snapshot->n_bufs; i++) {
        memcpy(data + len, snapshot->bufs[i].base, snapshot->bufs[i].len);
        len += snapshot->bufs[i].len;
    }

    if (node->snapshot.index != 0) {
        raft_free(node->snapshot_buf.base);
        raft_configuration_close(&node->snapshot.configuration);
    }

    node->snapshot.index = snapshot->index;
    node->snapshot.term = snapshot->term;
    node->snapshot.configuration_index = snapshot->configuration_index;
    configuration_copy(&snapshot->configuration, &node->snapshot.configuration);
    node->snapshot_buf = (struct raft_buffer){data, len};
    if (trailing == 0) {
        sim.installs++;
        cut_entries(node, 0);
        node->start = snapshot->index + 1;
        return;
    }

    while (node->n_entries > 0 && node->start + trailing <= snapshot->index) {
        raft_free(node->entries[0].data);
        memmove(node->entries, node->entries + 1, --node->n_entries * sizeof(node->entries[0]));
        node->start++;
    }
}

static void make_durable(struct node *node, const struct disk_op *op)
{
    switch (op->kind) {
    case OP_APPEND:
        cut_entries(node, op->index);
        if (node->n_entries == 0)
            node->start = op->index;
        if (node->start + node->n_entries != op->index)
            fail("server %llu: append at %llu leaves a hole after %llu",
                 (unsigned long long)node->id, op->index, node->start + node->n_entries - 1);

        for (unsigned i = 0; i < op->n; i++) {
            check_entry(node, op->index + i, &op->entries[i]);
            if (node->n_entries == node->cap_entries) {
                node->cap_entries = node->cap_entries ? 2 * node->cap_entries : 256;
                node->entries =
                    realloc(node->entries, node->cap_entries * sizeof(node->entries[0]));
            }

            node->entries[node->n_entries++] = (struct disk_entry){
                op->entries[i].term, op->entries[i].type, op->entries[i].buf.len,
                copy(op->entries[i].buf.base, op->entries[i].buf.len)};
        }
        break;
    case OP_TRUNCATE:
        cut_entries(node, op->index);
        break;
    case OP_PUT:
        put_snapshot(node, op->snapshot, op->trailing);
        break;
    case OP_VOTE:
        node->term = op->index;
        node->vote = op->n;
        break;
    }
}

static struct disk_op *pop_op(struct node *node)
{
    struct disk_op *op = node->ops;

    node->ops = op->next;
    if (node->ops == NULL)
        node->ops_tail = &node->ops;
    return op;
}

/* The real storage layer commits a whole transaction when its first operation completes. */
static void write_directory(struct disk_op *op)
{
    if (!sim.has_real_storage || op->is_written)
        return;

    directory_write(op);
    for (const struct disk_op *end = directory_next_transaction(op); op != end; op = op->next)
        op->is_written = true;
}

static void on_done(void *arg)
{
    struct incarnation *incarnation = arg;
    struct disk_op *op;

    write_directory(incarnation->node->ops);
    op = pop_op(incarnation->node);
    make_durable(incarnation->node, op);
    if (op->cb != NULL && !op->is_early)
        op->cb(op->arg);
    free(op);
}

static void on_early(void *arg)
{
    struct disk_op *op = arg;

    op->cb(op->arg);
}

static uint64_t latency(struct node *node)
{
    if (sim.now < node->disk_slow_until)
        return rnd_between(10 * MS, 80 * MS);
    return !sim.is_calm && chance(0.01) ? rnd_between(2 * MS, 40 * MS) : rnd_between(50, 1500);
}

static void enqueue(struct incarnation *incarnation, struct disk_op op)
{
    struct node *node = incarnation->node;
    struct disk_op *own = malloc(sizeof(*own));

    *own = op;
    own->next = NULL;
    own->incarnation = incarnation;
    if (node->disk_free_at < sim.now)
        node->disk_free_at = sim.now;

    node->disk_free_at += op.kind == OP_TRUNCATE ? 20 : latency(node);

    /* Acknowledge now and write 30 ms later. Copy the entries, as a page cache would. */
    if (sim.mutant.no_sync && op.kind == OP_APPEND) {
        struct raft_entry *copies = calloc(op.n, sizeof(*copies));

        for (unsigned i = 0; i < op.n; i++) {
            copies[i] = op.entries[i];
            copies[i].buf.base = copy(op.entries[i].buf.base, op.entries[i].buf.len);
        }

        own->entries = copies;
        own->is_early = true;
        at(sim.now + 50, incarnation, on_early, own);
        node->disk_free_at += 30 * MS;
    }

    *node->ops_tail = own;
    node->ops_tail = &own->next;
    at(node->disk_free_at, incarnation, on_done, incarnation);
}

/* The loaded state must match the model, with or without the transaction that a crash
 * interrupted. */
static enum km_err load_directory(struct incarnation *incarnation, struct km_disk_state *ret,
                                  struct km_error *error)
{
    struct node *node = incarnation->node;
    struct disk_op *op = node->interrupted;
    enum km_err err = directory_load(incarnation, ret, error);
    const char *what;

    if (err != KM_OK)
        return err;
    if (op != NULL && directory_difference(node, ret) != NULL)
        for (const struct disk_op *end = directory_next_transaction(op); op != end; op = op->next)
            make_durable(node, op);

    node->interrupted = NULL;
    if ((what = directory_difference(node, ret)) != NULL)
        fail("server %llu: the loaded state differs from the model: %s%s",
             (unsigned long long)node->id, what,
             node->is_flipped ? " (the flipped bit was not detected)" : "");
    return KM_OK;
}

static enum km_err disk_load(struct km_disk *disk, struct km_disk_state *ret,
                             struct km_error *error)
{
    struct node *node = incarnation_of(disk)->node;

    if (sim.has_real_storage)
        return load_directory(incarnation_of(disk), ret, error);

    memset(ret, 0, sizeof(*ret));
    ret->term = node->term;
    ret->voted_for = node->vote;
    ret->start_index = node->start;
    ret->n_entries = node->n_entries;
    memcpy(ret->peer_watermarks, node->peer_watermarks, sizeof(ret->peer_watermarks));
    ret->n_peer_watermarks = node->n_peer_watermarks;
    if (node->snapshot.index != 0) {
        ret->snapshot = raft_calloc(1, sizeof(*ret->snapshot));
        *ret->snapshot = node->snapshot;
        configuration_copy(&node->snapshot.configuration, &ret->snapshot->configuration);
        ret->snapshot->bufs = raft_calloc(1, sizeof(struct raft_buffer));
        ret->snapshot->bufs[0] = (struct raft_buffer){
            copy(node->snapshot_buf.base, node->snapshot_buf.len), node->snapshot_buf.len};
        ret->snapshot->n_bufs = 1;
    }

    if (node->n_entries > 0)
        ret->entries = raft_calloc(node->n_entries, sizeof(*ret->entries));

    for (size_t i = 0; i < node->n_entries; i++)
        ret->entries[i] = (struct raft_entry){
            .term = node->entries[i].term,
            .type = node->entries[i].type,
            .buf = {copy(node->entries[i].data, node->entries[i].len), node->entries[i].len}};
    return KM_OK;
}

static enum km_err disk_bootstrap_op(struct km_disk *disk,
                                     const struct raft_configuration *configuration)
{
    (void)disk;
    (void)configuration;
    return KM_ERR_EXISTS;
}

void disk_bootstrap(struct node *node, const struct raft_configuration *configuration)
{
    struct raft_buffer buf;
    struct raft_entry entry = {.term = 1, .type = RAFT_CHANGE};
    struct disk_op op = {.kind = OP_APPEND, .index = 1, .entries = &entry, .n = 1};

    if (raft_configuration_encode(configuration, &buf) != 0)
        abort();
    entry.buf = buf;
    make_durable(node, &op);
    node->term = 1;
    raft_free(buf.base);
    if (sim.has_real_storage)
        directory_bootstrap(node, configuration);
}

static void write_vote(struct incarnation *incarnation)
{
    if (sim.has_real_storage)
        directory_write(&(struct disk_op){.kind = OP_VOTE,
                                          .incarnation = incarnation,
                                          .index = incarnation->node->term,
                                          .n = (unsigned)incarnation->node->vote});
}

/* The term is durable at once, while earlier queued writes may still be lost. That is weaker
 * than a real disk's ordering, and must be harmless too. */
static void disk_set_term(struct km_disk *disk, raft_term term)
{
    struct node *node = incarnation_of(disk)->node;

    if (term == node->term)
        return;

    trace("server %llu: term %llu", (unsigned long long)node->id, term);
    node->term = term;
    node->vote = 0;
    write_vote(incarnation_of(disk));
}

static void disk_set_vote(struct km_disk *disk, raft_id id)
{
    struct node *node = incarnation_of(disk)->node;

    trace("server %llu: votes for %llu in term %llu", (unsigned long long)node->id, id, node->term);
    node->vote = id;
    node->voted_us = sim.now;
    write_vote(incarnation_of(disk));
    if (id != 0 && id != node->id)
        scenario_on_vote(node);
}

static void disk_append(struct km_disk *disk, raft_index first, const struct raft_entry *entries,
                        unsigned n, km_disk_cb cb, void *arg)
{
    enqueue(
        incarnation_of(disk),
        (struct disk_op){
            .kind = OP_APPEND, .index = first, .entries = entries, .n = n, .cb = cb, .arg = arg});
}

static void disk_truncate(struct km_disk *disk, raft_index index)
{
    struct node *node = incarnation_of(disk)->node;

    enqueue(incarnation_of(disk), (struct disk_op){.kind = OP_TRUNCATE, .index = index});
    if (index < node->start + node->n_entries)
        scenario_on_truncate(node);
}

static void on_local_snapshot(void *arg)
{
    struct disk_op *op = arg;

    if (op->snapshot->index > op->incarnation->node->snapshot.index)
        write_directory(op);
    op->incarnation->local_put = NULL;
    make_durable(op->incarnation->node, op);
    op->cb(op->arg);
    free(op);
}

static void disk_snapshot_put(struct km_disk *disk, unsigned trailing,
                              const struct raft_snapshot *snapshot, km_disk_cb cb, void *arg)
{
    struct incarnation *incarnation = incarnation_of(disk);
    struct disk_op *op;

    if (trailing == 0) {
        enqueue(incarnation,
                (struct disk_op){.kind = OP_PUT, .snapshot = snapshot, .cb = cb, .arg = arg});
        scenario_on_install(incarnation->node);
        return;
    }

    op = malloc(sizeof(*op));
    *op = (struct disk_op){.kind = OP_PUT,
                           .incarnation = incarnation,
                           .snapshot = snapshot,
                           .trailing = trailing,
                           .cb = cb,
                           .arg = arg};
    incarnation->local_put = op;

    /* It may be slow, but never overtakes an earlier append. */
    if (incarnation->node->disk_free_at > sim.now)
        at(incarnation->node->disk_free_at + rnd_between(1 * MS, 150 * MS), incarnation,
           on_local_snapshot, op);
    else
        at(sim.now + rnd_between(1 * MS, 150 * MS), incarnation, on_local_snapshot, op);
}

static void on_get(void *arg)
{
    struct disk_op *op = arg;
    struct node *node = op->incarnation->node;
    struct raft_snapshot *snapshot = raft_calloc(1, sizeof(*snapshot));

    if (node->snapshot.index == 0)
        fail("server %llu reads a snapshot that it never took", (unsigned long long)node->id);
    if (sim.has_real_storage) {
        struct raft_snapshot *found = directory_read_snapshot(op->incarnation);

        if (found->index != node->snapshot.index || found->bufs[0].len != node->snapshot_buf.len ||
            memcmp(found->bufs[0].base, node->snapshot_buf.base, node->snapshot_buf.len) != 0)
            fail("server %llu: the snapshot that was read differs from the one written",
                 (unsigned long long)node->id);
        km_disk_snapshot_free(found);
    }

    *snapshot = node->snapshot;
    configuration_copy(&node->snapshot.configuration, &snapshot->configuration);
    snapshot->bufs = raft_calloc(1, sizeof(struct raft_buffer));
    snapshot->bufs[0] = (struct raft_buffer){copy(node->snapshot_buf.base, node->snapshot_buf.len),
                                             node->snapshot_buf.len};
    snapshot->n_bufs = 1;
    op->get_cb(op->arg, snapshot);
    free(op);
}

static void disk_snapshot_get(struct km_disk *disk, km_disk_snapshot_cb cb, void *arg)
{
    struct disk_op *op = malloc(sizeof(*op));
    struct incarnation *incarnation = incarnation_of(disk);

    if (incarnation->read_us != 0 && local_us(incarnation->node) < incarnation->read_us + 950 * MS)
        fail("server %llu reads its snapshot twice within a second",
             (unsigned long long)incarnation->node->id);
    incarnation->read_us = local_us(incarnation->node);
    *op = (struct disk_op){.incarnation = incarnation, .get_cb = cb, .arg = arg};
    at(sim.now + (sim.now < incarnation->node->disk_slow_until ? rnd_between(500 * MS, 900 * MS)
                                                               : rnd_between(1 * MS, 100 * MS)),
       op->incarnation, on_get, op);
}

static void scrub_directory(void *arg)
{
    struct km_disk_writer *writer = arg;

    while (writer->is_collecting)
        km_disk_writer_collect(writer);
    km_disk_writer_scrub(writer);
}

static void disk_scrub(struct km_disk *disk)
{
    struct incarnation *incarnation = incarnation_of(disk);

    incarnation->scrubbed = incarnation->node->start - 1;
    if (sim.has_real_storage)
        scrub_directory(&incarnation->writer);
}

static void disk_save_peer_watermarks(struct km_disk *disk,
                                      const struct km_peer_watermark *peer_watermarks, size_t n)
{
    struct node *node = incarnation_of(disk)->node;

    memcpy(node->peer_watermarks, peer_watermarks, n * sizeof(*peer_watermarks));
    node->n_peer_watermarks = n;
    if (sim.has_real_storage)
        km_disk_writer_save_peer_watermarks(&incarnation_of(disk)->writer, peer_watermarks, n);
}

static unsigned short disk_capacity(struct km_disk *disk)
{
    return sim.now < incarnation_of(disk)->node->disk_full_until ? 1000 : 65535;
}

struct closing {
    struct incarnation *incarnation;
    km_disk_cb cb;
    void *arg;
};

static void on_close(void *arg)
{
    struct closing *closing = arg;

    if (sim.has_real_storage)
        km_disk_writer_close(&closing->incarnation->writer);
    closing->cb(closing->arg);
    free(closing);
}

static void disk_close(struct km_disk *disk, km_disk_cb cb, void *arg)
{
    struct closing *closing = malloc(sizeof(*closing));
    struct incarnation *incarnation = incarnation_of(disk);
    uint64_t end =
        incarnation->node->disk_free_at > sim.now ? incarnation->node->disk_free_at : sim.now;

    *closing = (struct closing){incarnation, cb, arg};

    /* after all pending snapshot operations */
    at(end + 200 * MS, incarnation, on_close, closing);
}

/* Interrupts a transaction: the next one in the queue, otherwise a local snapshot, otherwise a
 * vote. */
static void crash_directory(struct node *node, struct incarnation *incarnation, bool is_power_out)
{
    while (node->ops != NULL && node->ops->is_written)
        make_durable(node, pop_op(node));

    /* The directory has been loaded and is still open. */
    if (incarnation->replica != NULL && incarnation->writer.dir != NULL) {
        bool is_scrubbing = sim.erase_period_ms != 0 && !incarnation->has_ended && chance(0.3);

        if (is_scrubbing &&
            !process_run(scrub_directory, &incarnation->writer, (unsigned)rnd_between(1, 40)))
            incarnation->has_ended = true;
        node->interrupted = node->ops != NULL ? node->ops : incarnation->local_put;
        if (node->interrupted == NULL) {
            node->interrupted = calloc(1, sizeof(*node->interrupted));
            *node->interrupted = (struct disk_op){
                .kind = OP_VOTE, .incarnation = incarnation, .index = node->term + 1};
        }

        if (!incarnation->has_ended &&
            !process_run(directory_write, node->interrupted, (unsigned)rnd_between(1, 16)))
            trace("server %llu: was in the middle of a write", (unsigned long long)node->id);
    }

    if (is_power_out)
        files_cut_power(node);
}

void disk_crash(struct node *node, struct incarnation *incarnation, bool is_power_out)
{
    unsigned kept = 0;

    if (sim.has_real_storage)
        crash_directory(node, incarnation, is_power_out);

    while (!sim.has_real_storage && node->ops != NULL && chance(0.5)) {
        struct disk_op *op = pop_op(node);

        make_durable(node, op);
        free(op);
        kept++;
    }

    if (sim.mutant.torn_install && node->ops != NULL && node->ops->kind == OP_PUT) {
        cut_entries(node, 0);
        node->start = node->ops->snapshot->index + 1;
    }

    trace("server %llu: %u pending writes became durable, the others are lost",
          (unsigned long long)node->id, kept);
    node->ops = NULL;
    node->ops_tail = &node->ops;
    node->disk_free_at = 0;
    if (sim.mutant.forget_vote || (sim.mutant.late_vote && sim.now < node->voted_us + 5 * MS))
        node->vote = 0;
}

/* --- restoring an old copy --- */

void disk_copy(const struct node *node, struct node *ret)
{
    *ret = *node;
    ret->entries = calloc(node->n_entries + 1, sizeof(*ret->entries));
    ret->cap_entries = node->n_entries;

    for (size_t i = 0; i < node->n_entries; i++) {
        ret->entries[i] = node->entries[i];
        ret->entries[i].data = copy(node->entries[i].data, node->entries[i].len);
    }

    if (node->snapshot.index == 0)
        return;

    configuration_copy(&node->snapshot.configuration, &ret->snapshot.configuration);
    ret->snapshot_buf.base = copy(node->snapshot_buf.base, node->snapshot_buf.len);
}

/* Returns true if the node's disk is behind a watermark that it announced. */
static bool is_behind(const struct node *node, const struct km_peer_watermark *announced)
{
    bool has_own = node->n_entries > 0 && node->entries[node->n_entries - 1].term == node->term;

    if (node->term != announced->term)
        return node->term < announced->term;
    return (announced->vote != 0 && node->vote != announced->vote) ||
           announced->last > (has_own ? node->start + node->n_entries - 1 : 0);
}

void disk_restore_copy(struct node *node, const struct node *copy)
{
    const struct km_peer_watermark before = {
        .term = node->term, .vote = node->vote, .last = node->start + node->n_entries - 1};

    node->term = copy->term;
    node->vote = copy->vote;
    node->start = copy->start;
    node->entries = copy->entries;
    node->n_entries = copy->n_entries;
    node->cap_entries = copy->cap_entries;
    node->snapshot = copy->snapshot;
    node->snapshot_buf = copy->snapshot_buf;
    memcpy(node->peer_watermarks, copy->peer_watermarks, sizeof(node->peer_watermarks));
    node->n_peer_watermarks = copy->n_peer_watermarks;
    node->has_lost_writes |= is_behind(node, &before);

    for (unsigned i = 0; i < sim.n_nodes; i++) {
        const struct incarnation *incarnation = sim.nodes[i].incarnation;

        node->has_stale_disk =
            node->has_stale_disk ||
            (incarnation != NULL && is_behind(node, &incarnation->heard[node - sim.nodes]));
        for (size_t k = 0; incarnation != NULL && k < sim.nodes[i].n_peer_watermarks; k++)
            node->has_stale_disk =
                node->has_stale_disk || (sim.nodes[i].peer_watermarks[k].id == node->id &&
                                         is_behind(node, &sim.nodes[i].peer_watermarks[k]));
    }

    trace("server %llu: an old copy of its disk is restored, term %llu, log to %llu%s",
          (unsigned long long)node->id, node->term, node->start + node->n_entries - 1,
          node->has_stale_disk ? ": too old" : "");
}

const struct km_disk_ops sim_disk_ops = {
    .load = disk_load,
    .bootstrap = disk_bootstrap_op,
    .set_term = disk_set_term,
    .set_vote = disk_set_vote,
    .append = disk_append,
    .truncate = disk_truncate,
    .snapshot_put = disk_snapshot_put,
    .snapshot_get = disk_snapshot_get,
    .scrub = disk_scrub,
    .save_peer_watermarks = disk_save_peer_watermarks,
    .capacity = disk_capacity,
    .close = disk_close,
};
