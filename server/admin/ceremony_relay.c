/* SPDX-License-Identifier: Apache-2.0
 *
 * Both ends of a relayed ceremony. Each asks its own server and all in [members]. The machine that
 * was set up later lists the other one, so they have a server in common. One thread.
 */
#include "server/admin/ceremony_relay.h"

#include "common/client/client.h"
#include "common/object/metadata.h"
#include "common/util/clock.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/admin/ceremony_cluster.h"

#include <openssl/hmac.h>
#include <openssl/rand.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define TAG_LEN KM_SHA256_LEN
#define REQUEST_MS 3000
#define POLL_MS 250
#define OUTAGE_MS 15000 /* without an answer from any server */
#define AWAIT_GRANT_MS (10 * 60 * 1000)
#define AWAIT_REQUEST_MS (2 * 60 * 1000)
#define SEND_GRANT_MS 10000

enum km_err km_relay_draw_secret(char ret[KM_RELAY_SECRET_LEN], struct km_error *error)
{
    uint16_t groups[KM_RELAY_SECRET_GROUPS];

    if (RAND_priv_bytes((uint8_t *)groups, sizeof(groups)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "OpenSSL's random number generator failed");

    snprintf(ret, KM_RELAY_SECRET_LEN, "%05hu-%05hu-%05hu-%05hu", groups[0], groups[1], groups[2],
             groups[3]);
    return KM_OK;
}

static bool compute_tag(const char *secret, ProtobufCBinaryData grant, uint8_t ret[TAG_LEN])
{
    return HMAC(EVP_sha256(), secret, (int)strlen(secret), grant.data, grant.len, ret, NULL);
}

/* Returns the answer of server `index`, or NULL. A refusal becomes `error`. */
static Kmw__Reply *ask(const struct km_server_conf *conf, size_t index, Kmw__HsmRelay *body,
                       struct km_error *error)
{
    struct km_client *client = km_ceremony_client_new(conf, index, REQUEST_MS);
    Kmw__Request request = km_request_of(&body->base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    bool has_reply =
        client && km_client_call(client, &request, true /* retryable */, &reply) == KM_OK;
    km_client_free(client);
    if (has_reply && reply->result_case == KMW__REPLY__RESULT_HSM_RELAY)
        return KM_TAKE(reply);

    if (has_reply)
        km_error_set(error, "%s", reply->reason);
    return NULL;
}

/* Sends `body` to the servers in turn until one replies with a file. Leaves it to the caller to
 * explain KM_ERR_TIMEOUT. */
static enum km_err poll_servers(const struct km_server_conf *conf, Kmw__HsmRelay *body,
                                int64_t timeout_ms, ProtobufCBinaryData *ret,
                                struct km_error *error)
{
    const int64_t end_ms = km_boot_ms() + timeout_ms;
    int64_t answered_ms = km_boot_ms();

    km_error_set(error, "none answers");
    while (km_boot_ms() < end_ms) {
        for (size_t i = 0; i <= conf->n_members; i++) {
            KM_CLEANUP(km_message_freep) Kmw__Reply *reply = ask(conf, i, body, error);
            if (!reply)
                continue;

            const ProtobufCBinaryData file = reply->hsm_relay->file;
            answered_ms = km_boot_ms();
            if (file.len > 0 && km_metadata_bytes(ret, file.data, file.len) != KM_OK)
                return km_fail(error, KM_ERR_NOMEM, "out of memory");
            if (file.len > 0)
                return KM_OK;
        }

        if (km_boot_ms() > answered_ms + OUTAGE_MS)
            return km_fail_amended(error, KM_ERR_NET,
                                   "no server in %s relays the ceremony: %s" KM_REMEDY
                                   "use files instead; see `keymoot hsm join --help`",
                                   conf->path, error->cause);

        /* ssh leaves its command running after Ctrl-C, and that would keep server.conf locked. */
        struct pollfd output = {.fd = STDOUT_FILENO};
        if (poll(&output, 1, POLL_MS) > 0)
            return km_fail(error, KM_ERR_CLOSED, "the command's output was closed");
    }

    return KM_ERR_TIMEOUT;
}

enum km_err km_relay_await_grant(const struct km_server_conf *conf, ProtobufCBinaryData request,
                                 const char secret[KM_RELAY_SECRET_LEN], ProtobufCBinaryData *ret,
                                 struct km_error *error)
{
    Kmw__HsmRelay body = KMW__HSM_RELAY__INIT;
    uint8_t tag[TAG_LEN];

    body.request = request;

    enum km_err err = poll_servers(conf, &body, AWAIT_GRANT_MS, ret, error);
    if (err == KM_ERR_TIMEOUT)
        return km_fail(error, err,
                       "no sponsor has answered in 10 minutes" KM_REMEDY "repeat this command");
    KM_TRY(err);

    if (ret->len <= TAG_LEN || !compute_tag(secret, km_bytes(ret->data, ret->len - TAG_LEN), tag) ||
        CRYPTO_memcmp(tag, ret->data + ret->len - TAG_LEN, TAG_LEN) != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "the grant's sender did not know the last four groups of the fingerprint, "
                       "so nothing was imported" KM_REMEDY
                       "if you mistyped them, repeat this command; otherwise a server is "
                       "compromised");

    ret->len -= TAG_LEN;
    return KM_OK;
}

enum km_err km_relay_await_request(const struct km_server_conf *conf, const char *server,
                                   ProtobufCBinaryData *ret, struct km_error *error)
{
    Kmw__HsmRelay body = KMW__HSM_RELAY__INIT;

    body.server = (char *)server;

    enum km_err err = poll_servers(conf, &body, AWAIT_REQUEST_MS, ret, error);
    if (err == KM_ERR_TIMEOUT)
        return km_fail(error, err,
                       "%s has not asked for the key sets in 2 minutes" KM_REMEDY
                       "see what `keymoot cluster join --hsm-join` or `keymoot hsm join --wait` "
                       "says there",
                       server);
    return err;
}

enum km_err km_relay_send_grant(const struct km_server_conf *conf, const char *server,
                                ProtobufCBinaryData grant, const char secret[KM_RELAY_SECRET_LEN],
                                struct km_error *error)
{
    Kmw__HsmRelay body = KMW__HSM_RELAY__INIT;
    KM_CLEANUP(km_freep) uint8_t *tagged = malloc(grant.len + TAG_LEN);
    ProtobufCBinaryData request = {0, NULL};

    if (!tagged || !compute_tag(secret, grant, tagged + grant.len))
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    memcpy(tagged, grant.data, grant.len);
    body.server = (char *)server;
    body.grant = km_bytes(tagged, grant.len + TAG_LEN);

    enum km_err err = poll_servers(conf, &body, SEND_GRANT_MS, &request, error);
    free(request.data);
    if (err == KM_ERR_TIMEOUT)
        return km_fail(error, err,
                       "%s has stopped waiting for the key sets" KM_REMEDY
                       "repeat the command there, and then this one",
                       server);
    return err;
}
