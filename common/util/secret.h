/* SPDX-License-Identifier: Apache-2.0
 *
 * Memory for plaintext secrets: locked, excluded from core dumps, surrounded by guard pages and
 * wiped when freed. Move a secret with km_secret_take instead of copying it.
 */
#pragma once

#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct km_secret {
    uint8_t *data; /* NULL: empty */
    size_t len;    /* bytes in use */
    size_t cap;    /* private */
};

#define KM_SECRET_EMPTY ((struct km_secret){NULL, 0, 0})

/* The reason for a failure of km_secret_new. */
#define KM_SECRET_NO_MEMORY "cannot allocate locked memory" KM_REMEDY "raise `ulimit -l`"

/* Makes `secret` hold `len` zero bytes in locked, undumpable memory. The caller frees with
 * km_secret_free. Errors: KM_ERR_NOMEM (also when the locked-memory limit is reached). */
enum km_err km_secret_new(struct km_secret *secret, size_t len) KM_CHECKED;

/* As km_secret_new, but `secret` gets a copy of the `len` bytes at `data`. */
enum km_err km_secret_new_from(struct km_secret *secret, const void *data, size_t len) KM_CHECKED;

/* From now on, km_secret_new warns once instead of failing if memory cannot be locked. For the
 * module and client commands, which do not control the limits of their process. */
void km_secret_allow_unlocked(void);

/* Shortens `secret` to `len` bytes (`len` <= secret->len) and wipes the rest. */
void km_secret_shrink(struct km_secret *secret, size_t len);

/* Moves the secret out of `from`, which is empty afterwards. */
struct km_secret km_secret_take(struct km_secret *from);

/* True if both have the same content. The time taken depends only on their lengths. */
bool km_secret_equal(const struct km_secret *a, const struct km_secret *b);

/* Wipes and frees the content, if any, and leaves `secret` empty. */
void km_secret_free(struct km_secret *secret);

/* Clears this thread's scratch registers. memcpy leaves what it has copied there, and the dynamic
 * linker and signals later save them on the stack, which nothing wipes. A thread needs this if it
 * has copied a secret that another thread will wipe. */
void km_wipe_registers(void);

/* Wipes `len` bytes of ordinary memory in a way that the compiler cannot remove, and the registers.
 * `data` may be NULL. */
void km_wipe(void *data, size_t len);
