/* SPDX-License-Identifier: Apache-2.0
 *
 * Tells whether another user may have chosen the content of a file. Any thread.
 */
#pragma once

/* True if the file or directory `path` belongs to the caller, and is writable by no group but the
 * caller's and by no other user. A symbolic link must belong to the caller or to root. */
bool cli_is_own_file(const char *path);

/* As cli_is_own_file, for the user who has run this command as root with sudo. */
bool cli_is_file_of_sudo_user(const char *path);

/* True if root owns the file `path`, and `path` itself if it is a link, and only root may write. */
bool cli_is_file_of_root(const char *path);
