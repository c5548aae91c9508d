/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the master key, HSM PINs and the TLS key into locked memory. A source is a prefix such as
 * "file:" and a name. Error messages name the source and what was expected, never its content. No
 * state; any thread.
 */
#include "config.h"

#include "common/seal/secret_source.h"

#include "common/util/array.h"
#include "common/util/broker.h"
#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/prompt.h"
#include "common/util/quote.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/tls_key.h"
#include "common/seal/seal.h"

#include <openssl/crypto.h>
#include <openssl/err.h>
#include <openssl/evp.h>

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#define KEY_LEN 32
#define SOURCE_MAX 1024 /* bytes of a secret file */
#define PASSPHRASE_MIN 8
#define OTHERS (S_IRWXG | S_IRWXO)
/* The scrypt parameters (RFC 7914). They need 64 MiB and about a quarter of a second. */
#define SCRYPT_N 65536
#define SCRYPT_R 8
#define SCRYPT_P 1
#define SCRYPT_MEMORY_MAX (UINT64_C(128) << 20)

/* Allocates locked memory for what is read from `path`. */
static enum km_err allocate(const char *path, size_t len, struct km_secret *ret,
                            struct km_error *error)
{
    enum km_err err = km_secret_new(ret, len);

    return err ? km_fail(error, err, "%s: " KM_SECRET_NO_MEMORY, path) : KM_OK;
}

/* Kubernetes mounts a Secret read-only, as root's files, and gives them the pod's group. */
static bool is_mounted_secret(int fd, const struct stat *st)
{
    struct statvfs mount;

    return st->st_uid == 0 && fstatvfs(fd, &mount) == 0 && (mount.f_flag & ST_RDONLY);
}

static enum km_err check_mode(const char *path, int fd, const struct stat *st, mode_t forbidden,
                              struct km_error *error)
{
    unsigned mode = st->st_mode & 0777;

    if ((mode & forbidden) == 0)
        return KM_OK;
    if (!is_mounted_secret(fd, st))
        return km_fail(error, KM_ERR_CONF,
                       "cannot read %s: mode %04o is too open" KM_REMEDY "run chmod 600 %s", path,
                       mode, KM_SHELL_WORD(path));
    if (mode == 0440 && (st->st_gid == getegid() || group_member(st->st_gid)))
        return KM_OK;

    return km_fail(error, KM_ERR_CONF,
                   "cannot read %s: mode %04o is too open" KM_REMEDY
                   "give it mode 0440 and this user's group (in a pod, defaultMode and fsGroup)",
                   path, mode);
}

/* Reads the start of a file that has none of the `forbidden` permission bits. */
static enum km_err read_raw(const char *path, mode_t forbidden, struct km_secret *ret,
                            struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    KM_CLEANUP(km_closep) int fd = km_open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY, 0);
    struct stat st;

    if (fd < 0)
        return km_fail(error, KM_ERR_IO, "cannot read %s: %s", path, strerror(errno));

    KM_TRY(allocate(path, KM_KEY_FILE_MAX + 1, &content, error));
    if (fstat(fd, &st) != 0 || !S_ISREG(st.st_mode))
        return km_fail(error, KM_ERR_CONF, "%s: not a regular file", path);
    KM_TRY(check_mode(path, fd, &st, forbidden, error));

    ssize_t len = km_file_read_all(fd, content.data, content.len);
    if (len < 0)
        return km_fail(error, KM_ERR_IO, "%s: %s", path, strerror(errno));

    km_secret_shrink(&content, (size_t)len);
    *ret = km_secret_take(&content);
    return KM_OK;
}

/* Like read_raw, but decrypts the content of a master key's file, and refuses a long one. */
static enum km_err read_file(const char *path, mode_t forbidden, bool is_key, struct km_secret *ret,
                             struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;

    KM_TRY(read_raw(path, forbidden, &content, error));
    if (is_key)
        KM_TRY(km_storage_unseal(path, &content, error));
    if (content.len > SOURCE_MAX)
        return km_fail(error, KM_ERR_CONF, "%s: the file is longer than %d bytes", path,
                       SOURCE_MAX);
    *ret = km_secret_take(&content);
    return KM_OK;
}

static void remove_final_newline(struct km_secret *text)
{
    if (text->len > 0 && text->data[text->len - 1] == '\n')
        km_secret_shrink(text, text->len - 1);
}

/* Reads a PIN or a passphrase, without the final newline. */
static enum km_err read_private(const char *path, mode_t forbidden, struct km_secret *ret,
                                struct km_error *error)
{
    KM_TRY(read_file(path, forbidden, false /* is_key */, ret, error));

