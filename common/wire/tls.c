/* SPDX-License-Identifier: Apache-2.0
 *
 * The TLS context of one endpoint: loads its certificates, verifies peers, and makes a successor
 * when the files are renewed. It keeps their content, so it still works after chroot, fork or a
 * change of user; renewals then come from the mirror. Nothing here is global, because the
 * application may use OpenSSL too. Any thread.
 */
#include "config.h"

#include "common/wire/tls.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/secret.h"
#include "common/wire/handshake.h"
#include "common/wire/streaming.h"
#include "common/wire/tls_key.h"

#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#define PEM_FILE_MAX (4 * 1024 * 1024)
#define VERIFY_DEPTH 4
#define SESSION_TICKET_MAX (13 * 1024) /* bytes; a ClientHello may have 16 KiB */
#define CIPHERS "TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256"

/* How long files that lack a previous CA must be unchanged before they are used. */
#define SETTLE_S 5

#define EXPIRY_WARNING_INTERVAL_MS (3600 * 1000)

KM_DEFINE_CLEANUP(tls_unrefp, struct km_tls, km_tls_unref)

static void certificates_freep(STACK_OF(X509) * *certs)
{
    sk_X509_pop_free(*certs, X509_free);
}

/* Returns the text of OpenSSL's latest error. */
static const char *last_reason(void)
{
    const char *text = ERR_reason_error_string(ERR_peek_last_error());
    return text ? text : "unreadable";
}

/* --- the frame BIO, through which OpenSSL reads and writes the frames of channel.c --- */

static int frame_write(BIO *bio, const char *data, size_t len, size_t *ret_written)
{
    struct km_frame_io *io = BIO_get_data(bio);

    BIO_clear_retry_flags(bio);
    if (len > SIZE_MAX / 4)
        return 0;

    if (io->out_len + len > io->out_cap) {
        size_t cap = io->out_len + len + 512;
        uint8_t *out = realloc(io->out, cap);
        if (!out)
            return 0;

        io->out = out;
        io->out_cap = cap;
    }

    memcpy(io->out + io->out_len, data, len);
    io->out_len += len;
    *ret_written = len;
    return 1;
}

static int frame_read(BIO *bio, char *data, size_t len, size_t *ret_read)
{
    struct km_frame_io *io = BIO_get_data(bio);

    BIO_clear_retry_flags(bio);
    if (io->in_len == 0) {
        BIO_set_retry_read(bio);
        return 0;
    }

    size_t n = MIN(len, io->in_len);
    memcpy(data, io->in, n);
    io->in += n;
    io->in_len -= n;
    *ret_read = n;
    return 1;
}

static long frame_ctrl(BIO *bio, int command, long number, void *arg)
{
    (void)bio;
    (void)number;
    (void)arg;
    return command == BIO_CTRL_FLUSH ? 1 : 0;
}

static BIO_METHOD *frame_method(void)
{
    BIO_METHOD *method = BIO_meth_new(BIO_TYPE_MEM, "keymoot frame");
    if (!method)
        return NULL;
    if (BIO_meth_set_write_ex(method, frame_write) != 1 ||
        BIO_meth_set_read_ex(method, frame_read) != 1 ||
        BIO_meth_set_ctrl(method, frame_ctrl) != 1) {
        BIO_meth_free(method);
        return NULL;
    }

    return method;
}

/* --- handshake callbacks --- */

/* The path of a file in memory, such as an invitation's CA, would tell the reader nothing. */
static const char *name_of_ca_file(const char *path)
{
    return strncmp(path, "/proc/", strlen("/proc/")) == 0 ? "the trusted CA certificates" : path;
}

