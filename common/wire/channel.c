/* SPDX-License-Identifier: Apache-2.0
 *
 * A TLS 1.3 connection whose records are carried in frames instead of on a socket. Nothing
 * outside TLS is trusted: a frame's kind byte is repeated in the plaintext, so an attacker
 * cannot truncate or join messages. A frame must consist of whole records, and all of them must
 * be consumed. One thread at a time.
 */
#include "common/wire/tls.h"

#include "common/util/clock.h"
#include "common/util/secret.h"
#include "common/util/try.h"
#include "common/wire/handshake.h"
#include "common/wire/revocation.h"
#include "common/wire/streaming.h"

#include <assert.h>
#include <openssl/err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

/* A frame is a kind byte, then (in a client's first frame) the magic and version, then TLS
 * records. */
enum kind { KM_FRAME_HANDSHAKE = 1, KM_FRAME_DATA = 2, KM_FRAME_MORE = 3 };
static const uint8_t magic[] = {'K', 'M', 'T', KM_FRAME_VERSION};

#define RECORD_HEADER_LEN 5u        /* type, version, length */
#define RECORD_MAX (16384u + 256u)  /* RFC 8446 5.2 */
#define RECORDS_MAX 32u             /* in a frame; each can be a KeyUpdate, which derives keys */
#define EARLY_RECORDS_LEN_MAX 1024u /* the records of an early request */
#define FRAME_CAP_MIN 1024u         /* the initial size of the buffer for outgoing frames */
#define PLAIN_KEPT 4096u            /* the largest buffer that an idle channel keeps */
#define SMALL_PART_MAX 2048u        /* parts up to this size are encrypted from the stack */

static const char removed_server[] =
    "revoked certificate of a removed server; a successor needs a new key";

static enum km_err refuse(struct km_channel *channel, enum km_err err, const char *reason)
{
    channel->state = KM_CH_FAILED;
    km_error_set(&channel->error, "%s%s%s", channel->claimed_uri,
                 channel->claimed_uri[0] != '\0' ? ": " : "", reason);
    return err;
}

/* OpenSSL sends bad_certificate for a certificate that is not valid yet. */
static const char *remedy_for(unsigned long code)
{
    int reason = ERR_GET_REASON(code);

    if (reason == SSL_R_SSLV3_ALERT_CERTIFICATE_EXPIRED ||
        reason == SSL_R_SSLV3_ALERT_BAD_CERTIFICATE)
        return "; check the certificate at this end and the clock at the other";
    if (reason == SSL_R_TLSV13_ALERT_CERTIFICATE_REQUIRED)
        return "; a JWT is accepted only if the policy has `issuers`";
    return "";
}

/* Records an OpenSSL failure. If verify_cb caused it, the reason is already set. */
static enum km_err refuse_tls(struct km_channel *channel, const char *what)
{
    enum km_err err = channel->state == KM_CH_FAILED ? KM_ERR_IDENTITY : KM_ERR_TLS;
    unsigned long code = ERR_peek_error();
    const char *text = code != 0 ? ERR_reason_error_string(code) : NULL;

    if (km_handshake_refusal())
        text = km_handshake_refusal();

    channel->state = KM_CH_FAILED;
    if (channel->error.cause[0] == '\0')
        km_error_set(&channel->error, "%s%s%s: %s%s", channel->claimed_uri,
                     channel->claimed_uri[0] != '\0' ? ": " : "", what,
                     text ? text : "closed by the peer", remedy_for(code));
    ERR_clear_error();
    return err;
}

enum km_err km_channel_verify_peer(struct km_channel *channel, X509 *cert)
{
    struct km_identity id;

    if (!cert && channel->is_issued && channel->is_issued(channel->is_issued_arg, NULL)) {
        channel->peer = km_identity_anonymous(channel->tls->cluster);
        return KM_OK;
    }

    if (!cert)
        return refuse(channel, KM_ERR_IDENTITY, "no certificate");
    if (km_identity_of(cert, &id) != KM_OK)
        return refuse(channel, KM_ERR_IDENTITY,
                      "certificate without exactly one URI spiffe://<cluster>/<role>/<name>");

