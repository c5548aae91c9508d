/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot backup verify and drill restore, which report what a restore would find. Main thread.
 */
#include "server/recovery/recovery.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/util/try.h"
#include "common/seal/secret_source.h"
#include "server/recovery/backup_object.h"
#include "server/recovery/data_dir.h"
#include "server/recovery/restore_job.h"

#include <jansson.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <unistd.h>

/* Returns the source from which the master key was read, unless it is encrypted or the server's
 * own. Otherwise returns NULL. `buffer` may hold the result. */
static const char *find_key_copy(const struct km_restore_job *job, bool is_server,
                                 char buffer[PATH_MAX])
{
    const char *own = job->conf ? job->conf->master_key : "";
    const char *source = own;

    if (job->options->master_key) {
        snprintf(buffer, PATH_MAX, "file:%s", job->options->master_key);
        source = buffer;
    }

    /* Compare the files, because one file has many paths. */
    if (is_server && km_source_stamp(source) == km_source_stamp(own))
        return NULL;
    return km_source_protection(source) == KM_PROTECTION_NONE ? source : NULL;
}

/* A server's own key file and HSM prove nothing, because they can be lost with it. */
static void print_needs(const struct km_restore_job *job)
{
    const Kmw__BackupHeader *header = job->backup.header;
    bool is_server = job->conf && km_data_dir_has_log(job->conf);
    bool is_spare = job->conf && km_conf_hsm_holds_keys(&job->conf->hsm) && !is_server;
    char fingerprint[KM_KEYSET_FINGERPRINT_SIZE];
    char source[PATH_MAX];
    uint32_t sets[KM_KEYSETS_MAX];
    struct km_keyset_list list;
    const struct km_proofs proofs = {
        .has_shares = !job->options->header_only,
        .master_key_place = find_key_copy(job, is_server, source),
        .spare_evidence = "such as this one",
        .spare_sets = sets,
        .n_spare_sets = is_spare ? km_backup_needed_sets(header, sets) : 0,
        .has_hsm_only_keys = is_spare && !job->options->header_only,
    };

    km_keyset_list_decode(header->key_sets, &list);
    for (size_t i = 0; i < proofs.n_spare_sets; i++)
        km_print(stdout,
                 "If this HSM would outlast all servers, an operator runs `keymoot hsm "
                 "confirm-spare %s`, once.\n",
                 km_keyset_fingerprint(km_keyset_list_find(&list, sets[i]), fingerprint));

    km_backup_list_needs(header, &proofs, stdout);
}

enum km_err km_verify_backup(const struct km_server_conf *conf,
                             const struct km_offline_options *options)
{
    KM_CLEANUP(km_restore_job_fini) struct km_restore_job job = {.conf = conf, .options = options};

    KM_TRY(km_restore_read_inputs(&job));
    KM_TRY(km_restore_check_contents(&job));
    if (job.keys.unchecked > 0)
        return KM_LOG_FAILURE(KM_ERR_NOT_FOUND, "some HSM keys were not checked" KM_REMEDY
                                                "give a server.conf whose [hsm] has them");
    if (job.store && km_backup_each_object(job.payload.snapshot, job.store, NULL, NULL) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                              "%s has missing or malformed descriptions, so it can restore a "
                              "cluster but not single keys" KM_REMEDY "take a new backup",
                              options->from);
    if (job.backup.is_damaged)
        return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                              "%s is still usable, but may not survive more damage" KM_REMEDY
                              "keep it until you have replaced it",
                              options->from);

    if (options->header_only)
        km_print(stdout, "%s is authentic and intact. Its shares and keys were NOT checked.\n",
                 options->from);
    else
        km_print(stdout, "%s would restore to working keys.\n", options->from);
    print_needs(&job);
    return KM_OK;
}

/* --- rehearsing --- */

static bool print_id(void *arg, const struct km_object *object)
{
    char hex[KM_HEX_SIZE(KM_ID_LEN)];

    return fputs(km_hex_encode(object->id, KM_ID_LEN, hex, sizeof(hex)), arg) >= 0;
}

/* Returns the ids of all objects as one hexadecimal text, which the caller frees, or NULL. */
static char *list_ids(struct km_store *store)
{
    char *text = NULL;
    size_t len = 0;
    FILE *out = open_memstream(&text, &len);

    if (!out)
        return NULL;

    bool is_complete = km_store_walk(store, print_id, out) == KM_OK && !ferror(out);
    if (fclose(out) == 0 && is_complete)
        return text;

    free(text);
    return NULL;
}

static enum km_err write_result(const struct km_restore_job *job, int64_t total_ms)
{
    const Kmw__BackupHeader *header = job->backup.header;
    char history[KM_HEX_SIZE(KM_ID_LEN)];
    char *ids = list_ids(job->store);

    km_hex_encode(header->history.data, header->history.len, history, sizeof(history));

    /* clang-format off */
    json_t *result = json_pack("{s:s, s:s, s:s, s:s, s:I, s:I, s:I, s:I, s:I, s:I, s:I}",
                               "cluster", header->cluster,
                               "fingerprint", job->backup.fingerprint,
                               "history", history,
                               "ids", ids,
                               "index", (json_int_t)header->index,
                               "time_ms", (json_int_t)header->time_ms,
                               "working", (json_int_t)job->keys.working,
                               "unusable", (json_int_t)job->keys.unusable,
                               "unchecked", (json_int_t)job->keys.unchecked,
                               "restore_ms", (json_int_t)(total_ms - job->shares_ms),
                               "shares_ms", (json_int_t)job->shares_ms);
    /* clang-format on */
    free(ids);
    if (!result)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "cannot write the rehearsal's result");

    km_result_merge(result);
    return KM_OK;
}

/* The process that holds the keys must not outlive `keymoot drill`, which may have ended already.
 */
static enum km_err end_with_parent(const struct km_offline_options *options)
{
    if (prctl(PR_SET_PDEATHSIG, SIGKILL) != 0 || getppid() != (pid_t)options->parent)
        return KM_LOG_FAILURE(KM_ERR_CLOSED, "`keymoot drill` has ended");
    return KM_OK;
}

enum km_err km_rehearse_restore(const struct km_server_conf *conf,
                                const struct km_offline_options *options)
{
    KM_CLEANUP(km_restore_job_fini)
    struct km_restore_job job = {.conf = conf, .options = options, .is_rehearsal = true};
    const int64_t start_ms = km_now_ms();

    KM_TRY(end_with_parent(options));
    KM_TRY(km_restore_read_inputs(&job));
    KM_TRY(end_with_parent(options)); /* a change of user has cleared the signal */
    KM_TRY(km_restore_check_contents(&job));
    return write_result(&job, km_now_ms() - start_ms);
}
