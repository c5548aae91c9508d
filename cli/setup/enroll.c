/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot enroll: exchanges an invitation for a certificate, and writes the holder's files.
 *
 * An invitation enrolls only one key. So the new key is written under a pending name before the
 * request is sent, and a repeated command continues with it. No other file changes until the
 * cluster has answered, and client.conf is written last. Main thread.
 */
#include "config.h"

#include "cli/pki/invitation.h"

#include "cli/pki/admin_key.h"
#include "cli/pki/prometheus.h"
#include "cli/pki/token_key.h"
#include "cli/setup/enroll_jwt.h"
#include "cli/setup/setup.h"
#include "common/pkcs11/cryptoki.h"
#include "common/program/client/context.h"
#include "common/program/client/saved_tokens.h"
#include "common/program/client/server_list.h"
#include "common/program/renewal/mirror_update.h"
#include "common/program/renewal/timer_list.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <libgen.h>
#include <openssl/pem.h>
#include <openssl/rand.h>
#include <pwd.h>
#include <stdlib.h>
#include <string.h>
#include <sys/fsuid.h>
#include <sys/stat.h>
#include <unistd.h>

#define DIR_MAX (PATH_MAX - 64)

enum file { KEY, CERTIFICATE, CA, CONFIG, N_FILES };

/* Each file but the CA's is named after the role, as in client.key. */
static const char *const suffixes[N_FILES] = {"key", "crt", "crt", "conf"};

struct enrollment {
    /* The options: */
    const char *source;
    const char *dir;
    const char *zone;
    const char *user;
    const char *key_uri;
    bool lacks_passphrase;
    bool is_for_prometheus;
    bool is_forced;

    char home_dir[PATH_MAX]; /* the default of `dir` for a person */
    uid_t uid;               /* of `user` */
    gid_t gid;
    struct km_file_lock lock;
    Kmw__InvitationFile *invitation;
    struct km_identity identity; /* of the invitation */
    char names[N_FILES][16];
    char paths[N_FILES][PATH_MAX];
    char pending[PATH_MAX];  /* the new key, until all files are written */
    char pin_file[PATH_MAX]; /* empty if the invitation has no PIN */
    EVP_PKEY *key;
    struct km_secret key_text;   /* as in its file */
    uint8_t claim[KM_CLAIM_LEN]; /* if the invitation brings the key; `pending` then holds this */
    bool is_retry; /* `key` is the installed one, which an earlier run may have enrolled */
    X509 *cert;
    uint64_t history;
    bool keeps_pin;    /* the PIN file was changed after a finished run */
    bool keeps_conf;   /* client.conf existed, and has kept its settings */
    bool is_unchanged; /* an earlier run has written all files */
};

static void enrollment_fini(struct enrollment *job)
{
    km_file_unlock(&job->lock);
    X509_free(job->cert);
    EVP_PKEY_free(job->key);
    km_secret_free(&job->key_text);
    km_invitation_free(job->invitation);
}

/* --- access to the directory, in which the application's user may have placed links --- */

/* An existing file keeps its owner and mode, so that the application can still read it. */
static enum km_err try_to_install(const char *path, mode_t mode, ProtobufCBinaryData content,
                                  struct km_error *error)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};

    enum km_err err = pki_file_open(&file, path, error);
    if (err && err != KM_ERR_NOT_FOUND)
        return err;
    return pki_file_write(&file, mode, content, error);
}

/* A renewal of the old certificate may replace a file at the same time, but only once. */
static enum km_err install(const char *path, mode_t mode, ProtobufCBinaryData content,
                           struct km_error *error)
{
    enum km_err err = try_to_install(path, mode, content, error);

    return err == KM_ERR_EXISTS ? try_to_install(path, mode, content, error) : err;
}

static bool has_content(const char *path)
{
    struct stat st;

    return stat(path, &st) == 0 && st.st_size > 0;
}

