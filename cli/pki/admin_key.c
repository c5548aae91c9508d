/* SPDX-License-Identifier: Apache-2.0
 *
 * Encrypts and decrypts the keys of CAs, officers and operators. A passphrase gives standard
 * encrypted PKCS#8, which works on any machine and with `openssl pkey`. Timers need an operator's
 * and an auditor's key unattended, so each file in the server's admin/ has a second PEM block: the
 * same key, encrypted under the server's hardware (storage_key.h).
 */
#include "config.h"

#include "cli/pki/admin_key.h"

#include "cli/core/daemon.h"
#include "cli/pki/identity.h"
#include "cli/pki/local_server.h"
#include "cli/pki/pki.h"
#include "cli/pki/token_key.h"
#include "common/program/command/pin.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/terminal.h"
#include "common/util/text.h"
#include "common/util/try.h"
#include "common/seal/secret_source.h"

#include <libgen.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/pkcs12.h>
#include <openssl/x509v3.h>
#include <pthread.h>
#include <string.h>
#include <sys/stat.h>

#define VARIABLE "KEYMOOT_PASSPHRASE_FILE"
#define KEY_FILE_MAX (64 * 1024)

/* A thief can guess offline. OpenSSL's default of 2,048 iterations would hardly slow that. */
#define PASSPHRASE_MIN 12
#define PBKDF2_ITERATIONS 600000
#define SALT_LEN 16

/* A command asks only once, and a pipe can be read only once. */
static struct km_secret entered;
static struct km_secret chosen; /* for new keys */
static bool is_required;
static bool is_preferred;
static bool may_prompt = true;
static char issuer_key[PKI_PATH_MAX + 8]; /* the path of the CA's key, or empty */

struct path {
    char text[PATH_MAX + 32];
};

/* Returns the path of `name` in the directory of the file `other`, without links if it exists. */
static struct path path_beside(const char *other, const char *name)
{
    char copy[PATH_MAX];
    char resolved[PATH_MAX];
    struct path path;

    snprintf(copy, sizeof(copy), "%s", other);
    const char *directory = dirname(copy);
    snprintf(path.text, sizeof(path.text), "%s/%s",
             realpath(directory, resolved) ? resolved : directory, name);
    return path;
}

/* Finds a server with an encrypted master key from the file `near`. */
static bool find_protected_server(const char *near, struct local_server *ret)
{
    local_server_fini(ret);
    *ret = (struct local_server){0};
    return local_server_find(near, NULL /* cluster */, ret) &&
           km_source_protection(ret->conf.master_key) != KM_PROTECTION_NONE;
}

static void replace_with_copy(struct km_secret *secret, const struct km_secret *from)
{
    km_secret_free(secret);
    km_check_allocation(km_secret_new_from(secret, from->data, from->len) == KM_OK);
}

/* --- passphrases --- */

void admin_key_forbid_prompts(void)
{
    may_prompt = false;
}

static enum km_err prompt(const char *name, struct km_secret *ret, struct km_error *error)
{
    if (may_prompt && pin_read(name, NULL /* the terminal */, ret, NULL) == KM_OK)
        return KM_OK;
    return km_fail(error, KM_ERR_CONF,
                   "cannot get the %s" KM_REMEDY
                   "type it at a terminal, or name a file or env:VARIABLE in " VARIABLE,
                   name);
}

/* Refuses a `source` that is a file below the `directory` of a server. */
static enum km_err check_outside(const char *source, const char *directory, struct km_error *error)
{
    char file[PATH_MAX];
    char top[PATH_MAX];
    struct stat st;

    if (!realpath(source, file) || stat(file, &st) != 0 || !S_ISREG(st.st_mode) ||
        !realpath(directory, top) || strncmp(file, top, strlen(top)) != 0 ||
        file[strlen(top)] != '/')
        return KM_OK;

    return km_fail(error, KM_ERR_CONF,
                   VARIABLE " names %s, which a thief would get with the server's keys" KM_REMEDY
                            "shred it, and use a pipe, env:VARIABLE or a file on another disk",
                   source);
}

static enum km_err read_source(const char *source, struct km_error *error)
{
    KM_CLEANUP(local_server_fini) struct local_server server = {0};

    if (km_file_exists(source) && find_protected_server(source, &server)) {
        KM_TRY(check_outside(source, path_beside(server.path, ".").text, error));
        KM_TRY(check_outside(source, server.conf.data_dir, error));
    }

    return pin_read("passphrase", source, &entered, error);
}

