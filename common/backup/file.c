/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes and reads the backup file, a block at a time. No state; any thread. The layout is:
 *
 *     magic | body length | length, header | ciphertext | GCM tag | signature, length | parity
 *
 * The cipher is AES-256-GCM under a key that is used once, so the nonce is zero. Everything
 * before the ciphertext is associated data, so a genuine ciphertext cannot be signed again under
 * another header. If a server has encrypted the snapshot, it is an inner ciphertext in the payload.
 * The backup's key then has a second half, which opens the snapshot.
 */
#include "common/backup/file.h"

#include "common/backup/shares.h"

#include "common/util/broker.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"

#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <unistd.h>

#define MAGIC "KMBACKUP"
#define MAGIC_LEN 8
#define PREFIX_LEN (MAGIC_LEN + sizeof(uint64_t)) /* with the body's length */
#define LENGTH_LEN 4
#define TAG_LEN KM_BACKUP_GCM_TAG_LEN
#define HEAD_MAX (PREFIX_LEN + LENGTH_LEN + 1024 * 1024)
#define BLOCK_LEN 65536 /* also the limit for a signature */
#define STRIPES 16
#define STRIPE_LEN_MIN 8192 /* so that a sector of 4096 bytes is always corrected */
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

static bool take_field(ProtobufCBinaryData *rest, ProtobufCBinaryData *ret)
{
    if (rest->len < LENGTH_LEN || get_length(rest->data) > rest->len - LENGTH_LEN)
        return false;

    *ret = km_bytes(rest->data + LENGTH_LEN, get_length(rest->data));
    rest->data += LENGTH_LEN + ret->len;
    rest->len -= LENGTH_LEN + ret->len;
    return true;
}

/* --- the parity --- */

/* The body, which is all before the parity, is followed by one stripe of parity. Bytes that are a
 * multiple of this length apart form a column, whose XOR is zero. The parity only proposes
 * corrections; the signature decides. */
static size_t stripe_len(size_t body_len)
{
    return MAX(howmany(body_len, STRIPES), STRIPE_LEN_MIN);
}

/* XORs `len` bytes of a file, at most BLOCK_LEN, into `data`. */
static bool xor_file(int fd, size_t offset, uint8_t *data, size_t len)
{
    uint8_t block[BLOCK_LEN];

    if (pread(fd, block, len, (off_t)offset) != (ssize_t)len)
        return false;

    for (size_t i = 0; i < len; i++)
        data[i] ^= block[i];
    return true;
}

/* XORs the columns of the `len` bytes at `offset` into `data`, reading the file up to `end`. */
static bool xor_columns(int fd, size_t stripe, size_t end, size_t offset, uint8_t *data, size_t len)
{
    for (size_t done = 0, n; done < len; done += n) {
        const size_t column = (offset + done) % stripe;

        n = MIN(MIN(len - done, stripe - column), BLOCK_LEN);
        for (size_t at = column; at < end; at += stripe)
            if (!xor_file(fd, at, data + done, MIN(n, end - at)))
                return false;
    }

    return true;
}

/* Includes the parity, so it flips exactly the wrong bits if each column has one wrong byte. */
static bool xor_errors(const struct km_backup *backup, size_t offset, uint8_t *data, size_t len)
{
    const size_t stripe = stripe_len(backup->body_len);

    return xor_columns(fileno(backup->file), stripe, backup->body_len + stripe, offset, data, len);
}

static bool has_valid_parity(const struct km_backup *backup)
{
    const size_t total = stripe_len(backup->body_len);
    uint8_t errors[BLOCK_LEN] = {0};

    for (size_t at = 0; at < total; at += BLOCK_LEN) {
        if (!xor_errors(backup, at, errors, MIN(total - at, BLOCK_LEN)))
            return false;

        for (size_t i = 0; i < BLOCK_LEN; i++)
            if (errors[i] != 0)
                return false;
    }

    return true;
}

