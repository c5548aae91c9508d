/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot backup create: downloads the state, and writes the encrypted file.
 *
 * The order of a backup's steps makes an interruption harmless: printed shares are flushed before
 * the file exists, the file appears complete or not at all, and the cluster records the backup only
 * after the file was synced and read back. Main thread.
 */
#include "cli/client/cluster.h"
#include "cli/cluster/backup_key.h"
#include "cli/cluster/backup_report.h"
#include "cli/cluster/custodian.h"

#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/result.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/tls.h"
#include "common/backup/needs.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define CHAIN_MAX 8
#define ATTEMPTS_MAX 4

struct job {
    /* Options. */
    const char *out;
    const char *custodian_paths;
    unsigned n_shares;
    unsigned quorum;
    struct backup_key master;

    struct km_client_conf conf;
    struct km_tls *signer;
    struct custodian custodians[KM_SHARES_MAX];

    struct km_backup_payload payload;
    struct km_secret key;
    struct km_secret key_shares;
    Kmw__Reply *status; /* or NULL */

    /* The download of the snapshot. */
    Kmw__Reply *first;
    Kmw__Reply *latest;
    uint64_t offset;
    enum cli_exit fetch_code;

    /* The header and the data that it points to. */
    Kmw__BackupHeader header;
    uint8_t content_id[SHA256_DIGEST_LENGTH];
    ProtobufCBinaryData certificates[CHAIN_MAX];
    Kmw__BackupShare shares[KM_SHARES_MAX];
    Kmw__BackupShare *share_list[KM_SHARES_MAX];
    Kmw__BackupHeader *summary;
};

/* The lines of Backup.protection. */
struct protection {
    char text[KM_SHARES_MAX + 1][160];
    char *lines[KM_SHARES_MAX + 1];
    size_t n;
};

static void job_fini(struct job *job)
{
    custodians_fini(job->custodians);
    for (size_t i = 0; i < KM_SHARES_MAX; i++)
        free(job->shares[i].sealed.data);

    for (size_t i = 0; i < CHAIN_MAX; i++)
        OPENSSL_free(job->certificates[i].data);

    backup_key_fini(&job->master);
    km_secret_free(&job->key);
    km_secret_free(&job->key_shares);

    kmw__backup_header__free_unpacked(job->summary, NULL);
    kmw__reply__free_unpacked(job->first, NULL);
    kmw__reply__free_unpacked(job->latest, NULL);
    kmw__reply__free_unpacked(job->status, NULL);
    km_tls_unref(job->signer);
    km_client_conf_fini(&job->conf);
}

/* --- gathering the content --- */

static enum cli_exit read_identities(struct job *job)
{
    const struct km_client_conf *conf = &job->conf;
    struct km_error error = {0};

    KM_TRY(cluster_read_conf(cli_options.config, &job->conf));

    if (job->custodian_paths &&
        custodians_read(job->custodian_paths, conf, job->custodians, &job->n_shares, &error))
        return cli_fail(CLI_USAGE, &error);
    if (job->quorum > job->n_shares)
        return KM_LOG_FAILURE(CLI_USAGE, "--quorum %u exceeds the number of shares, %u",
                              job->quorum, job->n_shares);

    if (km_tls_new(conf->cluster, conf->certificate, conf->key, conf->ca, false /* is_server */,
                   &job->signer, &error) != KM_OK)
        return cli_fail(CLI_CONF, &error);
    return CLI_OK;
}

/* Fetches the piece of the snapshot at job->offset, and advances that. The total length is in
 * job->first, so `ret` must point to that field for the first piece. */
static enum cli_exit fetch_piece(struct job *job, Kmw__Backup *body, Kmw__Reply **ret)
{
    Kmw__Request request = km_request_of(&body->base);

    /* The first request visits the whole state, and a retry would only begin that again. */
    body->offset = job->offset;
    if (body->offset == 0)
        request.timeout_ms = UINT32_MAX; /* as long as the client allows */

    KM_TRY(CLI_LOGGED(cluster_try_call, cluster_connect(), &request, ret));

