/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the files of a SoftHSMv2 token: token.object, and one NAME.object for each of its
 * objects. Main thread.
 */
#include "cli/keys/softhsm.h"

#include "common/program/command/pin.h"
#include "common/util/file.h"
#include "common/util/text.h"
#include "common/util/try.h"

#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define TOKEN_FILE "token.object"
#define DATABASE_FILE "sqlite3.db"

/* A path that is too long becomes empty, which names no file. */
static const char *join(const char *directory, const char *name, char ret[PATH_MAX])
{
    if (snprintf(ret, PATH_MAX, "%s/%s", directory, name) >= PATH_MAX)
        ret[0] = '\0';
    return ret;
}

static enum km_err fail_reading(struct km_error *error)
{
    return km_fail(error, KM_ERR_IO,
                   "it cannot be read (%s)" KM_REMEDY "run this as the token's owner",
                   strerror(errno));
}

/* The file of a key without CKA_PRIVATE is not encrypted, so every file counts as a secret. */
static enum km_err read_file(const char *directory, const char *name, struct km_secret *ret,
                             struct km_error *error)
{
    struct flock lock = {.l_type = F_RDLCK, .l_whence = SEEK_SET};
    struct stat status;
    char path[PATH_MAX];

    KM_CLEANUP(km_closep)
    int fd = open(join(directory, name, path), O_RDONLY | O_CLOEXEC | O_NOCTTY | O_NONBLOCK);
    if (fd < 0)
        return fail_reading(error);

    /* SoftHSMv2 rewrites a file in place while it holds the lock. Some mounts have no locks. */
    (void)fcntl(fd, F_SETLKW, &lock);

    if (fstat(fd, &status) != 0)
        return fail_reading(error);
    if (!S_ISREG(status.st_mode) || status.st_size == 0 || status.st_size > SOFTHSM_FILE_MAX)
        return km_fail(error, KM_ERR_CORRUPT,
                       "it is not a file of 1 byte to 1 MiB" KM_REMEDY
                       "use another copy of the token");
    if (km_secret_new(ret, (size_t)status.st_size) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, KM_SECRET_NO_MEMORY);

    ssize_t len = km_file_read_all(fd, ret->data, ret->len);
    if (len < 0)
        return fail_reading(error);

    km_secret_shrink(ret, (size_t)len);
    return KM_OK;
}

static enum km_err check_directory(const char *directory, struct km_error *error)
{
    char path[PATH_MAX];

    if (km_file_exists(join(directory, TOKEN_FILE, path)))
        return KM_OK;
    if (km_file_exists(join(directory, DATABASE_FILE, path)))
        return km_fail(
            error, KM_ERR_UNSUPPORTED,
            "it is an SQLite database, and only SoftHSMv2's file store can be imported" KM_REMEDY
            "see \"Tokens in SQLite\" in docs/reference/migration.md");

    return km_fail(
        error, KM_ERR_NOT_FOUND,
        "it has no " TOKEN_FILE KM_REMEDY
        "name the directory of one SoftHSMv2 token, which `grep -r LABEL --include " TOKEN_FILE
        " %s` finds",
        directory);
}

static void file_fini(struct softhsm_file *file)
{
    km_secret_free(&file->content);
}

static enum km_err unlock(struct softhsm_token *token, const char *pin_file, struct km_error *error)
{
    KM_CLEANUP(file_fini) struct softhsm_file file = {0};
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;

    KM_TRY(read_file(token->directory, TOKEN_FILE, &file.content, error));
    KM_TRY(softhsm_file_decode(&file, NULL /* key */, error));
    KM_TRY(pin_read("user PIN of SoftHSMv2 (--passphrase-file)", pin_file, &pin, error));
    pin_warn_of_form("PIN", pin_file, &pin);

    const struct km_text_forms forms = km_text_forms_of((ProtobufCBinaryData){pin.len, pin.data});
    enum km_err err = KM_ERR_DENIED;

    for (size_t i = 0; err == KM_ERR_DENIED && i < forms.n; i++) {
        const struct km_secret form = {.data = forms.items[i].data, .len = forms.items[i].len};

        err = softhsm_file_unlock(&file, &form, &token->key, error);
    }

    return err;
}

static int is_object_file(const struct dirent *entry)
{
    return fnmatch("*.object", entry->d_name, 0) == 0 && strcmp(entry->d_name, TOKEN_FILE) != 0;
}

enum km_err softhsm_token_open(const char *directory, const char *pin_file,
                               struct softhsm_token *ret, struct km_error *error)
{
    *ret = (struct softhsm_token){.directory = directory};

    KM_TRY(check_directory(directory, error));
    KM_TRY(unlock(ret, pin_file, error));

    int n = scandir(directory, &ret->files, is_object_file, alphasort);
    if (n < 0)
        return fail_reading(error);

    ret->n_files = (size_t)n;
    return KM_OK;
}

enum km_err softhsm_token_read(const struct softhsm_token *token, const char *name,
                               struct softhsm_object *ret, struct km_error *error)
{
    KM_TRY(read_file(token->directory, name, &ret->file.content, error));
    return softhsm_object_decode(ret, &token->key, error);
}

void softhsm_token_close(struct softhsm_token *token)
{
    for (size_t i = 0; i < token->n_files; i++)
        free(token->files[i]);

    free(token->files);
    km_secret_free(&token->key);
}
