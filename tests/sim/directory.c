/* SPDX-License-Identifier: Apache-2.0
 *
 * Runs the real storage layer (server/disk/disk_writer.c and below) on the simulated file
 * system, one transaction at a time, as the storage thread would. disk.c schedules the
 * operations, and its model defines what a restart must find.
 */
#include "tests/sim/sim.h"

#include "server/disk/directory.h"
#include "server/disk/disk_load.h"
#include "server/disk/disk_sqlite.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CLUSTER "sim"

static void names_of(const struct node *node, char dir[32], char name[32])
{
    snprintf(dir, 32, FILES_ROOT "%llu", (unsigned long long)node->id);
    snprintf(name, 32, "s%llu", (unsigned long long)node->id);
}

/* Like km_disk_provision, but without its checks, and with an instance id derived from the seed. */
void directory_create(const struct node *node)
{
    struct km_disk_identity identity = {.cluster = CLUSTER, .server_id = node->id};
    struct km_sql_meta meta = {.first = 1};
    struct km_watermark_state watermark = {0};
    char dir[32];
    struct km_error error = {0};
    int dir_fd;

    names_of(node, dir, identity.name);
    for (size_t i = 0; i < sizeof(identity.instance); i++)
        meta.instance[i] = watermark.instance[i] = identity.instance[i] = (uint8_t)rnd();
    dir_fd = open(dir, O_RDONLY | O_DIRECTORY);
    if (km_sql_create(dir, &meta, &error) != KM_OK ||
        km_watermark_create(dir_fd, &watermark) != KM_OK ||
        km_disk_identity_write(dir_fd, &identity, &error) != KM_OK)
        fail("server %llu: cannot create its data directory: %s", (unsigned long long)node->id,
             KM_ERROR_TEXT(&error));
}

static enum km_err open_writer(const struct node *node, struct km_disk_writer *ret,
                               struct km_error *error)
{
    char dir[32];
    char name[32];

    names_of(node, dir, name);
    return km_disk_writer_open(dir, NULL, CLUSTER, node->id, name, ret, error);
}

void directory_bootstrap(const struct node *node, const struct raft_configuration *configuration)
{
    struct km_disk_writer writer;
    struct km_error error = {0};

    if (open_writer(node, &writer, &error) != KM_OK ||
        km_disk_writer_bootstrap(&writer, configuration) != KM_OK)
        fail("server %llu: cannot bootstrap its data directory: %s", (unsigned long long)node->id,
             KM_ERROR_TEXT(&error));
    km_disk_writer_close(&writer);
}

enum km_err directory_load(struct incarnation *incarnation, struct km_disk_state *ret,
                           struct km_error *error)
{
    struct km_disk_writer *writer = &incarnation->writer;
    enum km_err err = open_writer(incarnation->node, writer, error);

    if (err != KM_OK)
        return err;
    if (sim.mutant.no_full_sync &&
        sqlite3_exec(writer->sql.db, "PRAGMA synchronous=NORMAL", NULL, NULL, NULL) != SQLITE_OK)
        abort();
    if (sim.mutant.no_watermark)
        writer->watermark.state.last = 0;
    return km_disk_writer_load(writer, ret, error);
}

struct disk_op *directory_next_transaction(struct disk_op *op)
{
    if (op->kind == OP_PUT)
        return op->next;

    while (op != NULL && op->kind != OP_PUT)
        op = op->next;
    return op;
}

static void write_snapshot(struct km_disk_writer *writer, const struct disk_op *op)
{
    km_disk_writer_put_start(writer, op->snapshot, op->trailing);
    while (!km_disk_writer_put_step(writer))
        continue;

    while (writer->is_collecting)
        km_disk_writer_collect(writer);
}

void directory_write(void *arg)
{
    const struct disk_op *op = arg;
    const struct disk_op *end = directory_next_transaction(arg);
    struct km_disk_writer *writer = &op->incarnation->writer;
    bool is_vote = op->kind == OP_VOTE;

    if (op->kind == OP_PUT) {
        write_snapshot(writer, op);
        return;
    }

    km_disk_writer_begin(writer);
    for (; op != end; op = op->next) {
        if (op->kind == OP_VOTE)
            km_disk_writer_set_vote(writer, op->index, op->n);
        if (op->kind == OP_APPEND)
            km_disk_writer_append(writer, op->index, op->entries, op->n);
        if (sim.mutant.no_lower)
            writer->watermark.state.last = 0;
        if (op->kind == OP_TRUNCATE)
            km_disk_writer_truncate(writer, op->index);
    }

    km_disk_writer_commit(writer, is_vote);
    km_disk_writer_maintain(writer);
}

struct raft_snapshot *directory_read_snapshot(struct incarnation *incarnation)
{
    struct raft_snapshot *snapshot;

    km_disk_writer_get_start(&incarnation->writer);
    while ((snapshot = km_disk_writer_get_step(&incarnation->writer)) == NULL)
        continue;

    return snapshot;
}

static bool is_same(const void *a, size_t a_len, const void *b, size_t b_len)
{
    return a_len == b_len && (a_len == 0 || memcmp(a, b, a_len) == 0);
}

const char *directory_difference(const struct node *node, const struct km_disk_state *state)
{
    const struct raft_snapshot *snapshot = state->snapshot;

    if (state->term != node->term)
        return "term";
    if (state->voted_for != node->vote)
        return "vote";
    if ((snapshot != NULL ? snapshot->index : 0) != node->snapshot.index)
        return "snapshot's index";
    if (snapshot != NULL && (snapshot->term != node->snapshot.term ||
                             snapshot->configuration_index != node->snapshot.configuration_index ||
                             !is_same(snapshot->bufs[0].base, snapshot->bufs[0].len,
                                      node->snapshot_buf.base, node->snapshot_buf.len)))
        return "snapshot";
    if (state->start_index != node->start)
        return "first entry's index";

    if (state->n_entries != node->n_entries)
        return "number of entries";

    for (size_t i = 0; i < node->n_entries; i++)
        if (state->entries[i].term != node->entries[i].term ||
            state->entries[i].type != node->entries[i].type ||
            !is_same(state->entries[i].buf.base, state->entries[i].buf.len, node->entries[i].data,
                     node->entries[i].len))
            return "entries";
    if (!node->is_flipped &&
        !is_same(state->peer_watermarks,
                 state->n_peer_watermarks * sizeof(state->peer_watermarks[0]),
                 node->peer_watermarks, node->n_peer_watermarks * sizeof(node->peer_watermarks[0])))
        return "peer watermarks";

    return NULL;
}

/* Implements the no-crc mutant through the linker's --wrap (tests/local.mk). */
uint32_t __real_km_crc32c(uint32_t crc, const void *data, size_t len);
uint32_t __wrap_km_crc32c(uint32_t crc, const void *data, size_t len);
uint32_t __wrap_km_crc32c(uint32_t crc, const void *data, size_t len)
{
    return sim.mutant.no_crc ? 0 : __real_km_crc32c(crc, data, len);
}
