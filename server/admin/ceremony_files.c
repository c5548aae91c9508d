/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the input files of a ceremony, gives up root, and writes the request or grant. That output
 * exists only later, so a child process stays root, and does nothing but write it. One thread.
 */
#include "config.h"

#include "server/admin/ceremony_files.h"

#include "common/program/command/pin.h"
#include "common/util/file.h"
#include "common/util/try.h"
#include "server/backend/process/hsm.pb-c.h"
#include "common/seal/secret_source.h"
#include "common/config/service_user.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#define FILE_MAX (1024 * 1024)

/* Does nothing if `path` is NULL. */
static bool read_file(const char *path, ProtobufCBinaryData *ret, struct km_error *error)
{
    return !path || km_file_read(path, FILE_MAX, &ret->data, &ret->len, error) == KM_OK;
}

/* --- the output --- */

static bool is_replaceable(const char *path)
{
    ProtobufCBinaryData old = {0, NULL};

    if (!read_file(path, &old, NULL))
        return false;

    KM_CLEANUP(km_message_freep) Kmh__Signed *file = kmh__signed__unpack(NULL, old.len, old.data);
    bool is_ceremony_file = file && file->signature.len > 0 && file->base.n_unknown_fields == 0;
    free(old.data);
    return is_ceremony_file || old.len == 0;
}

static bool write_file(const char *path, ProtobufCBinaryData content, struct km_error *error)
{
    /* A mistyped --out must not replace a private key or a backup. */
    if (km_file_exists(path) && !is_replaceable(path)) {
        km_error_set(error,
                     "%s exists and is not a request or a grant" KM_REMEDY "choose another --out",
                     path);
        return false;
    }

    return km_file_write(path, 0644, content.data, content.len, KM_FILE_REPLACE, error) == KM_OK;
}

/* The child receives a length and the content, and replies with a struct km_error. */
static void run_writer(int fd, const char *path)
{
    ProtobufCBinaryData content = {0, malloc(FILE_MAX)};
    struct km_error error = {0};

    if (!content.data ||
        km_file_read_all(fd, &content.len, sizeof(content.len)) != sizeof(content.len) ||
        content.len > FILE_MAX ||
        km_file_read_all(fd, content.data, content.len) != (ssize_t)content.len)
        _exit(EXIT_FAILURE);

    write_file(path, content, &error);
    _exit(km_file_write_all(fd, &error, sizeof(error)) ? EXIT_SUCCESS : EXIT_FAILURE);
}

static bool start_writer(struct km_ceremony_files *files, struct km_error *error)
{
    int fds[2] = {-1, -1};
    pid_t pid = socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, fds) == 0 ? fork() : -1;

    if (pid == 0) {
        close(fds[0]);
        run_writer(fds[1], files->out);
    }

    if (pid < 0)
        km_error_set(error, "cannot start a process to write %s: %s", files->out, strerror(errno));

    close(fds[1]);
    signal(SIGPIPE, SIG_IGN);
    files->writer = pid;
    files->writer_fd = fds[0];
    return pid > 0;
}

bool km_ceremony_files_write(const struct km_ceremony_files *files, ProtobufCBinaryData content,
                             struct km_error *error)
{
    *error = (struct km_error){0};
    if (files->writer == 0)
        return write_file(files->out, content, error);

    if (!km_file_write_all(files->writer_fd, &content.len, sizeof(content.len)) ||
        !km_file_write_all(files->writer_fd, content.data, content.len) ||
        km_file_read_all(files->writer_fd, error, sizeof(*error)) != sizeof(*error))
        km_error_set(error, "cannot write %s: the process that writes it has ended", files->out);
    return error->cause[0] == '\0';
}

/* A grant is named after the requesting server. An invalid request is reported later. */
static void name_output(struct km_ceremony_files *files, const struct km_offline_options *options,
                        const struct km_server_conf *conf)
{
    const struct km_hsm_credentials credentials = {conf->certificate, conf->key, conf->ca};
    bool is_request = options->command == KM_OFFLINE_HSM_JOIN && !options->in;
    struct km_hsm_request_info info;
    struct km_error error = {0};

    if ((!is_request && options->command != KM_OFFLINE_HSM_SPONSOR) || options->waits ||
        options->requester)
        return;

    if (options->out)
        snprintf(files->out, PATH_MAX, "%s", options->out);
    else if (is_request)
        snprintf(files->out, PATH_MAX, "%s.request", conf->name);
    else if (km_hsm_request_read(&conf->hsm.conf, &credentials, &files->in, NULL /* attestation */,
                                 &info, &error) == KM_OK)
        snprintf(files->out, PATH_MAX, "%s.grant", info.server);
}

