/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot-admin --storage-key VERB CONFIG, which other keymoot processes and the systemd units run.
 */
#pragma once

#include "common/seal/storage_key.h"

/* With "encrypt" or "decrypt", filters a storage key through the HSM of the server.conf `config`.
 * With "hand-over", calls km_storage_key_hand_over for its key files. With "test-tpm", has the TPM
 * decrypt their storage keys, and leaves a failure for km_check_restart_main. Returns the exit
 * status, which is EX_NOPERM if the HSM's PIN must not be tried again. The reason for a failure is
 * the last line on standard error. Main thread. */
int km_storage_main(const char *verb, const char *config);

/* Checks that the server of `config` would work after a restart, including its HSM's PIN. Prints
 * "ok", or the first problem to standard error. Returns the exit status, which is EX_NOPERM if that
 * PIN must not be tried again. */
int km_check_restart_main(const char *config);