static int verify_cb(int is_ok, X509_STORE_CTX *store)
{
    SSL *ssl = X509_STORE_CTX_get_ex_data(store, SSL_get_ex_data_X509_STORE_CTX_idx());
    struct km_channel *channel = SSL_get_app_data(ssl);
    X509 *leaf = X509_STORE_CTX_get0_cert(store);
    struct km_identity claimed;

    if (leaf && km_identity_of(leaf, &claimed) == KM_OK)
        memcpy(channel->claimed_uri, claimed.uri, sizeof(channel->claimed_uri));
    if (!is_ok) {
        int code = X509_STORE_CTX_get_error(store);
        bool is_about_time =
            code == X509_V_ERR_CERT_HAS_EXPIRED || code == X509_V_ERR_CERT_NOT_YET_VALID;
        bool is_about_ca = code == X509_V_ERR_SELF_SIGNED_CERT_IN_CHAIN ||
                           code == X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY;
        const char *uri =
            channel->claimed_uri[0] != '\0' ? channel->claimed_uri : "an unknown identity";

        if (is_about_ca)
            km_error_set(&channel->error, "certificate of %s: its CA is not in %s", uri,
                         name_of_ca_file(channel->tls->ca.path));
        else
            km_error_set(&channel->error, "certificate of %s: %s%s", uri,
                         X509_verify_cert_error_string(code),
                         is_about_time ? ", or this machine's clock is wrong" : "");
        return 0;
    }

    if (X509_STORE_CTX_get_error_depth(store) > 0)
        return 1;
    if (km_channel_verify_peer(channel, leaf) == KM_OK)
        return 1;

    X509_STORE_CTX_set_error(store, X509_V_ERR_APPLICATION_VERIFICATION);
    return 0;
}

/* No CA is above the cluster's own issuer. km_channel_verify_peer checks its certificates. */
static int verify_chain(X509_STORE_CTX *store, void *arg)
{
    X509 *leaf = X509_STORE_CTX_get0_cert(store);
    struct km_identity claimed;

    (void)arg;
    if (leaf && km_identity_of(leaf, &claimed) == KM_OK && claimed.is_enrolled)
        return verify_cb(1 /* is_ok */, store);
    return X509_verify_cert(store);
}

enum km_err km_tls_verify_client(struct km_tls *tls, STACK_OF(X509) * chain,
                                 struct km_identity *ret, struct km_error *error)
{
    X509_STORE_CTX *store = X509_STORE_CTX_new();
    struct km_channel *channel = NULL;
    enum km_err err = KM_OK;

    /* Sets up the verification as libssl does in a handshake. */
    if (!store || km_channel_new(tls, NULL, NULL, &channel) != KM_OK ||
        !X509_STORE_CTX_init(store, SSL_CTX_get_cert_store(tls->ctx), sk_X509_value(chain, 0),
                             chain) ||
        !X509_STORE_CTX_set_ex_data(store, SSL_get_ex_data_X509_STORE_CTX_idx(), channel->ssl) ||
        !X509_STORE_CTX_set_default(store, "ssl_client") ||
        !X509_VERIFY_PARAM_set1(X509_STORE_CTX_get0_param(store), SSL_get0_param(channel->ssl))) {
        err = km_fail(error, KM_ERR_NOMEM, "out of memory");
        goto out;
    }

    X509_VERIFY_PARAM_set_auth_level(X509_STORE_CTX_get0_param(store),
                                     SSL_get_security_level(channel->ssl));
    X509_STORE_CTX_set_verify_cb(store, verify_cb);

    if (verify_chain(store, NULL) == 1)
        *ret = channel->peer;
    else
        err = km_fail_from(error, KM_ERR_IDENTITY, &channel->error);

out:
    X509_STORE_CTX_free(store);
    km_channel_free(channel);
    ERR_clear_error();
    return err;
}

/* Stores the latest session ticket in the channel, which takes ownership of it. A ticket holds the
 * client's certificate, and with a large JWT in that, it would not fit into a ClientHello. */
static int ticket_cb(SSL *ssl, SSL_SESSION *session)
{
    struct km_channel *channel = SSL_get_app_data(ssl);
    const unsigned char *ticket = NULL;
    size_t len = 0;

    SSL_SESSION_get0_ticket(session, &ticket, &len);
    if (len > SESSION_TICKET_MAX)
        return 0;

    SSL_SESSION_free(channel->ticket);
    channel->ticket = session;
    return 1;
}

/* --- reading files --- */

