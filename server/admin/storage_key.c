/* SPDX-License-Identifier: Apache-2.0
 *
 * `keymoot-admin --storage-key` and `--check-restart`: helper processes that use a server's HSM or
 * TPM. The systemd units run "hand-over" and "test-tpm" as root, because only root can use the TPM.
 * The others log in to the HSM for the monitor or a command, which must neither change its user nor
 * wait for a library that hangs; this process becomes the server's user and ends on a timeout. Main
 * thread.
 */
#include "server/admin/storage_key.h"

#include "common/util/file.h"
#include "common/util/try.h"
#include "server/backend/backend.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "server/backend/pkcs11/parent/proxy.h"
#include "common/seal/secret_source.h"
#include "common/config/service_user.h"
#include "server/preflight/preflight.h"

#include <fcntl.h>
#include <libgen.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sysexits.h>
#include <unistd.h>

#define DECRYPT_S 30
#define CHECK_S 300
#define LOGIN_S 900 /* more for a login with a PIN that has never worked */
#define TPM_PROBLEM_PATH KM_RUNTIME_DIRECTORY "/tpm-problem"

enum pin_state { PIN_UNTRIED, PIN_ACCEPTED, PIN_REFUSED };

/* Timers and restarts would try a wrong PIN until the HSM is locked. A file beside the master key
 * therefore records what became of this version of the PIN's file. */
static struct pin_note {
    uint64_t stamp;
    uint64_t state;
} note;
static char note_path[PATH_MAX + 16];

static enum km_err read_note(const struct km_server_conf *conf, struct km_error *error)
{
    char path[PATH_MAX] = "";
    struct pin_note stored;

    km_source_path(conf->master_key, path);
    snprintf(note_path, sizeof(note_path), "%s/hsm.pin-state", dirname(path));
    note = (struct pin_note){km_source_stamp(conf->hsm.pin), PIN_UNTRIED};

    KM_CLEANUP(km_closep) int fd = open(note_path, O_RDONLY | O_CLOEXEC);
    if (fd < 0 && lstat(note_path, &(struct stat){0}) == 0)
        return km_fail(error, KM_ERR_IO,
                       "cannot read %s, which says whether the HSM has rejected the PIN" KM_REMEDY
                       "give it to the server's user, or delete it",
                       note_path);

    if (fd >= 0 && km_file_read_all(fd, &stored, sizeof(stored)) == sizeof(stored) &&
        stored.stamp == note.stamp)
        note = stored;
    return KM_OK;
}

/* A signal handler may call this. If it fails, only the token's own flags limit the attempts. */
static void write_note(enum pin_state state)
{
    if (note.state == state)
        return;

    int fd = open(note_path, O_WRONLY | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0600);
    if (fd < 0)
        return;

    note.state = state;
    if (km_file_write_all(fd, &note, sizeof(note)))
        fsync(fd);
    close(fd);
}

/* Even without an answer, the HSM may have counted a PIN that it has never accepted. */
static bool is_pin_in_doubt(void)
{
    return km_proxy_is_login_unanswered() && note.state != PIN_ACCEPTED;
}

static void print_line(const char *text)
{
    km_file_write_all(STDERR_FILENO, text, strlen(text));
    km_file_write_all(STDERR_FILENO, "\n", 1);
}

/* Gives the parent a line with the cause, KM_REMEDY and the remedy. A signal handler may call this.
 */
static void report_failure(const struct km_error *error)
{
    struct km_error clean = *error;

    km_error_sanitize(&clean);
    km_file_write_all(STDERR_FILENO, clean.cause, strlen(clean.cause));
    if (km_error_remedy(&clean))
        km_file_write_all(STDERR_FILENO, KM_REMEDY, strlen(KM_REMEDY));
    print_line(clean.remedy);
}

static void print_reason(const struct km_error *error)
{
    print_line(KM_ERROR_TEXT(error));
}

