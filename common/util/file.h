/* SPDX-License-Identifier: Apache-2.0
 *
 * Atomic and durable file operations. On failure, `error` names the path and the cause. Any
 * thread.
 */
#pragma once

#include "common/util/error.h"

#include <limits.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

/* A replaced regular file keeps its owner and group. It becomes the caller's instead, with a
 * warning in the log, if the caller may not give files away, or if another user could have
 * planted the file or a part of its path in a shared directory such as /tmp. */
enum km_file_policy {
    KM_FILE_CREATE,  /* fail if the file exists */
    KM_FILE_REPLACE, /* replace an existing file */
};

/* Writes a file with permissions `mode`. After a crash or an error, `path` is either unchanged or
 * complete; after success it is durable. Errors: KM_ERR_EXISTS, KM_ERR_IO. */
enum km_err km_file_write(const char *path, mode_t mode, const void *data, size_t len,
                          enum km_file_policy policy, struct km_error *error) KM_CHECKED;

/* As km_file_write, for a file that holds unfinished work. The owner of an earlier `pending` is
 * ignored. It gets that of `replaced` instead, which it is going to be renamed to, or NULL. */
enum km_err km_file_write_pending(const char *pending, const char *replaced, mode_t mode,
                                  const void *data, size_t len, enum km_file_policy policy,
                                  struct km_error *error) KM_CHECKED;

/* A file that is written piece by piece and gets its name when it is complete. */
struct km_file_draft {
    int fd; /* for writing; the file has mode 0600 */
    const char *path;
    const char *name; /* in messages */
    enum km_file_policy policy;
    const struct km_file_edit *edit; /* that read the file to be replaced, or NULL */
    /* The draft's own name beside `path`. It is empty unless the file system lacks O_TMPFILE, or
     * the draft is about to replace `path`. A signal handler may unlink it. */
    char temporary[PATH_MAX];
};

/* Creates an empty draft of `path`, which is borrowed. Call km_file_draft_close afterwards, also
 * after a failure. Errors: KM_ERR_IO. */
enum km_err km_file_draft_open(struct km_file_draft *draft, const char *path,
                               enum km_file_policy policy, struct km_error *error) KM_CHECKED;

/* Gives the draft its name and the permissions `mode`, with the guarantees and errors of
 * km_file_write. */
enum km_err km_file_draft_commit(struct km_file_draft *draft, mode_t mode,
                                 struct km_error *error) KM_CHECKED;

/* Closes the draft, and removes it unless it was committed. */
void km_file_draft_close(struct km_file_draft *draft);

/* A file that is read and then replaced. It is held open with its directory, so that a user who
 * changes symbolic links in between cannot redirect the new content or choose its owner. */
struct km_file_edit {
    const char *path;
    char name[NAME_MAX + 1];
    int dir_fd;
    int fd;
    uint64_t stamp; /* its km_file_stamp before it was read */
};

/* Opens the file that `path` leads to and reads it, with the results and errors of km_file_read.
 * Root follows another user's symbolic link only to a file of that user, or else gets
 * KM_ERR_DENIED. KM_ERR_NOT_FOUND means that the file's directory exists. `path` is borrowed. Call
 * km_file_edit_end afterwards, also after a failure. */
enum km_err km_file_edit_begin(struct km_file_edit *edit, const char *path, size_t len_max,
                               uint8_t **ret, size_t *ret_len, struct km_error *error) KM_CHECKED;

/* Replaces the file's content, as km_file_write does. Its owner, group, mode and ACL are kept, or
 * else the call fails. It holds the lock of file_lock.h while it compares and replaces the file.
 * Errors: KM_ERR_EXISTS (it has changed since km_file_edit_begin), KM_ERR_TIMEOUT, KM_ERR_IO. */
enum km_err km_file_edit_commit(const struct km_file_edit *edit, const void *data, size_t len,
                                struct km_error *error) KM_CHECKED;

/* Creates the file after km_file_edit_begin has returned KM_ERR_NOT_FOUND, as km_file_write does.
 */
