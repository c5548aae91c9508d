/* SPDX-License-Identifier: Apache-2.0
 *
 * A cursor is the last record of each log that `audit export` or `tail` has seen. This file resumes
 * streams from it, notices a log that a restore has begun again, and saves it as JSON.
 */
#include "cli/audit/audit.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define FILE_MAX (1024 * 1024)

struct km_audit_link *audit_cursor_position(struct audit_cursor *cursor, uint64_t log)
{
    for (size_t i = 0; i < cursor->n; i++)
        if (cursor->positions[i].server == log)
            return &cursor->positions[i];

    cursor->positions = reallocarray(cursor->positions, cursor->n + 1, sizeof(*cursor->positions));
    km_check_allocation(cursor->positions != NULL);
    cursor->positions[cursor->n] = (struct km_audit_link){.server = log};
    return &cursor->positions[cursor->n++];
}

/* Returns the first record from `from` to `to` that is stored, or zeros. */
static struct km_audit_link peek(const struct audit_stream *stream, uint64_t from, uint64_t to)
{
    KM_CLEANUP(audit_stream_fini)
    struct audit_stream probe = audit_stream_of(stream->cluster, stream->log);

    probe.next = from;
    probe.end = to;
    probe.is_quiet = true;
    return audit_stream_next(&probe) ? probe.record.link : (struct km_audit_link){0};
}

/* True if the log lacks the record at `position`, and has a newer record with a lower number. */
static bool has_begun_again(const struct audit_stream *stream, const struct km_audit_link *position)
{
    uint64_t sequence = position->self.sequence;
    const struct audit_source *owner = audit_log_owner(stream->cluster, stream->log);

    if (sequence == 0)
        return false;

    /* If the log's server is down or was removed, the copies show the restore. */
    for (size_t i = 0; i < stream->cluster->n_sources; i++) {
        const struct audit_source *source = &stream->cluster->sources[i];
        const Kmw__AuditPosition *head = audit_source_head(source, stream->log);

        if (head && (!owner || source == owner) &&
            memcmp(head->hash.data, position->self.hash, KM_AUDIT_HASH_LEN) == 0)
            return false;
    }

    struct km_audit_link stored = peek(stream, sequence, sequence);
    return !km_audit_chain_equal(&stored.self, &position->self) &&
           peek(stream, 1, sequence).time_ms > position->time_ms;
}

void audit_cursor_resume(struct audit_cursor *cursor, struct audit_stream *stream)
{
    struct km_audit_link *position = audit_cursor_position(cursor, stream->log);

    if (has_begun_again(stream, position)) {
        km_log(KM_LOG_WARN, "the log of server %" PRIu64 " has begun again, as after a restore",
               stream->log);
        *position = (struct km_audit_link){.server = stream->log};
    }

    stream->next = position->self.sequence + 1;
    stream->is_resumed = position->self.sequence != 0;
}

static bool decode_position(struct audit_cursor *cursor, json_t *object)
{
    json_int_t server;
    json_int_t sequence;
    json_int_t time_ms;
    const char *hash;

    if (json_unpack(object, "{s:I, s:I, s:I, s:s}", "server", &server, "seq", &sequence, "time_ms",
                    &time_ms, "hash", &hash) != 0)
        return false;

    struct km_audit_link *position = audit_cursor_position(cursor, (uint64_t)server);
    position->self.sequence = (uint64_t)sequence;
    position->time_ms = (uint64_t)time_ms;
    return sequence >= 0 && km_hex_decode(hash, position->self.hash, KM_AUDIT_HASH_LEN);
}

enum km_err audit_cursor_read(struct audit_cursor *cursor, const char *path, struct km_error *error)
{
    KM_CLEANUP(km_freep) uint8_t *text = NULL;
    size_t len = 0;

    KM_TRY(km_file_read(path, FILE_MAX, &text, &len, error));

    json_auto_t *object = json_loadb((const char *)text, len, 0, NULL);
    json_t *logs = NULL;
    json_int_t inode = 0;
    json_int_t bytes = 0;
    bool is_valid = json_unpack(object, "{s:I, s:I, s:o}", "inode", &inode, "bytes", &bytes, "logs",
                                &logs) == 0;

    for (size_t i = 0; is_valid && i < json_array_size(logs); i++)
        is_valid = decode_position(cursor, json_array_get(logs, i));

    cursor->inode = (uint64_t)inode;
    cursor->bytes = (uint64_t)bytes;

    if (!is_valid)
        return km_fail(error, KM_ERR_CORRUPT,
                       "%s is not a cursor file" KM_REMEDY "choose another --cursor", path);
    return KM_OK;
}

enum km_err audit_cursor_write(const struct audit_cursor *cursor, const char *path,
                               struct km_error *error)
{
    json_t *logs = json_array();

    for (size_t i = 0; i < cursor->n; i++) {
        const struct km_audit_link *position = &cursor->positions[i];
        char hash[KM_HEX_SIZE(KM_AUDIT_HASH_LEN)];

        if (position->self.sequence == 0)
            continue;

        km_hex_encode(position->self.hash, KM_AUDIT_HASH_LEN, hash, sizeof(hash));
        json_t *entry = json_pack("{s:I, s:I, s:I, s:s}", "server", (json_int_t)position->server,
                                  "seq", (json_int_t)position->self.sequence, "time_ms",
                                  (json_int_t)position->time_ms, "hash", hash);
        km_check_allocation(json_array_append_new(logs, entry) == 0);
    }

    json_auto_t *object = json_pack("{s:I, s:I, s:o}", "inode", (json_int_t)cursor->inode, "bytes",
                                    (json_int_t)cursor->bytes, "logs", logs);
    KM_CLEANUP(km_freep) char *text = json_dumps(object, JSON_INDENT(2));

    km_check_allocation(text != NULL);
    return km_file_write(path, 0600, text, strlen(text), KM_FILE_REPLACE, error);
}

void audit_cursor_fini(struct audit_cursor *cursor)
{
    free(cursor->positions);
}