/* Fills `entered` with the passphrase of the key in `path`. */
static enum km_err enter_passphrase(const char *path, struct km_error *error)
{
    const char *source = pin_get_variable(VARIABLE);
    char name[PATH_MAX + 32];

    if (source)
        return entered.len > 0 ? KM_OK : read_source(source, error);

    km_secret_free(&entered);
    snprintf(name, sizeof(name), "passphrase of %s", path);
    return prompt(name, &entered, error);
}

static enum km_err read_new_passphrase(const char *what, struct km_secret *ret,
                                       struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret again = KM_SECRET_EMPTY;
    char name[PATH_MAX + 32];

    if (pin_get_variable(VARIABLE)) {
        KM_TRY(enter_passphrase(what, error));
        replace_with_copy(ret, &entered);
        return KM_OK;
    }

    snprintf(name, sizeof(name), "new passphrase for %s", what);
    KM_TRY(prompt(name, ret, error));
    KM_TRY(prompt("same passphrase again", &again, error));
    if (!km_secret_equal(ret, &again))
        return km_fail(error, KM_ERR_CONF,
                       "the two passphrases differ" KM_REMEDY "repeat this command");
    return KM_OK;
}

/* Fills `chosen`. `what` names the keys that get it. */
static enum km_err choose_passphrase(const char *what, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret passphrase = KM_SECRET_EMPTY;

    if (chosen.len > 0)
        return KM_OK;

    KM_TRY(read_new_passphrase(what, &passphrase, error));
    KM_TRY(pin_make_new("passphrase", pin_get_variable(VARIABLE), &passphrase, error));
    if (passphrase.len < PASSPHRASE_MIN)
        return km_fail(error, KM_ERR_CONF,
                       "the passphrase for %s is too short" KM_REMEDY
                       "choose at least %d characters",
                       what, PASSPHRASE_MIN);

    chosen = km_secret_take(&passphrase);
    return KM_OK;
}

enum km_err admin_key_require_passphrase(const char *directory, struct km_error *error)
{
    const char *source = pin_get_variable(VARIABLE);

    if (source)
        KM_TRY(check_outside(source, directory, error));

    is_required = true;
    return choose_passphrase("the CA's and the administrators' keys", error);
}

void admin_key_prefer_passphrase(void)
{
    is_preferred = true;
}

/* --- reading --- */

/* Returns the position of the line `begin` in `content`, or NULL. */
static const uint8_t *find_block(const struct km_secret *content, const char *begin)
{
    return content->len > 0 ? memmem(content->data, content->len, begin, strlen(begin)) : NULL;
}

/* The caller frees `ret`. */
static enum km_err read_file(const char *path, struct km_secret *ret, struct km_error *error)
{
    uint8_t *text = NULL;
    size_t len = 0;

    KM_TRY(km_file_read(path, KEY_FILE_MAX, &text, &len, error));
    km_check_allocation(len == 0 || km_secret_new_from(ret, text, len) == KM_OK);
    km_wipe(text, len);
    free(text);
    return KM_OK;
}

static void replace_with_text(struct km_secret *secret, BIO *text)
{
    ProtobufCBinaryData bytes = identity_bio_bytes(text);

    replace_with_copy(secret, &(struct km_secret){.data = bytes.data, .len = bytes.len});
}

/* Replaces `content` with its plaintext if `passphrase`, which may be empty, is the right one. */
static bool try_passphrase(struct km_secret *passphrase, struct km_secret *content)
{
    if (passphrase->len == 0)
        return false;

    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(content->data, (int)content->len);
    KM_CLEANUP(km_pkey_freep)
    EVP_PKEY *key = pem ? PEM_read_bio_PrivateKey(pem, NULL, km_pem_passphrase, passphrase) : NULL;

    ERR_clear_error();
    if (!key)
        return false;

    KM_CLEANUP(km_bio_freep) BIO *plain = identity_key_pem(key);
    replace_with_text(content, plain);
    return true;
}

static bool try_entered(struct km_secret *content)
{
    const struct km_text_forms forms =
        km_text_forms_of((ProtobufCBinaryData){entered.len, entered.data});

    for (size_t i = 0; i < forms.n; i++) {
        struct km_secret form = {.data = forms.items[i].data, .len = forms.items[i].len};

        if (try_passphrase(&form, content))
            return true;
    }

    return false;
}

/* Replaces `content` with its plaintext if it has a block that this machine's hardware decrypts.
 * Otherwise sets `cause`, unless there is no such block. */
