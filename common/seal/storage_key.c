/* SPDX-License-Identifier: Apache-2.0
 *
 * Storage keys and the files that they encrypt. The hardware is reached through programs that
 * filter standard input to standard output: keymoot-admin for an HSM, and systemd-creds for a TPM.
 */
#include "config.h"

#include "common/seal/storage_key.h"

#include "common/util/file.h"
#include "common/util/hex.h"
#include "common/util/sha256.h"
#include "common/util/systemd.h"
#include "common/util/try.h"
#include "common/util/wait.h"
#include "common/wire/message.h"
#include "common/seal/seal.h"

#include <openssl/rand.h>

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <sysexits.h>
#include <unistd.h>

#define LENGTH_LEN 2 /* bytes of the length field; storage_key.h has the layout */
#define STANDARD_FDS 3
#define KEPT_FDS 2 /* they follow the standard ones in the helper */
#define KEPT_ADMIN_PATH "/proc/self/fd/3"
#define CREDENTIAL_NAME "--name=keymoot-storage-key"

/* systemd 252 needs a PCR. Unlike the default, 7, this one survives updates of the firmware, which
 * would otherwise lock all servers out at once. */
#define CREDENTIAL_PCRS "--tpm2-pcrs=22"

static const struct {
    const char *name;
    const char *text;
    const char *first_line;
} protections[KM_PROTECTIONS] = {
    [KM_PROTECTION_NONE] = {"none", "not encrypted", NULL},
    [KM_PROTECTION_HSM] = {"hsm", "encrypted under the HSM", "keymoot sealed key v1 hsm\n"},
    [KM_PROTECTION_TPM] = {"tpm", "encrypted under the TPM", "keymoot sealed key v1 tpm\n"},
};

struct known_key {
    struct known_key *next;
    struct km_storage_key key;
    struct km_secret value;
};

static char admin_path[PATH_MAX] = "/proc/self/exe";
static int kept_fds[KEPT_FDS] = {-1, -1}; /* keymoot-admin and keymoot-hsm */
static char config_path[PATH_MAX] = KM_SERVICE_CONFIG;
static km_storage_decrypt_fn *decrypt_key = km_storage_key_decrypt;

static pthread_mutex_t known_lock = PTHREAD_MUTEX_INITIALIZER;
static struct known_key *known_keys;

/* --- choosing the hardware --- */

const char *km_protection_text(enum km_protection protection)
{
    return protections[protection].text;
}

/* Only keymootd.service has root decrypt the credential. Whoever names a device for systemd-creds
 * is expected to arrange that. */
static bool has_tpm(const char *config)
{
    char resolved[PATH_MAX];

    if (realpath(config, resolved) && strcmp(resolved, KM_SERVICE_CONFIG) == 0)
        config = resolved;

    return getenv("SYSTEMD_TPM2_DEVICE") || (strcmp(config, KM_SERVICE_CONFIG) == 0 &&
                                             km_has_systemd() && access("/dev/tpmrm0", F_OK) == 0);
}

enum km_protection km_protection_best(const char *config, bool has_hsm)
{
    if (has_hsm)
        return KM_PROTECTION_HSM;
    if (has_tpm(config))
        return KM_PROTECTION_TPM;
    return KM_PROTECTION_NONE;
}

enum km_err km_protection_choose(const char *name, const char *config, bool has_hsm,
                                 enum km_protection *ret, struct km_error *error)
{
    enum km_protection named = KM_PROTECTION_NONE;

    if (!name)
        name = protections[km_protection_best(config, has_hsm)].name;
    while (named < KM_PROTECTIONS && strcmp(name, protections[named].name) != 0)
        named++;

    if (named == KM_PROTECTIONS)
        return km_fail(error, KM_ERR_ARG, "invalid --protection '%s': expected hsm, tpm or none",
                       name);
    if (named == KM_PROTECTION_HSM && !has_hsm)
        return km_fail(error, KM_ERR_ARG,
                       "--protection hsm: this server has no HSM" KM_REMEDY
                       "configure one (docs/reference/hsm.md)");
    if (named == KM_PROTECTION_TPM && !has_tpm(config))
        return km_fail(error, KM_ERR_ARG,
                       "--protection tpm needs /dev/tpmrm0 and a server that runs as "
                       "keymootd.service" KM_REMEDY
                       "enable the TPM in the firmware, or choose another");

