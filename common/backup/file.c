/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes and decodes the backup file. No state; any thread. The layout is:
 *
 *     magic | length, header | ciphertext | GCM tag | signature, length
 *
 * The cipher is AES-256-GCM under a key that is used once, so the nonce is zero. Everything
 * before the ciphertext is associated data, so a genuine ciphertext cannot be signed again under
 * another header.
 */
#include "common/backup/file.h"

#include "common/backup/shares.h"

#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"

#include <endian.h>
#include <openssl/evp.h>
#include <stdlib.h>
#include <string.h>

#define MAGIC "KMBACKUP"
#define MAGIC_LEN 8
#define LENGTH_LEN 4
#define TAG_LEN 16
#define HEADER_MAX (1024 * 1024)
#define CIPHER_STEP (1 << 30) /* OpenSSL takes lengths as int */
#define SIGNED_PREFIX "keymoot backup "
#define SIGNED_TEXT_SIZE (sizeof(SIGNED_PREFIX) + 2 * SHA256_DIGEST_LENGTH)

static uint8_t *put_length(uint8_t *at, size_t len)
{
    uint32_t value = htole32((uint32_t)len);

    memcpy(at, &value, LENGTH_LEN);
    return at + LENGTH_LEN;
}

static size_t get_length(const uint8_t *at)
{
    uint32_t value;

    memcpy(&value, at, LENGTH_LEN);
    return le32toh(value);
}

static uint8_t *put_field(uint8_t *at, ProtobufCBinaryData field)
{
    at = put_length(at, field.len);
    if (field.len > 0)
        memcpy(at, field.data, field.len);
    return at + field.len;
}

static bool take_field(ProtobufCBinaryData *rest, ProtobufCBinaryData *ret)
{
    if (rest->len < LENGTH_LEN || get_length(rest->data) > rest->len - LENGTH_LEN)
        return false;

    *ret = km_bytes(rest->data + LENGTH_LEN, get_length(rest->data));
    rest->data += LENGTH_LEN + ret->len;
    rest->len -= LENGTH_LEN + ret->len;
    return true;
}

/* `data` has `len` bytes: the associated data, the text and the tag. */
static bool run_cipher(uint8_t *data, size_t associated_len, size_t len,
                       const uint8_t key[KM_SHARE_LEN], bool encrypts)
{
    static const uint8_t nonce[12];
    uint8_t *tag = data + len - TAG_LEN;
    EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    int n = 0;

    bool is_ok = ctx &&
                 EVP_CipherInit_ex(ctx, EVP_aes_256_gcm(), NULL, key, nonce, encrypts) == 1 &&
                 EVP_CipherUpdate(ctx, NULL, &n, data, (int)associated_len) == 1;

    for (uint8_t *at = data + associated_len; is_ok && at < tag; at += n)
        is_ok = EVP_CipherUpdate(ctx, at, &n, at,
                                 tag - at < CIPHER_STEP ? (int)(tag - at) : CIPHER_STEP) == 1;

    if (is_ok && !encrypts)
        is_ok = EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_SET_TAG, TAG_LEN, tag) == 1;
    is_ok = is_ok && EVP_CipherFinal_ex(ctx, tag, &n) == 1;
    if (is_ok && encrypts)
        is_ok = EVP_CIPHER_CTX_ctrl(ctx, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, tag) == 1;

    EVP_CIPHER_CTX_free(ctx);
    return is_ok;
}

/* --- the signature --- */

/* Sets the fingerprint and returns the text that is signed. Its prefix sets it apart from a TLS
 * handshake. */
static bool compute_signed_text(struct km_backup *backup, char ret[SIGNED_TEXT_SIZE])
{
    uint8_t digest[SHA256_DIGEST_LENGTH];

    if (!SHA256(backup->data, backup->signature_offset, digest))
        return false;

    km_hex_encode(digest, sizeof(digest), backup->fingerprint, sizeof(backup->fingerprint));
    snprintf(ret, SIGNED_TEXT_SIZE, SIGNED_PREFIX "%s", backup->fingerprint);
    return true;
}

static bool append_signature(struct km_backup *backup, EVP_PKEY *signer)
{
    uint8_t *signature = backup->data + backup->signature_offset;
    size_t len = backup->len - backup->signature_offset - LENGTH_LEN;
    char text[SIGNED_TEXT_SIZE];
    EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    bool is_ok = ctx && compute_signed_text(backup, text) &&
                 EVP_DigestSignInit(ctx, NULL, NULL, NULL, signer) == 1 &&
                 EVP_DigestSign(ctx, signature, &len, (const uint8_t *)text, strlen(text)) == 1;

    if (is_ok)
        backup->len = (size_t)(put_length(signature + len, len) - backup->data);

    EVP_MD_CTX_free(ctx);
    return is_ok;
}