static bool read_at(const struct km_backup *backup, size_t offset, uint8_t *ret, size_t len)
{
    if (fseeko(backup->file, (off_t)offset, SEEK_SET) != 0 ||
        fread(ret, 1, len, backup->file) != len)
        return false;
    if (backup->repair_offset == SIZE_MAX)
        return true;

    const size_t start = MAX(offset, backup->repair_offset);
    const size_t end = MIN(offset + len, backup->repair_offset + stripe_len(backup->body_len));

    return start >= end || xor_errors(backup, start, ret + (start - offset), end - start);
}

/* --- the cipher --- */

static const uint8_t nonce[12];

EVP_CIPHER_CTX *km_backup_cipher_new(const uint8_t *key, bool encrypts)
{
    EVP_CIPHER_CTX *cipher = EVP_CIPHER_CTX_new();

    if (cipher && EVP_CipherInit_ex(cipher, EVP_aes_256_gcm(), NULL, key, nonce, encrypts) == 1)
        return cipher;

    EVP_CIPHER_CTX_free(cipher);
    return NULL;
}

bool km_backup_cipher_rewind(EVP_CIPHER_CTX *cipher)
{
    return EVP_CipherInit_ex(cipher, NULL, NULL, NULL, nonce, -1 /* same direction */) == 1;
}

static bool add_associated(EVP_CIPHER_CTX *cipher, ProtobufCBinaryData data)
{
    return cipher && EVP_CipherUpdate(cipher, NULL, &(int){0}, data.data, (int)data.len) == 1;
}

bool km_backup_cipher_run(EVP_CIPHER_CTX *cipher, uint8_t *data, size_t len)
{
    int n = 0;

    for (size_t at = 0; at < len; at += BLOCK_LEN)
        if (EVP_CipherUpdate(cipher, data + at, &n, data + at, (int)MIN(len - at, BLOCK_LEN)) != 1)
            return false;
    return true;
}

bool km_backup_cipher_finish(EVP_CIPHER_CTX *cipher, uint8_t tag[TAG_LEN])
{
    int n = 0;

    if (EVP_CIPHER_CTX_is_encrypting(cipher))
        return EVP_CipherFinal_ex(cipher, tag, &n) == 1 &&
               EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_AEAD_GET_TAG, TAG_LEN, tag) == 1;

    return EVP_CIPHER_CTX_ctrl(cipher, EVP_CTRL_AEAD_SET_TAG, TAG_LEN, tag) == 1 &&
           EVP_CipherFinal_ex(cipher, tag, &n) == 1;
}

/* --- the signature --- */

/* Returns the text that is signed: the fingerprint, after a prefix that sets it apart from a TLS
 * handshake. */
static bool finish_signed_text(EVP_MD_CTX *hash, char ret[SIGNED_TEXT_SIZE])
{
    uint8_t digest[SHA256_DIGEST_LENGTH];

    if (!EVP_DigestFinal(hash, digest, NULL))
        return false;

    km_hex_encode(digest, sizeof(digest), stpcpy(ret, SIGNED_PREFIX), KM_HEX_SIZE(sizeof(digest)));
    return true;
}

/* Reads the payload and its tag, and returns the signed text. The payload passes through `cipher`
 * into backup->payload; either may be NULL. */
static bool scan(struct km_backup *backup, EVP_CIPHER_CTX *cipher, uint8_t ret_tag[TAG_LEN],
                 char ret_text[SIGNED_TEXT_SIZE])
{
    uint8_t block[BLOCK_LEN];
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *hash = EVP_MD_CTX_new();

    bool is_ok = hash && EVP_DigestInit(hash, EVP_sha256()) &&
                 EVP_DigestUpdate(hash, backup->head.data, backup->head.len);

    for (size_t at = 0; is_ok && at < backup->payload_len; at += BLOCK_LEN) {
        uint8_t *data = backup->payload ? backup->payload + at : block;
        size_t len = MIN(backup->payload_len - at, BLOCK_LEN);

        is_ok = read_at(backup, backup->head.len + at, data, len) &&
                EVP_DigestUpdate(hash, data, len) &&
                (!cipher || km_backup_cipher_run(cipher, data, len));
    }

    is_ok = is_ok && read_at(backup, backup->head.len + backup->payload_len, ret_tag, TAG_LEN) &&
            EVP_DigestUpdate(hash, ret_tag, TAG_LEN) && finish_signed_text(hash, ret_text);

    km_wipe(block, sizeof(block));
    return is_ok;
}