    uint64_t total = job->first->backup->len;
    size_t len = (*ret)->backup->data.len;
    if (len == 0 || len > total - job->offset)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the server sent a piece of the backup with a wrong length" KM_REMEDY
                              "check its version");

    job->offset += len;
    if (isatty(STDERR_FILENO))
        fprintf(stderr, "\r%" PRIu64 " of %" PRIu64 " KiB%s", job->offset / 1024, total / 1024,
                job->offset == total ? "\n" : "");
    return CLI_OK;
}

/* See km_backup_output. */
static enum km_err fetch_next(void *arg, ProtobufCBinaryData *piece)
{
    struct job *job = arg;
    Kmw__Backup body = KMW__BACKUP__INIT;

    kmw__reply__free_unpacked(job->latest, NULL);
    job->latest = NULL;
    *piece = (ProtobufCBinaryData){0};
    if (job->offset == job->first->backup->len)
        return KM_OK;

    body.index = job->first->backup->index;
    job->fetch_code = fetch_piece(job, &body, &job->latest);
    if (job->fetch_code != CLI_OK)
        return KM_ERR_IO;

    *piece = job->latest->backup->data;
    return KM_OK;
}

/* Tells approvers who will be able to decrypt the file. */
static void describe_protection(const struct job *job, bool has_master_key, struct protection *ret)
{
    char key[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    snprintf(ret->text[ret->n++], sizeof(ret->text[0]), "any %u of %u %s; %s the master key",
             job->quorum, job->n_shares,
             job->custodian_paths ? "custodians restore it" : "printed shares restore it",
             has_master_key ? "with" : "without");

    for (unsigned i = 0; job->custodian_paths && i < job->n_shares; i++) {
        const struct km_identity *custodian = &job->custodians[i].identity;

        snprintf(ret->text[ret->n++], sizeof(ret->text[0]), "%s sha256:%s", custodian->who,
                 km_hex_encode(custodian->tls_key, KM_TLS_KEY_LEN, key, sizeof(key)));
    }

    for (size_t i = 0; i < ret->n; i++)
        ret->lines[i] = ret->text[i];
}

static enum cli_exit fetch_first(struct job *job)
{
    Kmw__Backup position = KMW__BACKUP__INIT;
    struct protection protection = {0};
    ProtobufCBinaryData custodians[KM_SHARES_MAX] = {0};

    describe_protection(job, backup_key_prepare(&job->master, job->conf.cluster), &protection);
    position.protection = protection.lines;
    position.n_protection = protection.n;
    position.quorum = job->quorum;
    position.custodians = custodians;

    for (unsigned i = 0; job->custodian_paths && i < job->n_shares; i++)
        custodians[position.n_custodians++] = job->custodians[i].der;

    return fetch_piece(job, &position, &job->first);
}

/* Identifies the state and the options, so that a repeated command recognizes its own file. */
static void compute_content_id(struct job *job)
{
    const uint64_t numbers[] = {job->quorum, job->n_shares, job->header.has_master_key};
    const ProtobufCBinaryData *state = &job->summary->content_id;
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    km_check_allocation(ctx && EVP_DigestInit(ctx, EVP_sha256()) &&
                        EVP_DigestUpdate(ctx, numbers, sizeof(numbers)) &&
                        EVP_DigestUpdate(ctx, state->data, state->len));
    for (size_t i = 0; i < job->n_shares; i++)
        km_check_allocation(
            EVP_DigestUpdate(ctx, job->custodians[i].key_id, sizeof(job->custodians[i].key_id)));
    km_check_allocation(EVP_DigestFinal(ctx, job->content_id, NULL));
}

/* The header is derived from the snapshot itself, so a concurrent rotation cannot make the two
 * disagree. */
static enum km_err describe_snapshot(struct job *job)
{
    const Kmw__BackupReply *first = job->first->backup;
    Kmw__BackupHeader *header = &job->header;

    /* A server that has encrypted the snapshot sends one inner share for each custodian. */
    size_t n_custodians = job->custodian_paths ? job->n_shares : 0;
    if (first->n_inner_shares == 0 || first->n_inner_shares == n_custodians)
        job->summary = kmw__backup_header__unpack(NULL, first->summary.len, first->summary.data);
    if (!job->summary || job->summary->id.len != KM_BACKUP_ID_LEN)
        return KM_LOG_FAILURE(KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    job->payload.snapshot = first->data;
    header->id = job->summary->id;
    header->history = job->summary->history;
    header->index = job->summary->index;
    header->objects = job->summary->objects;
    header->hsm_only_keys = job->summary->hsm_only_keys;
    header->master_key_check = job->summary->master_key_check;
    header->key_sets = job->summary->key_sets;

    header->version = KM_BACKUP_VERSION;
    header->cluster = job->conf.cluster;
    header->time_ms = km_utc_ms();
    header->content_id = km_bytes(job->content_id, sizeof(job->content_id));
    return KM_OK;
}

static enum km_err add_master_key(struct job *job)
{
    const struct backup_key *master = &job->master;

    KM_TRY(backup_key_read(&job->master, &job->header));
    job->header.has_master_key = master->key.len > 0;
    job->payload.master_key = km_bytes(master->key.data, master->key.len);
    job->payload.master_key_file = km_bytes(master->file.data, master->file.len);
    return KM_OK;
}

/* --- writing the file --- */

static enum km_err add_certificate(struct job *job, const X509 *certificate)
{
    size_t i = job->header.n_certificates;
    int len = i < CHAIN_MAX ? i2d_X509(certificate, &job->certificates[i].data) : 0;

    if (len <= 0)
        return KM_LOG_FAILURE(KM_ERR_CRYPTO, "cannot encode the certificates in %s",
                              job->conf.certificate);

    job->certificates[i].len = (size_t)len;
    job->header.certificates = job->certificates;
    job->header.n_certificates++;
    return KM_OK;
}

static enum km_err add_signer(struct job *job)
{
    STACK_OF(X509) *intermediates = NULL;

    SSL_CTX_get0_chain_certs(job->signer->ctx, &intermediates);
    KM_TRY(add_certificate(job, SSL_CTX_get0_certificate(job->signer->ctx)));
    for (int i = 0; i < sk_X509_num(intermediates); i++)
        KM_TRY(add_certificate(job, sk_X509_value(intermediates, i)));
    return KM_OK;
}

static bool is_output_discarded(void)
{
    struct stat output;
    struct stat null;

    return fstat(fileno(km_result_stream()), &output) == 0 && stat("/dev/null", &null) == 0 &&
           S_ISCHR(output.st_mode) && output.st_rdev == null.st_rdev;
}

static bool print_share(unsigned number, const char *text)
{
    char name[32];

    if (!cli_options.is_json)
        return printf("share %u: %s\n", number, text) > 0 && fflush(stdout) == 0;

    snprintf(name, sizeof(name), "share_%u", number);
    return km_result_write_secret(name, text, strlen(text));
}

/* Generates the key, and puts the custodians' shares into the header. */
static enum km_err generate_shares(struct job *job)
{
    if (!job->custodian_paths && is_output_discarded())
        return KM_LOG_FAILURE(
            KM_ERR_IO,
            "standard output is closed or /dev/null, so the shares would be lost" KM_REMEDY
            "send it to a terminal or a file, or use --custodians");

    KM_TRY(km_shares_generate(job->n_shares, job->quorum, &job->key, &job->key_shares));

    for (unsigned i = 0; i < job->n_shares; i++) {
        Kmw__BackupShare *share = &job->shares[i];

        kmw__backup_share__init(share);
        share->number = i + 1;
        share->custodian = job->custodians[i].identity.uri;
        job->share_list[i] = share;
        if (i < job->first->backup->n_inner_shares)
            share->inner = job->first->backup->inner_shares[i];

        if (job->custodian_paths)
            KM_TRY(km_share_seal(job->custodians[i].certificate, job->header.id.data, share->number,
                                 job->key_shares.data + i * KM_SHARE_LEN, &share->sealed));
    }

    job->header.quorum = job->quorum;
    job->header.shares = job->share_list;
    job->header.n_shares = job->n_shares;
    return KM_OK;
}

static enum km_err print_shares(const struct job *job)
{
    char text[KM_SHARE_TEXT_SIZE];
    bool is_printed = true;

    for (unsigned i = 0; i < job->n_shares && is_printed; i++) {
        km_share_format(job->header.id.data, i + 1, job->key_shares.data + i * KM_SHARE_LEN,
                        KM_SHARE_LEN, text);
        is_printed = print_share(i + 1, text);
    }

    km_wipe(text, sizeof(text));
    if (!is_printed ||
        (fsync(fileno(km_result_stream())) != 0 && errno != EINVAL && errno != EROFS))
        return KM_LOG_FAILURE(KM_ERR_IO,
                              "cannot print the shares: %s" KM_REMEDY "no backup was written",
                              strerror(errno));

    return KM_OK;
}

/* The policy may hide the status, which does not prevent the backup. */
static enum km_err check_history(struct job *job)
{
    struct km_error conflict = {0};

    if (cluster_try_status(cluster_connect(), &job->status, NULL) != CLI_OK ||
        !cluster_find_other_history(job->status->cluster_status, &conflict))
        return KM_OK;

    return KM_LOG_FAILURE(KM_ERR_DENIED, "no backup was written, because %s" KM_REMEDY "%s",
                          KM_ERROR_TEXT(&conflict), CLUSTER_TWO_HISTORIES_ADVICE);
}

static enum km_err read_own_file(const struct job *job, struct km_backup *ret)
{
    struct km_identity signer;

    KM_TRY(km_backup_read(job->out, ret));
    if (ret->is_damaged)
        return KM_ERR_CORRUPT;
    return km_backup_check_signer(ret, job->conf.ca, &signer);
}

/* Writes the backup, and reads it back into `ret`. */
static enum km_err write_file(struct job *job, struct km_backup *ret)
{
    EVP_PKEY *signing_key = SSL_CTX_get0_privatekey(job->signer->ctx);
    KM_CLEANUP(km_file_draft_close) struct km_file_draft draft = {.fd = -1};
    struct km_error error = {0};

    if (km_file_draft_open(&draft, job->out, KM_FILE_CREATE, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);

    const struct km_backup_output output = {draft.fd, job->out, fetch_next, job};

    KM_TRY(add_signer(job));
    KM_TRY(generate_shares(job));
    KM_TRY(km_backup_write(&output, &job->header, &job->payload, &job->key, signing_key));
    KM_TRY(check_history(job));
    if (!job->custodian_paths)
        KM_TRY(print_shares(job));
    if (km_file_draft_commit(&draft, 0600, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);

    if (read_own_file(job, ret) != KM_OK || km_backup_decrypt(ret, &job->key, NULL) != KM_OK)
        return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                              "%s failed the check after writing" KM_REMEDY "do not rely on it",
                              job->out);
    return KM_OK;
}

/* Succeeds only if the existing file is as good as the one that would be written now. */
static enum km_err accept_existing_file(struct job *job, struct km_backup *ret)
{
    struct km_error error = {0};

    KM_TRY(check_history(job));

    if (read_own_file(job, ret) != KM_OK ||
        !km_bytes_equal(ret->header->content_id, job->header.content_id))
        return KM_LOG_FAILURE(KM_ERR_EXISTS,
                              "%s exists already with other content and was left as it is" KM_REMEDY
                              "choose another name",
                              job->out);

    /* A shell redirection of this run may already have overwritten the earlier run's shares. */
    if (!job->custodian_paths)
        return KM_LOG_FAILURE(
            KM_ERR_EXISTS,
            "%s was written already, but its shares cannot be printed again" KM_REMEDY
            "take a new backup under another name",
            job->out);

    if (km_file_sync_parent(job->out, &error) != KM_OK)
        return KM_LOG_REASON(KM_ERR_IO, &error);

    printf("%s was written already, and no token has changed since.\n", job->out);
    return KM_OK;
}

/* --- the command --- */

static enum km_err save_snapshot(struct job *job, struct km_backup *ret)
{
    KM_TRY(describe_snapshot(job));
    KM_TRY(add_master_key(job));
    compute_content_id(job);

    return km_file_exists(job->out) ? accept_existing_file(job, ret) : write_file(job, ret);
}

/* Only one server has the snapshot. Sets `*ret_may_retry` if that server was lost, but others may
 * still serve; nothing has then been written or printed. */
static enum cli_exit try_backup(const struct job *options, bool *ret_may_retry)
{
    KM_CLEANUP(job_fini) struct job job = *options;
    KM_CLEANUP(km_backup_fini) struct km_backup backup = {0};

    KM_TRY(read_identities(&job));

    enum cli_exit code = fetch_first(&job);
    if (code != CLI_OK) {
        *ret_may_retry = code == CLI_UNREACHABLE &&
                         cluster_try_status(cluster_connect(), &job.status, NULL) == CLI_OK &&
                         job.status->cluster_status->lease_valid;
        return code;
    }

    if (save_snapshot(&job, &backup) != KM_OK) {
        *ret_may_retry = job.fetch_code != CLI_OK;
        return *ret_may_retry ? job.fetch_code : CLI_FAILED;
    }

    printf("file:        %s\n", job.out);
    km_result_set("file=%s", job.out);
    km_backup_print_header(&backup);
    printf("objects:     %" PRIu64 "\n", backup.header->objects);

    const char *warning = job.status ? job.status->cluster_status->master_key_warning : "";
    if (!backup.header->has_master_key && warning[0] != '\0')
        km_log(KM_LOG_WARN, "a server reports: %s", warning);

    return backup_report(job.out, backup.header, job.master.copy_path != NULL);
}

enum cli_exit cli_backup(void)
{
    struct job job = {.header = KMW__BACKUP_HEADER__INIT};
    const struct km_option options[] = {
        {"out", KM_OPT_PATH, &job.out, "FILE", .help = "backup file to create; never overwritten",
         .is_required = true},
        {"quorum", KM_OPT_NUMBER, &job.quorum, "M", .help = "number of shares needed to restore",
         .is_required = true, .min = 1, .max = KM_SHARES_MAX},
        {"custodians", KM_OPT_TEXT, &job.custodian_paths, "CRT,CRT...",
         .help = "encrypt one share for each of these custodian certificates; * is a wildcard"},
        {"shares", KM_OPT_NUMBER, &job.n_shares, "N",
         .help = "print N shares, instead of using --custodians", .min = 1, .max = KM_SHARES_MAX},
        {"master-key", KM_OPT_TEXT, &job.master.path, "FILE",
         .help = "include the master key from this file (default: that of this machine's server)"},
        {"master-key-copy", KM_OPT_TEXT, &job.master.copy_path, "FILE",
         .help = "leave the master key out, and show the copy that you keep away from the servers"},
        {"no-master-key", KM_OPT_FLAG, &job.master.is_omitted, NULL,
         .help = "leave the master key out, and rely on an earlier backup or copy"},
        {"server-config", KM_OPT_TEXT, &job.master.server_config, "FILE",
         .help = "this machine's server.conf, if it is not in the usual place"},
        {0},
    };

    cli_parse(options,
              "The file contains all tokens, keys, PIN verifiers and replicated settings. It is "
              "encrypted under a random key that is split into shares (Shamir's secret sharing), "
              "and signed with the operator certificate. A restore needs the master key, so on a "
              "server the file includes that too. The last line says whether the backup counts.\n"
              "Test the file with `keymoot backup verify`. A custodian obtains a share with "
              "`keymoot backup share`.",
              "--out monday.kmb --quorum 2 --custodians alice.crt,bob.crt,carol.crt");
    if ((job.custodian_paths && job.n_shares > 0) || (!job.custodian_paths && job.n_shares == 0))
        return KM_LOG_FAILURE(CLI_USAGE, "give either --custodians or --shares");
    if ((job.master.path != NULL) + (job.master.copy_path != NULL) + job.master.is_omitted > 1)
        return KM_LOG_FAILURE(
            CLI_USAGE, "give only one of --master-key, --master-key-copy and --no-master-key");

    for (unsigned attempt = 1;; attempt++) {
        bool may_retry = false;

        enum cli_exit code = try_backup(&job, &may_retry);
        if (!may_retry || attempt == ATTEMPTS_MAX)
            return code;

        km_log(KM_LOG_WARN, "the download was interrupted; starting the backup again");
    }
}
