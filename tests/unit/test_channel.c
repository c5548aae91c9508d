/* SPDX-License-Identifier: Apache-2.0
 *
 * The TLS channel, with both ends in one thread and no network.
 */
#define _GNU_SOURCE /* memmem */
#include <stdarg.h>
#include <stddef.h>
#include <setjmp.h>
#include <stdint.h>
#include <cmocka.h>

#include "common/wire/tls.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "common/wire/streaming.h"
#include "tests/unit/pki.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

static struct pki pki;
static struct pki other_pki;

static int setup(void **state)
{
    (void)state;
    pki_init(&pki);
    pki_init(&other_pki);
    pki_issue(&pki, "srv", "spiffe://c1/server/a", 10);
    pki_issue(&pki, "app", "spiffe://c1/client/app", 10);
    pki_issue(&pki, "old", "spiffe://c1/client/old", -1);
    pki_issue(&pki, "oldsrv", "spiffe://c1/server/a", -1);
    pki_issue(&pki, "c2app", "spiffe://c2/client/app", 10);
    pki_issue(&pki, "c2srv", "spiffe://c2/server/a", 10);
    pki_issue(&other_pki, "srv", "spiffe://c1/server/a", 10);
    pki_issue(&other_pki, "app", "spiffe://c1/client/app", 10);
    return 0;
}

static int teardown(void **state)
{
    (void)state;
    pki_fini(&pki);
    pki_fini(&other_pki);
    return 0;
}

struct pair {
    struct km_channel *client;
    struct km_channel *server;
    enum km_err client_err;
    enum km_err server_err;
    unsigned frames; /* sent by the client */
};

/* Runs a handshake until it succeeds or fails. Releases both TLS contexts. */
static struct pair handshake(struct km_tls *client_tls, struct km_tls *server_tls,
                             const char *expect, SSL_SESSION *resume)
{
    struct pair pair = {0};
    const uint8_t *in = NULL;
    const uint8_t *out;
    size_t in_len = 0;
    size_t out_len;
    bool is_client_done = false;
    bool is_server_done = false;

    assert_int_equal(km_channel_new(client_tls, expect, resume, &pair.client), KM_OK);
    assert_int_equal(km_channel_new(server_tls, NULL, NULL, &pair.server), KM_OK);

    for (int i = 0; i < 10 && !is_client_done; i++) {
        pair.client_err =
            km_channel_handshake(pair.client, in, in_len, &out, &out_len, &is_client_done);
        if (is_client_done || out_len == 0)
            break;

        pair.frames++;
        enum km_err client_err = pair.client_err;
        pair.server_err =
            km_channel_handshake(pair.server, out, out_len, &in, &in_len, &is_server_done);
        if (client_err != KM_OK || in_len == 0)
            break;
    }

    km_tls_unref(client_tls);
    km_tls_unref(server_tls);
    return pair;
}

static void pair_free(struct pair *pair)
{
    km_channel_free(pair->client);
    km_channel_free(pair->server);
}

static struct pair good_pair(void)
{
    struct pair pair =
        handshake(pki_tls(&pki, "app", &pki, false), pki_tls(&pki, "srv", &pki, true), "a", NULL);

    assert_int_equal(pair.client_err, KM_OK);
    assert_int_equal(pair.server_err, KM_OK);
    return pair;
}

static void send_across(struct km_channel *from, struct km_channel *to, size_t len, bool has_more)
{
    const uint8_t *frame;
    const uint8_t *data;
    size_t frame_len;
    size_t data_len;
    bool more;
    uint8_t *message = malloc(len + 1);

    memset(message, 0x5a, len + 1);
    assert_int_equal(km_channel_seal(from, message, len, has_more, &frame, &frame_len), KM_OK);
    assert_true(frame_len <= KM_FRAME_MAX);
    assert_int_equal(km_channel_open(to, frame, frame_len, &data, &data_len, &more), KM_OK);
    assert_int_equal(data_len, len);
    assert_int_equal(more, has_more);
    assert_memory_equal(data, message, len);
    free(message);
}