/* Checked first, so that the invitation is not used up. */
static enum cli_exit check_files(const struct enrollment *job)
{
    for (size_t i = 0; i < N_FILES; i++) {
        KM_CLEANUP(pki_file_close) struct pki_file file = {0};
        struct km_error error = {0};

        /* Without --force, an unreadable file is refused like any other that exists. */
        enum km_err err = pki_file_open(&file, job->paths[i], &error);
        if (err == KM_ERR_DENIED || (job->is_forced && err && err != KM_ERR_NOT_FOUND))
            return cli_fail(CLI_FAILED, &error);
    }

    bool may_replace = job->is_forced || km_file_exists(job->pending);
    return may_replace ? enroll_check_old_conf(job->paths[CONFIG]) : CLI_OK;
}

/* --- the key --- */

/* Below a directory of the application's user, the timer renews as that user, who must therefore
 * own the new directory. If this fails, setup_create_directory creates it. */
static void create_users_directory(const struct enrollment *job)
{
    char absolute[PATH_MAX];
    uid_t user;

    if (!job->user || geteuid() != 0 || !km_path_absolute(job->dir, absolute) ||
        timer_find_user(dirname(absolute), 0 /* owner */, &user, NULL) != KM_OK || user != job->uid)
        return;

    umask(022);
    int gid = setfsgid(job->gid);
    int uid = setfsuid(job->uid);

    (void)mkdir(job->dir, 0755);
    setfsuid((uid_t)uid);
    setfsgid((gid_t)gid);
}

static enum cli_exit prepare_directory(struct enrollment *job)
{
    struct km_error error = {0};
    char tag[KM_HEX_SIZE(8)];

    if (strlen(job->dir) > DIR_MAX)
        return KM_LOG_FAILURE(CLI_USAGE, "the path of --dir is too long");

    km_hex_encode(job->identity.tls_key, KM_TLS_KEY_LEN, tag, sizeof(tag));
    snprintf(job->pending, PATH_MAX, "%.*s/pending-%s.key", DIR_MAX, job->dir, tag);
    for (enum file file = 0; file < N_FILES; file++) {
        snprintf(job->names[file], sizeof(job->names[file]), "%s.%s",
                 file == CA ? "ca" : km_role_text(job->identity.role), suffixes[file]);
        snprintf(job->paths[file], PATH_MAX, "%.*s/%.15s", DIR_MAX, job->dir, job->names[file]);
    }