/* Also sets the fingerprint. `len` is the signature's length. */
static bool has_valid_signature(struct km_backup *backup, size_t len)
{
    uint8_t signature[BLOCK_LEN];
    uint8_t tag[TAG_LEN];
    char text[SIGNED_TEXT_SIZE] = "";
    KM_CLEANUP(km_x509_freep)
    X509 *certificate = km_x509_decode(backup->header->certificates[0], KM_X509_IDENTITY);
    EVP_PKEY *key = certificate ? X509_get0_pubkey(certificate) : NULL;
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();

    bool is_valid =
        key && ctx && len <= sizeof(signature) && scan(backup, NULL, tag, text) &&
        read_at(backup, backup->head.len + backup->payload_len + TAG_LEN, signature, len) &&
        EVP_DigestVerifyInit(ctx, NULL, NULL, NULL, key) == 1 &&
        EVP_DigestVerify(ctx, signature, len, (const uint8_t *)text, strlen(text)) == 1;

    memcpy(backup->fingerprint, text + strlen(SIGNED_PREFIX), sizeof(backup->fingerprint));
    return is_valid;
}

KM_DEFINE_CLEANUP(store_freep, X509_STORE, X509_STORE_free)
KM_DEFINE_CLEANUP(store_ctx_freep, X509_STORE_CTX, X509_STORE_CTX_free)

enum km_err km_backup_check_chain(STACK_OF(X509) * chain, const char *ca, const char *cluster,
                                  enum km_role role, struct km_identity *ret,
                                  struct km_error *error)
{
    X509 *leaf = sk_X509_value(chain, 0);

    if (!leaf || km_identity_of(leaf, ret) != KM_OK)
        return km_fail(error, KM_ERR_IDENTITY, "no certificate with a keymoot identity");
    if (ret->role != role)
        return km_fail(error, KM_ERR_IDENTITY, "the certificate has another role");
    if (strcmp(ret->cluster, cluster) != 0)
        return km_fail(error, KM_ERR_IDENTITY, "the certificate belongs to another cluster");

    KM_CLEANUP(store_freep) X509_STORE *trusted = X509_STORE_new();
    KM_CLEANUP(store_ctx_freep) X509_STORE_CTX *ctx = X509_STORE_CTX_new();
    if (!trusted || !ctx || X509_STORE_load_file(trusted, ca) != 1 ||
        X509_STORE_set_flags(trusted, X509_V_FLAG_NO_CHECK_TIME | X509_V_FLAG_PARTIAL_CHAIN) != 1 ||
        X509_STORE_CTX_init(ctx, trusted, leaf, chain) != 1)
        return km_fail(error, KM_ERR_IDENTITY, "cannot load the CA certificate");
    if (X509_verify_cert(ctx) != 1)
        return km_fail(error, KM_ERR_IDENTITY, "%s",
                       X509_verify_cert_error_string(X509_STORE_CTX_get_error(ctx)));
    return KM_OK;
}

enum km_err km_backup_check_signer(const struct km_backup *backup, const char *ca,
                                   struct km_identity *ret)
{
    const Kmw__BackupHeader *header = backup->header;
    struct km_error error = {0};
    enum km_err err = KM_ERR_IDENTITY;

