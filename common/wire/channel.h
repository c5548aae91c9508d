/* SPDX-License-Identifier: Apache-2.0
 *
 * TLS 1.3 inside nng messages, with one TLS connection per nng pipe. A channel has no socket: it
 * converts between plaintext and frames, so clients, listeners and peers share this code. One
 * thread at a time uses a channel.
 *
 * A frame is the body of one nng message: a kind byte followed by TLS records
 * (docs/formats/wire.md).
 *
 *   KM_FRAME_HANDSHAKE  the handshake; a client's first frame starts with "KMT" and the version
 *   KM_FRAME_DATA       a whole protobuf message, or its last part
 *   KM_FRAME_MORE       any other part; an empty DATA frame acknowledges it, but see streaming.h
 *
 * Splitting messages keeps every nng message within KM_FRAME_MAX, before and after
 * authentication. The plaintext of DATA and MORE frames repeats the kind byte to authenticate
 * it.
 */
#pragma once

#include "common/util/identity.h"

#include <openssl/types.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Declared here, because <openssl/ssl.h> would double the compile time of hundreds of files. */
typedef struct ssl_session_st SSL_SESSION;
STACK_OF(X509);

#define KM_FRAME_VERSION 1                 /* never changes: a later format is offered with ALPN */
#define KM_FRAME_MAX (64u * 1024)          /* bytes per frame, including the kind byte */
#define KM_PART_MAX (60u * 1024)           /* plaintext bytes per frame */
#define KM_MESSAGE_MAX (68u * 1024 * 1024) /* plaintext bytes per message */
#define KM_CHANNEL_AGE_MAX_S 3600          /* the lifetime of a connection */
#define KM_TLS_CHAIN_MAX 8                 /* certificates in an endpoint's chain file */
#define KM_TLS_RELOAD_MS 1000              /* between checks for renewed certificates */

/* The certificate, private key and trusted CA of one endpoint. It is immutable and reference
 * counted; reloading the files creates a new one. */
struct km_tls;

/* Reads the certificate chain, the private key and the trusted CA from PEM files. The key file
 * must not be accessible to other users. Only identities of `cluster` are accepted, and
 * `is_server` selects this endpoint's side of the handshake. A client with a NULL `cert_path` is
 * anonymous, and reads no key. With a NULL `key_path`, the result serves only to check the
 * certificates. X25519MLKEM768 is preferred if OpenSSL has it. The caller frees `*ret` with
 * km_tls_unref. Errors: KM_ERR_IDENTITY, and those of km_tls_key_read. */
enum km_err km_tls_new(const char *cluster, const char *cert_path, const char *key_path,
                       const char *ca_path, bool is_server, struct km_tls **ret,
                       struct km_error *error) KM_CHECKED;

/* Creates the client side of a server's `tls`, without reading any file. Ownership and errors: as
 * km_tls_new. */
enum km_err km_tls_new_client_side(const struct km_tls *tls, struct km_tls **ret,
                                   struct km_error *error) KM_CHECKED;

/* Returns the successor of `tls` if its certificate or CA file has changed, or else NULL. The
 * caller frees it with km_tls_unref. Only the files that have changed are read, and the key only if
 * the certificate has another one, so this works in a process that has dropped its privileges.
 *
 * Files that are incomplete, mismatched or outside their validity are logged once, and tried again
 * on each call. So is the certificate of another identity, unless `may_change_identity`. Files
 * that lack a previous CA may be half written, and are used only after a few seconds without
 * change.
 *
 * Also warns, once, if the files are out of reach, and hourly if the certificate is about to
 * expire. Any thread. */
struct km_tls *km_tls_reload(struct km_tls *tls, bool may_change_identity);

/* Verifies the endpoint's own certificate with its own CA file, as a peer with the same file would.
 * Errors: KM_ERR_TLS. */
enum km_err km_tls_verify_self(const struct km_tls *tls, struct km_error *error) KM_CHECKED;

/* Returns the validity of the CA that expires first among those above the endpoint's certificate.
 * It ends at LLONG_MAX if none of them is known. */
struct km_validity km_tls_ca_validity(const struct km_tls *tls);

/* Verifies a client's `chain`, which starts with its own certificate, as a server's channel does,
 * and writes its identity to `ret`. Enrolled certificates are refused. The caller must have proof
 * that the client holds the key. Any thread. Errors: KM_ERR_IDENTITY, KM_ERR_NOMEM. */
enum km_err km_tls_verify_client(struct km_tls *tls, STACK_OF(X509) * chain,
                                 struct km_identity *ret, struct km_error *error) KM_CHECKED;

/* Returns the endpoint's private key. It lives as long as `tls`. */
const EVP_PKEY *km_tls_key(const struct km_tls *tls);

/* Adds a reference and returns `tls`. Any thread. */
struct km_tls *km_tls_ref(struct km_tls *tls);

/* Drops a reference, and frees `tls` with the last one. `tls` may be NULL. Any thread. */
void km_tls_unref(struct km_tls *tls);