    create_users_directory(job);
    KM_TRY(setup_create_directory(job->dir));
    if (km_file_sync_parent(job->dir, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    if (enroll_lock_directory(&job->lock, job->dir, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    return check_files(job);
}

/* Not even --force replaces a PIN file, which may be the only copy of another cluster's PIN. */
static enum cli_exit choose_pin_file(struct enrollment *job)
{
    snprintf(job->pin_file, PATH_MAX, "%.*s/%.32s.pin", DIR_MAX, job->dir, job->invitation->token);
    if (!km_file_exists(job->pin_file) || setup_file_equals(job->pin_file, job->invitation->pin))
        return CLI_OK;

    /* After a finished run and `keymoot token reset-pin`, the invitation has the wrong PIN. */
    job->keeps_pin = !job->is_forced && km_file_exists(job->paths[KEY]) &&
                     !km_file_exists(job->pending) && has_content(job->pin_file);
    if (!job->keeps_pin)
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "%s differs from the invitation's PIN" KM_REMEDY
                              "if the PIN has been reset since, ask for a new invitation, and "
                              "otherwise move the file away and repeat this command",
                              job->pin_file);

    km_log(KM_LOG_WARN, "%s differs from the invitation's PIN and is left as it is", job->pin_file);
    return CLI_OK;
}

static enum cli_exit refuse_to_replace(const char *path)
{
    return KM_LOG_FAILURE(CLI_CONFLICT,
                          "%s exists already and was left as it is" KM_REMEDY
                          "choose another --dir, or add --force to replace this machine's identity",
                          path);
}

static bool is_person(const struct enrollment *job)
{
    return job->identity.role != KM_ROLE_CLIENT;
}

/* True if the invitation brings the key, which the CA has certified. */
static bool brings_key(const struct enrollment *job)
{
    return job->invitation->certified_key.len > 0;
}

static void set_key_text(struct enrollment *job, const void *text, size_t len)
{
    km_check_allocation(len == 0 || km_secret_new_from(&job->key_text, text, len) == KM_OK);
}

/* Sets job->key from job->key_text, which may need a passphrase or a token. */
static enum km_err decode_key(struct enrollment *job, const char *name, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    if (job->key_text.len == 0)
        return km_fail(error, KM_ERR_CRYPTO, "%s is empty" KM_REMEDY "remove it", name);

    km_check_allocation(km_secret_new_from(&text, job->key_text.data, job->key_text.len) == KM_OK);
    KM_TRY(admin_key_filter(name, &text, error));
    return km_tls_key_decode(name, &text, &job->key, error);
}

/* Reads through the descriptor, because the directory's owner can change what the path leads to. */
static enum km_err read_key(struct enrollment *job, const struct pki_file *file,
                            struct km_error *error)
{
    char path[32];

    set_key_text(job, file->data, file->len);
    if (is_person(job))
        return decode_key(job, file->edit.path, error);

    snprintf(path, sizeof(path), "/proc/self/fd/%d", file->edit.fd);
    if (pki_read_key(path, &job->key, NULL) != KM_OK)
        return km_fail(error, KM_ERR_CRYPTO,
                       "%s is not a private key with mode 0600" KM_REMEDY "remove it",
                       file->edit.path);
    return KM_OK;
}

static enum km_err encode_key(struct enrollment *job, struct km_error *error)
{
    return admin_key_encode(job->paths[KEY], job->key, admin_key_kind_of_role(job->identity.role),
                            &job->key_text, error);
}

static enum km_err read_or_create_pending_key(struct enrollment *job, struct km_error *error)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};

    enum km_err err = pki_file_open(&file, job->pending, error);
    if (err != KM_ERR_NOT_FOUND)
        return err ? err : read_key(job, &file, error);

    if (job->key_uri) {
        set_key_text(job, job->key_uri, strlen(job->key_uri));
        KM_TRY(decode_key(job, "--key", error));
    } else {
        KM_TRY(km_issuer_generate_key(&job->key, error));
        KM_TRY(encode_key(job, error));
    }

    return pki_file_write(&file, 0600, km_bytes(job->key_text.data, job->key_text.len), error);
}

static enum km_err read_or_create_claim(struct enrollment *job, struct km_error *error)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};

    enum km_err err = pki_file_open(&file, job->pending, error);
    if (!err && file.len != KM_CLAIM_LEN)
        return km_fail(error, KM_ERR_CORRUPT, "%s is damaged" KM_REMEDY "remove it", job->pending);
    if (!err)
        memcpy(job->claim, file.data, KM_CLAIM_LEN);
    if (err != KM_ERR_NOT_FOUND)
        return err;

    if (RAND_priv_bytes(job->claim, KM_CLAIM_LEN) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "OpenSSL's random number generator failed");
    return pki_file_write(&file, 0600, km_bytes(job->claim, KM_CLAIM_LEN), error);
}

/* Without --force, existing files must be from an earlier run with this invitation. That run wrote
 * the key first, and only the cluster knows whether the invitation enrolled it. */
static enum cli_exit choose_key(struct enrollment *job)
{
    struct km_error error = {0};

    if (job->is_forced && job->identity.role == KM_ROLE_CUSTODIAN &&
        km_file_exists(job->paths[KEY]))
        return KM_LOG_FAILURE(
            CLI_CONFLICT,
            "%s may open earlier backups, so not even --force replaces it" KM_REMEDY
            "choose another --dir",
            job->paths[KEY]);

    job->is_retry = !job->is_forced && km_file_exists(job->paths[KEY]);
    if (job->is_retry) {
        KM_CLEANUP(pki_file_close) struct pki_file file = {0};

        if (pki_file_open(&file, job->paths[KEY], &error) == KM_OK &&
            read_key(job, &file, &error) == KM_OK)
            return CLI_OK;
        return is_person(job) ? cli_fail(CLI_FAILED, &error) : refuse_to_replace(job->paths[KEY]);
    }

