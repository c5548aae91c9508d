/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads and writes the secrets of a token, for `keymoot secret`, `keymoot exec` and the agent. The
 * functions block and log nothing. Any thread; several may share one login.
 *
 * On failure, they fill `error` and return KM_ERR_NOMEM or an error of login_try_call.
 */
#pragma once

#include "libclient/login.h"

#include "common/pkcs11/secret_object.h"
#include "common/util/secret.h"

#define SECRET_CURRENT 0 /* in place of a version number */

struct secret_value {
    struct km_secret bytes; /* followed by a NUL byte that `len` does not count */
    bool has_fields;        /* `bytes` is a JSON object, as Vault's KV API writes it */
    uint32_t version;
};

/* Reads a version of the secret `name` into the zeroed `ret`. Free `ret->bytes` with
 * km_secret_free. A deleted version is KM_ERR_NOT_FOUND. */
enum km_err secret_get(struct login *login, const char *name, uint32_t version,
                       struct secret_value *ret, struct km_error *error) KM_CHECKED;

/* One of several reads. The caller sets `name`, zeroes the rest, and frees `value.bytes`. */
struct secret_read {
    const char *name;
    struct secret_value value;
    enum km_err err;
    struct km_error error;
};

/* Reads the current versions of `n` secrets, a hundred in each round trip. Once the cluster is
 * unreachable, the remaining reads get KM_ERR_NET without a text. */
void secret_get_all(struct login *login, struct secret_read *reads, size_t n);

/* As secret_get, but also returns the version's description without its value. `*ret_object` points
 * into `*ret_reply`, which the caller frees. */
enum km_err secret_get_described(struct login *login, const char *name, uint32_t version,
                                 struct secret_value *ret, Kmw__Reply **ret_reply,
                                 const Kmw__Object **ret_object, struct km_error *error) KM_CHECKED;

/* A new version. */
struct secret_update {
    const uint8_t *data; /* borrowed; 1 to KM_SECRET_VALUE_MAX bytes */
    size_t len;
    bool has_fields;
    bool skips_equal; /* as in kmw.SecretPut */

    /* Instead of `data`, one of these: */
    Kmw__SecretFormat *format; /* the cluster generates the value */
    bool rotates;              /* likewise, in the format of the newest version */

    /* Check-and-set: fail unless the newest version is `expected_version`; 0: unless the secret
     * is new. */
    bool checks_version;
    uint32_t expected_version;
};

/* Creates the secret `name` or its next version, exactly once. `*ret` describes that version and
 * points into `*ret_reply`, which the caller frees. */
enum km_err secret_put(struct login *login, const char *name, const struct secret_update *update,
                       Kmw__Reply **ret_reply, const Kmw__Object **ret,
                       struct km_error *error) KM_CHECKED;

struct secret_entry {
    char *name;
    uint32_t version;    /* the current one; 0 if that is destroyed */
    uint64_t created_ms; /* of that version; UTC */
    bool is_overdue;     /* for rotation */
    bool is_deleted;     /* the current version is deleted */
    uint64_t erase_ms;   /* the earliest KeyInfo.erase_ms of its versions, or 0 */
    bool is_destroyed;   /* all its versions wait to be erased */
    bool has_current;    /* the current version was found, even if it waits to be erased */

    /* Of the current version, as in KeyInfo: */
    Kmw__KeyState state;
    bool may_process;
};

struct secret_list {
    struct secret_entry *entries; /* sorted by name */
    size_t n;
};

/* Lists the visible secrets whose names begin with `prefix`, which may be empty, including
 * those that wait to be erased. An empty list is no error. With `folds_directories`, of the names
 * with a slash after `prefix` only enough are sure to be listed to show each subdirectory. Free
 * `ret` with secret_list_fini. */
enum km_err secret_list(struct login *login, const char *prefix, bool folds_directories,
                        struct secret_list *ret, struct km_error *error) KM_CHECKED;

/* Frees the entries and leaves `list` empty. */
void secret_list_fini(struct secret_list *list);

/* Lists the versions of the secret `name`. The reply's `key_show` has at least one, oldest first.
 * The caller frees it. */
enum km_err secret_show(struct login *login, const char *name, Kmw__Reply **ret,
                        struct km_error *error) KM_CHECKED;

/* Deletes a version of the secret `name`, which only disables it, or undoes that if `cancels`.
 * KM_ERR_NOT_FOUND if it is missing, hidden or destroyed. */
enum km_err secret_delete(struct login *login, const char *name, uint32_t version, bool cancels,
                          struct km_error *error) KM_CHECKED;

/* Replaces the custom metadata of the secret `name`, which need not exist. */
enum km_err secret_annotate(struct login *login, const char *name, const char *custom_metadata,
                            struct km_error *error) KM_CHECKED;

/* Fails with KM_ERR_DENIED unless the caller may modify a secret `name`, whether or not there is
 * one. After success, a secret that was not found is missing, and not hidden by the policy. */
enum km_err secret_check_access(struct login *login, const char *name,
                                struct km_error *error) KM_CHECKED;

/* Destroys version `version` of the secret `name`, or all versions if that is 0. If its class has a
 * waiting period, `*ret_erase_ms` is the end of it (UTC), and otherwise 0. `cancels` instead undoes
 * that during the period. */
enum km_err secret_destroy(struct login *login, const char *name, uint32_t version, bool cancels,
                           uint64_t *ret_erase_ms, struct km_error *error) KM_CHECKED;
