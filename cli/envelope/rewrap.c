/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot rewrap: replaces the header of encrypted files and leaves their data as it is. A file is
 * changed in place, so it keeps its owner, mode and links, and no copy needs space. Main thread.
 */
#include "config.h"

#include "cli/envelope/io.h"
#include "cli/envelope/key.h"
#include "common/program/command/pin.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

/* One token, and the key in it that the command line names. */
struct side {
    const char *key_label; /* NULL: none */
    struct login *login;
    struct envelope_key key; /* its current version */
};

struct rewrap {
    const char *to_token;
    const char *to_pin_file;
    struct side from;
    struct side to;
    const char *aad;
    bool is_header_only;
    bool is_quiet;
    bool is_forced;
};

/* The move of one file. */
struct move {
    struct login *old_login;
    struct envelope_key old_key;
    struct envelope_key new_key;
    struct envelope_header old_header;
    struct envelope_header new_header;
    struct km_secret data_key;
    bool must_retry; /* another process has changed the header meanwhile */
};

/* --- the steps for one input --- */

/* Reads the header, and chooses the old and the new key. */
static enum cli_exit choose_keys(const struct rewrap *rewrap, int fd, struct move *move,
                                 struct km_error *error)
{
    const struct side *from = &rewrap->from;
    const struct side *to = &rewrap->to;

    if (envelope_io_read_header(fd, &move->old_header, error) != KM_OK)
        return CLI_FAILED;

    /* An earlier run may have moved the file already. */
    move->old_key = envelope_get_key(&move->old_header);
    move->new_key = to->key;
    move->old_login = to->login;
    if (to->key_label && envelope_is_same_key(&move->old_key, &to->key))
        return CLI_OK;

    move->old_login = from->login;
    KM_TRY(envelope_choose_key(&move->old_header, login_get_token(from->login),
                               from->key_label ? &from->key : NULL, &move->old_key, error));
    if (to->key_label)
        return CLI_OK;

    KM_TRY(envelope_find_current(from->login, &move->old_key, &move->new_key, error));
    if (move->new_key.is_current)
        return CLI_OK;

    return CALL_FAILURE(CLI_REFUSED, error,
                        "the current version of key '%s' was destroyed" KM_REMEDY
                        "name another key with --to-key",
                        move->new_key.label);
}

/* Chooses the keys and unwraps the data key, which authenticates the header. */
static enum cli_exit plan(const struct rewrap *rewrap, int fd, struct move *move,
                          struct km_error *error)
{
    KM_TRY(choose_keys(rewrap, fd, move, error));

    /* A success would suggest that the file no longer needs the version that is being replaced. */
    if (move->new_key.successor > 0 && !rewrap->to.key_label && !rewrap->is_forced)
        return CALL_FAILURE(CLI_REFUSED, error,
                            "version %u of key '%s' is not backed up yet" KM_REMEDY
                            "repeat this after `keymoot backup create`",
                            move->new_key.successor, move->new_key.label);

    return envelope_unwrap(move->old_login, &move->old_key, rewrap->aad, &move->old_header,
                           &move->data_key, error);
}

static void warn_if_compromised(const char *name, const struct move *move)
{
    if (envelope_is_compromised(move->old_login, &move->old_key))
        km_log(KM_LOG_WARN,
               "%s: version %u of key '%s' is compromised, and a rewrap keeps the data key; "
               "decrypt the file and encrypt it again",
               name, move->old_key.version, move->old_key.label);
}

/* Makes the new header. It will be the only copy of the data key, so the caller must be able to
 * unwrap it, also after a restore. */
static enum cli_exit make_header(const struct rewrap *rewrap, struct move *move,
                                 struct km_error *error)
{
    struct login *login = rewrap->to.login;
    KM_CLEANUP(km_secret_free) struct km_secret check = KM_SECRET_EMPTY;
    Kmw__Rewrap replaced = KMW__REWRAP__INIT;

    if (envelope_is_same_key(&move->old_key, &move->new_key))
        replaced.from_version = move->old_key.version;
    move->new_header = move->old_header;

    KM_TRY(envelope_wrap(login, &move->new_key, rewrap->aad, &move->data_key,
                         rewrap->is_forced ? NULL : &replaced, &move->new_header, error));
    return envelope_unwrap(login, &move->new_key, rewrap->aad, &move->new_header, &check, error);
}

/* --- a pipe --- */

static enum cli_exit copy_pipe(const struct rewrap *rewrap, struct envelope_io *io,
                               struct move *move, struct km_error *error)
{
    KM_TRY(plan(rewrap, io->input_fd, move, error));
    KM_TRY(make_header(rewrap, move, error));

    struct envelope_stream stream = envelope_io_start(io, "copying");

    if (envelope_io_write(io, &move->new_header, sizeof(move->new_header), error) ||
        envelope_decrypt(&move->old_header, &move->data_key, &stream, error))
        return CLI_FAILED;
    return CLI_OK;
}

