/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot restore and recover, and what a custodian does for the first: the ways back after a disaster. The data folder
 * itself is made by keymootd.
 */
#include "backup.h"
#include "daemon.h"
#include "file.h"

#include "../common/log.h"

#include <errno.h>
#include <inttypes.h>
#include <openssl/cms.h>
#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <termios.h>
#include <time.h>
#include <unistd.h>

/* A line of the standard input, not shown while it is typed. */
static bool read_hidden(char *ret, size_t size)
{
    struct termios old, hidden;
    bool is_terminal = tcgetattr(STDIN_FILENO, &old) == 0;
    hidden = old;
    hidden.c_lflag &= ~(tcflag_t)ECHO;
    if (is_terminal)
        tcsetattr(STDIN_FILENO, TCSAFLUSH, &hidden);
    bool is_read = fgets(ret, (int)size, stdin) != NULL;
    if (is_terminal) {
        tcsetattr(STDIN_FILENO, TCSAFLUSH, &old);
        fputc('\n', stderr);
    }
    if (is_read)
        ret[strcspn(ret, " \r\n")] = '\0';
    return is_read;
}

static enum cli_exit ask_shares(const struct backup *backup, struct km_secret *ret_key)
{
    struct km_secret shares = KM_SECRET_EMPTY;
    uint8_t numbers[BACKUP_SHARES_MAX] = {0}, share[BACKUP_KEY_LEN];
    char line[2 * BACKUP_SHARE_TEXT];
    unsigned n = 0, number;
    enum cli_exit code = CLI_FAILED;
    if (km_secret_new(&shares, (size_t)backup->head->quorum * BACKUP_KEY_LEN) != KM_OK)
        return code;
    while (n < backup->head->quorum) {
        fprintf(stderr, "share %u of %u: ", n + 1, backup->head->quorum);
        if (!read_hidden(line, sizeof(line))) {
            km_log(KM_LOG_ERROR, "%u shares are too few: %u are needed", n, backup->head->quorum);
            goto out;
        }
        if (backup_share_read(line, &number, share) != KM_OK)
            fprintf(stderr, "that is no share, or has a typing error: km1-NUMBER-...\n");
        else if (memchr(numbers, (int)number, n))
            fprintf(stderr, "share %u was given already\n", number);
        else {
            memcpy(shares.data + (size_t)n * BACKUP_KEY_LEN, share, sizeof(share));
            numbers[n++] = (uint8_t)number;
        }
    }
    if (backup_combine(numbers, &shares, n, ret_key) == KM_OK)
        code = CLI_OK;
out:
    km_wipe(line, sizeof(line));
    km_wipe(share, sizeof(share));
    km_secret_free(&shares);
    return code;
}

/* Runs keymootd --restore with the state on its standard input. */
static enum cli_exit feed(const char *config, const uint8_t *state, size_t len)
{
    int ends[2], status = 0;
    if (pipe(ends) != 0) {
        km_log(KM_LOG_ERROR, "no pipe: %s", strerror(errno));
        return CLI_FAILED;
    }
    pid_t pid = fork();
    if (pid == 0) {
        char *arguments[] = {"keymootd", "--restore", "--config", (char *)config, NULL};
        dup2(ends[0], STDIN_FILENO);
        close(ends[0]);
        close(ends[1]);
        cli_become_daemon(arguments);
        _exit(CLI_FAILED);
    }
    close(ends[0]);
    for (size_t at = 0; pid > 0 && at < len;) {
        ssize_t n = write(ends[1], state + at, len - at);
        if (n <= 0 && errno != EINTR)
            break; /* it says itself why it does not read on */
        at += n > 0 ? (size_t)n : 0;
    }
    close(ends[1]);
    if (pid < 0 || waitpid(pid, &status, 0) != pid || !WIFEXITED(status))
        return CLI_FAILED;
    return WEXITSTATUS(status) == 0 ? CLI_OK : CLI_FAILED;
}

/* A master key that is there already has to be the same. */
static enum cli_exit put_master_key(const char *path, const uint8_t *master, size_t len)
{
    uint8_t old[1024];
    FILE *file = fopen(path, "re");
    if (!file)
        return cli_file_write(path, 0600, master, len, false) == KM_OK ? CLI_OK : CLI_FAILED;
    bool is_same = fread(old, 1, sizeof(old), file) == len && memcmp(old, master, len) == 0;
    fclose(file);
    km_wipe(old, sizeof(old));
    if (!is_same)
        km_log(KM_LOG_ERROR, "%s: is another master key than the backup's: move it away first", path);
    return is_same ? CLI_OK : CLI_FAILED;
}