    STACK_OF(X509) *chain =
        km_x509_decode_chain(header->certificates, header->n_certificates, &error);
    if (chain)
        err = km_backup_check_chain(chain, ca, header->cluster, KM_ROLE_OPERATOR, ret, &error);
    sk_X509_pop_free(chain, X509_free);
    if (err)
        return KM_LOG_FAILURE(KM_ERR_IDENTITY,
                              "%s is not signed by an operator of cluster %s according to %s: %s",
                              backup->path, header->cluster, ca, KM_ERROR_TEXT(&error));

    return KM_OK;
}

/* --- writing --- */

struct writer {
    const struct km_backup_output *output;
    EVP_CIPHER_CTX *cipher;
    EVP_MD_CTX *hash;
    size_t len;      /* written so far */
    enum km_err err; /* set if the failure has been logged */
    uint8_t block[BLOCK_LEN];
};

static bool put_unsigned(struct writer *w, const uint8_t *data, size_t len)
{
    if (!km_file_write_all(w->output->fd, data, len))
        w->err = KM_LOG_FAILURE(KM_ERR_IO, "cannot write %s: %s", w->output->path, strerror(errno));

    w->len += len;
    return !w->err;
}

static bool put(struct writer *w, const uint8_t *data, size_t len)
{
    return EVP_DigestUpdate(w->hash, data, len) && put_unsigned(w, data, len);
}

static bool put_encrypted(struct writer *w, ProtobufCBinaryData text)
{
    for (size_t at = 0; at < text.len; at += BLOCK_LEN) {
        size_t len = MIN(text.len - at, BLOCK_LEN);

        memcpy(w->block, text.data + at, len);
        if (!km_backup_cipher_run(w->cipher, w->block, len) || !put(w, w->block, len))
            return false;
    }

    return true;
}

static bool put_field(struct writer *w, ProtobufCBinaryData field)
{
    uint8_t length[LENGTH_LEN];

    put_length(length, field.len);
    return put_encrypted(w, km_bytes(length, LENGTH_LEN)) && put_encrypted(w, field);
}

static bool put_head(struct writer *w, const Kmw__BackupHeader *header)
{
    size_t header_len = kmw__backup_header__get_packed_size(header);
    size_t len = PREFIX_LEN + LENGTH_LEN + header_len;
    KM_CLEANUP(km_freep) uint8_t *head = calloc(1, len);

    if (!head)
        return false;

    memcpy(head, MAGIC, MAGIC_LEN);
    kmw__backup_header__pack(header, put_length(head + PREFIX_LEN, header_len));
    return add_associated(w->cipher, km_bytes(head, len)) && put(w, head, len);
}

static bool put_signature(struct writer *w, EVP_PKEY *signer)
{
    size_t len = BLOCK_LEN - LENGTH_LEN;
    char text[SIGNED_TEXT_SIZE];

    if (!finish_signed_text(w->hash, text) ||
        EVP_DigestSignInit(w->hash, NULL, NULL, NULL, signer) != 1 ||
        EVP_DigestSign(w->hash, w->block, &len, (const uint8_t *)text, strlen(text)) != 1)
        return false;

    put_length(w->block + len, len);
    return put_unsigned(w, w->block, len + LENGTH_LEN);
}

/* Also fills in the body's length, which was unknown until now and is signed as zero. */
static bool put_parity(struct writer *w)
{
    const size_t body_len = w->len;
    const size_t stripe = stripe_len(body_len);
    const uint64_t stored = htole64(body_len);

    if (pwrite(w->output->fd, &stored, sizeof(stored), MAGIC_LEN) != sizeof(stored))
        w->err = KM_LOG_FAILURE(KM_ERR_IO, "cannot write %s: %s", w->output->path, strerror(errno));

    for (size_t at = 0; !w->err && at < stripe; at += BLOCK_LEN) {
        size_t len = MIN(stripe - at, BLOCK_LEN);

        memset(w->block, 0, len);
        if (xor_columns(w->output->fd, stripe, body_len, body_len + at, w->block, len))
            put_unsigned(w, w->block, len);
        else
            w->err = KM_LOG_FAILURE(KM_ERR_IO, "cannot read %s back: %s", w->output->path,
                                    strerror(errno));
    }

    return !w->err;
}

