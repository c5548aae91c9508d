/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads custodians' certificates, and implements `keymoot backup share`. A share is decrypted
 * with the private key alone, so it survives the renewal or loss of the certificate. Main
 * thread.
 */
#include "cli/cluster/custodian.h"

#include "cli/client/cluster.h"
#include "cli/core/input.h"
#include "cli/pki/admin_key.h"
#include "cli/pki/pki.h"

#include "common/backup/file.h"
#include "common/util/log.h"
#include "common/util/sha256.h"
#include "common/util/try.h"

#include <glob.h>
#include <openssl/cms.h>
#include <openssl/pem.h>
#include <string.h>

static bool compute_key_id(const EVP_PKEY *key, uint8_t ret[KM_SHA256_LEN])
{
    uint8_t *der = NULL;
    int len = key ? i2d_PUBKEY(key, &der) : 0;

    if (len > 0)
        km_sha256(der, (size_t)len, ret);
    OPENSSL_free(der);
    return len > 0;
}

/* No CA is above an enrolled custodian. The servers refuse a backup unless they list the key. */
static bool is_enrolled_custodian(X509 *cert, const char *cluster, struct km_identity *ret)
{
    return km_identity_of(cert, ret) == KM_OK && ret->is_enrolled && !ret->is_workload &&
           ret->role == KM_ROLE_CUSTODIAN && strcmp(ret->cluster, cluster) == 0;
}

static enum km_err read_custodian(const char *path, const struct km_client_conf *conf,
                                  struct custodian *ret, struct km_error *error)
{
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *chain = NULL;

    if (pki_read_certs(path, &chain, error) != KM_OK)
        return KM_ERR_CONF;

    enum km_err err = KM_OK;
    if (!is_enrolled_custodian(sk_X509_value(chain, 0), conf->cluster, &ret->identity))
        err = km_backup_check_chain(chain, conf->ca, conf->cluster, KM_ROLE_CUSTODIAN,
                                    &ret->identity, error);
    ret->certificate = sk_X509_shift(chain);

    if (!err && !compute_key_id(X509_get0_pubkey(ret->certificate), ret->key_id))
        err = km_fail(error, KM_ERR_CRYPTO, "unusable public key");
    if (err)
        return km_fail_amended(error, KM_ERR_CONF,
                               "%s is not a custodian of cluster %s: %s" KM_REMEDY
                               "see `keymoot pki issue custodian/NAME`",
                               path, conf->cluster, error->cause);

    int len = i2d_X509(ret->certificate, &ret->der.data);
    km_check_allocation(len > 0);
    ret->der.len = (size_t)len;

    /* Refusing would stop scheduled backups. */
    if (km_validity_of(ret->certificate).end_s <= time(NULL))
        km_log(KM_LOG_WARN,
               "%s has expired; check that this custodian still has the key, and renew it", path);
    return KM_OK;
}

static bool is_same_custodian(const struct custodian *a, const struct custodian *b)
{
    return strcmp(a->identity.uri, b->identity.uri) == 0 ||
           memcmp(a->key_id, b->key_id, sizeof(a->key_id)) == 0;
}

static enum km_err add_custodian(const char *path, const struct km_client_conf *conf,
                                 struct custodian list[KM_SHARES_MAX], unsigned n,
                                 struct km_error *error)
{
    if (n == KM_SHARES_MAX)
        return km_fail(error, KM_ERR_CONF, "too many custodians: %d at most", KM_SHARES_MAX);

    KM_TRY(read_custodian(path, conf, &list[n], error));
    for (unsigned i = 0; i < n; i++)
        if (is_same_custodian(&list[i], &list[n]))
            return km_fail(error, KM_ERR_CONF,
                           "%s repeats the name or key of %s" KM_REMEDY "name each custodian once",
                           path, list[i].identity.uri);
    return KM_OK;
}

enum km_err custodians_read(const char *paths, const struct km_client_conf *conf,
                            struct custodian ret[KM_SHARES_MAX], unsigned *ret_n,
                            struct km_error *error)
{
    unsigned n = 0;

    while (*paths != '\0') {
        size_t len = strcspn(paths, ",");
        char pattern[PKI_PATH_MAX];
        KM_CLEANUP(globfree) glob_t found = {0};

        snprintf(pattern, sizeof(pattern), "%.*s", (int)len, paths);
        paths += len + (paths[len] == ',');

        km_check_allocation(glob(pattern, GLOB_NOCHECK, NULL, &found) != GLOB_NOSPACE);
        for (size_t i = 0; i < found.gl_pathc; i++)
            KM_TRY(add_custodian(found.gl_pathv[i], conf, ret, n++, error));
    }

    *ret_n = n;
    return KM_OK;
}

void custodians_fini(struct custodian list[KM_SHARES_MAX])
{
    for (size_t i = 0; i < KM_SHARES_MAX; i++) {
        X509_free(list[i].certificate);
        OPENSSL_free(list[i].der.data);
    }
}

/* The servers know who is revoked, and whom the policy pins. Returns true unless they object. */
static bool ask_servers(const char *config, const struct custodian *list, unsigned n,
                        unsigned quorum, struct km_error *error)
{
    ProtobufCBinaryData certificates[KM_SHARES_MAX] = {0};
    Kmw__Backup body = KMW__BACKUP__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(cluster_free_client) struct km_client *client = NULL;

    if (cluster_open(config, cli_options.timeout_s, &client) != CLI_OK)
        return true;

    for (unsigned i = 0; i < n; i++)
        certificates[i] = list[i].der;

    body.custodians = certificates;
    body.n_custodians = n;
    body.quorum = quorum;
    request.dry_run = true;

    enum cli_exit code = cli_status_of(cluster_try_call(client, &request, &reply, error));
    if (code != CLI_OK || reply->rule[0] == '\0')
        return !cli_is_refusal(code);

    km_error_set(error, "the policy does not pin these custodians with this quorum, so %s",
                 reply->reason);
    return false;
}