    for (enum file file = CERTIFICATE; !job->is_forced && file < N_FILES; file++)
        if (km_file_exists(job->paths[file]) &&
            !(file == CA && setup_file_equals(job->paths[CA], job->invitation->ca)))
            return refuse_to_replace(job->paths[file]);

    enum km_err err = brings_key(job) ? read_or_create_claim(job, &error)
                                      : read_or_create_pending_key(job, &error);
    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

/* --- the request --- */

/* Checks that job->key is that of the invitation's certificate from the CA, and takes that. */
static bool take_ca_certificate(struct enrollment *job)
{
    const ProtobufCBinaryData pem = job->invitation->ca_certificate;

    job->cert = pki_parse_cert(pem.data, pem.len);
    return job->cert && job->key && X509_check_private_key(job->cert, job->key) == 1;
}

static enum cli_exit unlock_key(struct enrollment *job, ProtobufCBinaryData passphrase)
{
    const ProtobufCBinaryData text = job->invitation->certified_key;
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(text.data, (int)text.len);
    struct km_secret secret = {.data = passphrase.data, .len = passphrase.len};
    struct km_error error = {0};

    if (pem && secret.len > 0)
        job->key = PEM_read_bio_PrivateKey(pem, NULL, km_pem_passphrase, &secret);
    if (!take_ca_certificate(job))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot open the invitation: it is damaged, or the master key was "
                              "replaced since" KM_REMEDY "ask for a new one, with another name");

    return encode_key(job, &error) == KM_OK ? CLI_OK : cli_fail(CLI_FAILED, &error);
}

static enum cli_exit request_certificate(struct enrollment *job)
{
    Kmw__IdentityEnroll body = KMW__IDENTITY_ENROLL__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(invitation_files_close) struct invitation_files files = {0};
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData public_key = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    struct km_error error = {0};

    if (brings_key(job) && job->is_retry)
        return take_ca_certificate(job) ? CLI_OK : refuse_to_replace(job->paths[KEY]);
    if (brings_key(job))
        body.claim = km_bytes(job->claim, KM_CLAIM_LEN);
    else
        public_key = identity_public_key(job->key);

    body.public_key = public_key;
    body.is_retry = job->is_retry;

    KM_TRY(invitation_files_open(job->invitation, &files));
    KM_TRY(cluster_open(files.config.path, cli_options.timeout_s, &client));

    enum cli_exit code = cli_status_of(cluster_try_call(client, &request, &reply, &error));
    if (error.rv == CKR_KEY_CHANGED) /* another invitation has enrolled the installed key */
        return refuse_to_replace(job->paths[KEY]);

    /* Keep the pending key after any other failure, because the cluster may have enrolled it. An
     * earlier run may have bound the invitation to a pending claim, so that always stays. */
    if (cli_is_refusal(code) && !job->is_retry && !brings_key(job))
        unlink(job->pending);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    job->history = reply->history;
    if (brings_key(job))
        return unlock_key(job, reply->certificate->key_passphrase);
    return identity_take_certificate(reply, job->identity.who, job->key, &job->cert);
}

/* --- the files --- */

static bool is_same_file(const char *a, const char *b)
{
    return km_file_stamp(a) != 0 && km_file_stamp(a) == km_file_stamp(b);
}

/* True if an existing client.conf uses the files already. It may have other settings. */
static bool conf_fits(const struct enrollment *job)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

    if (km_client_conf_read(job->paths[CONFIG], &conf, NULL) != KM_OK)
        return false;

    return !conf.jwt && strcmp(conf.cluster, job->invitation->cluster) == 0 &&
           is_same_file(conf.key, job->paths[KEY]) &&
           is_same_file(conf.certificate, job->paths[CERTIFICATE]) &&
           is_same_file(conf.ca, job->paths[CA]);
}

/* Returns the text of client.conf. Free it with BIO_free. */
static BIO *format_conf(const struct enrollment *job)
{
    char comment[KM_WHO_MAX + 40];

    snprintf(comment, sizeof(comment), "Written by `keymoot enroll` for %s.", job->identity.who);
    return client_settings_format(&(struct client_settings){
        .comment = comment,
        .cluster = job->invitation->cluster,
        .certificate = job->names[CERTIFICATE],
        .key = job->names[KEY],
        .ca = job->names[CA],
        .zone = job->zone,
        .history = job->history,
        .servers = job->invitation->servers,
        .n_servers = job->invitation->n_servers,
    });
}

