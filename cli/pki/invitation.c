/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes and reads invitations, seals a server's secrets in them, and configures their holder.
 *
 * An approval binds a key, so that key is kept in a pending file until the invitation is written.
 * The file is then gone, so that no later invitation has the same key. Main thread.
 */
#include "config.h"

#include "cli/pki/invitation.h"

#include "cli/core/out_file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/seal/admission.h"

#include <byteswap.h>
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define CA_FILE_MAX (KM_INVITATION_TEXT_MAX / 2)

/* --- inviting --- */

static bool is_to_stdout(const struct invitation_draft *draft)
{
    return strcmp(draft->out, "-") == 0;
}

static enum cli_exit choose_paths(struct invitation_draft *draft, const char *name, const char *out)
{
    char usual[KM_NAME_MAX + sizeof(".invitation")];

    snprintf(usual, sizeof(usual), "%s.invitation", name);
    snprintf(draft->out, PKI_PATH_MAX, "%s", out ? out : usual);
    draft->messages = is_to_stdout(draft) ? stderr : stdout;

    if (snprintf(draft->pending, PKI_PATH_MAX, "%s.pending",
                 is_to_stdout(draft) ? usual : draft->out) >= PKI_PATH_MAX)
        return KM_LOG_FAILURE(CLI_USAGE, "the path of --out is too long");
    if (!is_to_stdout(draft) && !draft->is_forced && km_file_exists(draft->out))
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "%s exists already" KM_REMEDY "use --out, or --force to replace it",
                              draft->out);
    return is_to_stdout(draft) ? CLI_OK : out_file_check(draft->out, draft->is_forced);
}

/* Copies only the certificates, because the CA file might also hold a private key. */
static enum cli_exit read_ca(struct invitation_draft *draft)
{
    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_file(draft->conf.ca, "re");
    X509 *cert = NULL;

    draft->ca = BIO_new(BIO_s_mem());
    km_check_allocation(draft->ca != NULL);

    while (file && (cert = PEM_read_bio_X509_AUX(file, NULL, NULL, NULL))) {
        km_check_allocation(PEM_write_bio_X509(draft->ca, cert) == 1);
        X509_free(cert);
    }

    draft->file.ca = identity_bio_bytes(draft->ca);
    if (draft->file.ca.len == 0 || draft->file.ca.len > CA_FILE_MAX)
        return KM_LOG_FAILURE(CLI_CONF,
                              "%s has no certificate, or too many" KM_REMEDY
                              "check it with `keymoot pki show`",
                              draft->conf.ca);
    return CLI_OK;
}

enum cli_exit invitation_draft_open(struct invitation_draft *draft, const char *name,
                                    const char *out, bool is_forced)
{
    *draft = (struct invitation_draft){.file = KMW__INVITATION_FILE__INIT, .is_forced = is_forced};

    KM_TRY(choose_paths(draft, name, out));
    KM_TRY(cluster_read_conf(cli_options.config, &draft->conf));

    draft->client = cluster_connect();
    draft->file.cluster = draft->conf.cluster;
    return read_ca(draft);
}

/* Returns NULL if there is no usable key. */
static EVP_PKEY *read_pending_key(const char *path, char *passphrase)
{
    struct stat st;

    /* Another user could have put a key of their own into a shared directory. */
    if (lstat(path, &st) != 0 || st.st_uid != geteuid() || (st.st_mode & (S_IRWXG | S_IRWXO)))
        return NULL;

    KM_CLEANUP(km_bio_freep) BIO *file = BIO_new_file(path, "re");
    return file ? PEM_read_bio_PrivateKey(file, NULL, NULL, passphrase) : NULL;
}

static enum km_err create_pending_key(const char *path, char *passphrase, EVP_PKEY **ret,
                                      struct km_error *error)
{
    KM_TRY(km_issuer_generate_key(ret, error));

    const EVP_CIPHER *cipher = passphrase[0] != '\0' ? EVP_aes_256_cbc() : NULL;
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_secmem());

    km_check_allocation(
        pem && PEM_write_bio_PKCS8PrivateKey(pem, *ret, cipher, NULL, 0, NULL, passphrase) == 1);

    ProtobufCBinaryData text = identity_bio_bytes(pem);
    return km_file_write_pending(path, NULL /* replaced */, 0600, text.data, text.len,
                                 KM_FILE_REPLACE, error);
}