static void two_exchanges_authenticate_both_ends(void **state)
{
    (void)state;
    struct pair pair = good_pair();
    assert_int_equal(pair.frames, 2);

    /* Neither end sends the root CA. Only a client's list includes the peer's own certificate. */
    assert_int_equal(sk_X509_num(SSL_get_peer_cert_chain(pair.client->ssl)), 1);
    assert_int_equal(sk_X509_num(SSL_get_peer_cert_chain(pair.server->ssl)), 0);

    assert_string_equal(km_channel_peer(pair.client)->uri, "spiffe://c1/server/a");
    assert_string_equal(km_channel_peer(pair.server)->uri, "spiffe://c1/client/app");

    static const size_t sizes[] = {0, 1, 300, 4095, 4096, 16383, 16384, 40000, KM_PART_MAX};
    for (size_t i = 0; i < sizeof(sizes) / sizeof(sizes[0]); i++) {
        send_across(pair.client, pair.server, sizes[i], false);
        send_across(pair.server, pair.client, sizes[i], true);
    }

    pair_free(&pair);
}

static void a_resumed_session_keeps_both_identities(void **state)
{
    (void)state;
    struct km_tls *server_tls = pki_tls(&pki, "srv", &pki, true);
    struct km_tls *client_tls = pki_tls(&pki, "app", &pki, false);
    struct pair first = handshake(km_tls_ref(client_tls), km_tls_ref(server_tls), "a", NULL);
    SSL_SESSION *ticket = km_channel_take_session(first.client);

    assert_non_null(ticket);
    pair_free(&first);

    for (int i = 0; i < 2; i++) {
        struct pair again = handshake(km_tls_ref(client_tls), km_tls_ref(server_tls), "a", ticket);
        assert_int_equal(again.client_err, KM_OK);
        assert_int_equal(again.server_err, KM_OK);
        assert_int_equal(SSL_session_reused(again.client->ssl), 1);
        assert_string_equal(km_channel_peer(again.server)->uri, "spiffe://c1/client/app");
        assert_string_equal(km_channel_peer(again.client)->uri, "spiffe://c1/server/a");
        send_across(again.client, again.server, 300, false);
        SSL_SESSION *next = km_channel_take_session(again.client);
        assert_non_null(next);
        SSL_SESSION_free(ticket);
        ticket = next;
        pair_free(&again);
    }

    /* A session with server a cannot be resumed where server b is expected. */
    struct pair wrong = handshake(km_tls_ref(client_tls), km_tls_ref(server_tls), "b", ticket);
    assert_int_equal(wrong.client_err, KM_ERR_IDENTITY);
    pair_free(&wrong);
    SSL_SESSION_free(ticket);
    km_tls_unref(server_tls);
    km_tls_unref(client_tls);
}

/* Asserts that both ends failed, and that the refusing end's reason contains `why`. */
static void expect_refusal(struct pair pair, bool is_by_server, const char *why)
{
    const char *reason = km_channel_error(is_by_server ? pair.server : pair.client)->cause;
    const char *told = km_channel_error(is_by_server ? pair.client : pair.server)->cause;

    print_message("   refused: %s; told: %s\n", reason, told);
    assert_int_not_equal(pair.client_err, KM_OK);
    assert_int_not_equal(pair.server_err, KM_OK);
    assert_null(km_channel_peer(pair.client));
    assert_null(km_channel_peer(pair.server));
    assert_non_null(strstr(reason, why));
    assert_int_not_equal(told[0], '\0');
    pair_free(&pair);
}

static void invalid_certificates_are_refused_with_a_reason(void **state)
{
    (void)state;
    expect_refusal(handshake(pki_tls(&other_pki, "app", &pki, false),
                             pki_tls(&pki, "srv", &pki, true), "a", NULL),
                   true, "its CA is not in");
    expect_refusal(handshake(pki_tls(&pki, "app", &pki, false),
                             pki_tls(&other_pki, "srv", &pki, true), "a", NULL),
                   false, "its CA is not in");
    expect_refusal(
        handshake(pki_tls(&pki, "old", &pki, false), pki_tls(&pki, "srv", &pki, true), "a", NULL),
        true, "expired");
    expect_refusal(handshake(pki_tls(&pki, "app", &pki, false), pki_tls(&pki, "oldsrv", &pki, true),
                             "a", NULL),
                   false, "expired");
    expect_refusal(
        handshake(pki_tls(&pki, "app", &pki, false), pki_tls(&pki, "srv", &pki, true), "b", NULL),
        false, "another server");
}