static void on_timeout(int number)
{
    static volatile sig_atomic_t has_waited_for_login;
    struct km_error error = {0};
    bool is_in_doubt = is_pin_in_doubt();

    /* Only the HSM's answer tells a slow login from a wrong PIN, so it is worth a long wait. */
    (void)number;
    if (is_in_doubt && !has_waited_for_login) {
        has_waited_for_login = true;
        alarm(LOGIN_S);
        return;
    }

    if (is_in_doubt)
        write_note(PIN_REFUSED);

    km_error_set_constant(&error,
                          "the HSM did not respond in time" KM_REMEDY "check its connection");
    report_failure(&error);
    _exit(is_in_doubt ? EX_NOPERM : EXIT_FAILURE);
}

static enum km_err ask_hsm(const struct km_server_conf *conf, bool decrypts,
                           const struct km_secret *input, struct km_secret *output,
                           struct km_error *error)
{
    unsigned generate_s = conf->hsm.conf.generate_timeout_s;

    KM_TRY(read_note(conf, error));
    if (note.state == PIN_REFUSED)
        return km_fail(error, KM_ERR_DENIED,
                       "the HSM has rejected the PIN from %s before, or has not answered" KM_REMEDY
                       "correct that file, or touch it to allow another attempt",
                       conf->hsm.pin);

    if (generate_s == 0)
        generate_s = KM_HSM_GENERATE_TIMEOUT_S;
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_timeout}, NULL);
    alarm(DECRYPT_S + km_hsm_failover_s(&conf->hsm.conf.quirks) + (decrypts ? 0 : generate_s));

    enum km_err err = km_hsm_crypt_storage_key(&conf->hsm.conf, decrypts, input, output, error);
    if (is_pin_in_doubt())
        err = km_fail(error, KM_ERR_DENIED, "the HSM's library crashed during the login");
    if (!err)
        write_note(PIN_ACCEPTED);
    if (err != KM_ERR_DENIED)
        return err;

    write_note(PIN_REFUSED);
    return km_fail_amended(error, err, "%s" KM_REMEDY "check the PIN", error->cause);
}

static enum km_err enter_service_user(const struct km_server_conf *conf, struct km_error *error)
{
    enum km_err err = km_service_user_enter(conf, false /* creates_dirs */, error);

    /* A change of user clears this signal, so it comes afterwards. */
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    return err;
}