/* `mirrored` is the file's part of the mirror, or empty. It counts if the file is out of reach. */
static bool has_changed(const struct km_pem_file *file, ProtobufCBinaryData mirrored)
{
    uint64_t stamp = km_file_stamp(file->path);

    if (stamp != 0)
        return stamp != file->stamp;
    return mirrored.len > 0 &&
           (mirrored.len != file->len || memcmp(mirrored.data, file->data, file->len) != 0);
}

static enum km_err read_pem(const char *path, struct km_pem_file *ret, struct km_error *error)
{
    ret->path = strdup(path);
    if (!ret->path)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    ret->stamp = km_file_stamp(path); /* first, so that a change during the read is noticed */
    enum km_err err = km_file_read(path, PEM_FILE_MAX, &ret->data, &ret->len, error);
    return err == KM_OK || err == KM_ERR_NOMEM ? err : KM_ERR_IO;
}

static enum km_err copy_pem(const struct km_pem_file *from, struct km_pem_file *ret,
                            struct km_error *error)
{
    *ret = (struct km_pem_file){strdup(from->path), from->stamp, malloc(from->len), from->len};
    if (!ret->path || !ret->data)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    memcpy(ret->data, from->data, from->len);
    return KM_OK;
}

static enum km_err update_pem(const struct km_pem_file *old, ProtobufCBinaryData mirrored,
                              struct km_pem_file *ret, struct km_error *error)
{
    if (!has_changed(old, mirrored))
        return copy_pem(old, ret, error);
    if (mirrored.len == 0 || km_file_stamp(old->path) != 0)
        return read_pem(old->path, ret, error);
    return copy_pem(&(struct km_pem_file){old->path, 0, mirrored.data, mirrored.len}, ret, error);
}

/* OpenSSL takes an incomplete BEGIN line for a comment. */
static bool ends_in_begin_line(const struct km_pem_file *file)
{
    static const char begin[] = "-----BEGIN";
    const uint8_t *newline = memrchr(file->data, '\n', file->len);
    const uint8_t *line = newline ? newline + 1 : file->data;
    size_t len = (size_t)(file->data + file->len - line);

    return len > 0 && memcmp(line, begin, MIN(len, strlen(begin))) == 0;
}

/* Decodes all certificates in `file`, at least one. The caller frees `ret` and its elements. */
static enum km_err decode_pem(const struct km_pem_file *file, STACK_OF(X509) * ret,
                              struct km_error *error)
{
    BIO *bio = BIO_new_mem_buf(file->data, (int)file->len);
    X509 *cert = NULL;

    /* The empty passphrase keeps OpenSSL from prompting on the application's terminal. */
    while (bio && ret && (cert = PEM_read_bio_X509_AUX(bio, NULL, NULL, (char[]){""})))
        if (sk_X509_push(ret, cert) <= 0)
            break;
    X509_free(cert);
    BIO_free(bio);

    if (ERR_GET_REASON(ERR_peek_last_error()) != PEM_R_NO_START_LINE)
        return km_fail(error, KM_ERR_TLS, "%s: a certificate is incomplete or damaged: %s",
                       file->path, last_reason());
    if (ends_in_begin_line(file))
        return km_fail(error, KM_ERR_TLS, "%s: a certificate is incomplete", file->path);
    if (sk_X509_num(ret) <= 0)
        return km_fail(error, KM_ERR_TLS, "%s: contains no certificate", file->path);

    /* OpenSSL decodes extensions on first use. Do that before threads share the certificates.
     * Verification reports invalid extensions. */
    for (int i = 0; i < sk_X509_num(ret); i++)
        (void)X509_check_purpose(sk_X509_value(ret, i), -1, 0);

    ERR_clear_error();
    return KM_OK;
}

/* A peer would refuse the chain too, but only its own log would have the reason. */
static enum km_err check_shape(const char *path, STACK_OF(X509) * certs, struct km_error *error)
{
    ProtobufCBinaryData der[KM_TLS_CHAIN_MAX] = {0};
    struct km_error problem = {0};
    int n = sk_X509_num(certs);

    if (n > KM_TLS_CHAIN_MAX)
        return km_fail(error, KM_ERR_TLS, "%s: more than %d certificates", path, KM_TLS_CHAIN_MAX);

