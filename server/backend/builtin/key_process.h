/* SPDX-License-Identifier: Apache-2.0
 *
 * The network process's connection to the key process (key_child.h). Any thread.
 */
#ifndef KM_BACKEND_BUILTIN_KEY_PROCESS_H
#define KM_BACKEND_BUILTIN_KEY_PROCESS_H

#include "server/backend/backend.h"
#include "server/backend/process/hsm.pb-c.h"

struct km_key_process;

/* Has the monitor start the key process, and waits until that has read a master key. Errors:
 * KM_ERR_NOMEM, KM_ERR_IO, and those of km_master_key_read except KM_ERR_BUSY. */
enum km_err km_key_process_open(struct km_key_process **ret, struct km_error *error) KM_CHECKED;

/* Ends the process and frees `process`. No request may be in flight. */
void km_key_process_close(struct km_key_process *process);

/* Sends 1 to KM_BACKEND_BATCH_MAX requests as one message, and stores a reply to each in `ret`; see
 * km_child_reply_free. If the process has died or hangs, a new one gets the requests. Returns false
 * if that fails too, or once km_backend_is_canceled. */
bool km_key_process_call(struct km_key_process *process, Kmh__Request **requests, size_t n,
                         Kmh__Reply **ret);

/* As km_master_key_ops.load, except that a new process resolves KM_ERR_EXISTS. A later process uses
 * no key before it has loaded the same state. */
enum km_err km_key_process_load(struct km_key_process *process, ProtobufCBinaryData state,
                                uint8_t ret_check[KM_MASTER_CHECK_LEN]) KM_CHECKED;

/* Reports what the key files hold. While they lack its master key, a process that hangs is not
 * killed. */
void km_key_process_note_files(struct km_key_process *process,
                               const struct km_key_file files[KM_KEY_FILES]);

#endif
