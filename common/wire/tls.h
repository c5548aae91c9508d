/* SPDX-License-Identifier: Apache-2.0
 *
 * The internal structures of the TLS channel, shared by the files of this directory.
 */
#pragma once

#include "common/wire/channel.h"
#include "common/wire/mirror.h"

#include <openssl/ssl.h>
#include <stdatomic.h>

/* A certificate file as it was read. The content is kept in case the file becomes unreadable. */
struct km_pem_file {
    char *path;
    uint64_t stamp; /* km_file_stamp */
    uint8_t *data;
    size_t len;
};

struct km_tls {
    atomic_int refs;
    SSL_CTX *ctx;
    BIO_METHOD *bio; /* per context, to avoid global state in the application */
    char cluster[KM_NAME_MAX + 1];
    struct km_identity self;
    bool is_server;
    struct km_pem_file cert;
    struct km_pem_file ca;
    unsigned trust_epoch; /* see km_tls_trust_epoch */
    char *key_path;
    struct km_mirror *mirror;      /* of a client's files, or NULL */
    _Atomic uint64_t warned_stamp; /* of the last renewed files that could not be used */
    atomic_bool has_warned_of_access;
    _Atomic int64_t next_expiry_warning_ms; /* km_boot_ms */
};

/* The data of the frame BIO: the incoming frame (borrowed) and the outgoing frame (owned). */
struct km_frame_io {
    const uint8_t *in;
    size_t in_len;
    uint8_t *out;
    size_t out_len;
    size_t out_cap;
};

struct km_channel {
    struct km_tls *tls;
    SSL *ssl;
    struct km_frame_io io;
    enum { KM_CH_HANDSHAKE, KM_CH_CONFIRM, KM_CH_OPEN, KM_CH_FAILED } state;
    bool is_begun;
    uint8_t *plain; /* the last decrypted part; wiped by the next km_channel_open */
    size_t plain_len;
    size_t plain_cap;
    uint8_t *early; /* on a server, the frame for km_channel_take_early_request */
    size_t early_len;
    SSL_SESSION *ticket;
    struct km_identity peer;
    char expect[KM_NAME_MAX + 1];      /* on a client, the expected name of the server */
    char claimed_uri[KM_IDENTITY_MAX]; /* the peer's URI, possibly unverified; only for messages */
    struct km_error error;             /* why the channel failed */
    km_issuer_check is_issued;         /* NULL: enrolled certificates are refused */
    void *is_issued_arg;
};

/* Checks the identity in the peer's certificate and stores it in channel->peer. It runs during
 * certificate verification and again after the handshake, because a resumed session skips
 * verification. Errors: KM_ERR_IDENTITY, with channel->error set. */
enum km_err km_channel_verify_peer(struct km_channel *channel, X509 *cert);
