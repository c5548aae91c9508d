/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot recover: the state of one surviving server becomes the first snapshot of a new log.
 * Every entry is applied, committed or not, since the lost majority may have acknowledged it.
 * Main thread.
 */
#include "server/recovery/recovery.h"

#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/recovery/contents.h"
#include "server/recovery/data_dir.h"
#include "server/recovery/key_check.h"
#include "common/config/known_servers.h"

#include "common/policy/policy.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/config/service_user.h"
#include "server/disk/disk_load.h"
#include "server/disk/old_log.h"
#include "server/raft/io.h"
#include "server/store/store_policy.h"
#include "server/store/store_review.h"
#include "common/util/result.h"
#include "common/util/terminal.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

struct recovery {
    const struct km_server_conf *conf;
    const struct km_offline_options *options;
    struct km_data_dir dir;
    struct km_disk_state disk;
    struct raft_configuration members; /* the latest in the old log */
    struct km_store *store;
    size_t n_skipped;
    uint64_t first_skipped;
    uint64_t last_skipped;
};

/* True if the next line of standard input is `expected`. */
static bool read_answer(const char *expected)
{
    char line[KM_NAME_MAX + 3];

    fflush(stdout);
    if (!fgets(line, sizeof(line), stdin))
        return false;

    line[strcspn(line, "\n")] = '\0';
    return strcmp(line, expected) == 0;
}

/* Shows kind and origin as far as the entry can be decoded, and nothing of its body. */
static void print_bad_entry(uint64_t index, const struct raft_buffer *entry, const char *cause)
{
    const ProtobufCFieldDescriptor *body = NULL;
    char origin[KM_IDENTITY_MAX] = "not recorded";

    Kml__Command *command = kml__command__unpack(NULL, entry->len, entry->base);

    if (command)
        body =
            protobuf_c_message_descriptor_get_field(&kml__command__descriptor, command->body_case);
    if (command && command->origin)
        snprintf(origin, sizeof(origin), "%s", command->origin->identity);

    km_sanitize_text(origin);

    printf(
        "Entry %" PRIu64 " of the log cannot be applied.\n"
        "  kind:   %s (%zu bytes)\n"
        "  origin: %s\n"
        "  cause:  %s\n"
        "If a newer release wrote it, install that release instead. Skipping discards this change\n"
        "and keeps the later entries.\n",
        index, body ? body->name : "unknown", entry->len, origin, cause);
    kml__command__free_unpacked(command, NULL);
}

/* --yes does not answer this question: the operator cannot have expected it. */
static enum km_err skip_entry(struct recovery *recovery, uint64_t index)
{
    char answer[32];

    if (!recovery->options->confirm.dry_run) {
        snprintf(answer, sizeof(answer), "skip %" PRIu64, index);
        printf("To skip it, type \"%s\": ", answer);
        if (!read_answer(answer))
            return KM_LOG_FAILURE(
                KM_ERR_DENIED, "entry %" PRIu64 " was not skipped" KM_REMEDY "nothing was changed",
                index);
    }

    if (recovery->n_skipped++ == 0)
        recovery->first_skipped = index;
    recovery->last_skipped = index;
    return KM_OK;
}

static enum km_err replay_entry(struct recovery *recovery, uint64_t index,
                                const struct raft_buffer *entry)
{
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;
    struct km_error cause = {0};

    if (km_store_check(recovery->store, entry->base, entry->len, &cause) != KM_OK) {
        print_bad_entry(index, entry, KM_ERROR_TEXT(&cause));
        return skip_entry(recovery, index);
    }

    enum km_err err = km_store_apply(recovery->store, index, entry->base, entry->len, &result);
    if (err)
        return KM_LOG_FAILURE(err, "cannot apply entry %" PRIu64 ": %s", index, km_err_text(err));
    return KM_OK;
}

static enum km_err replay(struct recovery *recovery)
{
    const struct km_disk_state *disk = &recovery->disk;

    enum km_err err = km_data_dir_load(&recovery->dir, &recovery->disk);

    if (err)
        return KM_LOG_REASON(err, &recovery->dir.error);

    km_io_configuration(disk, &recovery->members);
    if (disk->snapshot)
        err = km_store_restore(recovery->store, disk->snapshot->bufs[0].base,
                               disk->snapshot->bufs[0].len);
    if (err)
        return KM_LOG_FAILURE(err, "cannot load the snapshot in %s: %s", recovery->dir.log,
                              km_err_text(err));