    memcpy(channel->claimed_uri, id.uri, sizeof(channel->claimed_uri));
    if (strcmp(id.cluster, channel->tls->cluster) != 0)
        return refuse(channel, KM_ERR_IDENTITY, "certificate of another cluster");
    if (id.not_after < km_certificate_time_s())
        return refuse(channel, KM_ERR_IDENTITY, "certificate has expired");
    if (id.is_enrolled && (id.role == KM_ROLE_SERVER || !channel->is_issued))
        return refuse(channel, KM_ERR_IDENTITY, "only callers can use an enrolled certificate");
    if (id.is_enrolled && !channel->is_issued(channel->is_issued_arg, cert))
        return refuse(channel, KM_ERR_IDENTITY,
                      "certificate that this cluster did not issue, unless this server is not "
                      "in service yet");
    if (!channel->tls->is_server && id.role != KM_ROLE_SERVER)
        return refuse(channel, KM_ERR_IDENTITY, "not a server's certificate");
    if (!channel->tls->is_server && strcmp(id.name, channel->expect) != 0)
        return refuse(channel, KM_ERR_IDENTITY,
                      "certificate of another server than the one configured");
    if (!channel->tls->is_server && km_is_revoked(id.name, id.tls_key))
        return refuse(channel, KM_ERR_IDENTITY, removed_server);

    channel->peer = id;
    return KM_OK;
}

enum km_err km_channel_new(struct km_tls *tls, const char *expect_server, SSL_SESSION *resume,
                           struct km_channel **ret)
{
    assert(tls->is_server == (expect_server == NULL));
    struct km_channel *channel = calloc(1, sizeof(*channel));
    if (!channel)
        return KM_ERR_NOMEM;

    channel->tls = km_tls_ref(tls);
    if (expect_server)
        snprintf(channel->expect, sizeof(channel->expect), "%s", expect_server);
    ERR_clear_error();
    channel->ssl = SSL_new(tls->ctx);
    BIO *bio = BIO_new(tls->bio);
    if (!channel->ssl || !bio) {
        BIO_free(bio);
        km_channel_free(channel);
        ERR_clear_error();
        return KM_ERR_NOMEM;
    }

    BIO_set_data(bio, &channel->io);
    BIO_set_init(bio, 1);
    SSL_set_bio(channel->ssl, bio, bio);
    SSL_set_app_data(channel->ssl, channel);
    X509_VERIFY_PARAM_set_time(SSL_get0_param(channel->ssl), (time_t)km_certificate_time_s());
    if (tls->is_server)
        SSL_set_accept_state(channel->ssl);
    else
        SSL_set_connect_state(channel->ssl);
    if (resume && SSL_set_session(channel->ssl, resume) != 1)
        ERR_clear_error(); /* fall back to a full handshake */

    *ret = channel;
    return KM_OK;
}

void km_channel_wipe(struct km_channel *channel)
{
    km_wipe(channel->plain, channel->plain_len);
    channel->plain_len = 0;
    if (channel->plain_cap > PLAIN_KEPT) {
        free(KM_TAKE(channel->plain));
        channel->plain_cap = 0;
    }
}

void km_channel_free(struct km_channel *channel)
{
    if (!channel)
        return;

    /* No close_notify is sent. Without this call, OpenSSL would consider the session broken and
     * invalidate its ticket. */
    if (channel->ssl)
        SSL_set_shutdown(channel->ssl, SSL_SENT_SHUTDOWN | SSL_RECEIVED_SHUTDOWN);
    SSL_free(channel->ssl);
    SSL_SESSION_free(channel->ticket);
    km_channel_wipe(channel);
    free(channel->plain);
    free(channel->early);
    free(channel->io.out);
    km_tls_unref(channel->tls);
    free(channel);
}

void km_channel_accept_enrolled(struct km_channel *channel, km_issuer_check is_issued, void *arg)
{
    channel->is_issued = is_issued;
    channel->is_issued_arg = arg;
}

void km_channel_accept_anonymous(struct km_channel *channel)
{
    SSL_set_verify(channel->ssl, SSL_VERIFY_PEER, SSL_get_verify_callback(channel->ssl));
}

void km_channel_keep_buffers(struct km_channel *channel)
{
    SSL_clear_mode(channel->ssl, SSL_MODE_RELEASE_BUFFERS);
}

