/* SPDX-License-Identifier: Apache-2.0
 *
 * The TLS settings and handshakes of the KMIP gateway. Unlike the cluster's own channel, this also
 * offers TLS 1.2, which many KMIP clients need. Every connection has exactly one handshake, in
 * which the client presents its certificate. Any thread.
 */
#include "common/net/kmip_tls.h"

#include "common/util/file.h"
#include "common/util/quote.h"
#include "common/wire/handshake.h"

#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <poll.h>
#include <pthread.h>
#include <string.h>
#include <unistd.h>

/* With an RSA certificate, PyKMIP's TLS 1.2 suite has ECDHE only together with CBC. RSA key
 * transport is left out, because a stolen gateway key would disclose all keys ever fetched. */
#define CIPHERS "ECDHE+AESGCM:ECDHE+CHACHA20:ECDHE+AES+SHA384:ECDHE+AES+SHA256"
#define GROUPS "X25519:P-256:P-384:P-521"

#define HANDSHAKE_BYTES_MAX 32768 /* from the client */
#define N_QUEUES 251              /* sources with the same hash share a queue */

static bool configure(SSL_CTX *ctx)
{
    SSL_CTX_set_options(ctx, SSL_OP_NO_RENEGOTIATION | SSL_OP_NO_TICKET | SSL_OP_CLEANSE_PLAINTEXT |
                                 SSL_OP_CIPHER_SERVER_PREFERENCE | SSL_OP_IGNORE_UNEXPECTED_EOF);
    SSL_CTX_set_session_cache_mode(ctx, SSL_SESS_CACHE_OFF);
    SSL_CTX_set_verify(ctx, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
    SSL_CTX_set_default_passwd_cb_userdata(ctx, (char *)""); /* never prompt */

    return SSL_CTX_set_min_proto_version(ctx, TLS1_2_VERSION) && SSL_CTX_set_num_tickets(ctx, 0) &&
           SSL_CTX_set_cipher_list(ctx, CIPHERS) &&
           (SSL_CTX_set1_groups_list(ctx, "X25519MLKEM768:" GROUPS) ||
            SSL_CTX_set1_groups_list(ctx, GROUPS));
}

static bool use_file(SSL_CTX *ctx, const char *path)
{
    STACK_OF(X509) *chain = NULL;

    if (SSL_CTX_use_certificate_chain_file(ctx, path) != 1 ||
        SSL_CTX_use_PrivateKey_file(ctx, path, SSL_FILETYPE_PEM) != 1 ||
        SSL_CTX_check_private_key(ctx) != 1 || SSL_CTX_get0_chain_certs(ctx, &chain) != 1)
        return false;

    X509 *ca = sk_X509_value(chain, 0);
    return ca && X509_STORE_add_cert(SSL_CTX_get_cert_store(ctx), ca) &&
           SSL_CTX_add_client_CA(ctx, ca);
}

enum km_err kmip_tls_load(const char *path, SSL_CTX **ret, struct km_error *error)
{
    if (access(path, R_OK) != 0)
        return km_fail(error, KM_ERR_TLS,
                       "cannot read %s: %s" KM_REMEDY "`keymoot kmip issue --host` writes it", path,
                       strerror(errno));
    if (km_file_is_exposed(path))
        return km_fail(error, KM_ERR_TLS, KM_FILE_EXPOSED, path, KM_SHELL_WORD(path));

    SSL_CTX *ctx = km_handshake_context_new(TLS_server_method());
    bool is_loaded = ctx && configure(ctx) && use_file(ctx, path);

    ERR_clear_error();
    if (!is_loaded) {
        SSL_CTX_free(ctx);
        return km_fail(
            error, KM_ERR_TLS,
            "%s must contain a private key, its certificate and the KMIP CA's certificate" KM_REMEDY
            "`keymoot kmip issue --host` writes it",
            path);
    }

    *ret = ctx;
    return KM_OK;
}

static enum km_err explain_failure(const SSL *ssl, struct km_error *error)
{
    const int code = ERR_GET_REASON(ERR_peek_error());
    const char *reason = ERR_reason_error_string(ERR_peek_error());
    const char *remedy = "the client must use TLS 1.3, or TLS 1.2 with ECDHE";

    /* Load balancers check the port in this way. */
    if (BIO_number_read(SSL_get_rbio(ssl)) == 0)
        return KM_ERR_CLOSED;
    if (BIO_number_read(SSL_get_rbio(ssl)) > HANDSHAKE_BYTES_MAX)
        return km_fail(error, KM_ERR_TLS,
                       "it sent more than %d bytes" KM_REMEDY
                       "give the client only its own certificate",
                       HANDSHAKE_BYTES_MAX);
    if (km_handshake_refusal())
        return km_fail(error, KM_ERR_TLS, "%s", km_handshake_refusal());

    if (SSL_get_verify_result(ssl) != X509_V_OK)
        reason = X509_verify_cert_error_string(SSL_get_verify_result(ssl));

    if (code == SSL_R_CERTIFICATE_VERIFY_FAILED || code == SSL_R_PEER_DID_NOT_RETURN_A_CERTIFICATE)
        remedy = "give the client a current certificate from `keymoot kmip issue`";
    else if (!reason || code >= SSL_AD_REASON_OFFSET) /* the client has given up */
        remedy = "check that the client trusts ca.pem, that it uses a --host of `keymoot kmip "
                 "issue`, and that the gateway's certificate has not expired";

    return km_fail(error, KM_ERR_TLS, "%s" KM_REMEDY "%s", reason ? reason : "the connection ended",
                   remedy);
}

/* SSL_accept does not return while input is waiting, and it accepts megabytes of empty records. */
static long limit_input(BIO *bio, int operation, const char *data, size_t len, int argi, long argl,
                        int status, size_t *n_processed)
{
    (void)data, (void)len, (void)argi, (void)argl, (void)n_processed;

    if (operation != BIO_CB_READ || BIO_number_read(bio) <= HANDSHAKE_BYTES_MAX)
        return status;

    BIO_clear_retry_flags(bio);
    return -1;
}

/* Anybody can begin handshakes, so together they get no more processor time than one thread. Only
 * one of each source competes for it. Returns an SSL_ERROR_ value. */
static int continue_handshake(SSL *ssl, struct km_remote_source source)
{
    static pthread_mutex_t computing = PTHREAD_MUTEX_INITIALIZER;
    static pthread_mutex_t queues[N_QUEUES]; /* glibc's initializer is all zeros */
    struct pollfd hangup = {.fd = SSL_get_fd(ssl)};
    int status = SSL_ERROR_SYSCALL;
    unsigned queue = 0;

    for (size_t i = 0; i < sizeof(source.bytes); i++)
        queue = (queue * 256 + source.bytes[i]) % N_QUEUES;

    pthread_mutex_lock(&queues[queue]);

    /* Sign nothing for a connection that has ended meanwhile, but read a client's last alert. */
    if (BIO_number_written(SSL_get_wbio(ssl)) > 0 || poll(&hangup, 1, 0 /* timeout */) <= 0) {
        pthread_mutex_lock(&computing);
        status = SSL_get_error(ssl, SSL_accept(ssl));
        pthread_mutex_unlock(&computing);
    }

    pthread_mutex_unlock(&queues[queue]);
    return status;
}

enum km_err kmip_tls_accept(SSL *ssl, struct km_remote_source source, struct km_error *error)
{
    struct pollfd peer = {.fd = SSL_get_fd(ssl)};
    int status = SSL_ERROR_WANT_READ;

    BIO_set_callback_ex(SSL_get_rbio(ssl), limit_input);
    while (status == SSL_ERROR_WANT_READ || status == SSL_ERROR_WANT_WRITE) {
        peer.events = status == SSL_ERROR_WANT_READ ? POLLIN : POLLOUT;
        (void)poll(&peer, 1, -1 /* no timeout */);
        status = continue_handshake(ssl, source);
    }

    BIO_set_callback_ex(SSL_get_rbio(ssl), NULL);
    if (status != SSL_ERROR_NONE || fcntl(peer.fd, F_SETFL, 0) != 0)
        return explain_failure(ssl, error);
    return KM_OK;
}