    for (int i = 0; i < n; i++)
        der[i].len = (size_t)i2d_X509(sk_X509_value(certs, i), &der[i].data);

    bool is_valid = km_x509_check_chain(der, (size_t)n, &problem);

    for (int i = 0; i < n; i++)
        OPENSSL_free(der[i].data);
    km_error_amend(&problem, "%s: %s", path, problem.cause);
    return is_valid ? KM_OK : km_fail_from(error, KM_ERR_TLS, &problem);
}

static enum km_err use_certificates(struct km_tls *tls, struct km_error *error)
{
    KM_CLEANUP(certificates_freep) STACK_OF(X509) *certs = sk_X509_new_null();

    KM_TRY(decode_pem(&tls->cert, certs, error));
    KM_TRY(check_shape(tls->cert.path, certs, error));

    for (int i = 0; i < sk_X509_num(certs); i++) {
        X509 *cert = sk_X509_value(certs, i);
        long is_used = i == 0 ? SSL_CTX_use_certificate(tls->ctx, cert)
                              : SSL_CTX_add1_chain_cert(tls->ctx, cert);

        if (is_used != 1)
            return km_fail(error, KM_ERR_TLS, "%s: certificate %d cannot be used: %s",
                           tls->cert.path, i + 1, last_reason());
    }

    return KM_OK;
}

static enum km_err use_trust(struct km_tls *tls, struct km_error *error)
{
    KM_CLEANUP(certificates_freep) STACK_OF(X509) *certs = sk_X509_new_null();

    KM_TRY(decode_pem(&tls->ca, certs, error));

    /* Each certificate in the file is a trust anchor, even if it is not self-signed. */
    X509_STORE_set_flags(SSL_CTX_get_cert_store(tls->ctx), X509_V_FLAG_PARTIAL_CHAIN);

    /* OpenSSL would look up and verify a missing chain in each handshake, and the peer would decode
     * it. That is useful only if it adds an intermediate CA. */
    SSL_CTX_set_mode(tls->ctx, SSL_MODE_NO_AUTO_CHAIN);

    for (int i = 0; i < sk_X509_num(certs); i++) {
        X509 *ca = sk_X509_value(certs, i);

        if (!(X509_get_extension_flags(ca) & EXFLAG_SS))
            SSL_CTX_clear_mode(tls->ctx, SSL_MODE_NO_AUTO_CHAIN);
        if (X509_STORE_add_cert(SSL_CTX_get_cert_store(tls->ctx), ca) != 1 ||
            (tls->is_server && SSL_CTX_add_client_CA(tls->ctx, ca) != 1))
            return km_fail(error, KM_ERR_TLS, "%s: certificate %d cannot be used: %s", tls->ca.path,
                           i + 1, last_reason());
    }

    return KM_OK;
}

static enum km_err read_key(const struct km_tls *tls, struct km_error *error)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;

    KM_TRY(km_tls_key_read(tls->key_path, tls->self.role, &key, error));
    if (SSL_CTX_use_PrivateKey(tls->ctx, key) != 1 || SSL_CTX_check_private_key(tls->ctx) != 1)
        return km_fail(error, KM_ERR_TLS, "%s: the key does not match the certificate",
                       tls->key_path);
    return KM_OK;
}

/* Takes the key from `previous`, which may be NULL, if it fits the certificate. */
static enum km_err use_key(struct km_tls *tls, const struct km_tls *previous,
                           struct km_error *error)
{
    if (!previous)
        return read_key(tls, error);

    EVP_PKEY *key = SSL_CTX_get0_privatekey(previous->ctx);
    if (X509_check_private_key(SSL_CTX_get0_certificate(tls->ctx), key) == 1 &&
        SSL_CTX_use_PrivateKey(tls->ctx, key) == 1)
        return KM_OK;

    ERR_clear_error();
    if (faccessat(AT_FDCWD, tls->key_path, R_OK, AT_EACCESS) != 0)
        return km_fail(
            error, KM_ERR_IO,
            "%s has a new key, but this process cannot read %s: %s" KM_REMEDY
            "reload or restart the application, or keep the key with `keymoot pki renew`",
            tls->cert.path, tls->key_path, strerror(errno));
    return read_key(tls, error);
}