enum cli_exit invitation_draft_pending_key(const struct invitation_draft *draft,
                                           const struct km_secret *secret, EVP_PKEY **ret)
{
    char passphrase[KM_HEX_SIZE(KM_MASTER_KEY_LEN)] = "";
    struct km_error error = {0};
    enum km_err err = KM_OK;

    if (secret)
        km_hex_encode(secret->data, secret->len, passphrase, sizeof(passphrase));

    *ret = read_pending_key(draft->pending, passphrase);
    if (!*ret)
        err = create_pending_key(draft->pending, passphrase, ret, &error);

    km_wipe(passphrase, sizeof(passphrase));
    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

/* The addresses in the inviter's own configuration may be forwarded ports. */
static enum cli_exit fetch_servers(struct invitation_draft *draft)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = km_request_of(&body.base);

    KM_TRY(CLI_LOGGED(cluster_try_call, draft->client, &request, &draft->servers));

    const Kmw__ServerListReply *list = draft->servers->server_list;
    if (list->n_servers == 0)
        return KM_LOG_FAILURE(CLI_UNREACHABLE,
                              "the server has lost contact with the others" KM_REMEDY
                              "repeat this command");

    draft->file.servers = list->servers;
    draft->file.n_servers = list->n_servers;
    return CLI_OK;
}

static enum km_err write_text(const struct invitation_draft *draft, ProtobufCBinaryData text,
                              struct km_error *error)
{
    km_result_set("file=%s", is_to_stdout(draft) ? "" : draft->out);
    if (!is_to_stdout(draft)) {
        KM_TRY(km_file_write_pending(draft->pending, draft->is_forced ? draft->out : NULL, 0600,
                                     text.data, text.len, KM_FILE_REPLACE, error));

        /* The approval is used up, so keep the .pending file if another program created the --out
         * file during --wait. */
        if (!draft->is_forced && km_file_exists(draft->out))
            return km_fail(error, KM_ERR_EXISTS,
                           "%s has been created meanwhile" KM_REMEDY
                           "the invitation is in %s instead",
                           draft->out, draft->pending);
        return km_file_rename(draft->pending, draft->out, error);
    }

    if (unlink(draft->pending) != 0 && errno != ENOENT)
        return km_fail(error, KM_ERR_IO, "cannot remove %s: %s", draft->pending, strerror(errno));
    if (!km_result_write_secret("invitation", text.data, text.len))
        return km_fail(error, KM_ERR_IO, "cannot write to standard output: %s", strerror(errno));
    return KM_OK;
}

enum cli_exit invitation_draft_write(struct invitation_draft *draft, X509 *cert, EVP_PKEY *key)
{
    struct km_error error = {0};

    KM_TRY(fetch_servers(draft));

    KM_CLEANUP(km_bio_freep) BIO *cert_pem = identity_certificate_pem(cert);
    KM_CLEANUP(km_bio_freep) BIO *key_pem = identity_key_pem(key);
    KM_CLEANUP(km_bio_freep) BIO *text = BIO_new(BIO_s_mem());
    Kmw__InvitationFile file = draft->file;

    file.certificate = identity_bio_bytes(cert_pem);
    file.key = identity_bio_bytes(key_pem);
    km_check_allocation(text && km_invitation_encode(&file, text) == KM_OK);

    ProtobufCBinaryData bytes = identity_bio_bytes(text);
    KM_CLEANUP(km_closep)
    int pending = open(draft->pending, O_RDONLY | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
    enum km_err err = write_text(draft, bytes, &error);

    /* Erase the pending key, because a later thief of this disk may be able to decrypt it. */
    if (pending >= 0)
        km_file_erase_unlinked(pending);

    km_wipe(bytes.data, bytes.len);
    if (err == KM_ERR_EXISTS)
        return cli_fail(CLI_FAILED, &error);
    return err ? KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "repeat this command",
                                KM_ERROR_TEXT(&error))
               : CLI_OK;
}

void invitation_draft_close(struct invitation_draft *draft)
{
    BIO_free(draft->ca);
    kmw__reply__free_unpacked(draft->servers, NULL);
    km_client_conf_fini(&draft->conf);
}

/* --- using an invitation --- */

static enum km_err decode(FILE *file, const char *name, Kmw__InvitationFile **ret,
                          struct km_identity *ret_holder, struct km_error *error)
{
    char *text = km_calloc(KM_INVITATION_TEXT_MAX, 1);

    setbuf(file, NULL);
    size_t len = fread(text, 1, KM_INVITATION_TEXT_MAX, file);
    enum km_err err = km_text_clean(name, (uint8_t *)text, &len, error);
    if (!err)
        err = km_invitation_decode(text, len, ret);

    km_wipe(text, len);
    free(text);
    if (err)
        return err;