/* Gives a file to the application's user, if there is one. A public file goes to that user only in
 * the user's own directory, where the timer renews it as that user. */
static enum km_err give_to_user(const struct enrollment *job, const char *path, bool is_public,
                                struct km_error *error)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};
    struct stat directory;

    if (!job->user)
        return KM_OK;

    KM_TRY(pki_file_open(&file, path, error));
    if (is_public && (fstat(file.edit.dir_fd, &directory) != 0 || directory.st_uid != job->uid))
        return KM_OK;
    if (fchown(file.edit.fd, job->uid, job->gid) != 0)
        return km_fail(error, KM_ERR_IO, "cannot give %s to user %s: %s", path, job->user,
                       strerror(errno));
    return KM_OK;
}

/* Installs the key or the PIN for the application's user. The other files are public. */
static enum km_err install_private(const struct enrollment *job, const char *path,
                                   ProtobufCBinaryData content, struct km_error *error)
{
    KM_TRY(install(path, 0600, content, error));
    return give_to_user(job, path, false /* is_public */, error);
}

/* Replaces job->cert with the installed certificate and returns true, if that is still usable. */
static bool keep_certificate(struct enrollment *job)
{
    KM_CLEANUP(pki_file_close) struct pki_file file = {0};

    if (pki_file_open(&file, job->paths[CERTIFICATE], NULL) != KM_OK)
        return false;

    KM_CLEANUP(km_x509_freep) X509 *cert = pki_parse_cert(file.data, file.len);
    if (!cert || X509_check_private_key(cert, job->key) != 1 ||
        X509_issuer_name_cmp(cert, job->cert) != 0 || km_validity_of(cert).end_s <= time(NULL))
        return false;

    X509_free(job->cert);
    job->cert = KM_TAKE(cert);
    return true;
}

/* True if the key or the PIN is installed already, for the right user. */
static bool has_private_file(const struct enrollment *job, const char *path)
{
    struct stat st;

    return stat(path, &st) == 0 && (!job->user || st.st_uid == job->uid);
}

static enum km_err write_files(struct enrollment *job, struct km_error *error)
{
    KM_CLEANUP(km_bio_freep) BIO *cert = identity_certificate_pem(job->cert);
    KM_CLEANUP(km_bio_freep) BIO *conf = format_conf(job);
    const ProtobufCBinaryData chain =
        brings_key(job) ? job->invitation->ca_certificate : identity_bio_bytes(cert);

    /* Keep what a finished run wrote, because it may have been edited since. */
    bool was_finished = job->is_retry && !km_file_exists(job->pending);
    bool keeps_certificate = was_finished && keep_certificate(job);
    bool keeps_ca = was_finished && has_content(job->paths[CA]);
    bool keeps_servers = was_finished && has_content(job->paths[CONFIG]);
    bool has_key = has_private_file(job, job->paths[KEY]);
    bool has_pin = job->pin_file[0] == '\0' || has_private_file(job, job->pin_file);

    KM_TRY(install_private(job, job->paths[KEY], km_bytes(job->key_text.data, job->key_text.len),
                           error));
    if (job->pin_file[0] != '\0' && !job->keeps_pin)
        KM_TRY(install_private(job, job->pin_file, job->invitation->pin, error));
    if (!keeps_certificate)
        KM_TRY(install(job->paths[CERTIFICATE], 0644, chain, error));
    if (!keeps_ca && !setup_file_equals(job->paths[CA], job->invitation->ca))
        KM_TRY(install(job->paths[CA], 0644, job->invitation->ca, error));

    job->keeps_conf = keeps_servers || conf_fits(job);
    if (!job->keeps_conf)
        KM_TRY(install(job->paths[CONFIG], 0644, identity_bio_bytes(conf), error));
    else if (!keeps_servers)
        KM_TRY(server_list_replace(job->paths[CONFIG], job->invitation->servers,
                                   job->invitation->n_servers, job->history, error));