/* Returns the identity in this endpoint's own certificate. It lives as long as `tls`. */
const struct km_identity *km_tls_self(const struct km_tls *tls);

/* Returns how many reloads have removed a CA on the way to `tls`. A channel with a lower number
 * than the endpoint's current one must be closed, because its peer may no longer be trusted. */
unsigned km_tls_trust_epoch(const struct km_tls *tls);

struct km_channel;

/* Creates a channel that holds a reference to `tls`. A client passes `expect_server`, the name
 * that the server's certificate must have, and may pass a session to `resume`. A server passes
 * NULL for both. Errors: KM_ERR_NOMEM. */
enum km_err km_channel_new(struct km_tls *tls, const char *expect_server, SSL_SESSION *resume,
                           struct km_channel **ret) KM_CHECKED;

/* Wipes and frees a channel, which may be NULL. Nothing is sent to the peer. */
void km_channel_free(struct km_channel *channel);

/* Returns true if the cluster's own issuer has signed `cert`. */
typedef bool (*km_issuer_check)(void *arg, X509 *cert);

/* Makes a server's channel accept the certificates of enrolled clients that pass `is_issued`, which
 * runs during the handshake. No channel accepts such a certificate with another role. */
void km_channel_accept_enrolled(struct km_channel *channel, km_issuer_check is_issued, void *arg);

/* Makes the certificate optional in a server's handshake. A client without one is accepted as
 * km_identity_anonymous if the km_issuer_check returns true for NULL. */
void km_channel_accept_anonymous(struct km_channel *channel);

/* By default a server's channel releases its record buffers (34 KB) after each message. This
 * makes it keep them, which is faster for a busy connection. */
void km_channel_keep_buffers(struct km_channel *channel);

/* Advances the handshake with the received frame `in`, which is NULL in a client's first step.
 * If `*ret_len` is not 0, the caller sends `*ret_frame`, which is valid until the next call;
 * after a failure it is an alert to send before closing. `*ret_done` is set when both sides are
 * authenticated: on a server together with its last frame, and on a client when that frame has
 * arrived. Errors: KM_ERR_TLS, KM_ERR_IDENTITY, KM_ERR_PROTO, KM_ERR_VERSION, KM_ERR_NOMEM; see
 * km_channel_error. */
enum km_err km_channel_handshake(struct km_channel *channel, const uint8_t *in, size_t in_len,
                                 const uint8_t **ret_frame, size_t *ret_len,
                                 bool *ret_done) KM_CHECKED;

/* On a client, adds a short request to the frame that km_channel_handshake has just returned, and
 * updates `*frame` and `*frame_len`. The server's reply follows its last handshake frame. Returns
 * false unless that frame is the client's last, the server allows this, and the request fits. */
bool km_channel_add_early_request(struct km_channel *channel, const uint8_t *data, size_t len,
                                  const uint8_t **frame, size_t *frame_len);

/* On a server whose handshake is done, returns the client's early request as a frame for
 * km_channel_open, or NULL if it sent none. The caller frees it. */
uint8_t *km_channel_take_early_request(struct km_channel *channel, size_t *ret_len);

/* Encrypts at most KM_PART_MAX bytes of a message into one frame, which is valid until the next
 * call. `has_more` means that further parts follow. Errors: KM_ERR_TLS, KM_ERR_NOMEM. */
enum km_err km_channel_seal(struct km_channel *channel, const uint8_t *data, size_t len,
                            bool has_more, const uint8_t **ret_frame, size_t *ret_len) KM_CHECKED;

/* Decrypts a frame into one part of a message, which is valid until the next call. Errors:
 * KM_ERR_PROTO, KM_ERR_TLS, KM_ERR_NOMEM. */
enum km_err km_channel_open(struct km_channel *channel, const uint8_t *frame, size_t frame_len,
                            const uint8_t **ret_data, size_t *ret_len,
                            bool *ret_has_more) KM_CHECKED;

/* Wipes the part that km_channel_open returned, which the channel would otherwise keep until the
 * next one arrives. */
void km_channel_wipe(struct km_channel *channel);

/* Returns the authenticated peer, or NULL unless the channel is open. It lives as long as
 * `channel`. */
const struct km_identity *km_channel_peer(const struct km_channel *channel);

/* Returns km_tls_trust_epoch of the `tls` that the channel was created with. Any thread. */
unsigned km_channel_trust_epoch(const struct km_channel *channel);

#define KM_CHANNEL_BINDING_LEN 32

/* Writes a value that both ends of this connection share, and no other connection has (RFC 9266).
 * Returns false if the handshake is not complete. */
bool km_channel_binding(const struct km_channel *channel,
                        uint8_t ret[KM_CHANNEL_BINDING_LEN]) KM_CHECKED;

/* Returns why the channel failed, prefixed with the identity that the peer claimed if that is
 * known. A failure is final, so the channel keeps it. The reason is "" before a failure. */
const struct km_error *km_channel_error(const struct km_channel *channel);

/* On a client, returns the latest session ticket, or NULL. The caller frees it with
 * SSL_SESSION_free. */
SSL_SESSION *km_channel_take_session(struct km_channel *channel);