static bool try_hardware(const char *path, struct km_secret *content, struct km_error *cause)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(content->data, (int)content->len);
    KM_CLEANUP(km_secret_free) struct km_secret sealed = KM_SECRET_EMPTY;
    uint8_t *block = NULL;
    long len = 0;

    if (pem && PEM_bytes_read_bio(&block, &len, NULL, PKI_SEALED_BLOCK, pem, NULL, (char[]){""}) &&
        len > 0)
        km_check_allocation(km_secret_new_from(&sealed, block, (size_t)len) == KM_OK);
    OPENSSL_free(block);
    ERR_clear_error();

    if (sealed.len == 0 || cli_unseal_tls_key(path, &sealed, cause) != KM_OK)
        return false;

    km_secret_free(content);
    *content = km_secret_take(&sealed);
    return true;
}

static enum km_err decrypt(const char *path, struct km_secret *content, struct km_error *error)
{
    struct km_error hardware = {0};

    if (try_entered(content) || try_passphrase(&chosen, content) ||
        try_hardware(path, content, &hardware))
        return KM_OK;

    enum km_err err = enter_passphrase(path, error);
    if (err && hardware.cause[0] != '\0')
        return km_fail(error, err,
                       "%s, or give the key's passphrase" KM_REMEDY
                       "on a new server, run `keymoot master-key protect`",
                       hardware.cause);
    if (!err && !try_entered(content))
        return km_fail(error, KM_ERR_DENIED, "cannot decrypt %s" KM_REMEDY "check its passphrase",
                       path);
    return err;
}

/* A command reads its key for each connection, and a decryption takes about half a second. So the
 * last key stays in memory until the command ends, as the key of an open connection does. */
static enum km_err decrypt_once(const char *path, struct km_secret *content, struct km_error *error)
{
    static struct km_secret last_encrypted;
    static struct km_secret last_plain;

    if (!km_secret_equal(content, &last_encrypted)) {
        KM_CLEANUP(km_secret_free) struct km_secret plain = KM_SECRET_EMPTY;

        replace_with_copy(&plain, content);
        KM_TRY(decrypt(path, &plain, error));
        replace_with_copy(&last_encrypted, content);
        replace_with_copy(&last_plain, &plain);
    }

    replace_with_copy(content, &last_plain);
    return KM_OK;
}

/* A token locks after a few wrong PINs, so it gets none that was meant for a file, and none twice.
 */
static enum km_err open_token(const char *path, struct km_secret *content, struct km_error *error)
{
    static struct km_secret pin;
    static struct km_error failure;
    const char *source = pin_get_variable(VARIABLE);
    char name[PATH_MAX + 32];

    if (failure.cause[0] != '\0')
        return km_fail_from(error, KM_ERR_DENIED, &failure);

    snprintf(name, sizeof(name), "PIN of the token in %s", path);
    if (pin.len == 0 && token_key_needs_pin(content))
        KM_TRY(source ? pin_read(name, source, &pin, error) : prompt(name, &pin, error));

    enum km_err err = token_key_open(path, &pin, content, &failure);
    return err ? km_fail_from(error, err, &failure) : KM_OK;
}

enum km_err admin_key_filter(const char *path, struct km_secret *content, struct km_error *error)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

    bool is_in_token = token_key_is_uri(content);
    if (!is_in_token && !find_block(content, PKI_BEGIN(PEM_STRING_PKCS8)))
        return cli_unseal_tls_key(path, content, error);

    /* Some commands connect to each server from a thread of its own. */
    pthread_mutex_lock(&lock);
    enum km_err err =
        is_in_token ? open_token(path, content, error) : decrypt_once(path, content, error);
    pthread_mutex_unlock(&lock);
    return err;
}

/* --- writing --- */

enum admin_key_kind admin_key_kind_of_role(enum km_role role)
{
    if (role == KM_ROLE_OPERATOR)
        return ADMIN_KEY_OPERATOR;
    if (role == KM_ROLE_AUDITOR)
        return ADMIN_KEY_AUDITOR;
    return role == KM_ROLE_OFFICER ? ADMIN_KEY_CA_OR_OFFICER : ADMIN_KEY_NONE;
}

enum admin_key_kind admin_key_kind_of(X509 *cert)
{
    struct km_identity identity;

    if (X509_check_ca(cert) == 1)
        return ADMIN_KEY_CA_OR_OFFICER;
    if (km_identity_of(cert, &identity) != KM_OK)
        return ADMIN_KEY_NONE;
    return admin_key_kind_of_role(identity.role);
}