static X509 *decode_certificate(ProtobufCBinaryData der)
{
    const uint8_t *at = der.data;

    return der.len > 0 ? d2i_X509(NULL, &at, (long)der.len) : NULL;
}

static bool has_valid_signature(struct km_backup *backup)
{
    const uint8_t *signature = backup->data + backup->signature_offset;
    size_t len = backup->len - backup->signature_offset - LENGTH_LEN;
    char text[SIGNED_TEXT_SIZE];
    X509 *certificate = decode_certificate(backup->header->certificates[0]);
    EVP_PKEY *key = certificate ? X509_get0_pubkey(certificate) : NULL;
    EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    bool is_valid = key && ctx && compute_signed_text(backup, text) &&
                    EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, key) == 1 &&
                    EVP_DigestVerify(ctx, signature, len, (const uint8_t *)text, strlen(text)) == 1;

    EVP_MD_CTX_free(ctx);
    X509_free(certificate);
    return is_valid;
}

enum km_err km_backup_check_chain(STACK_OF(X509) * chain, const char *ca, const char *cluster,
                                  enum km_role role, struct km_identity *ret,
                                  struct km_error *error)
{
    X509 *leaf = sk_X509_value(chain, 0);
    enum km_err err = KM_OK;

    if (!leaf || km_identity_of(leaf, ret) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "no certificate with a keymoot identity");
    if (ret->role != role)
        return km_fail(error, KM_ERR_IDENTITY, "the certificate has another role");
    if (strcmp(ret->cluster, cluster) != 0)
        return km_fail(error, KM_ERR_IDENTITY, "the certificate belongs to another cluster");

    X509_STORE *trusted = X509_STORE_new();
    X509_STORE_CTX *ctx = X509_STORE_CTX_new();
    if (!trusted || !ctx || X509_STORE_load_file(trusted, ca) != 1 ||
        X509_STORE_set_flags(trusted, X509_V_FLAG_NO_CHECK_TIME | X509_V_FLAG_PARTIAL_CHAIN) != 1 ||
        X509_STORE_CTX_init(ctx, trusted, leaf, chain) != 1)
        err = km_fail(error, KM_ERR_IDENTITY, "cannot load the CA certificate");
    else if (X509_verify_cert(ctx) != 1)
        err = km_fail(error, KM_ERR_IDENTITY, "%s",
                      X509_verify_cert_error_string(X509_STORE_CTX_get_error(ctx)));

    X509_STORE_CTX_free(ctx);
    X509_STORE_free(trusted);
    return err;
}

enum km_err km_backup_check_signer(const struct km_backup *backup, const char *ca,
                                   struct km_identity *ret)
{
    const Kmw__BackupHeader *header = backup->header;
    struct km_error error = {0};

    STACK_OF(X509) *chain = sk_X509_new_null();

    for (size_t i = 0; chain && i < header->n_certificates; i++) {
        X509 *certificate = decode_certificate(header->certificates[i]);

        if (!certificate || sk_X509_push(chain, certificate) <= 0) {
            X509_free(certificate);
            break;
        }
    }

    enum km_err err =
        km_backup_check_chain(chain, ca, header->cluster, KM_ROLE_OPERATOR, ret, &error);
    sk_X509_pop_free(chain, X509_free);
    if (err)
        return KM_LOG_FAILURE(KM_ERR_IDENTITY,
                              "%s is not signed by an operator of cluster %s according to %s: %s",
                              backup->path, header->cluster, ca, error.reason);

    return KM_OK;
}

/* --- the file --- */

enum km_err km_backup_encode(const Kmw__BackupHeader *header,
                             const struct km_backup_payload *payload, const struct km_secret *key,
                             EVP_PKEY *signer, ProtobufCBinaryData *ret)
{
    size_t header_len = kmw__backup_header__get_packed_size(header);
    size_t payload_len = 2 * LENGTH_LEN + payload->master_key.len + payload->master_key_file.len +
                         payload->snapshot.len;
    struct km_backup backup = {.payload_offset = MAGIC_LEN + LENGTH_LEN + header_len};

    backup.signature_offset = backup.payload_offset + payload_len + TAG_LEN;
    backup.len = backup.signature_offset + (size_t)EVP_PKEY_get_size(signer) + LENGTH_LEN;
    backup.data = malloc(backup.len);
    if (!backup.data)
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "not enough memory for a backup of %zu bytes",
                              backup.len);

    memcpy(backup.data, MAGIC, MAGIC_LEN);
    uint8_t *at = put_length(backup.data + MAGIC_LEN, header_len);
    at += kmw__backup_header__pack(header, at);
    at = put_field(at, payload->master_key);
    at = put_field(at, payload->master_key_file);
    memcpy(at, payload->snapshot.data, payload->snapshot.len);

    if (!run_cipher(backup.data, backup.payload_offset, backup.signature_offset, key->data,
                    true /* encrypts */) ||
        !append_signature(&backup, signer)) {
        km_backup_fini(&backup);
        return KM_LOG_FAILURE(KM_ERR_CRYPTO, "cannot encrypt and sign the backup");
    }

    *ret = km_bytes(backup.data, backup.len);
    return KM_OK;
}

