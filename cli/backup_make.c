/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot backup: fetches the whole state from a server and writes it to one file that only a quorum of recovery
 * custodians can open.
 */
#include "backup.h"
#include "cluster.h"

#include "../common/log.h"

#include <errno.h>
#include <inttypes.h>
#include <openssl/cms.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define MASTER_KEY_MAX 1024 /* bytes of its file */

struct custodian {
    char name[128];
    X509 *certificate; /* NULL: the share is printed */
};

/* PATH,PATH,... */
static enum km_err read_custodians(const char *paths, struct custodian *ret, unsigned *ret_n)
{
    unsigned n = 0;
    for (const char *at = paths; *at != '\0'; at += strcspn(at, ",") + (at[strcspn(at, ",")] == ',')) {
        char path[1024];
        snprintf(path, sizeof(path), "%.*s", (int)strcspn(at, ","), at);
        FILE *file = n < BACKUP_SHARES_MAX ? fopen(path, "re") : NULL;
        if (file) {
            ret[n].certificate = PEM_read_X509(file, NULL, NULL, NULL);
            fclose(file);
        }
        if (n == BACKUP_SHARES_MAX || !ret[n].certificate) {
            km_log(KM_LOG_ERROR, "%s: %s", path,
                   n == BACKUP_SHARES_MAX ? "too many custodians: 32 at most"
                   : !file                ? strerror(errno)
                                          : "no certificate in it");
            return KM_ERR_CONF;
        }
        const char *name = strrchr(path, '/');
        snprintf(ret[n].name, sizeof(ret[n].name), "%.127s", name ? name + 1 : path);
        n++;
    }
    *ret_n = n;
    return KM_OK;
}

/* A share that only the certificate's key opens (CMS EnvelopedData). */
static enum km_err seal_share(const struct custodian *to, const char *text, ProtobufCBinaryData *ret)
{
    STACK_OF(X509) *recipients = sk_X509_new_null();
    BIO *in = BIO_new_mem_buf(text, -1);
    CMS_ContentInfo *cms = NULL;
    int len = -1;
    if (recipients && in && sk_X509_push(recipients, to->certificate) > 0)
        cms = CMS_encrypt(recipients, in, EVP_aes_256_cbc(), CMS_BINARY);
    if (cms)
        len = i2d_CMS_ContentInfo(cms, &ret->data);
    CMS_ContentInfo_free(cms);
    BIO_free(in);
    sk_X509_free(recipients);
    if (len <= 0) {
        km_log(KM_LOG_ERROR, "%s: nothing can be encrypted to this certificate", to->name);
        return KM_ERR_CRYPTO;
    }
    ret->len = (size_t)len;
    return KM_OK;
}

/* The state behind `room` bytes that are left free. */
static enum cli_exit fetch(struct km_client *client, size_t room, uint8_t **ret, size_t *ret_len, uint64_t *ret_index)
{
    uint8_t *data = NULL;
    size_t at = 0, len = 1;
    uint64_t index = 0;
    enum cli_exit code = CLI_OK;
    while (code == CLI_OK && at < len) {
        Kmw__Backup ask = KMW__BACKUP__INIT;
        Kmw__Request request = KMW__REQUEST__INIT;
        Kmw__Reply *reply = NULL;
        ask.index = index;
        ask.offset = at;
        request.op_case = KMW__REQUEST__OP_BACKUP;
        request.backup = &ask;
        if ((code = cluster_ask(client, &request, NULL, &reply)) != CLI_OK)
            break;
        const Kmw__BackupReply *piece = reply->backup;
        if (reply->result_case == KMW__REPLY__RESULT_BACKUP && !data) {
            index = piece->index;
            len = piece->len;
            data = malloc(room + len);
        }
        if (reply->result_case != KMW__REPLY__RESULT_BACKUP || !data || piece->data.len == 0 ||
            piece->data.len > len - at) {
            km_log(KM_LOG_ERROR, "the server's answer is not a piece of the backup, or there is no memory for it");
            code = CLI_FAILED;
        } else {
            memcpy(data + room + at, piece->data.data, piece->data.len);
            at += piece->data.len;
            if (isatty(STDERR_FILENO))
                fprintf(stderr, "\r%zu of %zu KiB%s", at / 1024, len / 1024, at == len ? "\n" : "");
        }
        kmw__reply__free_unpacked(reply, NULL);
    }
    if (code != CLI_OK) {
        free(data);
        return code;
    }
    *ret = data;
    *ret_len = len;
    *ret_index = index;
    return CLI_OK;
}

static enum km_err read_master_key(const char *path, uint8_t ret[MASTER_KEY_MAX], size_t *ret_len)
{
    FILE *file = fopen(path, "re");
    *ret_len = file ? fread(ret, 1, MASTER_KEY_MAX, file) : 0;
    if (file)
        fclose(file);
    if (*ret_len > 0 && *ret_len < MASTER_KEY_MAX)
        return KM_OK;
    km_log(KM_LOG_ERROR, "%s: %s", path, !file ? strerror(errno) : "is no master key of `keymoot pki master-key`");
    return KM_ERR_CONF;
}