static enum cli_exit rewrap_pipe(const struct rewrap *rewrap, struct envelope_io *io)
{
    struct km_error error = {0};
    struct move move = {0};
    enum cli_exit code = copy_pipe(rewrap, io, &move, &error);

    progress_end(&io->progress);
    km_secret_free(&move.data_key);
    if (code != CLI_OK)
        return cli_fail_in(code, &error, "cannot rewrap standard input");

    warn_if_compromised("standard input", &move);
    return CLI_OK;
}

/* --- files --- */

static bool is_up_to_date(const struct move *move)
{
    struct envelope_key named = envelope_get_key(&move->old_header);

    return envelope_is_same_key(&named, &move->new_key) && named.version == move->new_key.version;
}

static enum km_err check_data(const struct rewrap *rewrap, int fd, const struct move *move,
                              struct km_error *error)
{
    KM_CLEANUP(progress_end) struct progress progress = {0};
    const struct envelope_stream stream = {.input_fd = fd, .progress = &progress};

    if (!rewrap->is_quiet)
        progress_start(&progress, "checking", fd);
    return envelope_decrypt(&move->old_header, &move->data_key, &stream, error);
}

static enum cli_exit try_move(const struct rewrap *rewrap, int fd, struct move *move,
                              struct km_error *error)
{
    KM_TRY(plan(rewrap, fd, move, error));

    if (!is_up_to_date(move))
        KM_TRY(make_header(rewrap, move, error));
    if (!rewrap->is_header_only && check_data(rewrap, fd, move, error) != KM_OK)
        return CLI_FAILED;
    if (is_up_to_date(move))
        return CLI_OK;

    enum km_err err = envelope_io_replace_header(fd, &move->old_header, &move->new_header, error);
    move->must_retry = err == KM_ERR_BUSY;
    return err ? CLI_FAILED : CLI_OK;
}

static void print_result(const char *path, const struct move *move)
{
    char name[PATH_MAX];

    snprintf(name, sizeof(name), "%s", path);
    km_sanitize_text(name);

    printf("%s: %s version %u of key '%s'\n", name, is_up_to_date(move) ? "already at" : "moved to",
           move->new_key.version, KM_LABEL_TEXT(km_text_bytes(move->new_key.label)));
    fflush(stdout);
}

static enum cli_exit rewrap_open_file(const struct rewrap *rewrap, const char *path, int fd,
                                      struct km_error *error)
{
    struct move move = {0};
    enum cli_exit code;

    do {
        move.must_retry = false;
        lseek(fd, 0, SEEK_SET);
        code = try_move(rewrap, fd, &move, error);
        km_secret_free(&move.data_key);
    } while (move.must_retry);

    if (code != CLI_OK)
        return code;

    /* Sync a file that is up to date too, because an interrupted run may not have synced it. */
    if (fdatasync(fd) != 0)
        return CALL_FAILURE(CLI_FAILED, error, "cannot write its header: %s", strerror(errno));

    warn_if_compromised(path, &move);
    km_result_append("files", "file=%s key=%s version=%u moved=%d", path, move.new_key.label,
                     move.new_key.version, !is_up_to_date(&move));
    if (!rewrap->is_quiet)
        print_result(path, &move);
    return CLI_OK;
}

static enum cli_exit rewrap_file(const struct rewrap *rewrap, const char *path,
                                 struct km_error *error)
{
    KM_CLEANUP(km_closep)
    int fd = open(path, O_RDWR | O_CLOEXEC | O_NOCTTY | O_NONBLOCK | O_NOFOLLOW);
    struct stat st;

    if (fd < 0 && errno == ELOOP)
        return CALL_FAILURE(CLI_FAILED, error,
                            "cannot open it for writing: it is a symbolic link" KM_REMEDY
                            "name the file itself");
    if (fd < 0)
        return CALL_FAILURE(CLI_FAILED, error, "cannot open it for writing: %s", strerror(errno));

    if (fstat(fd, &st) == 0 && S_ISREG(st.st_mode))
        return rewrap_open_file(rewrap, path, fd, error);

    return CALL_FAILURE(CLI_FAILED, error,
                        "it is not a regular file" KM_REMEDY "pass it as standard input");
}

/* Continues after a file that fails, unless the cluster or the login is the cause. */
static enum cli_exit rewrap_files(const struct rewrap *rewrap, const struct km_option_list *paths)
{
    enum cli_exit result = CLI_OK;
    size_t n_done = 0;

    for (size_t i = 0; i < paths->n; i++) {
        struct km_error error = {0};
        enum cli_exit code = rewrap_file(rewrap, paths->items[i], &error);

        if (code == CLI_OK) {
            n_done++;
            continue;
        }

        result = cli_fail_in(code, &error, "cannot rewrap %s", paths->items[i]);
        if (login_is_unavailable(&error))
            break;
    }