static enum km_err decode(struct km_backup *backup)
{
    ProtobufCBinaryData packed;

    if (backup->len < MAGIC_LEN || memcmp(backup->data, MAGIC, MAGIC_LEN) != 0)
        return KM_ERR_CORRUPT;

    ProtobufCBinaryData rest = km_bytes(backup->data + MAGIC_LEN, backup->len - MAGIC_LEN);
    if (!take_field(&rest, &packed) || packed.len > HEADER_MAX || rest.len < TAG_LEN + LENGTH_LEN)
        return KM_ERR_CORRUPT;

    Kmw__BackupHeader *header = kmw__backup_header__unpack(NULL, packed.len, packed.data);
    backup->header = header;
    if (!header || km_sanitize_message(&header->base) != KM_OK)
        return KM_ERR_CORRUPT;
    if (header->version != KM_BACKUP_VERSION)
        return KM_ERR_VERSION;
    if (header->quorum == 0 || header->quorum > header->n_shares ||
        header->n_shares > KM_SHARES_MAX)
        return KM_ERR_CORRUPT;

    size_t signature_len = get_length(backup->data + backup->len - LENGTH_LEN);
    if (signature_len > rest.len - TAG_LEN - LENGTH_LEN || header->n_certificates == 0)
        return KM_ERR_CORRUPT;

    backup->payload_offset = backup->len - rest.len;
    backup->signature_offset = backup->len - LENGTH_LEN - signature_len;
    return has_valid_signature(backup) ? KM_OK : KM_ERR_CORRUPT;
}

enum km_err km_backup_read(const char *path, struct km_backup *ret)
{
    struct km_backup backup = {.path = path};
    struct km_error error = {0};

    enum km_err err = km_file_read(path, SIZE_MAX / 2, &backup.data, &backup.len, &error);

    if (err)
        return KM_LOG_FAILURE(err, "%s", error.reason);

    err = decode(&backup);
    if (!err) {
        *ret = backup;
        return KM_OK;
    }

    if (err == KM_ERR_VERSION)
        km_log(KM_LOG_ERROR,
               "%s has backup format %u, but this release reads format %d; use the release that "
               "wrote it",
               path, backup.header->version, KM_BACKUP_VERSION);
    else
        km_log(KM_LOG_ERROR, "%s is not a keymoot backup, or was changed after it was signed",
               path);

    km_backup_fini(&backup);
    return err;
}

enum km_err km_backup_encrypt_snapshot(ProtobufCBinaryData *snapshot, const struct km_secret *key)
{
    uint8_t *data = realloc(snapshot->data, snapshot->len + TAG_LEN);
    if (!data)
        return KM_ERR_NOMEM;

    *snapshot = km_bytes(data, snapshot->len + TAG_LEN);
    return run_cipher(data, 0, snapshot->len, key->data, true /* encrypts */) ? KM_OK
                                                                              : KM_ERR_CRYPTO;
}

unsigned km_backup_key_len(const struct km_backup *backup)
{
    return backup->header->shares[0]->inner.len > 0 ? KM_SHARE_LEN_MAX : KM_SHARE_LEN;
}

enum km_err km_backup_decrypt(struct km_backup *backup, const struct km_secret *key,
                              struct km_backup_payload *ret)
{
    ProtobufCBinaryData rest =
        km_bytes(backup->data + backup->payload_offset,
                 backup->signature_offset - TAG_LEN - backup->payload_offset);

    if (!run_cipher(backup->data, backup->payload_offset, backup->signature_offset, key->data,
                    false /* encrypts */))
        return KM_LOG_FAILURE(KM_ERR_CRYPTO,
                              "the shares do not open %s; each backup has its own shares",
                              backup->path);
    if (!take_field(&rest, &ret->master_key) || !take_field(&rest, &ret->master_key_file))
        return KM_LOG_FAILURE(KM_ERR_CORRUPT, "the content of %s is malformed", backup->path);

    if (key->len == KM_SHARE_LEN_MAX) {
        if (rest.len < TAG_LEN ||
            !run_cipher(rest.data, 0, rest.len, key->data + KM_SHARE_LEN, false /* encrypts */))
            return KM_LOG_FAILURE(
                KM_ERR_CORRUPT, "the snapshot in %s is damaged; use another backup", backup->path);
        rest.len -= TAG_LEN;
    }

    ret->snapshot = rest;
    return KM_OK;
}

void km_backup_fini(struct km_backup *backup)
{
    kmw__backup_header__free_unpacked(backup->header, NULL);
    if (backup->data)
        km_wipe(backup->data, backup->len);
    free(backup->data);
    *backup = (struct km_backup){0};
}