enum km_err km_backup_write(const struct km_backup_output *output, const Kmw__BackupHeader *header,
                            const struct km_backup_payload *payload, const struct km_secret *key,
                            EVP_PKEY *signer)
{
    struct writer w = {.output = output,
                       .cipher = km_backup_cipher_new(key->data, true /* encrypts */),
                       .hash = EVP_MD_CTX_new()};

    bool is_ok = w.hash && EVP_DigestInit(w.hash, EVP_sha256()) && put_head(&w, header) &&
                 put_field(&w, payload->master_key) && put_field(&w, payload->master_key_file);

    /* The output supplies the further pieces of the snapshot, until one is empty. */
    for (ProtobufCBinaryData piece = payload->snapshot; is_ok && piece.len > 0;)
        is_ok = put_encrypted(&w, piece) && (w.err = output->next(output->arg, &piece)) == KM_OK;

    is_ok = is_ok && km_backup_cipher_finish(w.cipher, w.block) && put(&w, w.block, TAG_LEN) &&
            put_signature(&w, signer) && put_parity(&w);

    km_wipe(w.block, sizeof(w.block));
    EVP_CIPHER_CTX_free(w.cipher);
    EVP_MD_CTX_free(w.hash);
    if (!is_ok && !w.err)
        return KM_LOG_FAILURE(KM_ERR_CRYPTO, "cannot encrypt and sign the backup");
    return w.err;
}

/* --- reading --- */

static enum km_err decode(struct km_backup *backup)
{
    const size_t body_len = backup->body_len;
    ProtobufCBinaryData *head = &backup->head;
    ProtobufCBinaryData packed;
    uint8_t length[LENGTH_LEN];

    kmw__backup_header__free_unpacked(KM_TAKE(backup->header), NULL); /* of an earlier attempt */
    head->len = MIN(body_len, HEAD_MAX);
    if (head->len < PREFIX_LEN || !read_at(backup, 0, head->data, head->len) ||
        memcmp(head->data, MAGIC, MAGIC_LEN) != 0)
        return KM_ERR_CORRUPT;

    memset(head->data + MAGIC_LEN, 0, PREFIX_LEN - MAGIC_LEN); /* as it was signed */

    ProtobufCBinaryData rest = km_bytes(head->data + PREFIX_LEN, head->len - PREFIX_LEN);
    if (!take_field(&rest, &packed))
        return KM_ERR_CORRUPT;

    head->len -= rest.len;
    size_t frame_len = head->len + TAG_LEN + LENGTH_LEN;
    if (body_len < frame_len || !read_at(backup, body_len - LENGTH_LEN, length, LENGTH_LEN))
        return KM_ERR_CORRUPT;

    Kmw__BackupHeader *header = kmw__backup_header__unpack(NULL, packed.len, packed.data);
    backup->header = header;
    if (!header || km_sanitize_message(&header->base) != KM_OK)
        return KM_ERR_CORRUPT;
    if (header->version > KM_BACKUP_VERSION)
        return KM_ERR_VERSION;
    if (header->version == 0 || header->id.len != KM_BACKUP_ID_LEN || header->quorum == 0 ||
        header->quorum > header->n_shares || header->n_shares > KM_SHARES_MAX)
        return KM_ERR_CORRUPT;

    size_t signature_len = get_length(length);
    if (signature_len > body_len - frame_len || header->n_certificates == 0)
        return KM_ERR_CORRUPT;

    backup->payload_len = body_len - frame_len - signature_len;
    return has_valid_signature(backup, signature_len) ? KM_OK : KM_ERR_CORRUPT;
}