/* The shares into the head, or onto the standard output. */
static enum km_err hand_out(const struct custodian *custodians, const struct km_secret *shares, unsigned n,
                            Kmw__BackupShare *list)
{
    char text[BACKUP_SHARE_TEXT];
    enum km_err err = KM_OK;
    for (unsigned i = 0; i < n && err == KM_OK; i++) {
        backup_share_print(i + 1, shares->data + (size_t)i * BACKUP_KEY_LEN, text);
        if (custodians[i].certificate)
            err = seal_share(&custodians[i], text, &list[i].sealed);
        else
            printf("share %u: %s\n", i + 1, text);
    }
    km_wipe(text, sizeof(text));
    return err;
}

enum cli_exit cli_backup(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL, *out = NULL, *paths = NULL, *master_key = NULL;
    unsigned n = 0, quorum = 0, deadline_s = 0;
    const struct cli_option options[] = {
        {"out", CLI_TEXT, &out, "FILE", .help = "the backup; it must not be there yet", .is_required = true},
        {"quorum", CLI_NUMBER, &quorum, "M", .help = "how many custodians a restore needs", .is_required = true,
         .min = 1, .max = BACKUP_SHARES_MAX},
        {"custodians", CLI_TEXT, &paths, "CRT,CRT...",
         .help = "certificates: each gets a share that only its key opens"},
        {"shares", CLI_NUMBER, &n, "N", .help = "instead: prints N shares, for paper", .min = 1,
         .max = BACKUP_SHARES_MAX},
        {"master-key", CLI_TEXT, &master_key, "FILE",
         .help = "the servers' master key, to be in the backup; without it, keep it elsewhere"},
        CLUSTER_TIMEOUT_OPTION(&deadline_s),
        CLUSTER_CONFIG_OPTION(&config),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "One file with all tokens, keys, PINs and settings, and the master key. It is worth nothing without M of the "
        "shares.\n"
        "It needs an operator's certificate.",
        "--out monday.kmb --quorum 2 --custodians alice.crt,bob.crt,carol.crt --master-key /etc/keymoot/master.key"};
    struct custodian custodians[BACKUP_SHARES_MAX] = {0};
    struct km_secret key = KM_SECRET_EMPTY, shares = KM_SECRET_EMPTY;
    Kmw__BackupShare list[BACKUP_SHARES_MAX], *pointers[BACKUP_SHARES_MAX];
    Kmw__BackupHead head = KMW__BACKUP_HEAD__INIT;
    uint8_t master[MASTER_KEY_MAX], *payload = NULL;
    size_t master_len = 0, len = 0;
    struct km_client *client = NULL;
    Kmw__Reply *status = NULL;
    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_GO)
        return code;
    code = CLI_USAGE;
    if ((!paths) == (n == 0)) {
        km_log(KM_LOG_ERROR, "either --custodians or --shares says who can restore");
        return code;
    }
    if (paths && read_custodians(paths, custodians, &n) != KM_OK)
        goto out;
    if (quorum > n) {
        km_log(KM_LOG_ERROR, "--quorum %u of %u custodians: nobody could ever restore this", quorum, n);
        goto out;
    }
    code = CLI_FAILED;
    if (master_key && read_master_key(master_key, master, &master_len) != KM_OK)
        goto out;
    if ((code = cluster_open(config, deadline_s, &client)) != CLI_OK ||
        (code = cluster_ask_status(client, config, &status)) != CLI_OK ||
        (code = fetch(client, 4 + master_len, &payload, &len, &head.index)) != CLI_OK)
        goto out;
    code = CLI_FAILED;
    for (int i = 0; i < 4; i++)
        payload[i] = (uint8_t)(master_len >> (8 * i));
    memcpy(payload + 4, master, master_len);
    for (unsigned i = 0; i < n; i++) {
        kmw__backup_share__init(&list[i]);
        list[i].number = i + 1;
        list[i].custodian = custodians[i].name;
        pointers[i] = &list[i];
    }
    if (backup_split(n, quorum, &key, &shares) != KM_OK || hand_out(custodians, &shares, n, list) != KM_OK)
        goto out;
    head.version = 1;
    head.cluster = status->cluster_status->cluster;
    head.time_ms = (uint64_t)time(NULL) * 1000;
    head.quorum = quorum;
    head.n_shares = n;
    head.shares = pointers;
    if (backup_write(out, &head, &key, payload, 4 + master_len + len) == KM_OK) {
        printf("%s: cluster %s up to index %" PRIu64 "; any %u of %u shares restore it%s\n", out, head.cluster,
               head.index, quorum, n, master_len > 0 ? "" : ", with the master key, which is NOT in it");
        Kmw__BackupDone done = KMW__BACKUP_DONE__INIT;
        Kmw__Request request = KMW__REQUEST__INIT;
        Kmw__Reply *reply = NULL;

        done.index = head.index;
        request.op_case = KMW__REQUEST__OP_BACKUP_DONE;
        request.backup_done = &done;
        code = cluster_ask(client, &request, NULL, &reply);
        kmw__reply__free_unpacked(reply, NULL);
    }
    for (unsigned i = 0; i < n; i++)
        OPENSSL_free(list[i].sealed.data);
out:
    for (unsigned i = 0; i < BACKUP_SHARES_MAX; i++)
        X509_free(custodians[i].certificate);
    km_wipe(master, sizeof(master));
    if (payload)
        km_wipe(payload, 4 + master_len);
    free(payload);
    km_secret_free(&key);
    km_secret_free(&shares);
    if (status)
        kmw__reply__free_unpacked(status, NULL);
    km_client_free(client);
    return code;
}