    for (size_t i = 0; i < disk->n_entries; i++) {
        uint64_t index = disk->start_index + i;

        if (disk->entries[i].type == RAFT_COMMAND && index > km_store_index(recovery->store))
            KM_TRY(replay_entry(recovery, index, &disk->entries[i].buf));
    }

    if (km_store_index(recovery->store) == 0)
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND,
                              "%s has never held the cluster's state" KM_REMEDY
                              "recover another server or restore a backup",
                              recovery->conf->data_dir);
    return KM_OK;
}

/* A running server may have changes that this one lacks, and the recovery would stop it. */
static enum km_err check_others_are_stopped(struct recovery *recovery, const struct km_member *self)
{
    const struct km_server_conf *conf = recovery->conf;
    const struct raft_configuration *members = &recovery->members;
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(recovery->store);
    struct km_known_servers known = {0};
    struct km_error error = {0};
    struct km_member member;

    for (unsigned i = 0; i < members->n; i++) {
        const struct raft_server *server = &members->servers[i];

        if (km_member_unpack(km_server_address(cluster, server->id, server->address), &member) ==
            KM_OK)
            km_known_servers_add(&known, member.name, member.peer_address, "the log");
    }

    km_known_servers_add_members(&known, conf);
    if (km_known_servers_check(&known, conf->name, self, 1, &error) == KM_OK)
        return KM_OK;
    if (!recovery->options->ignore_running && !recovery->options->confirm.dry_run)
        return KM_LOG_FAILURE(KM_ERR_BUSY,
                              "cannot recover server %s: %s" KM_REMEDY
                              "start this server normally if you can; " KM_REPLACE_SERVER_ADVICE
                              "; if a majority is lost, stop the survivors and compare them with "
                              "--dry-run (see also --ignore-running)",
                              conf->name, KM_ERROR_TEXT(&error));

    km_log(KM_LOG_WARN, "%s", KM_ERROR_TEXT(&error));
    return KM_OK;
}

static void print_losses(struct recovery *recovery)
{
    const struct km_disk_state *disk = &recovery->disk;
    uint64_t last_index = disk->start_index + disk->n_entries - 1;

    km_result_set("last_index=%" PRIu64 " skipped_entries=%zu", last_index, recovery->n_skipped);
    printf("Recovery discards:\n");
    printf("  - any change after index %" PRIu64 " that only other servers have\n", last_index);

    for (size_t i = 0; i < disk->n_peer_watermarks; i++)
        if (disk->peer_watermarks[i].last > last_index)
            printf("    (server %" PRIu64 " had reached index %llu)\n", disk->peer_watermarks[i].id,
                   disk->peer_watermarks[i].last);

    if (recovery->n_skipped > 0)
        printf("  - log entries that cannot be applied: %zu\n", recovery->n_skipped);
    for (unsigned i = 0; i < recovery->members.n; i++) {
        const struct raft_server *server = &recovery->members.servers[i];
        struct km_member member;

        if (server->id != recovery->conf->id && km_member_unpack(server->address, &member) == KM_OK)
            printf("  - the membership of server %llu (%s)\n", server->id, member.name);
    }

    if (recovery->options->reset_policy)
        printf("  - the policy in force, which the starter policy replaces\n");
    printf("  - all logins\n"
           "If several servers survive, first copy each data directory: if their logs have\n"
           "diverged, even a server with a lower index has changes of its own. Recover only\n"
           "one, normally that with the highest index. The others must stay stopped until\n"
           "they rejoin with a new id and an empty data directory.\n");
}

/* A script may send the cluster's name after its "skip" answers instead of passing --yes. */
static enum km_confirmation confirm(const struct recovery *recovery)
{
    struct km_confirm_options options = recovery->options->confirm;

    if (!options.yes && !options.dry_run && !isatty(STDIN_FILENO))
        options.yes = read_answer(recovery->conf->cluster);
    return km_confirm(&options, "Make this server the only member of its cluster?");
}

static void print_ready(const struct recovery *recovery, const char *outcome)
{
    const struct km_server_conf *conf = recovery->conf;

    km_print(stdout,
             "%s: %s as server %u (%s) in a cluster of 1; start keymootd\n"
             "It serves no client until you have run `keymoot cluster review`.\n"
             "The previous state is in %s.\n",
             conf->data_dir, outcome, conf->id, conf->name, recovery->dir.old_log);
    km_result_set("old_log=%s", recovery->dir.old_log);

    if (km_old_log_is_superseded(conf->data_dir))
        km_print(
            stdout,
            "The server removes it as soon as it is in service; move it elsewhere first to keep "
            "it.\n");
    else
        printf("It is kept because it has entries that were skipped. Destroyed keys are not\n"
               "erased from it, so remove it when you no longer need it.\n");
}