/* An attacker with a client certificate runs a server, bypassing the checks of km_tls_new. */
static void a_clients_certificate_does_not_make_a_server(void **state)
{
    (void)state;
    char cert[160];
    char key[160];
    struct km_error error = {0};
    struct km_tls *tls;

    pki_path(&pki, "app", "crt", cert);
    pki_path(&pki, "app", "key", key);
    assert_int_equal(km_tls_new("c1", cert, key, pki.ca_path, true, &tls, &error), KM_ERR_IDENTITY);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "not a server's"));

    /* Replace the certificate in the context. The first is refused for its key usage, the second
     * only for its role. */
    for (int i = 0; i < 2; i++) {
        struct km_tls *rogue = pki_tls(&pki, "srv", &pki, true);
        pki.usage = i == 0 ? NULL : "";
        pki_issue(&pki, "rogue", "spiffe://c1/client/a", 10);
        pki.usage = NULL;
        pki_path(&pki, "rogue", "crt", cert);
        pki_path(&pki, "rogue", "key", key);
        assert_int_equal(SSL_CTX_use_certificate_file(rogue->ctx, cert, SSL_FILETYPE_PEM), 1);
        assert_int_equal(SSL_CTX_use_PrivateKey_file(rogue->ctx, key, SSL_FILETYPE_PEM), 1);
        expect_refusal(handshake(pki_tls(&pki, "app", &pki, false), rogue, "a", NULL), false,
                       i == 0 ? "purpose" : "not a server's");
    }
}

static void another_cluster_is_refused(void **state)
{
    (void)state;
    char cert[160];
    char key[160];
    struct km_error error = {0};
    struct km_tls *foreign;

    assert_int_equal(km_tls_new("c2", pki_path(&pki, "c2app", "crt", cert),
                                pki_path(&pki, "c2app", "key", key), pki.ca_path, false, &foreign,
                                &error),
                     KM_OK);
    struct pair pair = handshake(foreign, pki_tls(&pki, "srv", &pki, true), "a", NULL);
    assert_int_equal(pair.client_err, KM_ERR_IDENTITY);
    pair_free(&pair);
    assert_int_equal(km_tls_new("c1", cert, key, pki.ca_path, false, &foreign, &error),
                     KM_ERR_IDENTITY);
    assert_int_equal(km_tls_new("c2", pki_path(&pki, "c2srv", "crt", cert),
                                pki_path(&pki, "c2srv", "key", key), pki.ca_path, true, &foreign,
                                &error),
                     KM_OK);
    expect_refusal(handshake(pki_tls(&pki, "app", &pki, false), foreign, "a", NULL), false,
                   "another cluster");
}

static void a_client_without_certificate_is_refused(void **state)
{
    (void)state;
    struct km_tls *anonymous = pki_tls(&pki, "app", &pki, false);
    SSL_CTX *bare = SSL_CTX_new(TLS_client_method());
    SSL_CTX_set_verify(bare, SSL_VERIFY_PEER, SSL_CTX_get_verify_callback(anonymous->ctx));
    SSL_CTX_load_verify_file(bare, pki.ca_path);
    SSL_CTX_free(anonymous->ctx);
    anonymous->ctx = bare;
    expect_refusal(handshake(anonymous, pki_tls(&pki, "srv", &pki, true), "a", NULL), true,
                   "certificate");
}

static void bad_files_are_named(void **state)
{
    (void)state;
    char cert[160];
    char key[160];
    char other[160];
    struct km_error error = {0};
    struct km_tls *tls = NULL;

    pki_path(&pki, "app", "crt", cert);
    pki_path(&pki, "app", "key", key);
    pki_path(&pki, "srv", "key", other);
    assert_int_equal(km_tls_new("c1", "/nonexistent", key, pki.ca_path, false, &tls, &error),
                     KM_ERR_IO);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "/nonexistent: No such file"));
    assert_int_equal(km_tls_new("c1", key, key, pki.ca_path, false, &tls, &error), KM_ERR_TLS);
    assert_int_equal(km_tls_new("c1", cert, other, pki.ca_path, false, &tls, &error), KM_ERR_TLS);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "does not match the certificate"));
    assert_int_equal(km_tls_new("c1", cert, cert, key, false, &tls, &error), KM_ERR_TLS);

    /* Only a server's key must be private. */
    pki_path(&pki, "srv", "crt", cert);
    pki_path(&pki, "srv", "key", key);
    assert_int_equal(chmod(key, 0644), 0);
    assert_int_equal(km_tls_new("c1", cert, key, pki.ca_path, false, &tls, &error), KM_ERR_IO);
    assert_non_null(strstr(KM_ERROR_TEXT(&error), "is too open"));
    assert_int_equal(chmod(key, 0600), 0);
    assert_null(tls);
}