    if (result != CLI_OK && paths->n > 1)
        km_log(KM_LOG_ERROR, "%zu of %zu files %s not rewrapped", paths->n - n_done, paths->n,
               paths->n - n_done == 1 ? "was" : "were");
    return result;
}

/* --- the command --- */

static bool has_two_tokens(const struct rewrap *rewrap)
{
    const char *to = rewrap->to_token;

    return to && strcmp(to, cli_options.token) != 0;
}

static enum cli_exit fail_usage(const char *problem)
{
    return KM_LOG_FAILURE(CLI_USAGE, "%s" KM_REMEDY "see `keymoot rewrap --help`", problem);
}

static enum cli_exit check_usage(const struct rewrap *rewrap, const struct km_option_list *paths)
{
    if (rewrap->to_token && !rewrap->to.key_label)
        return fail_usage("--to-token needs --to-key");
    if (rewrap->to_pin_file && !rewrap->to_token)
        return fail_usage("--to-pin-file needs --to-token");
    if (has_two_tokens(rewrap) && !rewrap->to_pin_file && login_pin_file(NULL))
        return fail_usage("--to-token needs --to-pin-file; the environment's PIN is for --token");
    if (rewrap->is_header_only && paths->n == 0)
        return fail_usage("--header-only needs a FILE");
    if (cli_options.is_json && paths->n == 0)
        return fail_usage("--json needs a FILE");
    return CLI_OK;
}

static enum cli_exit find_key(struct side *side)
{
    struct km_error error = {0};

    if (!side->key_label)
        return CLI_OK;

    enum cli_exit code = envelope_find_key(side->login, side->key_label, &side->key, &error);
    return code == CLI_OK ? CLI_OK : cli_fail(code, &error);
}

static enum cli_exit open_tokens(struct rewrap *rewrap)
{
    struct side *from = &rewrap->from;
    struct side *to = &rewrap->to;

    KM_TRY(envelope_open_token(cli_options.token, cli_options.pin_file, &from->login));
    if (has_two_tokens(rewrap))
        KM_TRY(envelope_open_token(rewrap->to_token, rewrap->to_pin_file, &to->login));
    else
        to->login = from->login;

    KM_TRY(find_key(from));
    return find_key(to);
}

static enum cli_exit run(struct rewrap *rewrap, const struct km_option_list *paths)
{
    const struct envelope_io_options pipe_options = {
        .is_quiet = rewrap->is_quiet,
        .reads_ciphertext = true,
        .writes_ciphertext = true,
    };
    KM_CLEANUP(envelope_io_close) struct envelope_io io = {0};

    KM_TRY(check_usage(rewrap, paths));
    if (paths->n > 0) {
        KM_TRY(open_tokens(rewrap));
        return rewrap_files(rewrap, paths);
    }

    if (!pin_reserve_for_data(NULL))
        return CLI_USAGE;
    KM_TRY(envelope_io_open(&io, &pipe_options));
    KM_TRY(open_tokens(rewrap));
    return rewrap_pipe(rewrap, &io);
}

enum cli_exit cli_rewrap(void)
{
    struct rewrap rewrap = {0};
    struct km_option_list paths = {0};
    const struct km_option options[] = {
        {"key", KM_OPT_TEXT, &rewrap.from.key_label, "LABEL",
         .help = "refuse files of any other key"},
        ENVELOPE_AAD_OPTION(&rewrap.aad),
        {"to-key", KM_OPT_TEXT, &rewrap.to.key_label, "LABEL",
         .help = "the new key (default: each file keeps its key)"},
        {"to-token", KM_OPT_TEXT, &rewrap.to_token, "LABEL",
         .help = "the token of the new key (default: --token)"},
        {"to-pin-file", KM_OPT_TEXT, &rewrap.to_pin_file, "FILE",
         .help = "user PIN of that token (default: a prompt)"},
        {"header-only", KM_OPT_FLAG, &rewrap.is_header_only, NULL,
         .help = "do not read the data to check that it is intact"},
        {"force", KM_OPT_FLAG, &rewrap.is_forced, NULL,
         .help = "use a version that is not backed up; a restore then loses the data"},
        {"quiet", KM_OPT_FLAG, &rewrap.is_quiet, NULL, .help = "print only errors"},
        {NULL, KM_OPT_LIST, &paths, "FILE...",
         .help = "files to change (default: copy standard input to standard output)"},
        {0},
    };

    cli_parse(options,
              "Encrypts each file's data key with the current version of its key, or of --to-key, "
              "and replaces the file's header in one write. The data is not encrypted again. Files "
              "that are up to date are only checked, so an interrupted command can be repeated.",
              "--token files /srv/backups/*.enc");
    if (paths.n == 1 && strcmp(paths.items[0], "-") == 0)
        paths.n = 0;

    enum cli_exit code = run(&rewrap, &paths);

    if (has_two_tokens(&rewrap))
        login_close(rewrap.to.login);
    login_close(rewrap.from.login);
    free(paths.items);
    return code;
}