/* Starts the next outgoing frame. */
static enum km_err begin_frame(struct km_channel *channel, enum kind kind)
{
    struct km_frame_io *io = &channel->io;

    if (io->out_cap > PLAIN_KEPT && io->out_len <= PLAIN_KEPT) {
        free(KM_TAKE(io->out));
        io->out_cap = 0;
    }

    if (io->out_cap == 0) {
        io->out = malloc(FRAME_CAP_MIN);
        if (!io->out)
            return refuse(channel, KM_ERR_NOMEM, km_err_text(KM_ERR_NOMEM));
        io->out_cap = FRAME_CAP_MIN;
    }

    io->out[0] = (uint8_t)kind;
    io->out_len = 1;
    return KM_OK;
}

/* True if `data` is a few whole TLS records and nothing else. */
static bool are_records(const uint8_t *data, size_t len)
{
    for (unsigned n = 0; len > 0; n++) {
        if (len < RECORD_HEADER_LEN || n == RECORDS_MAX)
            return false;

        size_t record = (size_t)data[3] << 8 | data[4];
        if (record == 0 || record > RECORD_MAX || len - RECORD_HEADER_LEN < record)
            return false;

        data += RECORD_HEADER_LEN + record;
        len -= RECORD_HEADER_LEN + record;
    }

    return true;
}

/* Validates a handshake frame and makes its records the BIO's input. */
static enum km_err take_handshake(struct km_channel *channel, const uint8_t *in, size_t in_len)
{
    if (in_len < 1 || in_len > KM_FRAME_MAX || in[0] != KM_FRAME_HANDSHAKE)
        return refuse(channel, KM_ERR_PROTO, "not a handshake frame");

    in++;
    in_len--;
    if (channel->tls->is_server && !channel->is_begun) {
        if (in_len < sizeof(magic) || memcmp(in, magic, sizeof(magic) - 1) != 0)
            return refuse(channel, KM_ERR_PROTO, "not a keymoot client");
        if (in[sizeof(magic) - 1] != KM_FRAME_VERSION)
            return refuse(channel, KM_ERR_VERSION, "client uses an unsupported frame version");
        in += sizeof(magic);
        in_len -= sizeof(magic);
    }

    if (!are_records(in, in_len))
        return refuse(channel, KM_ERR_PROTO, "malformed TLS records");

    channel->io.in = in;
    channel->io.in_len = in_len;
    return KM_OK;
}

/* The client's last step: processes the server's session tickets or its alert. */
static enum km_err confirm(struct km_channel *channel, bool *ret_done)
{
    uint8_t byte;
    size_t n;

    if (SSL_read_ex(channel->ssl, &byte, 1, &n) == 1)
        return refuse(channel, KM_ERR_PROTO, "data inside the handshake");
    if (SSL_get_error(channel->ssl, 0) != SSL_ERROR_WANT_READ)
        return refuse_tls(channel, "the server refused our certificate");

    /* A server can withhold this frame until after the client has learned of its removal. */
    if (km_is_revoked(channel->peer.name, channel->peer.tls_key))
        return refuse(channel, KM_ERR_IDENTITY, removed_server);

    channel->state = KM_CH_OPEN;
    channel->io.out_len = 0;
    *ret_done = true;
    return KM_OK;
}

/* Keeps the records that follow the client's Finished, as a DATA frame. */
static enum km_err keep_early_request(struct km_channel *channel)
{
    const struct km_frame_io *io = &channel->io;

    if (!channel->tls->is_server || !km_streaming_allows_early_request(channel) ||
        io->in_len > EARLY_RECORDS_LEN_MAX)
        return refuse(channel, KM_ERR_PROTO, "unexpected data after the handshake");

    channel->early = malloc(1 + io->in_len);
    if (!channel->early)
        return refuse(channel, KM_ERR_NOMEM, km_err_text(KM_ERR_NOMEM));

    channel->early[0] = KM_FRAME_DATA;
    memcpy(channel->early + 1, io->in, io->in_len);
    channel->early_len = 1 + io->in_len;
    return KM_OK;
}

uint8_t *km_channel_take_early_request(struct km_channel *channel, size_t *ret_len)
{
    *ret_len = channel->early_len;
    return KM_TAKE(channel->early);
}

