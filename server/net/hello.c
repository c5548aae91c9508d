/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates and loads the member key, and signs, verifies and encodes hellos. No state; any
 * thread.
 */
#include "server/net/hello.h"

#include "common/util/bytes.h"
#include "common/util/file.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/secret.h"
#include "common/wire/statement.h"

#include <limits.h>
#include <openssl/rand.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define HELLO_VERSION 3
#define SEED_LEN 32 /* an Ed25519 private key, RFC 8032 5.1.5 */
#define CONTEXT "keymoot member"
#define BODY_LEN (KM_HELLO_LEN - KM_HELLO_SIGNATURE_LEN)
#define SIGNED_LEN (sizeof(CONTEXT) + KM_CHANNEL_BINDING_LEN + BODY_LEN)

static enum km_err create_key(const char *path, struct km_error *error)
{
    uint8_t seed[SEED_LEN];

    if (RAND_priv_bytes(seed, sizeof(seed)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot create %s: the random generator failed", path);

    enum km_err err = km_file_write(path, 0600, seed, sizeof(seed), KM_FILE_CREATE, error);
    km_wipe(seed, sizeof(seed));
    return err;
}

enum km_err km_member_key_open(const char *directory, EVP_PKEY **ret, struct km_error *error)
{
    char path[PATH_MAX];
    uint8_t *seed = NULL;
    size_t len = 0;

    snprintf(path, sizeof(path), "%s/" KM_MEMBER_KEY_FILE, directory);
    if (!km_file_exists(path))
        KM_TRY(create_key(path, error));
    KM_TRY(km_file_read(path, SEED_LEN, &seed, &len, error));

    EVP_PKEY *key = EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, seed, len);
    km_wipe(seed, len);
    free(seed);
    if (!key)
        return km_fail(error, KM_ERR_CORRUPT,
                       "%s is damaged" KM_REMEDY "rebuild this server under a new id", path);

    *ret = key;
    return KM_OK;
}

/* Writes the data that the signature of the hello `body` covers. */
static bool encode_signed(const uint8_t body[BODY_LEN], const struct km_channel *channel,
                          uint8_t ret[SIGNED_LEN])
{
    uint8_t binding[KM_CHANNEL_BINDING_LEN];
    struct km_writer w = {ret, 0};

    if (!km_channel_binding(channel, binding))
        return false;

    km_put(&w, CONTEXT, sizeof(CONTEXT));
    km_put(&w, binding, sizeof(binding));
    km_put(&w, body, BODY_LEN);
    return true;
}

bool km_hello_encode(const struct km_hello *hello, EVP_PKEY *member_key,
                     const struct km_channel *channel, uint8_t ret[KM_HELLO_LEN])
{
    uint8_t body[BODY_LEN];
    struct km_writer w = {body, 0};
    uint8_t data[SIGNED_LEN];
    size_t signature_len = KM_HELLO_SIGNATURE_LEN;

    km_put_uint(&w, HELLO_VERSION, 1);
    km_put_uint(&w, hello->id, 8);
    km_put_uint(&w, hello->verdict, 1);
    km_put(&w, hello->history.origin, KM_HISTORY_LEN);
    km_put(&w, hello->history.id, KM_HISTORY_LEN);
    km_put(&w, hello->keys.member_key, KM_MEMBER_KEY_LEN);

    /* `ret` holds the last hello on this channel. If nothing has changed, keep its signature. */
    if (memcmp(ret, body, BODY_LEN) == 0)
        return true;

    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *md = EVP_MD_CTX_new();
    if (!md || !encode_signed(body, channel, data) ||
        EVP_DigestSignInit(md, NULL, NULL, NULL, member_key) != 1 ||
        EVP_DigestSign(md, ret + BODY_LEN, &signature_len, data, sizeof(data)) != 1)
        return false;

    memcpy(ret, body, BODY_LEN);
    return true;
}

static void get_bytes(struct km_reader *r, uint8_t *ret, size_t len)
{
    const uint8_t *bytes = km_get(r, len);

    if (bytes)
        memcpy(ret, bytes, len);
}

bool km_hello_decode(const uint8_t *data, size_t len, const struct km_channel *channel,
                     struct km_hello *ret)
{
    struct km_reader r = {data, len, false};
    uint8_t covered[SIGNED_LEN];

    if (len != KM_HELLO_LEN || km_get_uint(&r, 1) != HELLO_VERSION)
        return false;

    ret->id = km_get_uint(&r, 8);
    ret->verdict = (enum km_hello_verdict)km_get_bounded(&r, 1, KM_HELLO_OTHER_FIRST_KEY);
    get_bytes(&r, ret->history.origin, KM_HISTORY_LEN);
    get_bytes(&r, ret->history.id, KM_HISTORY_LEN);
    get_bytes(&r, ret->keys.member_key, KM_MEMBER_KEY_LEN);
    memcpy(ret->keys.tls_key, km_channel_peer(channel)->tls_key, KM_TLS_KEY_LEN);
    return !r.is_bad && encode_signed(data, channel, covered) &&
           km_ed25519_verify(ret->keys.member_key, covered, sizeof(covered), data + BODY_LEN) ==
               KM_OK;
}

static bool are_known_to_differ(const uint8_t a[KM_HISTORY_LEN], const uint8_t b[KM_HISTORY_LEN])
{
    static const uint8_t unknown[KM_HISTORY_LEN];

    return memcmp(a, unknown, KM_HISTORY_LEN) != 0 && memcmp(b, unknown, KM_HISTORY_LEN) != 0 &&
           memcmp(a, b, KM_HISTORY_LEN) != 0;
}

bool km_hello_supersedes(const struct km_link_history *newer, const struct km_link_history *older)
{
    return are_known_to_differ(newer->id, older->id) &&
           memcmp(newer->origin, older->id, KM_HISTORY_LEN) == 0;
}

enum km_hello_verdict km_hello_compare(const struct km_link_history *a,
                                       const struct km_link_history *b)
{
    if (are_known_to_differ(a->origin, b->origin))
        return KM_HELLO_OTHER_ORIGIN;
    return are_known_to_differ(a->id, b->id) ? KM_HELLO_OTHER_HISTORY : KM_HELLO_ACCEPTED;
}

const char *km_hello_reason(enum km_hello_verdict verdict)
{
    static const char *const reasons[] = {
        [KM_HELLO_ACCEPTED] = "accepted",
        [KM_HELLO_NOT_MEMBER] = "not a member of this cluster",
        [KM_HELLO_REVOKED] = "revoked certificate of a removed server; a successor needs a new key",
        [KM_HELLO_OTHER_ORIGIN] =
            "different history: the servers were not restored from the same backup; keep the data "
            "of each until you know which has the keys (docs/reference/backup.md)",
        [KM_HELLO_OTHER_HISTORY] =
            "different history: the data directories come from different runs of `cluster init` or "
            "`restore`; keep each until you know which has the keys (docs/reference/backup.md)",
        [KM_HELLO_OTHER_KEY] = "the id is bound to another member key; a new data directory needs "
                               "a new id (`keymoot cluster remove`, `invite` and `join`)",
        [KM_HELLO_OTHER_FIRST_KEY] = "the server was added with a certificate for another key; see "
                                     "docs/reference/servers.md",
    };

    return reasons[verdict];
}