    remove_final_newline(ret);
    return KM_OK;
}

static enum km_err decode_hex(const char *path, const struct km_secret *text, struct km_secret *ret,
                              struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    KM_TRY(allocate(path, KEY_LEN, &key, error));

    ProtobufCBinaryData digits = km_text_line(km_bytes(text->data, text->len));
    if (digits.len != 2 * KEY_LEN || !km_hex_decode((const char *)digits.data, key.data, KEY_LEN))
        return km_fail(error, KM_ERR_CONF,
                       "%s: not a master key" KM_REMEDY "expected %d hexadecimal digits in UTF-8",
                       path, 2 * KEY_LEN);

    *ret = km_secret_take(&key);
    return KM_OK;
}

static enum km_err read_hex(const char *path, mode_t forbidden, struct km_secret *ret,
                            struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    KM_TRY(read_file(path, forbidden, true /* is_key */, &text, error));
    return decode_hex(path, &text, ret, error);
}

static enum km_err credential_path(const char *name, char path[PATH_MAX], struct km_error *error)
{
    const char *directory = getenv("CREDENTIALS_DIRECTORY");

    if (!directory || directory[0] == '\0')
        return km_fail(error, KM_ERR_CONF,
                       "credential:%s: CREDENTIALS_DIRECTORY is not set (the unit needs "
                       "LoadCredentialEncrypted=%s:...)",
                       name, name);
    if (strchr(name, '/') || name[0] == '.' ||
        snprintf(path, PATH_MAX, "%s/%s", directory, name) >= PATH_MAX)
        return km_fail(error, KM_ERR_CONF, "credential:%s: invalid credential name", name);

    return KM_OK;
}

static enum km_err read_credential(const char *name, struct km_secret *ret, struct km_error *error)
{
    char path[PATH_MAX];

    KM_TRY(credential_path(name, path, error));

    /* systemd grants access with an ACL, whose mask appears in the group bits. */
    return read_hex(path, S_IRWXO, ret, error);
}

/* The salt is derived from the cluster's name, because all servers must compute the same key. */
static enum km_err run_scrypt(const struct km_secret *phrase, const char *cluster,
                              struct km_secret *ret, struct km_error *error)
{
    char salt[512];
    int salt_len = snprintf(salt, sizeof(salt), "keymoot master key v1 %s", cluster);

    if (salt_len < 0 || (size_t)salt_len >= sizeof(salt))
        return km_fail(error, KM_ERR_CONF, "the cluster's name is too long");
    if (EVP_PBE_scrypt((const char *)phrase->data, phrase->len, (const unsigned char *)salt,
                       (size_t)salt_len, SCRYPT_N, SCRYPT_R, SCRYPT_P, SCRYPT_MEMORY_MAX, ret->data,
                       KEY_LEN) == 1)
        return KM_OK;

    ERR_clear_error();
    return km_fail(error, KM_ERR_CRYPTO, "scrypt failed (it needs 64 MiB of memory)");
}

static bool mac_passphrase(const struct km_secret *key, const struct km_secret *phrase,
                           uint8_t ret[32])
{
    return EVP_Q_mac(NULL, "HMAC", NULL, "SHA256", NULL, key->data, key->len, phrase->data,
                     phrase->len, ret, 32, NULL) != NULL;
}

/* Overwrites `key` if the passphrase, saved in another way, gives the wanted one. */
static enum km_err try_other_forms(const struct km_secret *phrase, const char *cluster,
                                   ProtobufCBinaryData wanted, struct km_secret *key,
                                   struct km_error *error)
{
    static const struct {
        const char *before;
        const char *after;
    } forms[] = {{"", ""}, {"", "\r"}, {KM_TEXT_BOM, "\r"}, {KM_TEXT_BOM, ""}};
    const ProtobufCBinaryData line = km_text_line(km_bytes(phrase->data, phrase->len));

    for (size_t i = 0; i < KM_COUNT(forms) && !km_master_key_has_check(key, wanted); i++) {
        KM_CLEANUP(km_secret_free) struct km_secret form = KM_SECRET_EMPTY;
        KM_CLEANUP(km_secret_free) struct km_secret other = KM_SECRET_EMPTY;
        size_t n_before = strlen(forms[i].before);
        size_t n_after = strlen(forms[i].after);

        KM_TRY(allocate("the passphrase", n_before + line.len + n_after, &form, error));
        memcpy(form.data, forms[i].before, n_before);
        memcpy(form.data + n_before, line.data, line.len);
        memcpy(form.data + n_before + line.len, forms[i].after, n_after);
        if (km_secret_equal(&form, phrase))
            continue;

        KM_TRY(allocate("the passphrase", KEY_LEN, &other, error));
        KM_TRY(run_scrypt(&form, cluster, &other, error));
        if (km_master_key_has_check(&other, wanted))
            memcpy(key->data, other.data, KEY_LEN);
    }