/* Runs one step of the handshake. The output is in io.out; after a failure it may be an alert. */
static enum km_err step(struct km_channel *channel, bool *ret_done)
{
    if (channel->state == KM_CH_CONFIRM)
        return confirm(channel, ret_done);

    int n = SSL_do_handshake(channel->ssl);
    if (n == 1) {
        KM_TRY(km_channel_verify_peer(channel, SSL_get0_peer_certificate(channel->ssl)));
        if (channel->io.in_len > 0)
            KM_TRY(keep_early_request(channel));

        /* The client learns whether its certificate was accepted only from the server's next
         * frame. */
        channel->state = channel->tls->is_server ? KM_CH_OPEN : KM_CH_CONFIRM;
        *ret_done = channel->tls->is_server;
        return KM_OK;
    }

    if (SSL_get_error(channel->ssl, n) != SSL_ERROR_WANT_READ)
        return refuse_tls(channel, "TLS handshake failed");
    if (channel->io.in_len > 0 || channel->io.out_len <= 1)
        return refuse(channel, KM_ERR_PROTO, "incomplete TLS flight");

    return KM_OK;
}

enum km_err km_channel_handshake(struct km_channel *channel, const uint8_t *in, size_t in_len,
                                 const uint8_t **ret_frame, size_t *ret_len, bool *ret_done)
{
    bool is_first_of_client = !channel->tls->is_server && !channel->is_begun;

    *ret_len = 0;
    *ret_done = false;
    if (channel->state != KM_CH_HANDSHAKE && channel->state != KM_CH_CONFIRM)
        return KM_ERR_PROTO;

    assert(is_first_of_client == (in == NULL));
    ERR_clear_error();
    KM_TRY(begin_frame(channel, KM_FRAME_HANDSHAKE));
    if (is_first_of_client) {
        memcpy(channel->io.out + 1, magic, sizeof(magic));
        channel->io.out_len += sizeof(magic);
    } else {
        KM_TRY(take_handshake(channel, in, in_len));
    }

    channel->is_begun = true;
    enum km_err err = step(channel, ret_done);
    channel->io.in = NULL;
    channel->io.in_len = 0;
    if (err == KM_OK && channel->io.out_len > KM_FRAME_MAX)
        err = refuse(channel, KM_ERR_PROTO, "certificate chain too long for a frame");

    /* After a failure, a frame is returned only if an alert follows its kind byte. */
    if (err != KM_OK && (channel->io.out_len <= 1 || channel->io.out_len > KM_FRAME_MAX))
        return err;

    *ret_frame = channel->io.out;
    *ret_len = channel->io.out_len;
    return err;
}

static enum km_err reserve_plain(struct km_channel *channel, size_t size)
{
    if (size <= channel->plain_cap)
        return KM_OK;

    uint8_t *plain = malloc(size);
    if (!plain)
        return refuse(channel, KM_ERR_NOMEM, km_err_text(KM_ERR_NOMEM));

    free(channel->plain); /* wiped already */
    channel->plain = plain;
    channel->plain_cap = size;
    return KM_OK;
}

/* Appends the encrypted part to the outgoing frame. */
static enum km_err add_part(struct km_channel *channel, enum kind kind, const uint8_t *data,
                            size_t len, const uint8_t **ret_frame, size_t *ret_len)
{
    uint8_t small[1 + SMALL_PART_MAX];
    KM_CLEANUP(km_freep) uint8_t *large = NULL;
    size_t written;

    /* channel->plain cannot be the buffer here, because `data` may point into it. */
    uint8_t *plain = small;
    if (len > SMALL_PART_MAX) {
        large = malloc(1 + len);
        if (!large)
            return KM_ERR_NOMEM;
        plain = large;
    }

    plain[0] = (uint8_t)kind;
    if (len > 0)
        memcpy(plain + 1, data, len);

    km_openssl_clear_errors();
    bool is_written = SSL_write_ex(channel->ssl, plain, 1 + len, &written) == 1;
    km_wipe(plain, 1 + len);
    if (!is_written)
        return refuse_tls(channel, "cannot encrypt");

    *ret_frame = channel->io.out;
    *ret_len = channel->io.out_len;
    return KM_OK;
}