    KM_TRY(give_to_user(job, job->paths[CERTIFICATE], true /* is_public */, error));
    KM_TRY(give_to_user(job, job->paths[CONFIG], true /* is_public */, error));
    if (!is_person(job))
        mirror_update(job->paths[CONFIG], false /* is_check */);

    unlink(job->pending);
    job->is_unchanged = keeps_certificate && keeps_ca && keeps_servers && has_key && has_pin;
    km_result_set("changed=%d", !job->is_unchanged);
    return KM_OK;
}

static void print_outcome(const struct enrollment *job)
{
    const char *remark = is_person(job)
                             ? "keep it secret"
                             : "the application's user must be able to read it; see --user";
    char expiry[PKI_TIME_SIZE];

    if (job->identity.role == KM_ROLE_CUSTODIAN)
        remark = "it opens your share of the backups, so never lose it";

    km_print_hanging(stdout, 4,
                     "Enrolled %s, valid until %s.\n"
                     "  configuration: %s%s\n"
                     "  private key:   %s (%s%s)\n",
                     job->identity.who, pki_format_time(X509_get0_notAfter(job->cert), expiry),
                     job->paths[CONFIG], job->keeps_conf ? " (settings kept)" : "", job->paths[KEY],
                     job->user ? "owned by " : remark, job->user ? job->user : "");
    if (job->pin_file[0] != '\0')
        km_print_hanging(stdout, 4, "  user PIN:      %s (delete any copy of the invitation)\n",
                         job->pin_file);
    km_result_set("identity=%s expires=%s config=%s certificate=%s key=%s pin_file=%s",
                  job->identity.who, expiry, job->paths[CONFIG], job->paths[CERTIFICATE],
                  job->paths[KEY], job->pin_file);
}

static void add_to_timer(const struct enrollment *job)
{
    struct km_error error = {0};

    enum km_err err = timer_add(job->paths[CONFIG], &error);
    if (!err)
        km_print(stdout, TIMER_UNIT " renews the certificate.\n");
    else if (err == KM_ERR_CLOSED)
        km_print(stdout,
                 "This machine has no " TIMER_UNIT ". A running agent or KMIP gateway renews the "
                 "certificate. Without one, run `keymoot renew --config %s` daily, as that file's "
                 "owner.\n",
                 KM_SHELL_WORD(job->paths[CONFIG]));
    else
        km_log(KM_LOG_WARN, "the certificate will not be renewed: %s", KM_ERROR_TEXT(&error));
}

static void add_context(const struct enrollment *job)
{
    struct context context = {.config = job->paths[CONFIG]};
    char name[KM_NAME_MAX + 1];

    /* Keep the context of an earlier run, because it may have been edited since. */
    snprintf(name, sizeof(name), CONTEXT_NAME_FORMAT, job->invitation->cluster, job->identity.name);
    if (job->is_unchanged && context_exists(name))
        return;

    if (job->invitation->token[0] != '\0')
        context.token = job->invitation->token;
    if (job->pin_file[0] != '\0')
        context.pin_file = job->pin_file;

    context_set_up(job->invitation->cluster, job->identity.name, &context);
}

/* A mistyped zone works, but the application then prefers no server. */
static void check_zone(const struct enrollment *job)
{
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    bool has_server = false;

    for (size_t i = 0; i < job->invitation->n_servers; i++)
        has_server |= strcmp(job->invitation->servers[i]->zone, job->zone) == 0;
    if (!has_server)
        km_log(KM_LOG_WARN, "no server is in zone %s; if that is a mistake, correct `zone` in %s",
               job->zone, job->paths[CONFIG]);

    if (km_client_conf_read(job->paths[CONFIG], &conf, NULL) != KM_OK)
        return;
    if (!conf.zone || strcmp(conf.zone, job->zone) != 0)
        km_log(KM_LOG_WARN, "--zone has no effect on the existing %s; set `zone = %s` there",
               job->paths[CONFIG], job->zone);
}