    *ret = named;
    return KM_OK;
}

void km_storage_configure(const char *program, const char *config)
{
    if (program)
        snprintf(admin_path, sizeof(admin_path), "%s", program);
    if (config)
        snprintf(config_path, sizeof(config_path), "%s", config);
}

void km_storage_keep_programs(const char *admin, const char *hsm)
{
    const char *paths[KEPT_FDS] = {admin, hsm};

    /* Choose numbers that none of the helper's descriptors will replace. */
    for (size_t i = 0; i < KEPT_FDS; i++) {
        KM_CLEANUP(km_closep) int fd = open(paths[i], O_PATH | O_CLOEXEC);

        kept_fds[i] = fcntl(fd, F_DUPFD_CLOEXEC, STANDARD_FDS + KEPT_FDS);
    }
}

/* --- running a filter --- */

/* Returns 0 or an errno value. */
static int spawn(const char *program, char **arguments, const int standard_fds[STANDARD_FDS],
                 pid_t *ret)
{
    posix_spawn_file_actions_t actions;
    posix_spawnattr_t attr;
    sigset_t none;
    int n_kept = 0;
    int rc = 0;

    /* The monitor blocks all signals, which its children would inherit. */
    sigemptyset(&none);
    posix_spawnattr_init(&attr);
    posix_spawnattr_setsigmask(&attr, &none);
    posix_spawnattr_setflags(&attr, POSIX_SPAWN_SETSIGMASK);

    posix_spawn_file_actions_init(&actions);
    for (int i = 0; i < STANDARD_FDS && rc == 0; i++)
        rc = posix_spawn_file_actions_adddup2(&actions, standard_fds[i], i);
    for (; program == admin_path && n_kept < KEPT_FDS && kept_fds[n_kept] >= 0 && rc == 0; n_kept++)
        rc = posix_spawn_file_actions_adddup2(&actions, kept_fds[n_kept], STANDARD_FDS + n_kept);
    if (rc == 0)
        rc = posix_spawn_file_actions_addclosefrom_np(&actions, STANDARD_FDS + n_kept);

    if (n_kept > 0) {
        program = KEPT_ADMIN_PATH;
        arguments[0] = KM_KEPT_ADMIN;
    }
    if (rc == 0)
        rc = posix_spawnp(ret, program, &actions, &attr, arguments, environ);

    posix_spawn_file_actions_destroy(&actions);
    posix_spawnattr_destroy(&attr);
    return rc;
}

/* Libraries print messages of their own, so only the last line is the program's. */
static enum km_err explain_exit(const char *name, int status, int messages_fd,
                                struct km_error *error)
{
    char text[KM_ERROR_CAUSE_MAX] = "";
    off_t start = lseek(messages_fd, 0, SEEK_END) - (off_t)sizeof(text);
    ssize_t len = pread(messages_fd, text, sizeof(text), start > 0 ? start : 0);

    if (!WIFEXITED(status) || len <= 0)
        return km_fail(error, KM_ERR_IO, "%s ended without a result", name);

    text[len - 1] = '\0';

    const char *newline = strrchr(text, '\n');

    /* keymoot-admin ends with its error, in the form of a format. */
    km_error_set_constant(error, newline ? newline + 1 : text);
    return WEXITSTATUS(status) == EX_NOPERM ? KM_ERR_DENIED : KM_ERR_IO;
}

static void close_fd(int *fd)
{
    if (*fd >= 0)
        close(*fd);
    *fd = -1;
}