/* Encrypts or decrypts the storage key on standard input, and writes it to standard output. */
static enum km_err filter(const struct km_server_conf *conf, bool decrypts, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret input = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret output = KM_SECRET_EMPTY;

    if (!conf->hsm.is_there)
        return km_fail(error, KM_ERR_CONF, "%s has no [hsm] section" KM_REMEDY "put it back",
                       conf->path);

    KM_TRY(enter_service_user(conf, error));
    if (km_secret_new(&input, KM_STORAGE_ENCRYPTED_MAX) != KM_OK ||
        km_secret_new(&output, KM_STORAGE_ENCRYPTED_MAX) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    ssize_t len = km_file_read_all(STDIN_FILENO, input.data, input.len);
    if (len < KM_STORAGE_KEY_LEN)
        return km_fail(error, KM_ERR_ARG, "the storage key is incomplete");

    km_secret_shrink(&input, (size_t)len);
    KM_TRY(ask_hsm(conf, decrypts, &input, &output, error));
    if (!km_file_write_all(STDOUT_FILENO, output.data, output.len))
        return km_fail(error, KM_ERR_IO, "cannot write to standard output");
    return KM_OK;
}

typedef enum km_err storage_key_fn(const struct km_storage_key *key, struct km_error *error);

/* The server itself reports files that cannot be read. */
static enum km_err for_each_storage_key(const struct km_server_conf *conf, storage_key_fn *visit,
                                        struct km_error *error)
{
    const char *sources[] = {conf->master_key, conf->next_master_key};
    struct km_storage_key key;

    alarm(DECRYPT_S);
    km_tls_key_protection(conf->key, &key);

    enum km_err err = visit(&key, error);
    for (size_t i = 0; i < KM_KEY_FILES && !err; i++) {
        char path[PATH_MAX];

        if (km_source_path(sources[i], path) &&
            km_master_key_file_storage(path, &key, NULL) == KM_OK)
            err = visit(&key, error);
    }

    if (err)
        km_error_amend(error, "the TPM has not decrypted the server's keys: %s", error->cause);
    return err;
}

/* A signal handler may call this. The directory belongs to the server's user, so root must not open
 * anything that exists there: O_EXCL also refuses a symbolic link. */
static void write_tpm_problem(const char *cause, size_t len)
{
    unlink(TPM_PROBLEM_PATH);
    umask(022);

    int fd = open(TPM_PROBLEM_PATH, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
    if (fd < 0)
        return;

    km_file_write_all(fd, cause, len);
    close(fd);
}

static void on_tpm_timeout(int number)
{
    static const char cause[] = "the TPM did not respond in time";

    (void)number;
    write_tpm_problem(cause, strlen(cause));
    _exit(EXIT_FAILURE);
}

static enum km_err decrypt_with_tpm(const struct km_storage_key *key, struct km_error *error)
{
    const struct km_secret *value = NULL;

    if (key->protection != KM_PROTECTION_TPM)
        return KM_OK;
    return km_storage_key_get(key, &value, error);
}

static enum km_err test_tpm(const struct km_server_conf *conf, struct km_error *error)
{
    sigaction(SIGALRM, &(struct sigaction){.sa_handler = on_tpm_timeout}, NULL);

    enum km_err err = for_each_storage_key(conf, decrypt_with_tpm, error);
    if (err)
        write_tpm_problem(error->cause, strlen(error->cause));
    else
        unlink(TPM_PROBLEM_PATH);
    return err;
}

static enum km_err read_tpm_problem(struct km_error *error)
{
    uint8_t *text = NULL;
    size_t len = 0;

    if (km_file_read(TPM_PROBLEM_PATH, KM_ERROR_CAUSE_MAX, &text, &len, NULL) != KM_OK)
        return KM_OK;

    km_error_set(error,
                 "%s" KM_REMEDY KM_LOST_TPM_ADVICE ", then run `systemctl start keymootd-tpm`",
                 (char *)text);
    free(text);
    return KM_ERR_IO;
}

int km_storage_main(const char *verb, const char *config)
{
    struct km_server_conf conf;
    struct km_error error = {0};
    bool is_filter = strcmp(verb, "encrypt") == 0 || strcmp(verb, "decrypt") == 0;
    enum km_err err;

    /* The output of the other verbs goes to the journal, which must get only text. */
    void (*report)(const struct km_error *) = is_filter ? report_failure : print_reason;

    signal(SIGPIPE, SIG_IGN);
    if (km_server_conf_read(config, &conf, &error) != KM_OK) {
        km_error_advise(&error, "correct that server.conf, or name another (see --help)");
        report(&error);
        return EX_CONFIG;
    }

    if (strcmp(verb, "hand-over") == 0)
        err = for_each_storage_key(&conf, km_storage_key_hand_over, &error);
    else if (strcmp(verb, "test-tpm") == 0)
        err = test_tpm(&conf, &error);
    else if (is_filter)
        err = filter(&conf, strcmp(verb, "decrypt") == 0, &error);
    else
        err = km_fail(&error, KM_ERR_ARG, KM_STORAGE_OPTION " is for internal use by keymoot");

    km_server_conf_fini(&conf);
    if (!err)
        return EXIT_SUCCESS;

    report(&error);
    return err == KM_ERR_DENIED ? EX_NOPERM : EXIT_FAILURE;
}

/* Checks what a start needs before anything else: the configuration, the user and the HSM's PIN. */
static enum km_err check_login(const char *config, struct km_server_conf *conf,
                               struct km_error *error)
{
    KM_TRY(km_server_conf_read(config, conf, error));
    KM_TRY(enter_service_user(conf, error));
    if (!conf->hsm.is_there)
        return KM_OK;

    return ask_hsm(conf, true /* decrypts */, NULL /* only log in */, NULL, error);
}

int km_check_restart_main(const char *config)
{
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};
    struct km_error error = {0};

    enum km_err err = check_login(config, &conf, &error);
    signal(SIGALRM, SIG_DFL);
    alarm(CHECK_S);

    if (err || km_preflight_for_restart(&conf, &error) || read_tpm_problem(&error)) {
        report_failure(&error);
        return err == KM_ERR_DENIED ? EX_NOPERM : EXIT_FAILURE;
    }

    puts("ok");
    return EXIT_SUCCESS;
}