static bool begins_with_magic(const struct km_backup *backup)
{
    uint8_t magic[MAGIC_LEN];

    return read_at(backup, 0, magic, MAGIC_LEN) && memcmp(magic, MAGIC, MAGIC_LEN) == 0;
}

/* True if the file begins with MAGIC, or would after a repair of its first stripe. This reads only
 * a few bytes, however large the file is. */
static bool can_have_magic(struct km_backup *backup)
{
    bool has_magic = begins_with_magic(backup);

    backup->repair_offset = 0;
    has_magic = has_magic || begins_with_magic(backup);
    backup->repair_offset = SIZE_MAX;
    return has_magic;
}

/* The parity does not tell where the damage is, so this tries up to 33 stripes. They overlap by
 * half, so that one of them contains any run of half a stripe. */
static enum km_err decode_or_repair(struct km_backup *backup)
{
    if (!can_have_magic(backup))
        return KM_ERR_CORRUPT;

    enum km_err err = decode(backup);

    backup->is_damaged = !has_valid_parity(backup);
    if (!err || !backup->is_damaged)
        return err;

    for (size_t at = 0; at < backup->body_len; at += stripe_len(backup->body_len) / 2) {
        backup->repair_offset = at;
        if (decode(backup) == KM_OK)
            return KM_OK;
    }

    /* Report what is wrong with the file as it is. */
    backup->repair_offset = SIZE_MAX;
    return decode(backup);
}

/* Both the file's size and the stored length give the body's length, and either may be damaged. */
static enum km_err find_body(struct km_backup *backup, size_t size)
{
    uint64_t stored;

    if (!read_at(backup, MAGIC_LEN, (uint8_t *)&stored, sizeof(stored)))
        return KM_ERR_CORRUPT;

    stored = MIN(le64toh(stored), size);
    backup->body_len = size - MIN(size, MAX(howmany(size, STRIPES + 1), STRIPE_LEN_MIN));

    enum km_err err = decode_or_repair(backup);
    if (size == stored + stripe_len(stored))
        return err;

    if (err) {
        backup->body_len = stored;
        err = decode_or_repair(backup);
    }

    backup->is_damaged = true;
    return err;
}

/* Before the first release, the header's length directly followed the magic. So the header's fields
 * `version` and `cluster` began where a body length below 4 GiB has zeros. */
static bool predates_first_release(const struct km_backup *backup)
{
    uint8_t header[3];

    return begins_with_magic(backup) &&
           read_at(backup, MAGIC_LEN + LENGTH_LEN, header, sizeof(header)) &&
           header[0] == 0x08 /* field 1, a number */ && header[2] == 0x12 /* field 2, a text */;
}

enum km_err km_backup_read(const char *path, struct km_backup *ret)
{
    struct km_backup backup = {.path = path, .repair_offset = SIZE_MAX};
    struct stat st;

    int fd = km_open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY | O_NONBLOCK, 0);
    if (fd < 0)
        return KM_LOG_FAILURE(KM_ERR_IO, "cannot read %s: %s", path, strerror(errno));
    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode) || !(backup.file = fdopen(fd, "r"))) {
        close(fd);
        return KM_LOG_FAILURE(KM_ERR_IO, "cannot read %s: not a regular file", path);
    }

    backup.head.data = malloc(HEAD_MAX);

    enum km_err err = backup.head.data ? find_body(&backup, (size_t)st.st_size) : KM_ERR_NOMEM;
    if (!err) {
        if (backup.is_damaged)
            km_log(
                KM_LOG_WARN,
                "%s is damaged, but its signed content was recovered; check its storage, and take "
                "a new backup",
                path);
        *ret = backup;
        return KM_OK;
    }

    if (err == KM_ERR_NOMEM || ferror(backup.file))
        err = KM_LOG_FAILURE(KM_ERR_IO, "cannot read %s: %s", path, strerror(errno));
    else if (err == KM_ERR_VERSION)
        km_log(KM_LOG_ERROR,
               "%s has backup format %u, but this release reads only formats up to %d" KM_REMEDY
               "use a newer release of keymoot",
               path, backup.header->version, KM_BACKUP_VERSION);
    else if (predates_first_release(&backup))
        err = KM_LOG_FAILURE(KM_ERR_TOO_OLD, "%s was %s", path, km_err_text(KM_ERR_TOO_OLD));
    else if (!backup.header && !can_have_magic(&backup))
        km_log(KM_LOG_ERROR, "%s is not a keymoot backup" KM_REMEDY "check the path", path);
    else
        km_log(KM_LOG_ERROR, "%s is not a keymoot backup, or was changed after it was signed",
               path);

    km_backup_fini(&backup);
    return err;
}