/* Shortens `output` to what the program wrote into it. The input fits into a pipe's buffer. */
static enum km_err run_filter(const char *program, char **arguments, const uint8_t *input,
                              size_t input_len, struct km_secret *output, struct km_error *error)
{
    int messages = memfd_create("messages", MFD_CLOEXEC);
    int in[2] = {-1, -1};
    int out[2] = {-1, -1};
    int status = -1;
    pid_t pid = 0;
    enum km_err err = KM_OK;

    if (messages >= 0 && pipe2(in, O_CLOEXEC) == 0 && pipe2(out, O_CLOEXEC) == 0 &&
        km_file_write_all(in[1], input, input_len))
        errno = spawn(program, arguments, (int[]){in[0], out[1], messages}, &pid);
    if (pid == 0)
        err = km_fail(error, KM_ERR_IO, "cannot run %s: %s%s", program, strerror(errno),
                      errno == ENOENT ? "; install it" : "");

    close_fd(&in[0]);
    close_fd(&in[1]);
    close_fd(&out[1]);

    ssize_t len = err ? -1 : km_file_read_all(out[0], output->data, output->len);
    close_fd(&out[0]);
    if (!err && (TEMP_FAILURE_RETRY(waitpid(pid, &status, 0)) != pid || status != 0 || len <= 0))
        err = explain_exit(arguments[0], status, messages, error);
    if (!err)
        km_secret_shrink(output, (size_t)len);

    close_fd(&messages);
    return err;
}

/* `verb` is "encrypt" or "decrypt". The caller frees `ret`, also on failure. */
static enum km_err ask_hardware(enum km_protection protection, char *verb, const uint8_t *input,
                                size_t len, struct km_secret *ret, struct km_error *error)
{
    KM_WAITING_FOR("the HSM or TPM");
    char *hsm[] = {KM_ADMIN_PROGRAM, KM_STORAGE_OPTION, verb, config_path, NULL};
    char *tpm[] = {
        "systemd-creds", "--with-key=tpm2", CREDENTIAL_NAME, CREDENTIAL_PCRS, verb, "-", "-", NULL};

    if (km_secret_new(ret, KM_STORAGE_ENCRYPTED_MAX) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);
    if (protection == KM_PROTECTION_HSM)
        return run_filter(admin_path, hsm, input, len, ret, error);
    if (geteuid() != 0)
        return km_fail(
            error, KM_ERR_IO,
            "only root can use the TPM" KM_REMEDY
            "run commands as root, and start the server with `systemctl restart keymootd`");

    enum km_err err = run_filter(tpm[0], tpm, input, len, ret, error);
    if (err && error && strcmp(verb, "decrypt") == 0)
        km_error_advise(error, KM_LOST_TPM_ADVICE);
    return err;
}

static enum km_err run_check(char **arguments, struct km_error *error)
{
    KM_WAITING_FOR("the HSM or TPM");
    KM_CLEANUP(km_secret_free) struct km_secret output = KM_SECRET_EMPTY;

    if (km_secret_new(&output, sizeof("ok\n")) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    return run_filter(admin_path, arguments, NULL, 0, &output, error);
}

enum km_err km_storage_check_restart(struct km_error *error)
{
    return run_check((char *[]){KM_ADMIN_PROGRAM, KM_RESTART_OPTION, config_path, NULL}, error);
}

void km_storage_test_tpm(void)
{
    if (geteuid() == 0 && km_file_exists(KM_RUNTIME_DIRECTORY))
        run_check(
            (char *[]){KM_ADMIN_PROGRAM, KM_STORAGE_OPTION, "test-tpm", KM_SERVICE_CONFIG, NULL},
            NULL);
}

/* --- storage keys --- */

enum km_err km_storage_key_decrypt(const struct km_storage_key *key, struct km_secret *ret,
                                   struct km_error *error)
{
    enum km_err err =
        ask_hardware(key->protection, "decrypt", key->encrypted, key->len, ret, error);

    if (!err && ret->len != KM_STORAGE_KEY_LEN)
        err = km_fail(error, KM_ERR_IO, "the decrypted storage key has a wrong length");
    if (err)
        km_secret_free(ret);
    return err;
}

void km_storage_set_decrypt(km_storage_decrypt_fn *decrypt)
{
    decrypt_key = decrypt;
}

/* Requires known_lock. */
static enum km_err find_or_decrypt(const struct km_storage_key *key, const struct km_secret **ret,
                                   struct km_error *error)
{
    for (struct known_key *known = known_keys; known; known = known->next) {
        if (km_storage_key_equal(&known->key, key)) {
            *ret = &known->value;
            return KM_OK;
        }
    }

