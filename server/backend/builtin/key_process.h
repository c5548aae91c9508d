/* SPDX-License-Identifier: Apache-2.0
 *
 * The server's connection to the key process. Every `backend` here is from km_key_process_open.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/backend/process/hsm.pb-c.h"

/* Starts the process, and returns a back end with these operations. Errors: as
 * km_key_backend_open. */
enum km_err km_key_process_open(const struct km_backend *operations, struct km_backend **ret,
                                struct km_error *error) KM_CHECKED;

/* Ends the process and frees the back end. No call may be in progress. */
void km_key_process_close(struct km_backend *backend);

/* Sends 1 to KM_BACKEND_BATCH_MAX requests as one message, and stores a reply to each in `ret`. If
 * the process has died or hangs, a new one gets the requests. Returns false if that fails too, or
 * once km_backend_is_canceled. */
bool km_key_process_call(struct km_backend *backend, Kmh__Request **requests, size_t n,
                         Kmh__Reply **ret);

/* The `load` of struct km_master_key_ops. A new process resolves KM_ERR_EXISTS. A later process
 * uses no key before it has loaded the same state. */
enum km_err km_key_process_load(struct km_backend *backend, ProtobufCBinaryData state,
                                uint8_t ret_check[KM_MASTER_CHECK_LEN]);

/* Takes note of what the key files hold. While they lack its master key, a process that hangs is
 * not killed. */
void km_key_process_note_files(struct km_backend *backend,
                               const struct km_key_file files[KM_KEY_FILES]);