static void garbage_fails_the_handshake(void **state)
{
    (void)state;
    struct km_tls *tls = pki_tls(&pki, "srv", &pki, true);
    const uint8_t *out;
    size_t out_len;
    bool done;

    srand(1);
    for (int round = 0; round < 2000; round++) {
        struct km_channel *server;
        uint8_t bytes[300];
        size_t len = (size_t)rand() % sizeof(bytes);
        for (size_t i = 0; i < len; i++)
            bytes[i] = (uint8_t)rand();
        if (round % 2 == 0 && len > 16) { /* a valid magic and record header */
            memcpy(bytes, "\x01KMT\x01\x16\x03\x01", 8);
            bytes[8] = (uint8_t)((len - 10) >> 8);
            bytes[9] = (uint8_t)(len - 10);
        }

        assert_int_equal(km_channel_new(tls, NULL, NULL, &server), KM_OK);
        assert_int_not_equal(km_channel_handshake(server, bytes, len, &out, &out_len, &done),
                             KM_OK);
        assert_false(done);
        km_channel_free(server);
    }

    km_tls_unref(tls);
}

/* Modified, truncated and replayed frames are all refused. */
static void a_modified_frame_is_refused(void **state)
{
    (void)state;
    for (int what = 0; what < 6; what++) {
        struct pair pair = good_pair();
        const uint8_t *frame;
        const uint8_t *data;
        size_t len;
        size_t data_len;
        bool more;
        assert_int_equal(
            km_channel_seal(pair.client, (const uint8_t *)"hello", 5, false, &frame, &len), KM_OK);
        uint8_t *copy = malloc(2 * len);
        memcpy(copy, frame, len);
        memcpy(copy + len, frame + 1, len - 1);
        switch (what) {
        case 0:
            copy[len - 1] ^= 1;
            break;
        case 1:
            copy[0] = 3; /* changes the frame kind from DATA to MORE */
            break;
        case 2:
            len--;
            break;
        case 3:
            len = 2 * len - 1; /* the same records twice */
            break;
        case 4:
            len = 1;
            break;
        case 5:
            len = 0;
            break;
        }

        assert_int_not_equal(km_channel_open(pair.server, copy, len, &data, &data_len, &more),
                             KM_OK);
        assert_int_not_equal(km_channel_error(pair.server)->cause[0], '\0');
        free(copy);
        pair_free(&pair);
    }
}

static void a_frame_cannot_hold_many_key_updates(void **state)
{
    (void)state;
    struct pair pair = good_pair();
    struct km_frame_io *io = &pair.client->io;
    const uint8_t *data;
    size_t len;
    bool more;

    assert_int_equal(km_channel_seal(pair.client, NULL, 0, false, &data, &len), KM_OK);
    for (int i = 0; i < 32; i++) {
        assert_int_equal(SSL_key_update(pair.client->ssl, SSL_KEY_UPDATE_NOT_REQUESTED), 1);
        assert_int_equal(SSL_do_handshake(pair.client->ssl), 1);
    }

    assert_int_equal(km_channel_open(pair.server, io->out, io->out_len, &data, &len, &more),
                     KM_ERR_PROTO);
    pair_free(&pair);
}

/* Returns a valid certificate whose key has explicit curve parameters. */
static X509 *new_explicit_certificate(void)
{
    EVP_PKEY *key = EVP_EC_gen("P-256");
    X509 *cert = X509_dup(pki.ca.cert);

    assert_true(EVP_PKEY_set_utf8_string_param(key, "encoding", "explicit"));
    assert_true(X509_set_pubkey(cert, key) && X509_sign(cert, key, EVP_sha256()));
    EVP_PKEY_free(key);
    return cert;
}