enum cli_exit cli_restore(const struct cli_command *self, int argc, char **argv)
{
    const char *from = NULL, *config = NULL, *master_key = NULL;
    const struct cli_option options[] = {
        {"from", CLI_TEXT, &from, "FILE", .help = "the backup", .is_required = true},
        {"config", CLI_TEXT, &config, "FILE", .help = "server.conf of this machine's server", .is_required = true},
        {"master-key", CLI_TEXT, &master_key, "FILE",
         .help = "where the master key out of the backup goes, as server.conf names it"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Run it on the machine of each server under [members], with the same backup, then start keymootd. It asks for "
        "the custodians'\n"
        "shares, one line each. An existing data folder is never touched.",
        "--from monday.kmb --config /etc/keymoot/server.conf --master-key /etc/keymoot/master.key"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_GO)
        return code;

    struct km_secret key = KM_SECRET_EMPTY;
    struct backup backup = {0};
    char when[40];
    if (backup_read(from, &backup) != KM_OK)
        return CLI_FAILED;
    time_t at = (time_t)(backup.head->time_ms / 1000);
    strftime(when, sizeof(when), "%Y-%m-%d %H:%M UTC", gmtime(&at));
    fprintf(stderr, "%s: cluster %s of %s, index %" PRIu64 "; any %u of these shares are needed:\n", from,
            backup.head->cluster, when, backup.head->index, backup.head->quorum);
    for (size_t i = 0; i < backup.head->n_shares; i++)
        fprintf(stderr, "  %u %s\n", backup.head->shares[i]->number,
                backup.head->shares[i]->custodian[0] != '\0' ? backup.head->shares[i]->custodian : "(printed)");
    if ((code = ask_shares(&backup, &key)) != CLI_OK)
        goto out;
    code = CLI_FAILED;
    if (backup_open(&backup, &key) != KM_OK)
        goto out;
    size_t master_len = 0;
    for (int i = 0; i < 4 && backup.payload_len >= 4; i++)
        master_len |= (size_t)backup.payload[i] << (8 * i);
    if (backup.payload_len < 4 || master_len > backup.payload_len - 4) {
        km_log(KM_LOG_ERROR, "%s: damaged", from);
        goto out;
    }
    if (master_len > 0 && !master_key)
        fprintf(stderr, "the backup has the master key: --master-key FILE would write it\n");
    if (master_len > 0 && master_key && put_master_key(master_key, backup.payload + 4, master_len) != CLI_OK)
        goto out;
    code = feed(config, backup.payload + 4 + master_len, backup.payload_len - 4 - master_len);
out:
    km_secret_free(&key);
    backup_free(&backup);
    return code;
}

enum cli_exit cli_backup_share(const struct cli_command *self, int argc, char **argv)
{
    const char *from = NULL, *certificate = NULL, *key = NULL;
    const struct cli_option options[] = {
        {"from", CLI_TEXT, &from, "FILE", .help = "the backup", .is_required = true},
        {"certificate", CLI_TEXT, &certificate, "FILE", .help = "the custodian's certificate", .is_required = true},
        {"key", CLI_TEXT, &key, "FILE", .help = "its private key", .is_required = true},
        {0},
    };
    const struct cli_usage usage = {options, "The custodian runs it, and gives the line to whoever restores.",
                                    "--from monday.kmb --certificate alice.crt --key alice.key"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_GO)
        return code;
    struct backup backup = {0};
    FILE *certificate_file = fopen(certificate, "re"), *key_file = fopen(key, "re");
    X509 *own = certificate_file ? PEM_read_X509(certificate_file, NULL, NULL, NULL) : NULL;
    EVP_PKEY *private = key_file ? PEM_read_PrivateKey(key_file, NULL, NULL, NULL) : NULL;
    code = CLI_FAILED;
    if (!own || !private)
        km_log(KM_LOG_ERROR, "%s: cannot be read as a %s", !own ? certificate : key,
               !own ? "certificate" : "private key");
    else if (backup_read(from, &backup) == KM_OK) {
        for (size_t i = 0; i < backup.head->n_shares && code != CLI_OK; i++) {
            const ProtobufCBinaryData *sealed = &backup.head->shares[i]->sealed;
            const uint8_t *at = sealed->data;
            CMS_ContentInfo *cms = sealed->len > 0 ? d2i_CMS_ContentInfo(NULL, &at, (long)sealed->len) : NULL;
            BIO *out = BIO_new(BIO_s_mem());
            char *text;
            if (cms && out && CMS_decrypt(cms, private, own, NULL, out, 0) == 1) {
                long len = BIO_get_mem_data(out, &text);
                printf("%.*s\n", (int)len, text);
                km_wipe(text, (size_t)len);
                code = CLI_OK;
            }
            BIO_free(out);
            CMS_ContentInfo_free(cms);
        }
        if (code != CLI_OK)
            km_log(KM_LOG_ERROR, "%s: has no share for this certificate", from);
        backup_free(&backup);
    }
    if (certificate_file)
        fclose(certificate_file);
    if (key_file)
        fclose(key_file);
    EVP_PKEY_free(private);
    X509_free(own);
    return code;
}

enum cli_exit cli_recover(const struct cli_command *self, int argc, char **argv)
{
    const char *config = NULL;
    const struct cli_option options[] = {
        {"config", CLI_TEXT, &config, "FILE", .help = "server.conf of the surviving server, which is stopped",
         .is_required = true},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "For the day when most servers are lost for good. It shows what this server has, says what could be lost, and "
        "asks before it\n"
        "changes anything. Afterwards the server is a cluster of one, to which others are added.\n"
        "It also shows each log entry that cannot be applied and asks whether to skip it. Scripts give the answers on\n"
        "the standard input: \"skip INDEX\" for each such entry, then the cluster's name.",
        "--config /etc/keymoot/server.conf"};
    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_GO)
        return code;
    char *arguments[] = {"keymootd", "--recover", "--config", (char *)config, NULL};
    cli_become_daemon(arguments);
    return CLI_FAILED;
}