    const ProtobufCBinaryData pem = (*ret)->certificate;
    KM_CLEANUP(km_x509_freep) X509 *cert = pki_parse_cert(pem.data, pem.len);

    return cert ? km_identity_of(cert, ret_holder) : KM_ERR_PROTO;
}

enum cli_exit invitation_read(const char *source, bool is_for_server, Kmw__InvitationFile **ret,
                              struct km_identity *ret_holder)
{
    bool is_stdin = strcmp(source, "-") == 0;
    const char *name = is_stdin ? "standard input" : source;
    FILE *file = is_stdin ? stdin : fopen(source, "re");

    if (!file)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read %s: %s", name, strerror(errno));

    struct km_error error = {0};
    enum km_err err = decode(file, name, ret, ret_holder, &error);
    if (!is_stdin)
        fclose(file);

    if (err == KM_ERR_CONF)
        return cli_fail(CLI_FAILED, &error);
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s is not a complete invitation from `keymoot %s invite`", name,
                              is_for_server ? "cluster" : "identity");
    if (is_for_server && !(*ret)->invited)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s invites an application" KM_REMEDY "use `keymoot enroll`", name);
    if (!is_for_server && (*ret)->invited)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s invites a server" KM_REMEDY "use `keymoot cluster join`", name);
    if (ret_holder->not_after < (long long)time(NULL))
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "the invitation has expired" KM_REMEDY "ask %s for a new one",
                              is_for_server ? "an operator" : "an officer");
    return CLI_OK;
}

bool invitation_peek(const char *path, Kmw__InvitationFile **ret, struct km_identity *ret_holder)
{
    struct stat st;

    if (stat(path, &st) != 0 || !S_ISREG(st.st_mode))
        return false;

    KM_CLEANUP(km_fclosep) FILE *file = fopen(path, "re");
    return file && decode(file, path, ret, ret_holder, NULL) == KM_OK;
}

/* --- the holder's configuration --- */

enum cli_exit memory_file_open(ProtobufCBinaryData content, struct memory_file *ret)
{
    ret->fd = memfd_create("keymoot", MFD_CLOEXEC);
    snprintf(ret->path, sizeof(ret->path), "/proc/self/fd/%d", ret->fd);

    if (ret->fd < 0 || fchmod(ret->fd, 0600) != 0 ||
        !km_file_write_all(ret->fd, content.data, content.len))
        return KM_LOG_FAILURE(CLI_FAILED, "cannot create a file in memory: %s", strerror(errno));
    return CLI_OK;
}

void memory_file_close(struct memory_file *file)
{
    if (file->fd > 0)
        close(file->fd);
}

enum cli_exit invitation_files_open(const Kmw__InvitationFile *invitation,
                                    struct invitation_files *ret)
{
    KM_TRY(memory_file_open(invitation->key, &ret->key));
    KM_TRY(memory_file_open(invitation->certificate, &ret->certificate));
    KM_TRY(memory_file_open(invitation->ca, &ret->ca));

    KM_CLEANUP(km_bio_freep)
    BIO *text = client_settings_format(&(struct client_settings){
        .comment = "For an invitation.",
        .cluster = invitation->cluster,
        .certificate = ret->certificate.path,
        .key = ret->key.path,
        .ca = ret->ca.path,
        .servers = invitation->servers,
        .n_servers = invitation->n_servers,
    });

    return memory_file_open(identity_bio_bytes(text), &ret->config);
}

void invitation_files_close(struct invitation_files *files)
{
    memory_file_close(&files->config);
    memory_file_close(&files->ca);
    memory_file_close(&files->certificate);
    memory_file_close(&files->key);
}

BIO *client_settings_format(const struct client_settings *settings)
{
    BIO *text = BIO_new(BIO_s_mem());

    km_check_allocation(text != NULL);
    bool is_written = BIO_printf(text, "# %s\ncluster = %s\ncertificate = %s\nkey = %s\nca = %s\n",
                                 settings->comment, settings->cluster, settings->certificate,
                                 settings->key, settings->ca) > 0;

    if (settings->jwt)
        is_written &= BIO_printf(text, "jwt = \"%s\"\n", settings->jwt) > 0;
    if (settings->history != 0) /* the start of the history id, in little-endian order */
        is_written &=
            BIO_printf(text, "history = %016" PRIx64 "\n", bswap_64(settings->history)) > 0;
    if (settings->zone)
        is_written &= BIO_printf(text, "zone = %s\n", settings->zone) > 0;

    is_written &= BIO_puts(text, "\n[servers]\n") > 0;
    for (size_t i = 0; i < settings->n_servers; i++) {
        const Kmw__Server *server = settings->servers[i];

        is_written &=
            BIO_printf(text, "%s = %s %s\n", server->name, server->zone, server->address) > 0;
    }

    km_check_allocation(is_written);
    return text;
}