static enum km_err encrypt(const char *path, EVP_PKEY *key, struct km_secret *ret,
                           struct km_error *error)
{
    KM_TRY(choose_passphrase(path, error));

    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_mem());
    PKCS8_PRIV_KEY_INFO *plain = EVP_PKEY2PKCS8(key);
    X509_SIG *encrypted =
        plain ? PKCS8_encrypt(-1 /* PBES2 */, EVP_aes_256_cbc(), (const char *)chosen.data,
                              (int)chosen.len, NULL, SALT_LEN, PBKDF2_ITERATIONS, plain)
              : NULL;
    bool is_written = pem && encrypted && PEM_write_bio_PKCS8(pem, encrypted) == 1;

    X509_SIG_free(encrypted);
    PKCS8_PRIV_KEY_INFO_free(plain);
    if (!is_written)
        return km_fail(error, KM_ERR_CRYPTO, "cannot encrypt %s: %s", path, km_openssl_reason());

    replace_with_text(ret, pem);
    return KM_OK;
}

/* Gives `content`, which has `key` under a passphrase, a block for the hardware of the server
 * `conf`, in place of any that it has. */
static enum km_err add_sealed_block(const struct km_server_conf *conf, EVP_PKEY *key,
                                    struct km_secret *content, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret sealed = KM_SECRET_EMPTY;
    KM_CLEANUP(km_bio_freep) BIO *plain = identity_key_pem(key);
    KM_CLEANUP(km_bio_freep) BIO *text = BIO_new(BIO_s_mem());
    const uint8_t *old = find_block(content, PKI_BEGIN(PKI_SEALED_BLOCK));
    int kept_len = (int)(old ? (size_t)(old - content->data) : content->len);
    struct km_storage_key storage;
    char path[PATH_MAX];

    if (!km_source_path(conf->master_key, path))
        return km_fail(error, KM_ERR_CONF, "the master key in %s is not a file", conf->path);

    replace_with_text(&sealed, plain);
    cli_prepare_key_file(NULL, conf->path);
    KM_TRY(km_master_key_file_storage(path, &storage, error));
    KM_TRY(km_storage_seal(&storage, &sealed, error));

    km_check_allocation(text && BIO_write(text, content->data, kept_len) == kept_len &&
                        PEM_write_bio(text, PKI_SEALED_BLOCK, "", sealed.data, (long)sealed.len) >
                            0);
    replace_with_text(content, text);
    return KM_OK;
}

/* True if the key in `path` needs a block for the hardware of the server `conf`. */
static bool is_for_timers(const struct km_server_conf *conf, const char *path,
                          enum admin_key_kind kind)
{
    const struct path example = path_beside(conf->path, "admin/operator.key");

    return (kind == ADMIN_KEY_OPERATOR || kind == ADMIN_KEY_AUDITOR) &&
           strcmp(path_beside(path, ".").text, path_beside(example.text, ".").text) == 0;
}

static bool is_beside_server(const char *path, enum admin_key_kind kind)
{
    KM_CLEANUP(local_server_fini) struct local_server server = {0};

    return local_server_find(path_beside(path, "-").text, NULL /* cluster */, &server) &&
           is_for_timers(&server.conf, path, kind);
}

void admin_key_set_issuer(const char *ca_dir)
{
    snprintf(issuer_key, sizeof(issuer_key), "%s/ca.key", ca_dir);
}

enum km_err admin_key_encode(const char *path, EVP_PKEY *key, enum admin_key_kind kind,
                             struct km_secret *ret, struct km_error *error)
{
    KM_CLEANUP(local_server_fini) struct local_server server = {0};
    KM_CLEANUP(km_bio_freep) BIO *plain = identity_key_pem(key);

    replace_with_text(ret, plain);
    if (is_preferred && !is_beside_server(path, kind))
        return encrypt(path, key, ret, error);
    if (kind == ADMIN_KEY_NONE)
        return KM_OK;

    /* An operator's key on another machine stays plain, because timers use it. */
    bool has_issuer = issuer_key[0] != '\0';
    if (is_required ||
        (kind == ADMIN_KEY_CA_OR_OFFICER && has_issuer && pki_key_needs_passphrase(issuer_key)))
        return encrypt(path, key, ret, error);

    /* The file may not exist yet, so look from its directory. */
    if (!find_protected_server(path_beside(path, "-").text, &server) &&
        !(has_issuer && find_protected_server(issuer_key, &server)))
        return KM_OK;

