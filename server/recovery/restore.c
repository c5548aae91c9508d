/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot restore, which writes only after the last check. Main thread.
 */
#include "server/recovery/recovery.h"

#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/result.h"
#include "common/util/terminal.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "server/recovery/data_dir.h"
#include "server/recovery/restore_job.h"
#include "server/store/store_members.h"

#include <openssl/pem.h>
#include <stdio.h>

static enum km_err write_log(struct km_restore_job *job, struct km_data_dir *dir,
                             struct km_new_log log)
{
    char summary[2 * KM_CONTENTS_TEXT_MAX];

    snprintf(summary, sizeof(summary), "backup %.16s; %s; unusable keys: %zu",
             job->backup.fingerprint, job->summary, job->keys.unusable);
    km_restore_begin_history(job);
    km_key_check_print_unfinished(job->store);
    log.store = job->store;
    log.summary = summary;

    enum km_err err = km_data_dir_create(dir, &log);
    if (err)
        km_result_log_error(&dir->error);
    return err;
}

static void print_result(struct km_restore_job *job, bool is_repeat)
{
    const struct km_server_conf *conf = job->conf;
    char time[KM_UTC_TEXT_MAX];

    if (job->keys.unchecked > 0)
        km_log(KM_LOG_WARN,
               "some HSM keys were not checked; they work only on servers whose HSM has them");
    km_restore_print_protection(job);

    km_print(stdout, "%s: %s as server %u (%s) in a cluster of %zu%s\n", conf->data_dir,
             is_repeat ? "already restored from this backup" : "restored", conf->id, conf->name,
             job->n_members, job->options->new_machine ? "" : "; start keymootd");
    km_result_set("data_dir=%s server=%s id=%u members=%zu changed=%d", conf->data_dir, conf->name,
                  conf->id, job->n_members, !is_repeat);
    if (job->options->alone)
        km_print(
            stdout,
            "Do not restore or start the other servers; add them with `keymoot cluster invite` "
            "and `join`.\n");
    km_print(stdout,
             "Every change after %s is undone, including revocations. The cluster serves no client "
             "until you have run `keymoot cluster review`.\n",
             km_utc_format_readable(job->backup.header->time_ms, time));
}

/* Fails if the backup lists this server's TLS key as revoked. Clients refuse such a key, so not
 * even `keymoot cluster review` could reach the restored server. A certificate that is missing or
 * unusable does not delay the restore: the server reports it when it starts. */
static enum km_err check_not_revoked(const struct km_restore_job *job)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_file(job->conf->certificate, "re");
    KM_CLEANUP(km_x509_freep)
    X509 *cert = pem ? PEM_read_bio_X509(pem, NULL, NULL, (char[]){""}) : NULL;
    KM_CLEANUP(km_message_freep) Kml__ClusterState *cluster = km_store_cluster(job->store);
    struct km_identity self;

    if (km_revoke_removed_servers(cluster) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "out of memory");

    if (!cert || km_identity_of(cert, &self) != KM_OK || !km_is_revoked(self.name, self.tls_key))
        return KM_OK;
    return KM_LOG_FAILURE(KM_ERR_IDENTITY,
                          "the TLS key of %s was revoked before this backup" KM_REMEDY
                          "move server.conf and server/ aside, and restore with --server, as in "
                          "docs/guides/restore.md",
                          self.who);
}

static enum km_err restore_authentic(struct km_restore_job *job)
{
    const struct km_new_log log = {
        .origin = KM_ORIGIN_RESTORE,
        .source = job->backup.fingerprint,
        .members = job->members,
        .n_members = job->n_members,
    };
    KM_CLEANUP(km_data_dir_close) struct km_data_dir dir;
    bool is_done = false;

    enum km_err err = km_data_dir_open(job->conf, &dir);

    if (!err)
        err = km_data_dir_check(&dir, &log, &is_done);
    if (err)
        return KM_LOG_REASON(err, &dir.error);

    /* A repeated command may name a different file for the master key. */
    bool needs_key = job->options->master_key && !job->has_key_file;

    if (!is_done || needs_key) {
        KM_TRY(km_restore_confirm_signer(job));
        KM_TRY(km_restore_check_contents(job));
        KM_TRY(check_not_revoked(job));
        KM_TRY(km_restore_write_master_key(job));
    }
    if (!is_done)
        KM_TRY(write_log(job, &dir, log));
    print_result(job, is_done);

    return KM_OK;
}

enum km_err km_restore(const struct km_server_conf *conf, const struct km_offline_options *options)
{
    KM_CLEANUP(km_restore_job_fini)
    struct km_restore_job job = {.conf = conf, .options = options, .is_restore = true};

    job.members = conf->members;
    job.n_members = conf->n_members;
    km_known_servers_read(&job.known, conf->path, conf->cluster);

    /* km_data_dir_check refuses a server that is not under [members]. */
    for (size_t i = 0; options->alone && i < conf->n_members; i++) {
        if (conf->members[i].id == conf->id) {
            job.members = &conf->members[i];
            job.n_members = 1;
        }
    }

    KM_TRY(km_restore_read_inputs(&job));
    return restore_authentic(&job);
}