    return KM_OK;
}

/* Fills `ret`, which the caller has allocated. */
static enum km_err derive_key(const struct km_secret *phrase, const char *cluster,
                              struct km_known_master_key *known, struct km_secret *ret,
                              struct km_error *error)
{
    uint8_t mac[sizeof(known->passphrase_mac)];

    if (known->key && known->key->len == KEY_LEN && mac_passphrase(known->key, phrase, mac) &&
        CRYPTO_memcmp(mac, known->passphrase_mac, sizeof(mac)) == 0) {
        memcpy(ret->data, known->key->data, KEY_LEN);
        return KM_OK;
    }

    KM_TRY(run_scrypt(phrase, cluster, ret, error));
    if (known->wanted.len > 0)
        KM_TRY(try_other_forms(phrase, cluster, known->wanted, ret, error));
    if (!mac_passphrase(ret, phrase, known->passphrase_mac))
        return km_fail(error, KM_ERR_CRYPTO, "HMAC-SHA-256 failed");
    return KM_OK;
}

static enum km_err decode_passphrase(const char *path, const struct km_secret *phrase,
                                     const char *cluster, struct km_known_master_key *known,
                                     struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;

    if (phrase->len < PASSPHRASE_MIN || km_text_line(km_bytes(phrase->data, phrase->len)).len == 0)
        return km_fail(error, KM_ERR_CONF, "%s: the passphrase is shorter than %d bytes", path,
                       PASSPHRASE_MIN);

    KM_TRY(allocate(path, KEY_LEN, &key, error));
    KM_TRY(derive_key(phrase, cluster, known, &key, error));
    *ret = km_secret_take(&key);
    return KM_OK;
}

/* True if `phrase` has bytes that an editor does not show, and that nobody would type again. */
static bool has_hidden_bytes(const struct km_secret *phrase)
{
    ProtobufCBinaryData saved = km_bytes(phrase->data, phrase->len);

    return km_text_line(saved).len != saved.len || km_text_check("", saved, NULL) != KM_OK;
}

static enum km_err read_passphrase(const char *path, const char *cluster,
                                   struct km_known_master_key *known, struct km_secret *ret,
                                   struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret phrase = KM_SECRET_EMPTY;

    KM_TRY(read_private(path, OTHERS, &phrase, error));
    known->has_hidden_bytes = has_hidden_bytes(&phrase);
    return decode_passphrase(path, &phrase, cluster, known, ret, error);
}

enum km_err km_master_key_file_read(const char *path, struct km_secret *ret, struct km_error *error)
{
    return read_file(path, OTHERS, true /* is_key */, ret, error);
}

enum km_err km_master_key_file_storage(const char *path, struct km_storage_key *ret,
                                       struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;

    enum km_err err = read_raw(path, OTHERS, &content, error);
    km_storage_parse(&content, ret);
    return err;
}

enum km_protection km_tls_key_protection(const char *path, struct km_storage_key *ret)
{
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    struct km_storage_key storage = {0};

    if (read_raw(path, 0 /* forbidden */, &content, NULL) == KM_OK)
        km_storage_parse(&content, &storage);
    if (ret)
        *ret = storage;
    return storage.protection;
}

enum km_err km_tls_key_file_read(const char *path, struct km_secret *ret, struct km_error *error)
{
    enum km_err err = read_raw(path, 0 /* forbidden */, ret, error);

    if (!err)
        err = km_storage_unseal(path, ret, error);
    if (!err && km_tls_key_decode(path, ret, NULL, NULL) != KM_OK)
        err = km_fail(error, KM_ERR_TLS,
                      "%s holds no TLS key" KM_REMEDY "correct key in server.conf", path);
    if (err)
        km_secret_free(ret);
    return err;
}

enum km_protection km_source_protection(const char *source)
{
    struct km_storage_key storage;
    char path[PATH_MAX];

    if (!km_source_path(source, path) || km_master_key_file_storage(path, &storage, NULL) != KM_OK)
        return KM_PROTECTION_NONE;
    return storage.protection;
}