/* --- the context --- */

/* Prefers post-quantum key exchange if this OpenSSL has it. With OpenSSL 3.5, '*' marks the key
 * shares that a client sends at once, which saves a round trip with an older OpenSSL. */
static bool set_groups(SSL_CTX *ctx)
{
    static const char *const lists[] = {"*X25519MLKEM768:*X25519:P-256:P-384",
                                        "X25519MLKEM768:X25519:P-256:P-384", "X25519:P-256:P-384"};

    for (size_t i = 0; i < KM_COUNT(lists); i++) {
        if (SSL_CTX_set1_groups_list(ctx, lists[i]) == 1)
            return true;
        ERR_clear_error();
    }

    return false;
}

static SSL_CTX *new_context(bool is_server)
{
    static const unsigned char id_context[] = "keymoot";
    SSL_CTX *ctx = km_handshake_context_new(is_server ? TLS_server_method() : TLS_client_method());

    if (!ctx)
        return NULL;

    bool is_set = SSL_CTX_set_min_proto_version(ctx, TLS1_3_VERSION) == 1 &&
                  SSL_CTX_set_max_proto_version(ctx, TLS1_3_VERSION) == 1 &&
                  SSL_CTX_set_ciphersuites(ctx, CIPHERS) == 1 && set_groups(ctx) &&
                  SSL_CTX_set_session_id_context(ctx, id_context, sizeof(id_context) - 1) == 1;
    if (!is_set) {
        SSL_CTX_free(ctx);
        return NULL;
    }

    SSL_CTX_set_verify(ctx, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, verify_cb);
    SSL_CTX_set_cert_verify_callback(ctx, verify_chain, NULL);
    SSL_CTX_set_verify_depth(ctx, VERIFY_DEPTH);

    /* The plaintext buffers are wiped because they hold PINs and keys. */
    SSL_CTX_set_options(ctx, SSL_OP_NO_COMPRESSION | SSL_OP_PRIORITIZE_CHACHA |
                                 SSL_OP_CLEANSE_PLAINTEXT);
    SSL_CTX_set_timeout(ctx, KM_CHANNEL_AGE_MAX_S);
    if (is_server) {
        /* Resumption uses stateless tickets, so there is no cache. Idle connections release
         * their buffers. */
        SSL_CTX_set_session_cache_mode(ctx, SSL_SESS_CACHE_OFF);
        SSL_CTX_set_num_tickets(ctx, 1);
        SSL_CTX_set_mode(ctx, SSL_MODE_RELEASE_BUFFERS);
        km_streaming_accept(ctx);
    } else {
        SSL_CTX_set_session_cache_mode(ctx, SSL_SESS_CACHE_CLIENT | SSL_SESS_CACHE_NO_INTERNAL);
        SSL_CTX_sess_set_new_cb(ctx, ticket_cb);
    }

    return ctx;
}

static enum km_err check_self(struct km_tls *tls, struct km_error *error)
{
    X509 *leaf = SSL_CTX_get0_certificate(tls->ctx);
    const char *path = tls->cert.path;

    if (km_identity_of(leaf, &tls->self) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY,
                       "%s: must contain exactly one URI spiffe://<cluster>/<role>/<name>", path);
    if (strcmp(tls->self.cluster, tls->cluster) != 0)
        return km_fail(error, KM_ERR_IDENTITY, "%s: certificate is for cluster %s, not %s", path,
                       tls->self.cluster, tls->cluster);
    if (tls->is_server && tls->self.role != KM_ROLE_SERVER)
        return km_fail(error, KM_ERR_IDENTITY, "%s: a %s's certificate, not a server's", path,
                       km_role_text(tls->self.role));
    return KM_OK;
}

/* `previous` is as in use_key. */
static enum km_err use_identity(struct km_tls *tls, const struct km_tls *previous,
                                struct km_error *error)
{
    if (!tls->cert.path) {
        tls->self = km_identity_anonymous(tls->cluster);
        return KM_OK;
    }