static enum km_err replace_log(struct recovery *recovery, struct km_new_log log)
{
    char summary[KM_CONTENTS_TEXT_MAX + 100];

    KM_TRY(replay(recovery));
    KM_TRY(check_others_are_stopped(recovery, log.members));
    KM_TRY(km_contents_describe(recovery->store, summary));

    printf("%s\n", summary);
    km_key_check_print_unfinished(recovery->store);
    print_losses(recovery);

    enum km_confirmation answer = confirm(recovery);
    if (answer != KM_CONFIRMED)
        return answer == KM_DRY_RUN ? KM_OK : KM_ERR_DENIED;

    if (recovery->n_skipped > 0)
        snprintf(summary + strlen(summary), sizeof(summary) - strlen(summary),
                 "; skipped entries: %zu, from index %" PRIu64 " to %" PRIu64, recovery->n_skipped,
                 recovery->first_skipped, recovery->last_skipped);

    if (recovery->options->reset_policy) {
        km_store_replace_policy(recovery->store, km_text_bytes(km_starter_policy),
                                "reset by keymoot recover");
        snprintf(summary + strlen(summary), sizeof(summary) - strlen(summary), "; policy reset");
    }

    km_store_begin_review(recovery->store);
    km_store_end_history(recovery->store, true /* is_recovery */);
    log.store = recovery->store;
    log.summary = summary;
    log.supersedes_old_log = recovery->n_skipped == 0;
    enum km_err err = km_data_dir_create(&recovery->dir, &log);
    if (err)
        return KM_LOG_REASON(err, &recovery->dir.error);

    print_ready(recovery, "recovered");
    return KM_OK;
}

/* The operator confirmed this recovery before it was interrupted. */
static enum km_err finish(struct recovery *recovery)
{
    if (recovery->options->confirm.dry_run) {
        printf("An interrupted recovery would be completed. Dry run: nothing was changed.\n");
        km_result_set("dry_run=%d", true);
        return KM_OK;
    }

    enum km_err err = km_data_dir_finish_recovery(&recovery->dir);
    if (err)
        return KM_LOG_FAILURE(err, "%s" KM_REMEDY "fix the cause and run `keymoot recover` again",
                              KM_ERROR_TEXT(&recovery->dir.error));

    print_ready(recovery, "recovered");
    return KM_OK;
}

static enum km_err run(struct recovery *recovery)
{
    const struct km_server_conf *conf = recovery->conf;
    struct km_member self = {.id = conf->id};
    const struct km_new_log log = {
        .origin = KM_ORIGIN_RECOVER, .source = "", .members = &self, .n_members = 1};
    bool is_done = false;

    km_result_set("data_dir=%s server=%s id=%u", conf->data_dir, conf->name, conf->id);
    if (km_data_dir_is_half_recovered(&recovery->dir))
        return finish(recovery);

    snprintf(self.name, sizeof(self.name), "%s", conf->name);
    snprintf(self.zone, sizeof(self.zone), "%s", conf->zone);
    snprintf(self.address, sizeof(self.address), "%s", conf->address);
    snprintf(self.peer_address, sizeof(self.peer_address), "%s", conf->peer_address);

    enum km_err err = km_data_dir_check(&recovery->dir, &log, &is_done);
    if (err)
        return KM_LOG_REASON(err, &recovery->dir.error);
    if (!is_done)
        return replace_log(recovery, log);

    print_ready(recovery, "already recovered");
    if (recovery->options->reset_policy)
        printf("If that recovery did not reset the policy, start and stop keymootd and repeat this "
               "command.\n");
    return KM_OK;
}

enum km_err km_recover(const struct km_server_conf *conf, const struct km_offline_options *options)
{
    struct km_error error = {0};

    if (km_service_user_enter(conf, false /* creates_dirs */, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);

    struct recovery recovery = {.conf = conf, .options = options, .store = km_store_new()};
    if (!recovery.store)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");

    enum km_err err = km_data_dir_open(conf, &recovery.dir);
    if (err)
        km_result_log_error(&recovery.dir.error);
    else
        err = run(&recovery);

    km_data_dir_close(&recovery.dir);
    raft_configuration_close(&recovery.members);
    km_disk_state_free(&recovery.disk);
    km_store_free(recovery.store);
    return err;
}