/* The certificate is not part of the path, so only the check of its shape refuses it. */
static void both_ends_refuse_a_costly_certificate(void **state)
{
    (void)state;
    for (int is_from_server = 0; is_from_server <= 1; is_from_server++) {
        struct km_tls *tls[] = {pki_tls(&pki, "app", &pki, false),
                                pki_tls(&pki, "srv", &pki, true)};

        assert_true(SSL_CTX_add0_chain_cert(tls[is_from_server]->ctx, new_explicit_certificate()));

        struct pair pair = handshake(tls[0], tls[1], "a", NULL);
        struct km_channel *receiver = is_from_server ? pair.client : pair.server;

        assert_null(km_channel_peer(receiver));
        assert_non_null(
            strstr(KM_ERROR_TEXT(&receiver->error), "certificate 2 has an unsupported key"));
        assert_string_equal(receiver->claimed_uri, ""); /* nothing was decoded */
        pair_free(&pair);
    }
}

/* The attacker holds back three requests, delivers the first, and then misuses one of them. */
static void the_network_cannot_read_change_replay_or_redirect(void **state)
{
    (void)state;
    enum attack { REPLAY, DROP, CHANGE, REFLECT, REDIRECT, N_ATTACKS };

    static const int frame_of[N_ATTACKS] = {[DROP] = 2, [CHANGE] = 1};
    static const uint8_t pin[] = "the user's PIN";

    for (int attack = 0; attack < N_ATTACKS; attack++) {
        struct pair pair = good_pair();
        struct pair other = good_pair();
        struct km_channel *target = pair.server;
        uint8_t held[3][128];
        const uint8_t *data;
        size_t len;
        size_t data_len;
        bool more;

        for (int i = 0; i < 3; i++) {
            assert_int_equal(km_channel_seal(pair.client, pin, sizeof(pin), false, &data, &len),
                             KM_OK);
            assert_null(memmem(data, len, pin, sizeof(pin)));
            assert_true(len <= sizeof(held[i]));
            memcpy(held[i], data, len);
        }

        assert_int_equal(km_channel_open(target, held[0], len, &data, &data_len, &more), KM_OK);

        uint8_t *frame = held[frame_of[attack]];
        if (attack == CHANGE)
            frame[len / 2] ^= 1;
        if (attack == REFLECT)
            target = pair.client;
        if (attack == REDIRECT)
            target = other.server;

        assert_int_equal(km_channel_open(target, frame, len, &data, &data_len, &more), KM_ERR_TLS);
        pair_free(&pair);
        pair_free(&other);
    }

    /* It leads a connection for server b to server a. */
    struct pair misled =
        handshake(pki_tls(&pki, "app", &pki, false), pki_tls(&pki, "srv", &pki, true), "b", NULL);

    assert_int_equal(misled.client_err, KM_ERR_IDENTITY);
    pair_free(&misled);
}

/* This runs last, because a process keeps its revocations. */
/* Runs a handshake up to the client's last frame, which the server has not seen yet. */
static struct pair begin_handshake(struct pki *issuer, bool is_offered, const uint8_t **frame,
                                   size_t *len)
{
    struct km_tls *client_tls = pki_tls(issuer, "app", &pki, false);
    struct km_tls *server_tls = pki_tls(&pki, "srv", &pki, true);
    struct pair pair = {0};
    bool is_done;

    assert_int_equal(km_channel_new(client_tls, "a", NULL, &pair.client), KM_OK);
    assert_int_equal(km_channel_new(server_tls, NULL, NULL, &pair.server), KM_OK);
    if (is_offered)
        assert_int_equal(km_streaming_offer(pair.client), KM_OK);

    assert_int_equal(km_channel_handshake(pair.client, NULL, 0, frame, len, &is_done), KM_OK);
    assert_false(km_channel_add_early_request(pair.client, (const uint8_t *)"x", 1, frame, len));
    assert_int_equal(km_channel_handshake(pair.server, *frame, *len, frame, len, &is_done), KM_OK);
    assert_int_equal(km_channel_handshake(pair.client, *frame, *len, frame, len, &is_done), KM_OK);

    km_tls_unref(client_tls);
    km_tls_unref(server_tls);
    return pair;
}