static enum cli_exit find_user(struct enrollment *job)
{
    const struct passwd *user = getpwnam(job->user);

    if (!user)
        return KM_LOG_FAILURE(CLI_USAGE, "there is no user %s" KM_REMEDY "check --user", job->user);
    if (geteuid() != 0 && user->pw_uid != geteuid())
        return KM_LOG_FAILURE(CLI_FAILED,
                              "only root can give the key to user %s" KM_REMEDY
                              "run this command as root",
                              job->user);

    job->uid = user->pw_uid;
    job->gid = user->pw_gid;
    return CLI_OK;
}

/* --- the options that depend on the role --- */

static enum cli_exit check_options(const struct enrollment *job)
{
    if (job->is_for_prometheus && job->identity.role != KM_ROLE_AUDITOR)
        return KM_LOG_FAILURE(
            CLI_USAGE,
            "the invitation is for %s, but Prometheus needs an auditor's" KM_REMEDY
            "ask for one of auditor/prometheus",
            job->identity.who);
    if (!job->key_uri)
        return CLI_OK;

    /* OpenSSL cannot open a custodian's share with a key in a token. */
    if (job->identity.role != KM_ROLE_OFFICER)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--key is only for officers" KM_REMEDY
                              "an operator or auditor with a token uses `keymoot pki request`");
    if (strncmp(job->key_uri, TOKEN_KEY_SCHEME, strlen(TOKEN_KEY_SCHEME)) != 0 ||
        strstr(job->key_uri, "pin-value="))
        return KM_LOG_FAILURE(CLI_USAGE, "--key is not a PKCS#11 URI, or has a PIN" KM_REMEDY
                                         "give one such as 'pkcs11:token=card;object=ana'");
    return CLI_OK;
}

static enum cli_exit apply_defaults(struct enrollment *job)
{
    const char *home = getenv("HOME");

    if (job->is_for_prometheus && !job->dir) {
        job->dir = PROMETHEUS_DIR;
        job->user = job->user ? job->user : "prometheus";
    }

    /* A key for another user is a service's, which nobody can ask for a passphrase. */
    if (is_person(job) && !job->lacks_passphrase && !job->user && !job->is_for_prometheus)
        admin_key_prefer_passphrase();

    if (!job->dir && is_person(job) && (!home || home[0] != '/'))
        return KM_LOG_FAILURE(CLI_USAGE, "HOME is not set" KM_REMEDY "give --dir");
    if (!job->dir && is_person(job)) {
        snprintf(job->home_dir, sizeof(job->home_dir), "%s/keymoot", home);
        job->dir = job->home_dir;
    }

    job->dir = job->dir ? job->dir : CLI_CONF_DIR;
    return job->user ? find_user(job) : CLI_OK;
}

static enum cli_exit set_up_prometheus(const struct enrollment *job)
{
    struct km_error error = {0};

    cli_options.config = job->paths[CONFIG];
    KM_TRY(prometheus_update());
    km_print(stdout, "Wrote the servers' addresses and certificates for Prometheus.\n");

    if (timer_add(job->paths[CONFIG], &error) == KM_OK)
        km_print(stdout, TIMER_UNIT " keeps them up to date.\n");
    else
        km_print(stdout,
                 "When the servers change, run `keymoot renew --if-enrolled --config %s`.\n",
                 KM_SHELL_WORD(job->paths[CONFIG]));
    return CLI_OK;
}

/* The cluster learns of a certificate from the CA at its first use. */
static enum cli_exit finish_person(const struct enrollment *job)
{
    if (job->is_for_prometheus)
        return set_up_prometheus(job);
    if (brings_key(job))
        KM_TRY(server_list_update(job->paths[CONFIG], true /* is_new */));
    if (job->identity.role != KM_ROLE_CUSTODIAN)
        add_context(job);
    return CLI_OK;
}