bool custodians_check(const char *config, const char *paths, unsigned quorum, bool asks_servers,
                      struct km_error *error)
{
    struct custodian list[KM_SHARES_MAX] = {0};
    KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};
    unsigned n = 0;

    if (cluster_read_conf(config, &conf) != CLI_OK)
        return true;

    bool is_accepted = custodians_read(paths, &conf, list, &n, error) == KM_OK &&
                       (!asks_servers || ask_servers(config, list, n, quorum, error));

    custodians_fini(list);
    return is_accepted;
}

/* Unauthenticated ciphers and PKCS#1 v1.5 would let crafted files probe the custodian's key. */
static bool has_sound_algorithms(CMS_ContentInfo *cms)
{
    X509_ALGOR *transport = NULL;

    if (OBJ_obj2nid(CMS_get0_type(cms)) != NID_id_smime_ct_authEnvelopedData ||
        sk_CMS_RecipientInfo_num(CMS_get0_RecipientInfos(cms)) != 1)
        return false;

    CMS_RecipientInfo *recipient = sk_CMS_RecipientInfo_value(CMS_get0_RecipientInfos(cms), 0);
    return CMS_RecipientInfo_type(recipient) == CMS_RECIPINFO_AGREE ||
           (CMS_RecipientInfo_ktri_get0_algs(recipient, NULL, NULL, &transport) == 1 &&
            OBJ_obj2nid(transport->algorithm) == NID_rsaesOaep);
}

/* Accepts only a share of this backup, so that a crafted file cannot have other messages decrypted.
 */
static bool open_share(ProtobufCBinaryData sealed, const uint8_t *backup_id, EVP_PKEY *key,
                       unsigned *ret_number, uint8_t ret[KM_SHARE_LEN])
{
    const uint8_t *der = sealed.data;
    CMS_ContentInfo *cms = der ? d2i_CMS_ContentInfo(NULL, &der, (long)sealed.len) : NULL;
    KM_CLEANUP(km_bio_freep) BIO *out = BIO_new(BIO_s_secmem());
    char text[KM_SHARE_TEXT_SIZE] = "";

    bool is_open = cms && out && has_sound_algorithms(cms) &&
                   CMS_decrypt(cms, key, NULL, NULL, out, 0) == 1 &&
                   BIO_read(out, text, sizeof(text) - 1) > 0 &&
                   km_share_parse(text, backup_id, KM_SHARE_LEN, ret_number, ret) == KM_OK;

    km_wipe(text, sizeof(text));
    CMS_ContentInfo_free(cms);
    return is_open;
}

static bool print_share(const struct km_backup *backup, const Kmw__BackupShare *entry,
                        EVP_PKEY *key)
{
    const uint8_t *id = backup->header->id.data;
    const unsigned len = km_backup_key_len(backup);
    char text[KM_SHARE_TEXT_SIZE];
    uint8_t share[KM_SHARE_LEN_MAX];
    unsigned number;

    bool is_open = open_share(entry->sealed, id, key, &number, share);
    if (is_open && len > KM_SHARE_LEN) /* the server has encrypted the snapshot too */
        is_open = open_share(entry->inner, id, key, &number, share + KM_SHARE_LEN);

    if (is_open) {
        km_share_format(id, number, share, len, text);
        km_result_set("number=%u", number);
        if (!cli_options.is_json)
            puts(text);
        else if (!km_result_write_secret("share", text, strlen(text)))
            cli_exit(KM_LOG_FAILURE(CLI_FAILED, "cannot write to standard output"));
    }

    km_wipe(text, sizeof(text));
    km_wipe(share, sizeof(share));
    return is_open;
}

static enum cli_exit print_own_share(const struct km_backup *backup, const char *key_path)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    struct km_error error = {0};

    /* The key may come from a pipe or from any medium, so its file's type and mode do not count. */
    KM_TRY(cli_input_read(key_path, CLI_PEM_FILE_MAX, &text));
    if (admin_key_filter(key_path, &text, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new_mem_buf(text.data, (int)text.len);
    key = pem ? PEM_read_bio_PrivateKey(pem, NULL, NULL, NULL) : NULL;
    if (!key)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot read a private key from %s: %s", key_path,
                              km_openssl_reason());

    for (size_t i = 0; i < backup->header->n_shares; i++)
        if (print_share(backup, backup->header->shares[i], key))
            return CLI_OK;

    return KM_LOG_FAILURE(CLI_FAILED,
                          "%s has no share for %s" KM_REMEDY
                          "use the key that you had when the backup was taken",
                          backup->path, key_path);
}

enum cli_exit cli_backup_share(void)
{
    const char *from = NULL;
    const char *key = NULL;
    const char *ca = NULL;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &from, "FILE", .help = "backup file", .is_required = true},
        {"key-file", KM_OPT_TEXT, &key, "FILE", .help = "the custodian's private key",
         .is_required = true},
        {"ca", KM_OPT_TEXT, &ca, "FILE",
         .help = "first check the backup's signer against this CA certificate"},
        {0},
    };
    KM_CLEANUP(km_backup_fini) struct km_backup backup = {0};
    struct km_identity signer;

    cli_parse(options,
              "Give the printed line to the operator who runs `keymoot restore` or `keymoot backup "
              "verify`.",
              "monday.kmb --key-file alice.key --ca ca.crt");

    if (km_backup_read(from, &backup) != KM_OK)
        return CLI_FAILED;
    if (ca && km_backup_check_signer(&backup, ca, &signer) != KM_OK)
        return CLI_FAILED;
    return print_own_share(&backup, key);
}