/* --- the secrets in a server's invitation --- */

/* Derives the key that a server's back end derives for the invitation's holder. */
static enum km_err derive_key(const struct km_secret *master_key, ProtobufCBinaryData nonce,
                              struct km_secret *ret)
{
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};

    KM_TRY(km_algorithms_open(&crypto));
    KM_TRY(km_secret_new(ret, KM_MASTER_KEY_LEN));

    EVP_MAC_CTX *mac = km_seal_new_mac(&crypto, master_key, KM_INVITATION_PURPOSE);
    bool is_done = mac && EVP_MAC_update(mac, nonce.data, nonce.len) == 1 &&
                   EVP_MAC_final(mac, ret->data, &(size_t){0}, ret->len) == 1;

    EVP_MAC_CTX_free(mac);
    return is_done ? KM_OK : KM_ERR_CRYPTO;
}

static enum km_err seal(Kmw__InvitationFile *file, ProtobufCBinaryData seal_key,
                        const struct km_secret *first, ProtobufCBinaryData tls_key)
{
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;

    KM_TRY(km_secret_new_from(&key, seal_key.data, seal_key.len));
    KM_TRY(km_algorithms_open(&crypto));

    KM_TRY(km_secret_new(&content, KM_MASTER_KEY_LEN + tls_key.len));
    memcpy(content.data, first->data, KM_MASTER_KEY_LEN);
    memcpy(content.data + KM_MASTER_KEY_LEN, tls_key.data, tls_key.len);
    return km_seal(&crypto, &(struct km_master_key){.secret = key}, &file->server_certificate,
                   &content, &file->sealed);
}

static enum cli_exit refuse_sealing(enum km_err err)
{
    return KM_LOG_FAILURE(CLI_FAILED, "cannot seal the invitation: %s", km_err_text(err));
}

enum cli_exit invitation_seal(Kmw__InvitationFile *file, ProtobufCBinaryData seal_key,
                              const struct km_secret *key, EVP_PKEY *tls_key)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = identity_key_pem(tls_key);
    enum km_err err = seal(file, seal_key, key, identity_bio_bytes(pem));

    return err ? refuse_sealing(err) : CLI_OK;
}

enum cli_exit invitation_seal_master_key(Kmw__InvitationFile *file, ProtobufCBinaryData nonce,
                                         const struct km_secret *master_key, EVP_PKEY *tls_key)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    enum km_err err = derive_key(master_key, nonce, &key);

    if (err)
        return refuse_sealing(err);
    return invitation_seal(file, km_bytes(key.data, key.len), master_key, tls_key);
}

static enum km_err unseal(const Kmw__InvitationFile *file, const Kmw__ClusterJoinReply *reply,
                          struct km_secret *ret_master_key, struct km_secret *ret_tls_key)
{
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;

    KM_TRY(km_secret_new_from(&key, reply->seal_key.data, reply->seal_key.len));
    KM_TRY(km_algorithms_open(&crypto));
    KM_TRY(km_unseal(&crypto, &(struct km_master_key){.secret = key}, &file->server_certificate,
                     &file->sealed, &content));
    if (content.len <= KM_MASTER_KEY_LEN)
        return KM_ERR_CORRUPT;

    KM_TRY(km_secret_new_from(ret_tls_key, content.data + KM_MASTER_KEY_LEN,
                              content.len - KM_MASTER_KEY_LEN));
    km_secret_shrink(&content, KM_MASTER_KEY_LEN);

    if (ret_master_key && file->admission.len > 0)
        return km_admission_open(file->admission, &content, reply->envelope, ret_master_key);
    if (ret_master_key)
        *ret_master_key = km_secret_take(&content);
    return KM_OK;
}

enum cli_exit invitation_unseal(const Kmw__InvitationFile *file, const Kmw__ClusterJoinReply *reply,
                                struct km_secret *ret_master_key, struct km_secret *ret_tls_key)
{
    enum km_err err = unseal(file, reply, ret_master_key, ret_tls_key);

    if (err == KM_ERR_NOMEM)
        return KM_LOG_FAILURE(CLI_FAILED, KM_SECRET_NO_MEMORY);
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "cannot open the invitation: it is damaged, or the master key was "
                              "replaced since" KM_REMEDY "ask for a new one");
    return CLI_OK;
}