    KM_CLEANUP(km_freep) struct known_key *added = calloc(1, sizeof(*added));
    if (!added)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    KM_TRY(decrypt_key(key, &added->value, error));
    added->key = *key;
    added->next = known_keys;
    known_keys = KM_TAKE(added);
    *ret = &known_keys->value;
    return KM_OK;
}

enum km_err km_storage_key_get(const struct km_storage_key *key, const struct km_secret **ret,
                               struct km_error *error)
{
    pthread_mutex_lock(&known_lock);
    enum km_err err = find_or_decrypt(key, ret, error);
    pthread_mutex_unlock(&known_lock);
    return err;
}

bool km_storage_key_equal(const struct km_storage_key *a, const struct km_storage_key *b)
{
    return a->protection == b->protection && a->len == b->len &&
           memcmp(a->encrypted, b->encrypted, a->len) == 0;
}

static enum km_err generate_and_test(struct km_storage_key *key, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret value = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret encrypted = KM_SECRET_EMPTY;
    const struct km_secret *decrypted = NULL;

    if (km_secret_new(&value, KM_STORAGE_KEY_LEN) != KM_OK ||
        RAND_priv_bytes(value.data, KM_STORAGE_KEY_LEN) != 1)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    KM_TRY(ask_hardware(key->protection, "encrypt", value.data, value.len, &encrypted, error));
    key->len = encrypted.len;
    memcpy(key->encrypted, encrypted.data, encrypted.len);

    KM_TRY(km_storage_key_get(key, &decrypted, error));
    if (!km_secret_equal(&value, decrypted))
        return km_fail(error, KM_ERR_IO, "a test decryption gave a wrong result");
    return KM_OK;
}

enum km_err km_storage_key_new(enum km_protection protection, struct km_storage_key *ret,
                               struct km_error *error)
{
    *ret = (struct km_storage_key){.protection = protection};

    enum km_err err = protection == KM_PROTECTION_NONE ? KM_OK : generate_and_test(ret, error);
    if (err)
        km_error_amend(error, "the master key cannot be %s: %s", protections[protection].text,
                       error->cause);
    return err;
}

static void format_handover_path(const struct km_storage_key *key, char ret[PATH_MAX])
{
    uint8_t hash[KM_SHA256_LEN];
    char name[KM_HEX_SIZE(sizeof(hash))];

    km_sha256(key->encrypted, key->len, hash);
    snprintf(ret, PATH_MAX, KM_RUNTIME_DIRECTORY "/%s",
             km_hex_encode(hash, sizeof(hash), name, sizeof(name)));
}

enum km_err km_storage_key_hand_over(const struct km_storage_key *key, struct km_error *error)
{
    const struct km_secret *value = NULL;
    KM_CLEANUP(km_file_draft_close) struct km_file_draft draft = {.fd = -1};
    struct stat directory;
    char path[PATH_MAX];

    if (key->protection != KM_PROTECTION_TPM || stat(KM_RUNTIME_DIRECTORY, &directory) != 0)
        return KM_OK;

    KM_TRY(km_storage_key_get(key, &value, error));

    format_handover_path(key, path);
    KM_TRY(km_file_draft_open(&draft, path, KM_FILE_REPLACE, error));
    if (!km_file_write_all(draft.fd, value->data, value->len) ||
        fchown(draft.fd, directory.st_uid, directory.st_gid) != 0)
        return km_fail(error, KM_ERR_IO, "cannot write %s: %s", path, strerror(errno));