bool km_channel_add_early_request(struct km_channel *channel, const uint8_t *data, size_t len,
                                  const uint8_t **frame, size_t *frame_len)
{
    return channel->state == KM_CH_CONFIRM && km_streaming_allows_early_request(channel) &&
           len <= EARLY_RECORDS_LEN_MAX / 2 && *frame_len <= KM_FRAME_MAX - EARLY_RECORDS_LEN_MAX &&
           add_part(channel, KM_FRAME_DATA, data, len, frame, frame_len) == KM_OK;
}

enum km_err km_channel_seal(struct km_channel *channel, const uint8_t *data, size_t len,
                            bool has_more, const uint8_t **ret_frame, size_t *ret_len)
{
    assert(len <= KM_PART_MAX);
    enum kind kind = has_more ? KM_FRAME_MORE : KM_FRAME_DATA;

    if (channel->state != KM_CH_OPEN)
        return KM_ERR_TLS;

    KM_TRY(begin_frame(channel, kind));
    return add_part(channel, kind, data, len, ret_frame, ret_len);
}

/* Decrypts all of io.in into `plain`. */
static enum km_err decrypt(struct km_channel *channel, size_t frame_len)
{
    km_channel_wipe(channel);
    KM_TRY(reserve_plain(channel, frame_len)); /* the plaintext is shorter than its frame */

    km_openssl_clear_errors();
    for (;;) {
        size_t n;
        if (SSL_read_ex(channel->ssl, channel->plain + channel->plain_len,
                        channel->plain_cap - channel->plain_len, &n) == 1) {
            channel->plain_len += n;
            if (channel->io.in_len == 0 && SSL_pending(channel->ssl) == 0)
                return KM_OK;
            continue;
        }

        if (SSL_get_error(channel->ssl, 0) == SSL_ERROR_WANT_READ && channel->io.in_len == 0)
            return KM_OK;
        return refuse_tls(channel, "cannot decrypt");
    }
}

enum km_err km_channel_open(struct km_channel *channel, const uint8_t *frame, size_t frame_len,
                            const uint8_t **ret_data, size_t *ret_len, bool *ret_has_more)
{
    if (channel->state != KM_CH_OPEN)
        return KM_ERR_PROTO;
    if (frame_len < 1 || frame_len > KM_FRAME_MAX ||
        (frame[0] != KM_FRAME_DATA && frame[0] != KM_FRAME_MORE))
        return refuse(channel, KM_ERR_PROTO, "not a data frame");
    if (!are_records(frame + 1, frame_len - 1))
        return refuse(channel, KM_ERR_PROTO, "malformed TLS records");

    channel->io.in = frame + 1;
    channel->io.in_len = frame_len - 1;

    enum km_err err = decrypt(channel, frame_len);
    channel->io.in = NULL;
    channel->io.in_len = 0;
    KM_TRY(err);
    if (channel->plain_len < 1 || channel->plain[0] != frame[0])
        return refuse(channel, KM_ERR_PROTO, "frame kind was modified in transit");

    *ret_data = channel->plain + 1;
    *ret_len = channel->plain_len - 1;
    *ret_has_more = frame[0] == KM_FRAME_MORE;
    return KM_OK;
}

bool km_channel_binding(const struct km_channel *channel, uint8_t ret[KM_CHANNEL_BINDING_LEN])
{
    static const char label[] = "EXPORTER-Channel-Binding";

    return channel->state == KM_CH_OPEN &&
           SSL_export_keying_material(channel->ssl, ret, KM_CHANNEL_BINDING_LEN, label,
                                      strlen(label), NULL, 0, 0) == 1;
}

const struct km_identity *km_channel_peer(const struct km_channel *channel)
{
    return channel->state == KM_CH_OPEN ? &channel->peer : NULL;
}

unsigned km_channel_trust_epoch(const struct km_channel *channel)
{
    return channel->tls->trust_epoch;
}

const struct km_error *km_channel_error(const struct km_channel *channel)
{
    return &channel->error;
}

SSL_SESSION *km_channel_take_session(struct km_channel *channel)
{
    return KM_TAKE(channel->ticket);
}