    bool needs_block = is_for_timers(&server.conf, path, kind);
    if (needs_block || (kind != ADMIN_KEY_AUDITOR &&
                        local_server_shares_disk(&server, path_beside(path, ".").text)))
        KM_TRY(encrypt(path, key, ret, error));
    return needs_block ? add_sealed_block(&server.conf, key, ret, error) : KM_OK;
}

/* --- the keys that are on a server already --- */

/* `content` is that of the file `path`, and is changed. */
static enum km_err protect_key(const struct km_server_conf *conf, const char *path,
                               bool needs_block, struct km_secret *content, struct km_error *error)
{
    enum km_protection protection = km_source_protection(conf->master_key);
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;

    KM_TRY(km_tls_key_read(path, KM_ROLE_OPERATOR, &key, error));
    if (protection == KM_PROTECTION_NONE) /* the timers have no other way to use it */
        KM_TRY(admin_key_encode(path, key, ADMIN_KEY_NONE, content, error));
    else if (!find_block(content, PKI_BEGIN(PEM_STRING_PKCS8)))
        KM_TRY(encrypt(path, key, content, error));
    if (protection != KM_PROTECTION_NONE && needs_block)
        KM_TRY(add_sealed_block(conf, key, content, error));

    KM_TRY(km_file_write(path, 0600, content->data, content->len, KM_FILE_REPLACE, error));
    km_print(stdout, "The key %s is %s.\n", path,
             needs_block ? km_protection_text(protection) : "encrypted under the passphrase");
    return KM_OK;
}

/* Protects the key in `path`, which ends in .key, if the certificate beside it calls for that. */
static enum km_err protect_pair(const struct km_server_conf *conf, const char *path,
                                struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *certs = NULL;
    KM_CLEANUP(km_secret_free) struct km_secret content = KM_SECRET_EMPTY;
    bool has_hardware = km_source_protection(conf->master_key) != KM_PROTECTION_NONE;
    char cert_path[PATH_MAX];

    snprintf(cert_path, sizeof(cert_path), "%.*s.crt", (int)(strlen(path) - strlen(".key")), path);
    KM_TRY(read_file(path, &content, error));

    if (!km_file_exists(cert_path)) {
        if (has_hardware && find_block(&content, "PRIVATE KEY-----") &&
            !find_block(&content, PKI_BEGIN(PEM_STRING_PKCS8)))
            km_log(KM_LOG_WARN,
                   "%s stays plain, because no certificate beside it says whose key it is; move it "
                   "off this server",
                   path);
        return KM_OK;
    }

    KM_TRY(pki_read_certs(cert_path, &certs, error));

    enum admin_key_kind kind = admin_key_kind_of(sk_X509_value(certs, 0));
    bool needs_block = is_for_timers(conf, path, kind);
    bool uses_hardware = find_block(&content, PKI_BEGIN(PKI_SEALED_BLOCK)) ||
                         km_tls_key_protection(path, NULL) != KM_PROTECTION_NONE;
    bool is_exposed = kind != ADMIN_KEY_NONE && kind != ADMIN_KEY_AUDITOR &&
                      !token_key_is_uri(&content) &&
                      !find_block(&content, PKI_BEGIN(PEM_STRING_PKCS8));

    if (has_hardware ? needs_block || is_exposed : needs_block && uses_hardware)
        return protect_key(conf, path, needs_block, &content, error);
    return KM_OK;
}

/* Follows no link to a directory, except one named pki. */
static enum km_err protect_directory(const struct km_server_conf *conf, const char *directory,
                                     struct km_error *error)
{
    KM_CLEANUP(globfree) glob_t files = {0};

    if (!pki_list_files(directory, "{*,.[!.]*}", &files))
        return km_fail(error, KM_ERR_IO, "cannot look for plain keys in %s", directory);

    for (size_t i = 0; i < files.gl_pathc; i++) {
        const char *path = files.gl_pathv[i];
        const char *name = strrchr(path, '/') + 1;
        const char *suffix = strrchr(name, '.');
        struct stat st;

        if ((strcmp(name, "pki") == 0 ? stat : lstat)(path, &st) == 0 && S_ISDIR(st.st_mode))
            KM_TRY(protect_directory(conf, path, error));
        else if (suffix && strcmp(suffix, ".key") == 0 && km_file_exists(path))
            KM_TRY(protect_pair(conf, path, error));
    }

    return KM_OK;
}

enum km_err admin_keys_protect(const struct km_server_conf *conf, struct km_error *error)
{
    return protect_directory(conf, path_beside(conf->path, "admin").text, error);
}
