/* SPDX-License-Identifier: Apache-2.0
 *
 * Data folders that begin with a state instead of an empty log: out of a backup, or out of what one surviving server
 * has. On the caller's thread, with a loop of its own; no server runs on the folder.
 */
#ifndef KM_SERVER_RESCUE_H
#define KM_SERVER_RESCUE_H

#include "conf.h"

#include <uv.h>

/* What a state holds, for people. */
struct km_rescue_report {
    uint64_t index, time_ms; /* of the last change */
    size_t tokens;
    uint64_t objects;
    size_t n_skipped;       /* log entries that were left out */
    uint64_t first_skipped; /* their lowest index */
    uint64_t last_skipped;
};

/* A log entry that cannot be applied. All texts are printable ASCII and contain nothing of the command's body. */
struct km_rescue_entry {
    uint64_t index;
    size_t len; /* bytes */
    const char *kind;
    const char *cause;
    char origin[KM_IDENTITY_MAX];
};

/* Returns true to leave the entry (borrowed) out, false to end the recovery. */
typedef bool (*km_rescue_skip_cb)(void *arg, const struct km_rescue_entry *entry);

/* Makes the data folder of `conf` with `snapshot` (km_store_copy) in it; the servers under [members] found the cluster
 * anew together, each from the same snapshot. Errors, with `ret_message`: as km_server_provision, KM_ERR_CORRUPT,
 * KM_ERR_VERSION. */
enum km_err km_rescue_restore(const struct km_server_conf *conf, uv_loop_t *loop, const uint8_t *snapshot, size_t len,
                              struct km_rescue_report *ret, char *ret_message, size_t message_len) KM_CHECKED;

/* Reads what the stopped server of `conf` has. With `is_confirmed` it then becomes the only member of its cluster; the
 * old folder stays beside the new one as `raft.before-recover`. `may_skip` is called, in log order and before any
 * change, for each entry that cannot be applied. Errors, with `ret_message`: as km_disk_sqlite_open, KM_ERR_EXISTS,
 * KM_ERR_DENIED (`may_skip` declined). */
enum km_err km_rescue_recover(const struct km_server_conf *conf, uv_loop_t *loop, bool is_confirmed,
                              km_rescue_skip_cb may_skip, void *arg, struct km_rescue_report *ret, char *ret_message,
                              size_t message_len) KM_CHECKED;

#endif