static void an_early_request_needs_agreement_and_a_valid_certificate(void **state)
{
    static const uint8_t request[] = "the servers";
    const uint8_t *frame;
    size_t len;
    bool flag;

    (void)state;
    struct pair pair = begin_handshake(&pki, true /* is_offered */, &frame, &len);
    assert_true(km_channel_add_early_request(pair.client, request, sizeof(request), &frame, &len));
    assert_null(memmem(frame, len, request, sizeof(request)));
    assert_int_equal(km_channel_handshake(pair.server, frame, len, &frame, &len, &flag), KM_OK);
    assert_int_equal(km_channel_handshake(pair.client, frame, len, &frame, &len, &flag), KM_OK);

    uint8_t *early = km_channel_take_early_request(pair.server, &len);
    assert_int_equal(km_channel_open(pair.server, early, len, &frame, &len, &flag), KM_OK);
    assert_int_equal(len, sizeof(request));
    assert_memory_equal(frame, request, len);
    send_across(pair.server, pair.client, 100, false);
    free(early);
    pair_free(&pair);

    pair = begin_handshake(&pki, false /* is_offered */, &frame, &len);
    assert_false(km_channel_add_early_request(pair.client, request, sizeof(request), &frame, &len));
    pair_free(&pair);

    pair = begin_handshake(&other_pki, true /* is_offered */, &frame, &len);
    assert_true(km_channel_add_early_request(pair.client, request, sizeof(request), &frame, &len));
    assert_int_not_equal(km_channel_handshake(pair.server, frame, len, &frame, &len, &flag), KM_OK);
    assert_null(km_channel_take_early_request(pair.server, &len));
    pair_free(&pair);
}

static void a_server_that_is_removed_during_the_handshake_is_refused(void **state)
{
    struct km_tls *client_tls = pki_tls(&pki, "app", &pki, false);
    struct km_tls *server_tls = pki_tls(&pki, "srv", &pki, true);
    const struct km_identity *self = km_tls_self(server_tls);
    struct pair pair = {0};
    const uint8_t *frame = NULL;
    size_t len = 0;
    bool is_done = false;

    (void)state;
    assert_int_equal(km_channel_new(client_tls, self->name, NULL, &pair.client), KM_OK);
    assert_int_equal(km_channel_new(server_tls, NULL, NULL, &pair.server), KM_OK);
    while (!is_done) {
        assert_int_equal(km_channel_handshake(pair.client, frame, len, &frame, &len, &is_done),
                         KM_OK);
        assert_int_equal(km_channel_handshake(pair.server, frame, len, &frame, &len, &is_done),
                         KM_OK);
    }

    assert_int_equal(km_revoke(self->name, km_bytes(self->tls_key, KM_TLS_KEY_LEN)), KM_OK);
    assert_int_equal(km_channel_handshake(pair.client, frame, len, &frame, &len, &is_done),
                     KM_ERR_IDENTITY);

    km_channel_free(pair.client);
    km_channel_free(pair.server);
    km_tls_unref(client_tls);
    km_tls_unref(server_tls);
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(two_exchanges_authenticate_both_ends),
        cmocka_unit_test(a_resumed_session_keeps_both_identities),
        cmocka_unit_test(invalid_certificates_are_refused_with_a_reason),
        cmocka_unit_test(a_clients_certificate_does_not_make_a_server),
        cmocka_unit_test(another_cluster_is_refused),
        cmocka_unit_test(a_client_without_certificate_is_refused),
        cmocka_unit_test(bad_files_are_named),
        cmocka_unit_test(garbage_fails_the_handshake),
        cmocka_unit_test(a_modified_frame_is_refused),
        cmocka_unit_test(a_frame_cannot_hold_many_key_updates),
        cmocka_unit_test(both_ends_refuse_a_costly_certificate),
        cmocka_unit_test(the_network_cannot_read_change_replay_or_redirect),
        cmocka_unit_test(an_early_request_needs_agreement_and_a_valid_certificate),
        cmocka_unit_test(a_server_that_is_removed_during_the_handshake_is_refused),
    };

    return cmocka_run_group_tests(tests, setup, teardown);
}
