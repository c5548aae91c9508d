/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads a share from standard input, as people retype it or paste it from mail. One thread at a
 * time.
 */
#pragma once

#include "common/backup/file.h"

#define KM_SHARE_INPUT_MAX (128 * 1024) /* bytes, for all shares together */

/* What remains of standard input between two shares. Zero it first, and wipe it afterwards. */
struct km_share_input {
    char line[8192];
    size_t len;
    size_t n_used;  /* of `line`, which may have several shares */
    size_t n_bytes; /* read so far; exceeds KM_SHARE_INPUT_MAX if the input is too long */
    bool is_terminal;
};

/* Shows `prompt` and reads, without echo, until it has a share of `len` bytes for this backup. It
 * explains on standard error what it rejects. Returns false if the input ends or is too long. */
bool km_share_enter(struct km_share_input *input, const char *prompt,
                    const uint8_t backup_id[KM_BACKUP_ID_LEN], unsigned len, unsigned *ret_number,
                    uint8_t *ret_share) KM_CHECKED;