    KM_TRY(use_certificates(tls, error));
    KM_TRY(check_self(tls, error));
    if (tls->key_path[0] != '\0')
        KM_TRY(use_key(tls, previous, error));
    return KM_OK;
}

/* Returns a km_tls that lacks its certificate files and context, or NULL if out of memory. */
static struct km_tls *allocate(const char *cluster, const char *key_path, bool is_server)
{
    struct km_tls *tls = calloc(1, sizeof(*tls));
    if (!tls)
        return NULL;

    atomic_init(&tls->refs, 1);
    tls->is_server = is_server;
    snprintf(tls->cluster, sizeof(tls->cluster), "%s", cluster);
    tls->key_path = strdup(key_path);
    if (tls->key_path)
        return tls;

    free(tls);
    return NULL;
}

/* Makes the context from the certificate files in `tls`. `previous` is as in use_key. */
static enum km_err set_up(struct km_tls *tls, const struct km_tls *previous, struct km_error *error)
{
    enum km_err err;

    ERR_clear_error();
    tls->ctx = new_context(tls->is_server);
    tls->bio = frame_method();
    if (!tls->ctx || !tls->bio)
        err = km_fail(error, KM_ERR_TLS, "cannot set up TLS 1.3: %s", last_reason());
    else
        err = use_identity(tls, previous, error);
    if (!err)
        err = use_trust(tls, error);

    ERR_clear_error();
    return err;
}

static void warn_of_expiry(struct km_tls *tls)
{
    long long left_s = tls->self.not_after - (long long)time(NULL);
    struct km_validity validity = {tls->self.not_before, tls->self.not_after};
    int64_t due_ms = tls->next_expiry_warning_ms;
    int64_t now_ms = km_boot_ms();

    /* A workload's certificate is always about to expire, and a job may never need another. */
    if (tls->self.is_workload && left_s >= 0)
        return;

    if (!km_expiry_is_near(validity, time(NULL)) || now_ms < due_ms ||
        !atomic_compare_exchange_strong(&tls->next_expiry_warning_ms, &due_ms,
                                        now_ms + EXPIRY_WARNING_INTERVAL_MS))
        return;

    if (left_s < 0)
        km_log(KM_LOG_WARN, "%s: certificate has expired and will be refused; renew it",
               tls->cert.path);
    else
        km_log(KM_LOG_WARN,
               "%s: the certificate in use expires within %lld h; renew it, or restart this "
               "process if it cannot read the renewed files; if its CA expires too, replace that",
               tls->cert.path, left_s / 3600 + 1);
}

enum km_err km_tls_new(const char *cluster, const char *cert_path, const char *key_path,
                       const char *ca_path, bool is_server, struct km_tls **ret,
                       struct km_error *error)
{
    if (strlen(cluster) > KM_NAME_MAX)
        return km_fail(error, KM_ERR_IDENTITY, "cluster name is longer than %d bytes", KM_NAME_MAX);

    KM_CLEANUP(tls_unrefp)
    struct km_tls *tls = allocate(cluster, cert_path && key_path ? key_path : "", is_server);
    if (!tls)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    if (cert_path)
        KM_TRY(read_pem(cert_path, &tls->cert, error));
    KM_TRY(read_pem(ca_path, &tls->ca, error));
    KM_TRY(set_up(tls, NULL /* previous */, error));

    if (cert_path && !is_server)
        tls->mirror = km_mirror_open(cert_path, ca_path);
    if (cert_path)
        warn_of_expiry(tls);
    *ret = KM_TAKE(tls);
    return KM_OK;
}

enum km_err km_tls_new_client_side(const struct km_tls *tls, struct km_tls **ret,
                                   struct km_error *error)
{
    KM_CLEANUP(tls_unrefp)
    struct km_tls *client = allocate(tls->cluster, tls->key_path, false /* is_server */);
    if (!client)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    client->trust_epoch = tls->trust_epoch;

    KM_TRY(copy_pem(&tls->cert, &client->cert, error));
    KM_TRY(copy_pem(&tls->ca, &client->ca, error));
    KM_TRY(set_up(client, tls, error));
    *ret = KM_TAKE(client);
    return KM_OK;
}

/* --- reloading --- */

