/* SPDX-License-Identifier: Apache-2.0
 *
 * Files with a master key or a TLS key that are encrypted under this machine's HSM or TPM. The
 * hardware encrypts a random storage key, which seals the content of the plain file. A vendor's
 * library thus never sees that content, and a running server can read and write such files while
 * its hardware is down.
 *
 *     one line of text that names the hardware
 *     2 bytes  the length of the next field, big-endian
 *     ...      the encrypted storage key: an RSA-OAEP ciphertext, or a systemd credential
 *     ...      a seal (seal.h) under the storage key, with all of the above as its metadata
 *
 * Any thread, unless a function says otherwise.
 */
#pragma once

#include "common/util/secret.h"

#define KM_STORAGE_KEY_LEN 32
#define KM_STORAGE_ENCRYPTED_MAX 2560 /* bytes of an encrypted storage key */
#define KM_KEY_FILE_MAX 12000         /* bytes of an encrypted file */

#define KM_SERVICE_CONFIG "/etc/keymoot/server.conf"
#define KM_RUNTIME_DIRECTORY "/run/keymoot" /* of keymootd.service */

/* The helper for the hardware, and its options; see server/admin/storage_key.h. */
#define KM_ADMIN_PROGRAM "keymoot-admin"
#define KM_STORAGE_OPTION "--storage-key"
#define KM_RESTART_OPTION "--check-restart"

/* With this `mode` in [hsm], the HSM only encrypts the storage key, and no HSM back end starts. The
 * other modes say how that back end stores keys (km_hsm_quirks). */
#define KM_HSM_MASTER_KEY_MODE "master-key"

#define KM_LOST_TPM_ADVICE \
    "restart no server; repair the TPM or see \"Lost hardware\" in docs/reference/master-key.md"
#define KM_LOST_TLS_KEY_ADVICE                                       \
    "if that device is lost, install a new TLS key and certificate " \
    "(docs/guides/hsm-upkeep.md)"

enum km_protection { KM_PROTECTION_NONE, KM_PROTECTION_HSM, KM_PROTECTION_TPM, KM_PROTECTIONS };

/* A storage key in encrypted form. All zeros stand for a plain file. */
struct km_storage_key {
    enum km_protection protection;
    size_t len;
    uint8_t encrypted[KM_STORAGE_ENCRYPTED_MAX];
};

/* --- choosing the hardware --- */

/* Returns the words that complete "the master key is"; static storage. */
const char *km_protection_text(enum km_protection protection);

/* Returns the best protection for the server whose server.conf is `config`. */
enum km_protection km_protection_best(const char *config, bool has_hsm);

/* Parses the option --protection. If `name` is NULL, the result is km_protection_best. Errors:
 * KM_ERR_ARG, also if the server lacks that hardware. */
enum km_err km_protection_choose(const char *name, const char *config, bool has_hsm,
                                 enum km_protection *ret, struct km_error *error) KM_CHECKED;

/* Names keymoot-admin and the server.conf through which this process reaches the HSM; both are
 * copied. The defaults are this program and KM_SERVICE_CONFIG, and NULL changes nothing. Main
 * thread. */
void km_storage_configure(const char *program, const char *config);

/* Opens the executables of keymoot-admin and keymoot-hsm, so that this process keeps starting the
 * code of its own release after an upgrade, or as a user who cannot reach them. keymoot-admin then
 * has KM_KEPT_ADMIN as argv[0], and finds keymoot-hsm in KM_KEPT_HSM_PATH. Whatever cannot be
 * opened is reported when it is needed. Call it once, before this process has threads. */
void km_storage_keep_programs(const char *admin, const char *hsm);
#define KM_KEPT_ADMIN "keymoot-helper"
#define KM_KEPT_HSM_PATH "/proc/self/fd/4"

/* Runs the checks of a start in a new process, which uses the hardware, and blocks until it ends.
 * `error` gets the first problem. Errors: as km_storage_key_decrypt. */
enum km_err km_storage_check_restart(struct km_error *error) KM_CHECKED;

/* If root calls this beside a running keymootd.service, does now what keymootd-tpm.timer does, and
 * blocks. That server's next check of a restart reports the result. */
void km_storage_test_tpm(void);

/* --- storage keys --- */

/* True if both are the same encrypted key, or both stand for a plain file. */
bool km_storage_key_equal(const struct km_storage_key *a, const struct km_storage_key *b);

/* Generates a storage key, and proves that the hardware decrypts it. Blocks. Errors: as
 * km_storage_key_decrypt. */
enum km_err km_storage_key_new(enum km_protection protection, struct km_storage_key *ret,
                               struct km_error *error) KM_CHECKED;

/* Decrypts `key` into `ret`, which the caller frees. */
typedef enum km_err km_storage_decrypt_fn(const struct km_storage_key *key, struct km_secret *ret,
                                          struct km_error *error);

/* Asks the hardware, and blocks until it answers. Errors: KM_ERR_DENIED (the HSM's PIN must not be
 * tried again), KM_ERR_IO, KM_ERR_NOMEM. */
km_storage_decrypt_fn km_storage_key_decrypt;

/* Makes the functions below use `decrypt` instead of km_storage_key_decrypt. Call it before this
 * process has threads. */
void km_storage_set_decrypt(km_storage_decrypt_fn *decrypt);

/* Returns the decrypted `key`, which this process keeps until it exits, so that the hardware is
 * asked only once. Errors: those of the decrypting function. */
enum km_err km_storage_key_get(const struct km_storage_key *key, const struct km_secret **ret,
                               struct km_error *error) KM_CHECKED;

/* Only root can decrypt a systemd credential. If `key` is one, this leaves its value in the runtime
 * directory of keymootd.service, where km_storage_key_take_over finds it. Does nothing if that
 * directory is missing. Errors: KM_ERR_IO, and as km_storage_key_get. */
enum km_err km_storage_key_hand_over(const struct km_storage_key *key,
                                     struct km_error *error) KM_CHECKED;

/* Reads and removes what km_storage_key_hand_over has left. The caller frees `ret`. Returns false
 * if there is nothing. */
bool km_storage_key_take_over(const struct km_storage_key *key, struct km_secret *ret);

/* --- files --- */

/* Extracts the storage key from the `content` of a key file, which may be plain. */
void km_storage_parse(const struct km_secret *content, struct km_storage_key *ret);

/* Replaces `content`, which was read from `path`, with its plaintext. A plain one is not changed.
 * Errors: KM_ERR_BUSY (the hardware failed), KM_ERR_CONF (the file is damaged), KM_ERR_NOMEM. */
enum km_err km_storage_unseal(const char *path, struct km_secret *content,
                              struct km_error *error) KM_CHECKED;

/* Replaces the plaintext `content` with a file that is encrypted under `key`, unless that stands
 * for a plain file. Errors: KM_ERR_NOMEM, KM_ERR_CRYPTO, and as km_storage_key_get. */
enum km_err km_storage_seal(const struct km_storage_key *key, struct km_secret *content,
                            struct km_error *error) KM_CHECKED;
