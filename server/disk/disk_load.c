/* SPDX-License-Identifier: Apache-2.0
 *
 * Loads the Raft state at startup. sql.c verifies each row; this file verifies that the rows
 * form a snapshot and a contiguous log that continues it, and that they reach the watermark.
 *
 * Nothing is ever repaired, because a repaired server could have lost votes or entries that it
 * acknowledged. Runs on the storage thread while the event loop waits.
 */
#include "server/disk/disk_load.h"

#include "common/util/try.h"
#include "server/disk/crc32c.h"

#include <assert.h>
#include <string.h>

#define REBUILD "rebuild this server under a new id"
typedef unsigned long long ull;

void km_disk_snapshot_free(struct raft_snapshot *snapshot)
{
    if (!snapshot)
        return;

    raft_configuration_close(&snapshot->configuration);
    if (snapshot->bufs)
        raft_free(snapshot->bufs[0].base);
    raft_free(snapshot->bufs);
    raft_free(snapshot);
}

void km_disk_state_free(struct km_disk_state *state)
{
    for (size_t i = 0; i < state->n_entries; i++)
        raft_free(state->entries[i].buf.base);
    raft_free(state->entries);
    km_disk_snapshot_free(state->snapshot);
    memset(state, 0, sizeof(*state));
}

size_t km_disk_chunk_len(uint64_t len, uint64_t n)
{
    uint64_t left = len - n * KM_SQL_CHUNK_LEN;
    return left < KM_SQL_CHUNK_LEN ? (size_t)left : KM_SQL_CHUNK_LEN;
}

KM_DEFINE_CLEANUP(free_snapshot, struct raft_snapshot, km_disk_snapshot_free)
KM_DEFINE_CLEANUP(free_raft_memory, void, raft_free)

enum km_err km_disk_snapshot_new(const struct km_sql_snapshot *row, struct raft_snapshot **ret)
{
    KM_CLEANUP(free_raft_memory) void *configuration = row->configuration.base;
    KM_CLEANUP(free_snapshot) struct raft_snapshot *snapshot = raft_calloc(1, sizeof(*snapshot));

    if (!snapshot)
        return KM_ERR_NOMEM;

    raft_configuration_init(&snapshot->configuration);
    snapshot->index = row->index;
    snapshot->term = row->term;
    snapshot->configuration_index = row->configuration_index;
    snapshot->n_bufs = 1;
    snapshot->bufs = raft_calloc(1, sizeof(*snapshot->bufs));
    if (!snapshot->bufs)
        return KM_ERR_NOMEM;

    snapshot->bufs[0] = (struct raft_buffer){raft_malloc(row->len + 1), row->len};
    if (!snapshot->bufs[0].base)
        return KM_ERR_NOMEM;
    if (raft_configuration_decode(&row->configuration, &snapshot->configuration) != 0)
        return KM_ERR_CORRUPT;

    *ret = KM_TAKE(snapshot);
    return KM_OK;
}

static enum km_err fail_in_database(const struct km_sql *sql, enum km_err err,
                                    struct km_error *error)
{
    struct km_error cause = sql->error;

    km_error_amend(&cause, "raft.db: %s", cause.cause);
    return km_fail_from(error, err, &cause);
}

static enum km_err load_snapshot(struct km_sql *sql, uint64_t id, struct raft_snapshot **ret,
                                 struct km_error *error)
{
    KM_CLEANUP(free_snapshot) struct raft_snapshot *snapshot = NULL;
    struct km_sql_snapshot row = {0};
    uint32_t crc = 0;

    enum km_err err = km_sql_get_snapshot(sql, id, &row);
    if (err == KM_ERR_NOT_FOUND)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: the snapshot's row is missing: the snapshot is damaged" KM_REMEDY REBUILD);
    if (err)
        return fail_in_database(sql, err, error);