static struct km_validity first_ca_to_expire(const STACK_OF(X509) * chain)
{
    struct km_validity first = {0, LLONG_MAX};

    for (int i = 1; i < sk_X509_num(chain); i++) {
        struct km_validity validity = km_validity_of(sk_X509_value(chain, i));

        if (validity.end_s < first.end_s)
            first = validity;
    }

    return first;
}

/* Verifies the endpoint's own certificate with its own CA file. Returns an X509_V_ code. `ret_ca`
 * may be NULL. */
static int verify_self(const struct km_tls *tls, unsigned long flags, struct km_validity *ret_ca)
{
    X509_STORE_CTX *store = X509_STORE_CTX_new();
    STACK_OF(X509) *chain = NULL;
    int code = X509_V_ERR_OUT_OF_MEM;

    SSL_CTX_get0_chain_certs(tls->ctx, &chain);
    if (store && X509_STORE_CTX_init(store, SSL_CTX_get_cert_store(tls->ctx),
                                     SSL_CTX_get0_certificate(tls->ctx), chain) == 1) {
        X509_STORE_CTX_set_flags(store, flags);
        code = X509_verify_cert(store) == 1 ? X509_V_OK : X509_STORE_CTX_get_error(store);
        if (ret_ca)
            *ret_ca = first_ca_to_expire(X509_STORE_CTX_get0_chain(store));
    }

    X509_STORE_CTX_free(store);
    ERR_clear_error();
    return code;
}

struct km_validity km_tls_ca_validity(const struct km_tls *tls)
{
    struct km_validity validity = {0, LLONG_MAX};

    verify_self(tls, 0, &validity);
    return validity;
}

enum km_err km_tls_verify_self(const struct km_tls *tls, struct km_error *error)
{
    int code = verify_self(tls, 0, NULL);

    if (code != X509_V_OK)
        return km_fail(error, KM_ERR_TLS, "%s cannot be verified with %s: %s", tls->cert.path,
                       tls->ca.path, X509_verify_cert_error_string(code));
    return KM_OK;
}

/* Refuses files that would stop a working endpoint. */
static enum km_err check_successor(const struct km_tls *tls, const struct km_tls *old,
                                   bool may_change_identity, struct km_error *error)
{
    X509 *leaf = SSL_CTX_get0_certificate(tls->ctx);
    const char *path = tls->cert.path;

    if (!may_change_identity && strcmp(tls->self.uri, old->self.uri) != 0)
        return km_fail(error, KM_ERR_IDENTITY, "%s is the certificate of %s, expected %s", path,
                       tls->self.uri, old->self.uri);
    if (km_validity_of(leaf).end_s <= time(NULL))
        return km_fail(error, KM_ERR_TLS, "%s has expired", path);
    if (km_validity_of(leaf).start_s > time(NULL))
        return km_fail(error, KM_ERR_TLS, "%s is not valid yet", path);

    /* A client's CA file need not contain its own CA. But if it did, then a file is now truncated
     * or wrong, or only one of the two has been replaced so far. */
    if (verify_self(old, X509_V_FLAG_NO_CHECK_TIME, NULL) == X509_V_OK)
        return km_tls_verify_self(tls, error);

    return KM_OK;
}

/* True if the CA file has changed at most by additions at its start or end. */
static bool keeps_cas(const struct km_tls *tls, const struct km_tls *old)
{
    return memmem(tls->ca.data, tls->ca.len, old->ca.data, old->ca.len) != NULL;
}

static enum km_err load_successor(const struct km_tls *old, const struct km_mirror_content *mirror,
                                  bool may_change_identity, struct km_tls **ret,
                                  struct km_error *error)
{
    KM_CLEANUP(tls_unrefp)
    struct km_tls *tls = allocate(old->cluster, old->key_path, old->is_server);
    if (!tls)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    KM_TRY(update_pem(&old->cert, mirror->parts[KM_MIRROR_CERTIFICATE], &tls->cert, error));
    KM_TRY(update_pem(&old->ca, mirror->parts[KM_MIRROR_CA], &tls->ca, error));
    KM_TRY(set_up(tls, old, error));
    KM_TRY(check_successor(tls, old, may_change_identity, error));

