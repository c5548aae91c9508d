/* SPDX-License-Identifier: Apache-2.0
 *
 * The configurations that keymoot-renew.timer renews besides those in CLI_CONF_DIR. The list is a
 * directory like /tmp, in which every user can place symbolic links. Main thread.
 */
#pragma once

#include "common/program/command/command.h"

#include <limits.h>
#include <sys/types.h>

#define TIMER_UNIT "keymoot-renew.timer"

struct timer_entry {
    char *config;
    uid_t owner; /* of the link */
};

struct timer_list {
    struct timer_entry *entries; /* in the order of their owners, so root's are first */
    size_t n;
};

/* Fills the zeroed `ret` with the entries, which are none if the timer is not installed. Call
 * timer_list_fini afterwards. Errors: KM_ERR_IO. */
enum km_err timer_list_read(struct timer_list *ret, struct km_error *error) KM_CHECKED;

/* Frees the entries. */
void timer_list_fini(struct timer_list *list);

/* Finds the user as whom the timer renews `config` for an entry of `owner`. That is the owner,
 * unless it is root and another user can change the file or where its path leads. Errors:
 * KM_ERR_DENIED (several users can). */
enum km_err timer_find_user(const char *config, uid_t owner, uid_t *ret,
                            struct km_error *error) KM_CHECKED;

/* If root is renewing for a `config` that another user can change, checks that the file
 * `certificate` goes with it, and is not some other application's. Any thread. Errors:
 * KM_ERR_DENIED. */
enum km_err timer_check_reach(const char *config, const char *certificate,
                              struct km_error *error) KM_CHECKED;

/* Checks that the timer covers `config`, as a user who may read its key and replace its files.
 * Errors: KM_ERR_NOT_FOUND (it is not in the list), KM_ERR_CLOSED (the timer is not installed),
 * KM_ERR_DENIED, KM_ERR_IO. */
enum km_err timer_check(const char *config, struct km_error *error) KM_CHECKED;

/* Makes timer_check succeed by adding `config` to the list, or else has its errors. */
enum km_err timer_add(const char *config, struct km_error *error) KM_CHECKED;