    err = km_disk_snapshot_new(&row, &snapshot);
    if (err == KM_ERR_CORRUPT)
        return km_fail(error, err,
                       "raft.db: cannot decode the snapshot's configuration" KM_REMEDY REBUILD);
    if (err)
        return km_fail(error, err, "raft.db: snapshot of %llu bytes: out of memory", (ull)row.len);
    if (row.n_chunks != (row.len + KM_SQL_CHUNK_LEN - 1) / KM_SQL_CHUNK_LEN)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: the snapshot of %llu bytes has %llu chunks" KM_REMEDY REBUILD,
                       (ull)row.len, (ull)row.n_chunks);

    for (uint64_t n = 0; n < row.n_chunks; n++) {
        uint8_t *chunk = (uint8_t *)snapshot->bufs[0].base + n * KM_SQL_CHUNK_LEN;
        size_t chunk_len = km_disk_chunk_len(row.len, n);

        err = km_sql_get_chunk(sql, id, n, chunk, chunk_len);
        if (err)
            return fail_in_database(sql, err, error);
        crc = km_crc32c(crc, chunk, chunk_len);
    }

    if (crc != row.data_crc)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: the snapshot's checksum differs" KM_REMEDY REBUILD);

    *ret = KM_TAKE(snapshot);
    return KM_OK;
}

struct entry_loader {
    struct km_disk_state *state;
    size_t capacity;
    uint64_t term;    /* of the previous entry */
    bool has_message; /* take_entry failed and has set `error` */
    struct km_error *error;
};

/* Appends one row to the loaded state, after checking that it continues the log. */
static enum km_err take_entry(void *arg, uint64_t index, uint64_t term, int type, const void *data,
                              size_t len)
{
    struct entry_loader *entry_loader = arg;
    struct km_disk_state *state = entry_loader->state;
    struct km_error *error = entry_loader->error;

    entry_loader->has_message = true;
    uint64_t expected = state->start_index + state->n_entries;
    if (index != expected || state->n_entries == entry_loader->capacity)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: entry %llu is missing: the log is damaged" KM_REMEDY REBUILD,
                       (ull)expected);
    if (term < entry_loader->term || term > state->term)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: entry %llu has term %llu, but the previous entry has term %llu "
                       "and the current term is %llu" KM_REMEDY REBUILD,
                       (ull)index, (ull)term, (ull)entry_loader->term, (ull)state->term);

    struct raft_entry entry = {.term = term, .type = (unsigned short)type, .buf = {.len = len}};
    if (len > 0) {
        entry.buf.base = raft_malloc(len);
        if (!entry.buf.base)
            return km_fail(error, KM_ERR_NOMEM, "raft.db: entry %llu: out of memory", (ull)index);

        memcpy(entry.buf.base, data, len);
    }

    if (type == RAFT_CHANGE) {
        KM_CLEANUP(raft_configuration_close) struct raft_configuration configuration = {0};

        if (raft_configuration_decode(&entry.buf, &configuration) != 0) {
            raft_free(entry.buf.base);
            return km_fail(error, KM_ERR_CORRUPT,
                           "raft.db: entry %llu: cannot decode its configuration" KM_REMEDY REBUILD,
                           (ull)index);
        }
    }

    entry_loader->term = term;
    state->entries[state->n_entries++] = entry;
    entry_loader->has_message = false;
    return KM_OK;
}

static enum km_err load_entries(struct km_sql *sql, struct km_disk_state *state,
                                struct km_error *error)
{
    uint64_t n_rows = 0;
    enum km_err err = km_sql_count_entries(sql, state->start_index, &n_rows);

    if (err)
        return fail_in_database(sql, err, error);
    if (n_rows == 0)
        return KM_OK;

    state->entries = raft_calloc(n_rows, sizeof(*state->entries));
    if (!state->entries)
        return km_fail(error, KM_ERR_NOMEM, "raft.db: %llu entries: out of memory", (ull)n_rows);

    struct entry_loader entry_loader = {.state = state, .capacity = n_rows, .error = error};
    err = km_sql_each_entry(sql, state->start_index, take_entry, &entry_loader);
    if (err && !entry_loader.has_message)
        err = fail_in_database(sql, err, error);
    return err;
}