    return km_file_draft_commit(&draft, 0600, error);
}

bool km_storage_key_take_over(const struct km_storage_key *key, struct km_secret *ret)
{
    char path[PATH_MAX];

    format_handover_path(key, path);

    KM_CLEANUP(km_closep) int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
    bool is_read = fd >= 0 && km_secret_new(ret, KM_STORAGE_KEY_LEN) == KM_OK &&
                   km_file_read_all(fd, ret->data, ret->len) == KM_STORAGE_KEY_LEN;

    /* The kernel could write the file's pages to the swap space. */
    if (is_read)
        unlink(path);
    else
        km_secret_free(ret);

    return is_read;
}

/* --- files --- */

static size_t header_len(const struct km_storage_key *key)
{
    return strlen(protections[key->protection].first_line) + LENGTH_LEN + key->len;
}

/* A damaged length gives a key of 0 bytes. */
void km_storage_parse(const struct km_secret *content, struct km_storage_key *ret)
{
    *ret = (struct km_storage_key){0};

    for (enum km_protection i = KM_PROTECTION_HSM; i < KM_PROTECTIONS; i++) {
        size_t at = strlen(protections[i].first_line);
        if (content->len < at + LENGTH_LEN ||
            memcmp(content->data, protections[i].first_line, at) != 0)
            continue;

        size_t len = (size_t)content->data[at] << 8 | content->data[at + 1];
        ret->protection = i;
        if (len <= KM_STORAGE_ENCRYPTED_MAX && at + LENGTH_LEN + len < content->len)
            ret->len = len;
        memcpy(ret->encrypted, content->data + at + LENGTH_LEN, ret->len);
    }
}

enum km_err km_storage_unseal(const char *path, struct km_secret *content, struct km_error *error)
{
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};
    struct km_secret plain = KM_SECRET_EMPTY;
    const struct km_secret *value = NULL;
    struct km_storage_key key;
    struct km_error cause = {0};

    km_storage_parse(content, &key);
    if (key.protection == KM_PROTECTION_NONE)
        return KM_OK;
    if (key.len > 0 && km_storage_key_get(&key, &value, &cause) != KM_OK) {
        km_error_amend(&cause, "%s is %s: %s", path, protections[key.protection].text, cause.cause);
        return km_fail_from(error, KM_ERR_BUSY, &cause);
    }

    const ProtobufCBinaryData header = km_bytes(content->data, header_len(&key));
    const ProtobufCBinaryData seal =
        km_bytes(content->data + header.len, content->len - header.len);

    enum km_err err = value ? km_algorithms_open(&crypto) : KM_ERR_CORRUPT;
    if (!err)
        err = km_unseal(&crypto, &(struct km_master_key){.secret = *value}, &header, &seal, &plain);

    if (err == KM_ERR_CORRUPT)
        return km_fail(
            error, KM_ERR_CONF,
            "%s is damaged" KM_REMEDY
            "put a copy of this server's file back, or write it anew (docs/guides/hsm-upkeep.md)",
            path);
    if (err)
        return km_fail(error, KM_ERR_NOMEM, "%s: " KM_SECRET_NO_MEMORY, path);

    km_secret_free(content);
    *content = km_secret_take(&plain);
    return KM_OK;
}

enum km_err km_storage_seal(const struct km_storage_key *key, struct km_secret *content,
                            struct km_error *error)
{
    KM_CLEANUP(km_algorithms_close) struct km_algorithms crypto = {0};
    KM_CLEANUP(km_secret_free) struct km_secret file = KM_SECRET_EMPTY;
    const struct km_secret *value = NULL;
    ProtobufCBinaryData seal = {0, NULL};

    if (key->protection == KM_PROTECTION_NONE)
        return KM_OK;

    KM_TRY(km_storage_key_get(key, &value, error));
    if (km_secret_new(&file, header_len(key) + KM_SEAL_OVERHEAD + content->len) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    const ProtobufCBinaryData header = km_bytes(file.data, header_len(key));
    uint8_t *at = (uint8_t *)stpcpy((char *)file.data, protections[key->protection].first_line);
    at[0] = (uint8_t)(key->len >> 8);
    at[1] = (uint8_t)key->len;
    memcpy(at + LENGTH_LEN, key->encrypted, key->len);

    enum km_err err = km_algorithms_open(&crypto);
    if (!err)
        err = km_seal(&crypto, &(struct km_master_key){.secret = *value}, &header, content, &seal);
    if (err)
        return km_fail(error, err, "cannot encrypt a key file: %s", km_err_text(err));

    memcpy(file.data + header.len, seal.data, seal.len);
    free(seal.data);
    km_secret_free(content);
    *content = km_secret_take(&file);
    return KM_OK;
}