/* --- the inputs --- */

/* `source` is as for --pin-file, or as for the setting `pin` in [hsm]. */
static enum km_err read_so_pin(const char *source, struct km_secret *ret, struct km_error *error)
{
    char path[PATH_MAX];

    if (strncmp(source, "credential:", strlen("credential:")) == 0)
        return km_pin_read(source, ret, error);
    return pin_read("HSM's SO PIN", km_source_path(source, path) ? path : source, ret, error);
}

/* Puts the PIN into a file in memory that belongs to the current user. */
static bool copy_so_pin(struct km_ceremony_files *files, const struct km_secret *pin,
                        struct km_error *error)
{
    int fd = files->so_pin_fd = memfd_create("so-pin", MFD_CLOEXEC);

    if (fd < 0 || fchmod(fd, 0600) != 0 || !km_file_write_all(fd, pin->data, pin->len) ||
        !km_file_write_all(fd, "\n", 1)) {
        km_error_set(error, "cannot keep the SO PIN in memory: %s", strerror(errno));
        return false;
    }

    snprintf(files->so_pin_source, sizeof(files->so_pin_source), "file:/proc/self/fd/%d", fd);
    files->so_pin = files->so_pin_source;
    return true;
}

/* Returns the server's user, or 0 if it is not known. A file with only an [hsm] section has no data
 * directory, but the PIN's file must belong to that user too. */
static uid_t find_user(const struct km_server_conf *conf)
{
    char path[PATH_MAX];
    struct stat pin;

    if (conf->data_dir)
        return km_service_user_find(conf);
    return km_source_path(conf->hsm.pin, path) && stat(path, &pin) == 0 ? pin.st_uid : 0;
}

static bool leave_root(struct km_ceremony_files *files, const struct km_server_conf *conf,
                       struct km_error *error)
{
    if (files->out[0] != '\0' && !start_writer(files, error))
        return false;
    if (conf->data_dir)
        return km_service_user_enter(conf, false /* creates_dirs */, error) == KM_OK;
    return km_service_user_become(find_user(conf), error) == KM_OK;
}

/* Returns the message for options that do not go together, or NULL. */
static const char *find_conflict(const struct km_offline_options *options)
{
    if ((options->attestation != NULL) != (options->trust_anchor != NULL))
        return "--attestation and --trust-anchor must be used together";
    if ((options->waits || options->requester) && (options->in || options->out))
        return "--wait and --for use no files" KM_REMEDY "leave out the operand and --out";
    if (options->command == KM_OFFLINE_HSM_SPONSOR && !options->in && !options->requester)
        return "no request is named" KM_REMEDY "give its file, or its server with --for";
    return NULL;
}

bool km_ceremony_files_open(struct km_ceremony_files *files,
                            const struct km_offline_options *options,
                            const struct km_server_conf *conf, struct km_error *error)
{
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;
    const char *conflict = find_conflict(options);

    *files = (struct km_ceremony_files){.so_pin_fd = -1, .writer_fd = -1};
    if (conflict) {
        km_error_set_constant(error, conflict);
        return false;
    }

    if (options->so_pin && read_so_pin(options->so_pin, &pin, error) != KM_OK) {
        km_error_amend(error, "--so-pin-file: %s", error->cause);
        return false;
    }

    if (!read_file(options->in, &files->in, error) ||
        !read_file(options->attestation, &files->attestation.chain, error) ||
        !read_file(options->trust_anchor, &files->attestation.anchors, error))
        return false;

    name_output(files, options, conf);
    if (geteuid() == 0 && find_user(conf) != 0 && !leave_root(files, conf, error))
        return false;
    return !options->so_pin || copy_so_pin(files, &pin, error);
}

void km_ceremony_files_close(struct km_ceremony_files *files)
{
    km_closep(&files->so_pin_fd);
    km_closep(&files->writer_fd);
    if (files->writer > 0)
        waitpid(files->writer, NULL, 0);

    free(files->in.data);
    free(files->attestation.chain.data);
    free(files->attestation.anchors.data);
}
