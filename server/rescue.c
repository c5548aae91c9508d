/* SPDX-License-Identifier: Apache-2.0
 *
 * Restore and recover are one thing: a state becomes the first snapshot of a new log. The log's index jumps far ahead,
 * since programs remember indexes and sessions of the history that is lost, and none of those may ever come again with
 * another meaning.
 */
#include "rescue.h"

#include "../common/clock.h"

#include "govern/audit.h"
#include "disk/disk_sqlite.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
#include <sys/stat.h>
#include <time.h>

#define PATH_LEN 3700
#define DIR_MAX 3600

struct message {
    char *text;
    size_t len;
};

static void part_of(const struct km_server_conf *conf, const char *part, char ret[PATH_LEN])
{
    snprintf(ret, PATH_LEN, "%.*s/%s", DIR_MAX, conf->data_dir, part);
}

static void on_done(void *arg)
{
    *(bool *)arg = true;
}

static void close_disk(struct km_disk *disk, uv_loop_t *loop)
{
    bool is_done = false;
    disk->ops->close(disk, on_done, &is_done);
    while (!is_done)
        uv_run(loop, UV_RUN_ONCE);
}

static enum km_err report(struct km_store *store, struct km_rescue_report *ret)
{
    struct km_token *tokens = NULL;
    ret->index = km_store_index(store);
    ret->time_ms = km_store_time_ms(store);
    enum km_err err = km_store_tokens(store, &tokens, &ret->tokens);
    for (size_t i = 0; !err && i < ret->tokens; i++)
        ret->objects += tokens[i].objects;
    free(tokens);
    return err;
}

/* The record that every later reader of the audit log meets first, or after what was there. */
static enum km_err note(const struct km_server_conf *conf, const char *operation, const struct km_rescue_report *what,
                        struct message m)
{
    char dir[PATH_LEN], reason[200];
    struct km_audit *audit = NULL;
    part_of(conf, "audit", dir);
    enum km_err err = km_audit_open(dir, conf->id, KM_AUDIT_EACH, &audit, m.text, m.len);
    if (err)
        return err;
    snprintf(reason, sizeof(reason), "state of index %llu with %zu tokens and %llu objects",
             (unsigned long long)what->index, what->tokens, (unsigned long long)what->objects);
    if (what->n_skipped > 0)
        snprintf(reason + strlen(reason), sizeof(reason) - strlen(reason),
                 "; skipped entries: %zu, from index %llu to %llu", what->n_skipped,
                 (unsigned long long)what->first_skipped, (unsigned long long)what->last_skipped);
    err = km_audit_write(audit, &(struct km_audit_event){.utc_ms = km_utc_ms(),
                                                         .who = "operator at the server's machine",
                                                         .operation = operation,
                                                         .outcome = "answer",
                                                         .reason = reason});
    if (err)
        snprintf(m.text, m.len, "%s: %s", dir, km_err_text(err));
    km_audit_close(audit);
    return err;
}

static enum km_err put_snapshot(struct km_disk *disk, uv_loop_t *loop, const struct raft_configuration *configuration,
                                struct km_store *store, struct message m)
{
    struct km_disk_state state = {0};
    struct raft_buffer buf = {0};
    uint8_t *data = NULL;
    bool is_done = false;
    enum km_err err = km_store_snapshot(store, &data, &buf.len);
    if (!err)
        err = disk->ops->bootstrap(disk, configuration);
    if (!err)
        err = disk->ops->load(disk, &state, m.text, m.len);
    if (err)
        goto out;
    for (size_t i = 0; i < state.n_entries; i++)
        raft_free(state.entries[i].buf.base);
    raft_free(state.entries);
    buf.base = data;
    const struct raft_snapshot snapshot = {.index = km_store_index(store),
                                           .term = 1,
                                           .configuration = *configuration,
                                           .configuration_index = km_store_index(store),
                                           .bufs = &buf,
                                           .n_bufs = 1};
    disk->ops->snapshot_put(disk, 0 /* the log goes */, &snapshot, on_done, &is_done);
    while (!is_done)
        uv_run(loop, UV_RUN_ONCE);
out:
    free(data);
    return err;
}