unsigned km_backup_key_len(const struct km_backup *backup)
{
    return backup->header->shares[0]->inner.len > 0 ? KM_SHARE_LEN_MAX : KM_SHARE_LEN;
}

static enum km_err decrypt_payload(struct km_backup *backup, const uint8_t *key)
{
    KM_CLEANUP(km_cipher_ctx_freep)
    EVP_CIPHER_CTX *cipher = km_backup_cipher_new(key, false /* encrypts */);
    uint8_t tag[TAG_LEN];
    char text[SIGNED_TEXT_SIZE];

    /* The signature was checked in an earlier pass, so these must be the same bytes. */
    if (!add_associated(cipher, backup->head) || !scan(backup, cipher, tag, text) ||
        strcmp(text + strlen(SIGNED_PREFIX), backup->fingerprint) != 0)
        return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                              "%s has changed or become unreadable since it was opened",
                              backup->path);
    if (!km_backup_cipher_finish(cipher, tag))
        return KM_LOG_FAILURE(KM_ERR_CRYPTO,
                              "the shares do not open %s" KM_REMEDY
                              "one is wrong, or the file is forged",
                              backup->path);
    return KM_OK;
}

static bool decrypt_snapshot(uint8_t *data, size_t len, const uint8_t *key)
{
    KM_CLEANUP(km_cipher_ctx_freep)
    EVP_CIPHER_CTX *cipher = km_backup_cipher_new(key, false /* encrypts */);

    return cipher && km_backup_cipher_run(cipher, data, len) &&
           km_backup_cipher_finish(cipher, data + len);
}

enum km_err km_backup_decrypt(struct km_backup *backup, const struct km_secret *key,
                              struct km_backup_payload *ret)
{
    if (ret && !(backup->payload = malloc(backup->payload_len + 1)))
        return KM_LOG_FAILURE(KM_ERR_NOMEM, "not enough memory to decrypt %s", backup->path);

    KM_TRY(decrypt_payload(backup, key->data));
    if (!ret)
        return KM_OK;

    ProtobufCBinaryData rest = km_bytes(backup->payload, backup->payload_len);
    if (!take_field(&rest, &ret->master_key) || !take_field(&rest, &ret->master_key_file))
        return KM_LOG_FAILURE(KM_ERR_CORRUPT, "the content of %s is malformed", backup->path);

    if (key->len == KM_SHARE_LEN_MAX) { /* the snapshot has an inner encryption */
        if (rest.len < TAG_LEN ||
            !decrypt_snapshot(rest.data, rest.len - TAG_LEN, key->data + KM_SHARE_LEN))
            return KM_LOG_FAILURE(KM_ERR_CORRUPT,
                                  "the snapshot in %s is damaged" KM_REMEDY "use another backup",
                                  backup->path);
        rest.len -= TAG_LEN;
    }

    ret->snapshot = rest;
    return KM_OK;
}

void km_backup_fini(struct km_backup *backup)
{
    kmw__backup_header__free_unpacked(backup->header, NULL);
    if (backup->file)
        fclose(backup->file);
    if (backup->payload)
        km_wipe(backup->payload, backup->payload_len);
    free(backup->payload);
    free(backup->head.data);
    *backup = (struct km_backup){0};
}