enum km_err km_master_key_file_decode(const char *path, const uint8_t *content, size_t len,
                                      const char *cluster, ProtobufCBinaryData wanted,
                                      struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    if (len == 0)
        return km_fail(error, KM_ERR_CONF, "%s: the file is empty", path);

    KM_TRY(allocate(path, len, &text, error));
    memcpy(text.data, content, len);
    remove_final_newline(&text);
    if (!cluster)
        return decode_hex(path, &text, ret, error);

    return decode_passphrase(path, &text, cluster, &(struct km_known_master_key){.wanted = wanted},
                             ret, error);
}

static bool has_prefix(const char *source, const char *prefix)
{
    return strncmp(source, prefix, strlen(prefix)) == 0;
}

/* Returns what follows the prefix of a source that has one. */
static const char *name_of(const char *source)
{
    return strchr(source, ':') + 1;
}

bool km_source_path(const char *source, char *ret)
{
    if (has_prefix(source, "credential:"))
        return credential_path(name_of(source), ret, &(struct km_error){0}) == KM_OK;
    if (!has_prefix(source, "file:") && !has_prefix(source, "passphrase-file:"))
        return false;
    return snprintf(ret, PATH_MAX, "%s", name_of(source)) < PATH_MAX;
}

bool km_source_has_hidden_bytes(const char *source)
{
    KM_CLEANUP(km_secret_free) struct km_secret phrase = KM_SECRET_EMPTY;

    return has_prefix(source, "passphrase-file:") &&
           read_private(name_of(source), OTHERS, &phrase, NULL) == KM_OK &&
           has_hidden_bytes(&phrase);
}

uint64_t km_source_stamp(const char *source)
{
    char path[PATH_MAX];

    return km_source_path(source, path) ? km_file_stamp(path) : 0;
}

enum km_err km_source_sync(const char *source, struct km_error *error)
{
    char path[PATH_MAX];

    /* A credential is a copy in memory; the server cannot reach the original file. */
    if (has_prefix(source, "credential:"))
        return KM_OK;

    if (!km_source_path(source, path))
        return km_fail(error, KM_ERR_IO, "%s names no file", source);

    KM_CLEANUP(km_closep) int fd = km_open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY, 0);
    if (fd < 0 || fsync(fd) != 0)
        return km_fail(error, KM_ERR_IO, "cannot flush %s to the disk: %s", path, strerror(errno));

    return km_file_sync_parent(path, error);
}

enum km_err km_pin_read(const char *source, struct km_secret *ret, struct km_error *error)
{
    char path[PATH_MAX];

    if (has_prefix(source, "file:")) {
        KM_TRY(read_private(name_of(source), OTHERS, ret, error));
    } else if (has_prefix(source, "credential:")) {
        KM_TRY(credential_path(name_of(source), path, error));
        KM_TRY(read_private(path, S_IRWXO, ret, error));
    } else if (has_prefix(source, "terminal:")) {
        KM_TRY(km_prompt_secret(name_of(source), ret, error));
    } else {
        return km_fail(error, KM_ERR_CONF, "PIN source: expected file:/path or credential:NAME");
    }

    if (ret->len == 0) {
        km_secret_free(ret);
        return km_fail(error, KM_ERR_CONF, "%s: the PIN is empty", source);
    }

    return KM_OK;
}

enum km_err km_master_key_read(const char *source, const char *cluster, struct km_secret *ret,
                               struct km_error *error)
{
    return km_master_key_find(source, cluster, (ProtobufCBinaryData){0}, ret, error);
}

enum km_err km_master_key_find(const char *source, const char *cluster, ProtobufCBinaryData wanted,
                               struct km_secret *ret, struct km_error *error)
{
    struct km_known_master_key known = {.wanted = wanted};

    return km_master_key_reread(source, cluster, &known, ret, error);
}

enum km_err km_master_key_read_either(const char *source, const char *next_source,
                                      const char *cluster, struct km_secret *ret, bool *ret_is_next,
                                      struct km_error *error)
{
    enum km_err err = km_master_key_read(source, cluster, ret, error);

    *ret_is_next = err && km_master_key_read(next_source, cluster, ret, NULL) == KM_OK;
    return *ret_is_next ? KM_OK : err;
}

enum km_err km_master_key_reread(const char *source, const char *cluster,
                                 struct km_known_master_key *known, struct km_secret *ret,
                                 struct km_error *error)
{
    if (has_prefix(source, "file:"))
        return read_hex(name_of(source), OTHERS, ret, error);
    if (has_prefix(source, "credential:"))
        return read_credential(name_of(source), ret, error);
    if (has_prefix(source, "passphrase-file:"))
        return read_passphrase(name_of(source), cluster, known, ret, error);

    return km_fail(
        error, KM_ERR_CONF,
        "master key source \"%s\": expected file:/path, credential:NAME or passphrase-file:/path",
        source);
}