enum cli_exit cli_enroll(void)
{
    KM_CLEANUP(enrollment_fini) struct enrollment job = {.source = "-"};
    struct km_error error = {0};
    struct jwt_options workload = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &job.source, "FILE",
         .help = "the invitation, from `keymoot identity invite` (default: standard input)"},
        {"dir", KM_OPT_TEXT, &job.dir, "DIR",
         .help = "where to write the files (default: " CLI_CONF_DIR "; for a person, ~/keymoot)"},
        {"zone", KM_OPT_TEXT, &job.zone, "ZONE",
         .help = "this machine's zone, whose servers are preferred"},
        {"user", KM_OPT_TEXT, &job.user, "USER",
         .help = "the application's user, who gets the key and the PIN (default: the caller)"},
        {"key", KM_OPT_TEXT, &job.key_uri, "URI",
         .help = "for an officer: a P-256 key in a PKCS#11 token, in place of a new one"},
        {"no-passphrase", KM_OPT_FLAG, &job.lacks_passphrase, NULL,
         .help = "leave a person's key unencrypted"},
        {"prometheus", KM_OPT_FLAG, &job.is_for_prometheus, NULL,
         .help = "for an auditor: also write Prometheus's targets, in " PROMETHEUS_DIR
                 " for the user prometheus"},
        {"force", KM_OPT_FLAG, &job.is_forced, NULL, .help = "replace existing files"},
        {"jwt", KM_OPT_TEXT, &workload.jwt, "FILE",
         .help = "instead of an invitation: the JWT of a pod or CI job; also env:VARIABLE"},
        {"ca", KM_OPT_TEXT, &workload.ca, "FILE", .help = "with --jwt: the CA's certificate"},
        {"server", KM_OPT_LIST, &workload.servers, "NAME=ADDRESS",
         .help = "with --jwt: a server of the cluster; repeat it for each"},
        {"cluster", KM_OPT_TEXT, &workload.cluster, "NAME",
         .help = "with --jwt and a corporate CA: the cluster's name"},
        CLI_TIMEOUT_OPTION("time to wait for a reply (default: 15)"),
        {0},
    };

    cli_parse(options,
              "Run it on the application's machine. It creates a private key, has the cluster "
              "certify it, and writes client.key, client.crt, ca.crt, client.conf and any "
              "TOKEN.pin. With an invitation, it adds a context for them, and has "
              "keymoot-renew.timer renew the certificate. Repeat the command if it "
              "is interrupted.\n"
              "A person runs it on their own machine, and chooses a passphrase for the key. The "
              "files are then named after the role, as in officer.key.",
              "web-1.invitation --zone a");
    if (job.zone && !km_is_name(job.zone))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid zone '%s': expected " KM_NAME_SYNTAX, job.zone);

    if (workload.jwt || workload.ca || workload.cluster || workload.servers.n > 0) {
        enum cli_exit code = CLI_USAGE;

        if (job.key_uri || job.is_for_prometheus)
            km_log(KM_LOG_ERROR,
                   "--jwt takes neither --key nor --prometheus" KM_REMEDY "leave them out");
        else if (job.user || strcmp(job.source, "-") != 0)
            km_log(KM_LOG_ERROR, "--jwt takes neither an invitation nor --user" KM_REMEDY
                                 "leave them out, and run this command as the application's user");
        else
            code = enroll_with_jwt(&workload, job.dir ? job.dir : CLI_CONF_DIR, job.zone,
                                   job.is_forced);

        free(workload.servers.items);
        return code;
    }

    KM_TRY(invitation_read(job.source, false /* is_for_server */, &job.invitation, &job.identity));
    KM_TRY(check_options(&job));
    KM_TRY(apply_defaults(&job));
    KM_TRY(prepare_directory(&job));
    if (job.invitation->pin.len > 0)
        KM_TRY(choose_pin_file(&job));

    KM_TRY(choose_key(&job));
    KM_TRY(request_certificate(&job));
    if (write_files(&job, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "repeat this command",
                              KM_ERROR_TEXT(&error));

    if (!is_person(&job))
        saved_tokens_update(job.paths[CONFIG]);

    print_outcome(&job);
    if (job.zone)
        check_zone(&job);
    if (is_person(&job))
        return finish_person(&job);

    add_to_timer(&job);
    add_context(&job);
    return CLI_OK;
}