enum km_err km_file_edit_create(const struct km_file_edit *edit, mode_t mode, const void *data,
                                size_t len, struct km_error *error) KM_CHECKED;

/* Closes the file and its directory. */
void km_file_edit_end(struct km_file_edit *edit);

/* Overwrites the small file that `fd` has open for reading, if it has no name any more. Flash
 * memory and some file systems keep the old blocks anyway, so a failure is not reported. */
void km_file_erase_unlinked(int fd);

/* Repeats write(2) until all `len` bytes are written; does not sync. Returns false with errno set.
 */
bool km_file_write_all(int fd, const void *data, size_t len);

/* Repeats read(2) until it has `len` bytes or the input ends. Returns the number of bytes, or -1
 * with errno set. */
ssize_t km_file_read_all(int fd, void *data, size_t len);

/* Reads a regular file of at most `len_max` bytes. The caller frees `*ret`, which ends with a zero
 * byte that `*ret_len` does not count. Errors: KM_ERR_NOT_FOUND, KM_ERR_TOO_LARGE, KM_ERR_IO,
 * KM_ERR_NOMEM. */
enum km_err km_file_read(const char *path, size_t len_max, uint8_t **ret, size_t *ret_len,
                         struct km_error *error) KM_CHECKED;

/* Returns false only if `path` is known not to exist. Does not follow a final symbolic link. */
bool km_file_exists(const char *path);

/* True if every user has access to the regular file `path`. A read-only mount does not count:
 * container platforms provide secrets that way, and protect them by the mount's namespace. */
bool km_file_is_exposed(const char *path);

/* The warning about a secret in such a file; it takes the path twice. */
#define KM_FILE_EXPOSED "%s is open to every user" KM_REMEDY "run chmod o= %s"

/* As km_file_is_exposed, but only if every user can also change the file. */
bool km_file_is_world_writable(const char *path);

/* Returns a number that changes when the file that `path` leads to is modified or replaced, or 0
 * with errno set if stat(2) fails. Needs no permission to read the file. */
uint64_t km_file_stamp(const char *path);

/* True if the file that `path` leads to was modified or replaced within the last `seconds`. */
bool km_file_is_recent(const char *path, unsigned seconds);

/* True if both paths lead to files or directories of one file system. */
bool km_file_shares_device(const char *path, const char *other);

/* Writes the path of `name` in the directory of the file `other`, and returns `ret`. */
const char *km_path_beside(const char *other, const char *name, char ret[PATH_MAX]);

/* Prefixes a relative `path` with the current directory. Symbolic links are not resolved, so that
 * they can be changed later. Returns false with errno set. */
bool km_path_absolute(const char *path, char ret[PATH_MAX]) KM_CHECKED;

struct km_glob_text {
    char text[2 * PATH_MAX];
};

/* Returns a pattern for glob(3) that matches only `path`, with or without GLOB_BRACE. */
struct km_glob_text km_glob_escape(const char *path);

/* rename(2) within one directory, made durable. Errors: KM_ERR_IO. */
enum km_err km_file_rename(const char *from, const char *to, struct km_error *error) KM_CHECKED;

/* Makes the creation or removal of `path` durable by syncing its directory. Errors: KM_ERR_IO. */
enum km_err km_file_sync_parent(const char *path, struct km_error *error) KM_CHECKED;

/* Durably creates a directory with mode 0700, unless it exists. Its parent must exist. Errors:
 * KM_ERR_IO. */
enum km_err km_directory_create(const char *path, struct km_error *error) KM_CHECKED;

/* Removes a directory tree, if it exists, without following symbolic links. Not atomic. Errors:
 * KM_ERR_IO. */
enum km_err km_directory_remove(const char *path, struct km_error *error) KM_CHECKED;

/* Opens /dev/null as any of the descriptors 0, 1 and 2 that is closed, so that output meant for the
 * user cannot reach a socket or file that is opened later. Call it first in main(). Returns false
 * if that fails. */
bool km_file_reserve_standard_fds(void) KM_CHECKED;
