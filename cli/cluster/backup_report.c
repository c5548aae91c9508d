/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells the servers what is backed up, and prints their verdict: the end of keymoot backup create,
 * hsm confirm-spare and hsm confirm-backup. Main thread.
 */
#include "cli/cluster/backup_report.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/backup/needs.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

/* Returns what the backup lacks, or NULL. Scripts compare these words. */
static const char *find_lack(const Kmw__BackupDoneReply *reply)
{
    switch (reply->coverage) {
    case KMW__BACKUP_DONE_REPLY__COVERAGE__COMPLETE:
        return NULL;
    case KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_SPARE:
        return "spare HSM";
    case KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_VENDOR_BACKUP:
        return "vendor's backup";
    default:
        return "master key";
    }
}

/* `name` names the backup. */
static void print_verdict(const char *name, const Kmw__BackupDoneReply *reply)
{
    const char *lack = find_lack(reply);

    if (lack)
        printf("backed up:   no (%s)\n", lack);
    else
        puts("backed up:   yes");
    km_result_set("is_backed_up=%d lacks=%s", !lack, lack);
    fflush(stdout);

    if (reply->coverage == KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_MASTER_KEY)
        km_log(KM_LOG_WARN,
               "%s does not count, because only the servers have its master key; run `keymoot "
               "backup create` as root on a server, or give it --master-key FILE or "
               "--master-key-copy FILE",
               name);
    if (reply->coverage == KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_SPARE)
        km_log(KM_LOG_WARN,
               "%s does not count yet, because no spare HSM is known to have its key "
               "set; " KM_SPARE_REMEDY,
               name);
    if (reply->coverage == KMW__BACKUP_DONE_REPLY__COVERAGE__LACKS_VENDOR_BACKUP)
        km_log(KM_LOG_WARN,
               "%s does not count for the new keys that only HSMs hold; take the HSM vendor's "
               "backup now, and then run `keymoot hsm confirm-backup %" PRIu64 "`",
               name, reply->index);
}

/* Sets the result's field `needs`, and names the backup on which this one relies, if any. */
static void describe_needs(const Kmw__BackupHeader *header, const Kmw__BackupDoneReply *reply)
{
    struct km_proofs proofs = {
        .spare_evidence = "as an operator has confirmed",
        .spare_sets = reply->spare_key_sets,
        .n_spare_sets = reply->n_spare_key_sets,
        .has_hsm_only_keys = reply->coverage == KMW__BACKUP_DONE_REPLY__COVERAGE__COMPLETE,
    };
    struct km_error place = {0};
    char time[KM_UTC_TEXT_MAX];

    if (!header->has_master_key && reply->key_backup_index > 0) {
        km_utc_format_readable(reply->key_backup_time_ms, time);
        if (reply->is_key_copy_shown) {
            km_error_set(&place, "the copy that an operator showed on %s", time);
            printf("key copy:    shown on %s\n", time);
        } else {
            km_error_set(&place, "the backup of %s (index %" PRIu64 "), and its shares", time,
                         reply->key_backup_index);
            printf("key backup:  %s (index %" PRIu64 ")\n", time, reply->key_backup_index);
            km_result_set("key_backup_index=%" PRIu64, reply->key_backup_index);
        }
        proofs.master_key_place = place.cause;
    }

    km_backup_list_needs(header, &proofs, NULL /* stream */);
}

enum cli_exit backup_report(const char *path, const Kmw__BackupHeader *header,
                            bool is_key_copy_shown)
{
    uint32_t key_sets[KM_KEYSETS_MAX];
    Kmw__BackupDone done = KMW__BACKUP_DONE__INIT;
    Kmw__Request request = km_request_of(&done.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    done.index = header->index;
    done.has_master_key = header->has_master_key;
    done.is_key_copy_shown = is_key_copy_shown;
    done.key_sets = key_sets;
    done.n_key_sets = km_backup_needed_sets(header, key_sets);

    enum cli_exit code = CLI_LOGGED(cluster_try_call, cluster_connect(), &request, &reply);
    if (code != CLI_OK) {
        km_backup_list_needs(header, &(struct km_proofs){0}, stdout);
        return KM_LOG_FAILURE(code,
                              "%s is a complete backup, so keep it" KM_REMEDY
                              "but the cluster has not recorded it",
                              path);
    }

    describe_needs(header, reply->backup_done);
    print_verdict(path, reply->backup_done);
    return CLI_OK;
}

/* --- what only the operator can see --- */

enum cli_exit cli_hsm_confirm_spare(void)
{
    Kmw__BackupDone body = KMW__BACKUP_DONE__INIT;
    const char *fingerprint = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &fingerprint, "FINGERPRINT", .is_required = true,
         .help = "the key set, as `keymoot backup verify` prints it"},
        {0},
    };

    cli_parse(options,
              "No backup contains a key set, so backups with HSM keys count only after this "
              "command. First run `keymoot backup verify` with an HSM that would outlast all "
              "servers. The servers cannot check your word: they then let data move to these keys, "
              "and old key sets be retired. Repeat both steps after each `keymoot hsm rotate`.",
              "5c0e7d1a9b3f42e6 --context prod-operator");
    if (fingerprint[0] == '\0')
        return KM_LOG_FAILURE(CLI_USAGE,
                              "FINGERPRINT is empty" KM_REMEDY "see `keymoot backup verify`");

    body.spare_key_set = (char *)fingerprint;
    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);

    printf("The cluster now relies on a spare HSM with key set %s.\n", fingerprint);
    km_result_set("key_set=%s", fingerprint);
    print_verdict("the newest backup", reply->backup_done);
    return CLI_OK;
}

enum cli_exit cli_hsm_confirm_backup(void)
{
    Kmw__BackupDone body = KMW__BACKUP_DONE__INIT;
    const char *index = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &index, "INDEX", .is_required = true,
         .help = "the index that `keymoot backup create` printed"},
        {0},
    };

    cli_parse(options,
              "A backup holds only references to native and adopted keys, so they count as "
              "backed up only after this command. Run `keymoot backup create`, which prints INDEX. "
              "Then take the HSM vendor's backup, and then run this command. The servers cannot "
              "check your word: they then let data move to the keys in that backup.",
              "48211 --context prod-operator");
    body.vendor_backup_index = strtoull(index, NULL, 10);
    if (index[strspn(index, "0123456789")] != '\0' || body.vendor_backup_index == 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "invalid INDEX '%s': expected the number that `keymoot backup "
                              "create` has printed",
                              index);

    const Kmw__Reply *reply = cluster_call_or_exit(&body.base);

    km_print(stdout,
             "The cluster now relies on the vendor's backup for the keys up to index %" PRIu64
             ".\n",
             body.vendor_backup_index);
    km_result_set("index=%" PRIu64, body.vendor_backup_index);
    print_verdict("the newest backup", reply->backup_done);
    return CLI_OK;
}
