/* SPDX-License-Identifier: Apache-2.0
 *
 * The monitor: the one process of a server that has no sandbox. A sandbox is inherited, and it
 * cannot allow a file that is replaced beside the master key. The monitor therefore starts the
 * child processes, opens a few configured files and resolves host names. It also keeps the storage
 * key, encrypts and decrypts the TLS key's file, and writes the master key's files in a rotation.
 * It seals the master key for a new server that the CA has admitted, and runs the check that the
 * server would work after a restart.
 */
#pragma once

#include "server/backend/backend.h"
#include "common/config/hsm_conf.h"
#include "server/backend/process/channel.h"
#include "server/backend/process/hsm.pb-c.h"
#include "common/seal/storage_key.h"

#include <stdatomic.h>

/* Everything that the monitor's clients cannot choose. */
struct km_monitor_conf {
    const char *path; /* of server.conf */
    char *cluster;
    char *master_keys[KM_KEY_FILES]; /* sources, which only the key process may open */
    const char *tls_key;             /* a path */
    const char *ca;                  /* a path; its CAs admit new servers */
    const struct km_hsm_conf *hsm;   /* of the HSM process; NULL: none may start */
    const char *hsm_pin;             /* a source; NULL without an HSM */
    const char *const *readable;     /* files of the network process; ends with NULL */
    const char *log;                 /* the file that it may append to; NULL: none */
};

/* Forks the monitor, which ends with this process, and calls km_monitor_attach. Call it before this
 * process has threads or secrets. Errors: KM_ERR_IO, also from km_key_program_open. */
enum km_err km_monitor_start(const struct km_monitor_conf *conf, struct km_error *error) KM_CHECKED;

/* Makes km_open, km_getaddrinfo, km_storage_key_get, km_tls_key_read and km_child_request use the
 * monitor that listens at the other end of the socket `fd`. Call it before this process has
 * threads. */
void km_monitor_attach(int fd);

/* True after km_monitor_attach. */
bool km_monitor_is_attached(void);

/* Sends `call` on `channel`, which is opened first if it is closed. Returns the reply, which the
 * caller frees, or NULL with errno set. Exits this process if the monitor has ended. Any thread. */
Kmh__MonitorReply *km_monitor_call(struct km_ipc_channel *channel, const Kmh__MonitorCall *call);

/* Has the monitor call km_master_key_step, and returns its result, or KM_ERR_IO. `ret` is NULL for
 * a step that returns nothing. Any thread. */
enum km_err km_monitor_change_key(enum km_key_step step, ProtobufCBinaryData data,
                                  struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* Has the monitor call km_monitor_check_restart, and returns its result, or KM_ERR_IO. Blocks until
 * then, or until `*is_stopping` is set. Any thread. */
enum km_err km_monitor_request_restart_check(const atomic_bool *is_stopping,
                                             struct km_error *error) KM_CHECKED;

/* Decrypts a storage key inside the monitor, as a km_storage_decrypt_fn. Errors: KM_ERR_IO until an
 * attempt has succeeded; the next one starts with a later call. */
enum km_err km_monitor_decrypt(const struct km_monitor_conf *conf, const struct km_storage_key *key,
                               struct km_secret *ret, struct km_error *error) KM_CHECKED;

/* Inside the monitor, calls km_storage_check_restart, one call at a time. After the HSM has refused
 * its PIN, it repeats that error until the PIN's file or server.conf changes. */
enum km_err km_monitor_check_restart(const struct km_monitor_conf *conf,
                                     struct km_error *error) KM_CHECKED;

/* Inside the monitor, fails if the key file of `source` is encrypted and a restart could not read
 * it. Errors: as km_monitor_check_restart. */
enum km_err km_monitor_test_key_file(const struct km_monitor_conf *conf, const char *source,
                                     struct km_error *error) KM_CHECKED;

/* Inside the monitor, encrypts a plain TLS key if the master key is encrypted. It logs a failure
 * and keeps trying, so it can block for good; a concurrent call returns at once. */
void km_monitor_protect_tls_key(const struct km_monitor_conf *conf);