/* Checks that the snapshot and the log are consistent, which libraft assumes. */
static enum km_err check_consistency(const struct km_disk_state *state, struct km_error *error)
{
    const struct raft_snapshot *snapshot = state->snapshot;
    uint64_t first = state->start_index;
    uint64_t last = first + state->n_entries - 1;
    uint64_t index = snapshot ? snapshot->index : 0;
    uint64_t term = snapshot ? snapshot->term : 0;

    if (first == 0 || first > index + 1)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: entry %llu is missing: the log begins at %llu" KM_REMEDY REBUILD,
                       (ull)index + 1, (ull)first);
    if (last < index)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: entry %llu is missing: the log ends before the snapshot at index "
                       "%llu" KM_REMEDY REBUILD,
                       (ull)last + 1, (ull)index);
    if (term > state->term ||
        (snapshot && (index == 0 || term == 0 || snapshot->configuration_index > index)))
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: invalid snapshot (index %llu, term %llu, current term %llu)" KM_REMEDY
                REBUILD,
            (ull)index, (ull)term, (ull)state->term);
    if (!snapshot && state->n_entries > 0 && state->entries[0].type != RAFT_CHANGE)
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: entry 1 is not a configuration" KM_REMEDY REBUILD);

    assert(index < first || state->entries); /* first <= index <= last */
    if (snapshot && index >= first && state->entries[index - first].term != term)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: entry %llu has term %llu, but the snapshot says %llu" KM_REMEDY REBUILD,
            (ull)index, (ull)state->entries[index - first].term, (ull)term);

    if (snapshot && index + 1 == first && state->n_entries > 0 && state->entries[0].term < term)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: entry %llu has term %llu, but the snapshot before it has term %llu" KM_REMEDY
                REBUILD,
            (ull)first, (ull)state->entries[0].term, (ull)term);
    if (state->term == 0 && (state->n_entries > 0 || state->voted_for != 0))
        return km_fail(error, KM_ERR_CORRUPT,
                       "raft.db: there are entries or a vote, but no term" KM_REMEDY REBUILD);

    return KM_OK;
}

/* Checks that the log reaches the watermark's last entry, and has the same term there. */
static enum km_err check_watermark(const struct km_disk_state *state,
                                   const struct km_watermark *watermark, struct km_error *error)
{
    uint64_t first = state->start_index;
    uint64_t last = first + state->n_entries - 1;
    uint64_t index = watermark->state.last;
    uint64_t term = watermark->state.last_term;
    uint64_t found = term; /* a compacted entry has no term to compare, so it passes */

    if (index > last)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: the log ends at entry %llu, but %s says %llu: " KM_WATERMARK_DATA_LOST
                KM_REMEDY REBUILD,
            (ull)last, km_watermark_name(watermark), (ull)index);
    if (index == 0)
        return KM_OK;
    if (index >= first)
        found = state->entries[index - first].term;
    else if (state->snapshot && index == state->snapshot->index)
        found = state->snapshot->term;
    if (found != term)
        return km_fail(
            error, KM_ERR_CORRUPT,
            "raft.db: entry %llu has term %llu, but %s says %llu: " KM_WATERMARK_DATA_LOST KM_REMEDY
                REBUILD,
            (ull)index, (ull)found, km_watermark_name(watermark), (ull)term);

    return KM_OK;
}

enum km_err km_disk_load(struct km_sql *sql, const struct km_sql_meta *meta,
                         const struct km_watermark *watermark, struct km_disk_state *ret,
                         struct km_error *error)
{
    KM_CLEANUP(km_disk_state_free)
    struct km_disk_state state = {
        .term = meta->term, .voted_for = meta->vote, .start_index = meta->first};

    if (meta->snapshot != 0)
        KM_TRY(load_snapshot(sql, meta->snapshot, &state.snapshot, error));
    KM_TRY(load_entries(sql, &state, error));
    KM_TRY(check_consistency(&state, error));
    KM_TRY(check_watermark(&state, watermark, error));

    *ret = state;
    state = (struct km_disk_state){0};
    return KM_OK;
}