/* A new folder `raft` that begins with `store`. */
static enum km_err write_folder(const struct km_server_conf *conf, uv_loop_t *loop, const struct km_member *members,
                                size_t n, struct km_store *store, struct message m)
{
    struct raft_configuration configuration;
    char dir[PATH_LEN], packed[KM_MEMBER_PACKED_MAX];
    struct km_disk *disk = NULL;
    part_of(conf, "raft", dir);
    raft_configuration_init(&configuration);
    enum km_err err = km_disk_provision(dir, conf->cluster, conf->id, conf->name, m.text, m.len);
    for (size_t i = 0; !err && i < n; i++) {
        err = km_member_pack(&members[i], packed);
        if (!err && raft_configuration_add(&configuration, members[i].id, packed, RAFT_VOTER))
            err = KM_ERR_NOMEM;
    }
    if (!err)
        err = km_disk_sqlite_open(dir, NULL, conf->cluster, conf->id, conf->name, loop, &disk, m.text, m.len);
    if (!err) {
        err = put_snapshot(disk, loop, &configuration, store, m);
        close_disk(disk, loop);
    }
    raft_configuration_close(&configuration);
    if (err && !m.text[0])
        snprintf(m.text, m.len, "%s: %s", dir, km_err_text(err));
    return err;
}

enum km_err km_rescue_restore(const struct km_server_conf *conf, uv_loop_t *loop, const uint8_t *snapshot, size_t len,
                              struct km_rescue_report *ret, char *ret_message, size_t message_len)
{
    struct message m = {ret_message, message_len};
    struct km_store *store = km_store_new();
    bool is_member = false;
    *ret = (struct km_rescue_report){0};
    ret_message[0] = 0;
    for (size_t i = 0; i < conf->n_members; i++)
        is_member |= conf->members[i].id == conf->id;
    enum km_err err = !store ? KM_ERR_NOMEM : !is_member ? KM_ERR_CONF : km_store_restore(store, snapshot, len);
    if (!err)
        err = report(store, ret);
    if (err) {
        snprintf(ret_message, message_len, "%s",
                 err == KM_ERR_CONF      ? "this server is not under [members]: name all that found the cluster anew"
                 : err == KM_ERR_VERSION ? "the backup is of a newer release: install that"
                                         : km_err_text(err));
        goto out;
    }
    km_store_begin_anew(store, true /* the servers' audit logs begin anew, too */);
    if (mkdir(conf->data_dir, 0700) && errno != EEXIST) {
        snprintf(ret_message, message_len, "%s: %s", conf->data_dir, strerror(errno));
        err = KM_ERR_IO;
        goto out;
    }
    err = write_folder(conf, loop, conf->members, conf->n_members, store, m);
    if (!err)
        err = note(conf, "cluster.restore", ret, m);
out:
    km_store_free(store);
    return err;
}

struct replay {
    struct km_store *store;
    km_rescue_skip_cb may_skip;
    void *arg;
    struct km_rescue_report *report;
};

/* Fills in kind and origin as far as the entry can be decoded. Its content is not trusted. */
static void describe_entry(const struct raft_buffer *buf, struct km_rescue_entry *entry)
{
    entry->kind = "unknown";
    snprintf(entry->origin, sizeof(entry->origin), "not recorded");

    Kml__Command *command = kml__command__unpack(NULL, buf->len, buf->base);
    if (!command)
        return;

    const ProtobufCFieldDescriptor *body =
        protobuf_c_message_descriptor_get_field(&kml__command__descriptor, command->body_case);
    if (body)
        entry->kind = body->name;

    if (command->origin)
        snprintf(entry->origin, sizeof(entry->origin), "%s", command->origin->identity);
    for (char *c = entry->origin; *c; c++)
        if (*c < ' ' || *c > '~')
            *c = '?';

    kml__command__free_unpacked(command, NULL);
}

static enum km_err replay_entry(const struct replay *replay, uint64_t index, const struct raft_buffer *buf)
{
    struct km_rescue_entry entry = {.index = index, .len = buf->len};