    tls->mirror = km_mirror_ref(old->mirror);
    tls->trust_epoch = old->trust_epoch + !keeps_cas(tls, old);
    *ret = KM_TAKE(tls);
    return KM_OK;
}

static int chain_length(const struct km_tls *tls)
{
    STACK_OF(X509) *chain = NULL;

    SSL_CTX_get0_chain_certs(tls->ctx, &chain);
    return chain ? sk_X509_num(chain) : 0;
}

/* A file that is cut between two certificates looks like one from which a CA was removed on
 * purpose. Only time tells them apart. */
static bool may_be_half_written(const struct km_tls *tls, const struct km_tls *old)
{
    bool keeps_chain = chain_length(tls) >= chain_length(old);

    return (!keeps_cas(tls, old) && km_file_is_recent(tls->ca.path, SETTLE_S)) ||
           (!keeps_chain && km_file_is_recent(tls->cert.path, SETTLE_S));
}

static struct km_tls *find_successor(struct km_tls *tls, bool may_change_identity)
{
    struct km_error error = {0};
    KM_CLEANUP(tls_unrefp) struct km_tls *successor = NULL;
    KM_CLEANUP(km_mirror_content_fini) struct km_mirror_content mirror = {0};

    (void)km_mirror_read(tls->mirror, &mirror);
    if (!has_changed(&tls->cert, mirror.parts[KM_MIRROR_CERTIFICATE]) &&
        !has_changed(&tls->ca, mirror.parts[KM_MIRROR_CA]))
        return NULL;

    uint64_t stamp = km_file_stamp(tls->cert.path) + km_file_stamp(tls->ca.path) + mirror.stamp;
    if (load_successor(tls, &mirror, may_change_identity, &successor, &error) != KM_OK) {
        if (atomic_exchange(&tls->warned_stamp, stamp) != stamp)
            km_log(KM_LOG_WARN, "keeping the previous certificates: %s", KM_ERROR_TEXT(&error));
        return NULL;
    }

    return may_be_half_written(successor, tls) ? NULL : KM_TAKE(successor);
}

static void warn_of_access(struct km_tls *tls, const char *path)
{
    if (!tls->mirror && km_file_stamp(path) == 0 && errno == EACCES &&
        !atomic_exchange(&tls->has_warned_of_access, true))
        km_log(KM_LOG_WARN, "cannot check %s for renewal: %s; give user %u access to the directory",
               path, strerror(EACCES), (unsigned)geteuid());
}

struct km_tls *km_tls_reload(struct km_tls *tls, bool may_change_identity)
{
    if (tls->self.is_anonymous) /* it lasts for one exchange */
        return NULL;

    struct km_tls *successor = find_successor(tls, may_change_identity);
    if (successor)
        return successor;

    warn_of_access(tls, tls->cert.path);
    warn_of_access(tls, tls->ca.path);
    warn_of_expiry(tls);
    return NULL;
}

/* --- references --- */

struct km_tls *km_tls_ref(struct km_tls *tls)
{
    atomic_fetch_add(&tls->refs, 1);
    return tls;
}

void km_tls_unref(struct km_tls *tls)
{
    if (!tls || atomic_fetch_sub(&tls->refs, 1) != 1)
        return;

    SSL_CTX_free(tls->ctx);
    BIO_meth_free(tls->bio);
    free(tls->cert.path);
    km_wipe(tls->cert.data, tls->cert.len); /* the file may hold the key too */
    free(tls->cert.data);
    free(tls->ca.path);
    free(tls->ca.data);
    free(tls->key_path);
    km_mirror_unref(tls->mirror);
    free(tls);
}

const struct km_identity *km_tls_self(const struct km_tls *tls)
{
    return &tls->self;
}

const EVP_PKEY *km_tls_key(const struct km_tls *tls)
{
    return SSL_CTX_get0_privatekey(tls->ctx);
}

const struct km_mirror *km_tls_mirror(const struct km_tls *tls)
{
    return tls->mirror;
}

unsigned km_tls_trust_epoch(const struct km_tls *tls)
{
    return tls->trust_epoch;
}