    if (km_store_check(replay->store, buf->base, buf->len, &entry.cause) == KM_OK) {
        Kml__Result *result = NULL;
        enum km_err err = km_store_apply(replay->store, index, buf->base, buf->len, &result);
        if (!err)
            kml__result__free_unpacked(result, NULL);
        return err;
    }

    describe_entry(buf, &entry);
    if (!replay->may_skip(replay->arg, &entry))
        return KM_ERR_DENIED;

    if (replay->report->n_skipped++ == 0)
        replay->report->first_skipped = index;
    replay->report->last_skipped = index;
    return KM_OK;
}

/* Everything that the folder has, entries included of which nobody knows whether a majority had them. */
static enum km_err read_folder(const struct km_server_conf *conf, uv_loop_t *loop, const struct replay *replay,
                               struct message m)
{
    struct km_store *store = replay->store;
    struct km_disk_state state = {0};
    struct km_disk *disk = NULL;
    char dir[PATH_LEN];
    part_of(conf, "raft", dir);
    enum km_err err = km_disk_sqlite_open(dir, NULL, conf->cluster, conf->id, conf->name, loop, &disk, m.text, m.len);
    if (err)
        return err;
    err = disk->ops->load(disk, &state, m.text, m.len);
    if (!err && state.snapshot)
        err = km_store_restore(store, state.snapshot->bufs[0].base, state.snapshot->bufs[0].len);
    for (size_t i = 0; i < state.n_entries; i++) {
        const struct raft_entry *entry = &state.entries[i];
        if (!err && entry->type == RAFT_COMMAND && state.start_index + i > km_store_index(store))
            err = replay_entry(replay, state.start_index + i, &entry->buf);
        raft_free(entry->buf.base);
    }
    raft_free(state.entries);
    if (state.snapshot) {
        raft_configuration_close(&state.snapshot->configuration);
        raft_free(state.snapshot->bufs[0].base);
        raft_free(state.snapshot->bufs);
        raft_free(state.snapshot);
    }
    close_disk(disk, loop);
    if (err && !m.text[0])
        snprintf(m.text, m.len, "%s: %s", dir, km_err_text(err));
    return err;
}

enum km_err km_rescue_recover(const struct km_server_conf *conf, uv_loop_t *loop, bool is_confirmed,
                              km_rescue_skip_cb may_skip, void *arg, struct km_rescue_report *ret, char *ret_message,
                              size_t message_len)
{
    struct message m = {ret_message, message_len};
    struct km_store *store = km_store_new();
    struct km_member self = {.id = conf->id};
    char old[PATH_LEN], aside[PATH_LEN];
    const struct replay replay = {store, may_skip, arg, ret};
    *ret = (struct km_rescue_report){0};
    ret_message[0] = 0;
    if (!store)
        return KM_ERR_NOMEM;

    enum km_err err = KM_ERR_EXISTS;
    part_of(conf, "raft", old);
    part_of(conf, "raft.before-recover", aside);
    if (access(aside, F_OK) == 0) {
        snprintf(ret_message, message_len,
                 "%s holds the state from before an earlier recovery; move it to a safe place and try again", aside);
        goto out;
    }

    err = read_folder(conf, loop, &replay, m);
    if (!err)
        err = report(store, ret);
    if (err || !is_confirmed)
        goto out;
    if (rename(old, aside)) {
        snprintf(ret_message, message_len, "%s: %s", aside, strerror(errno));
        err = KM_ERR_EXISTS;
        goto out;
    }
    snprintf(self.name, sizeof(self.name), "%s", conf->name);
    snprintf(self.zone, sizeof(self.zone), "%s", conf->zone);
    snprintf(self.address, sizeof(self.address), "%s", conf->address);
    snprintf(self.peer_address, sizeof(self.peer_address), "%s", conf->peer_address);
    km_store_begin_anew(store, false /* this server's audit log goes on */);
    err = write_folder(conf, loop, &self, 1, store, m);
    if (!err)
        err = note(conf, "cluster.recover", ret, m);
out:
    km_store_free(store);
    return err;
}
