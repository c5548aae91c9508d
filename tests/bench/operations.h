/* SPDX-License-Identifier: Apache-2.0
 *
 * The PKCS#11 operations that keymoot-bench repeats, and their keys.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"

#include <stdint.h>
#include <stdio.h>

/* What all threads have in common. */
struct bench {
    CK_FUNCTION_LIST *p11;
    CK_SLOT_ID slot;
    const char *pin;
    const struct operation *operation;
    CK_ULONG size;    /* of a message in bytes; 0 for the operation's default */
    CK_ULONG part;    /* if not 0, a message is passed in parts of this many bytes */
    bool is_readable; /* use a readable session key instead of the token's secret key */
    FILE *acked;      /* if not NULL, receives the label and the result of each "create" */
};

/* The state of one thread. */
struct caller;

/* Returns the operation with this name, or NULL. */
const struct operation *operation_named(const char *name);

/* Prints the names of all operations, in indented lines. */
void operations_print(FILE *out);

/* Generates those of bench-ecdsa, bench-rsa and bench-aes that do not exist. The user must be
 * logged in. Exits if a call fails. */
void operations_make_keys(const struct bench *bench);

/* Opens a session, and prepares the keys and the input of bench->operation. `bench` must outlive
 * the result, which the caller frees with free(). Exits if a call fails. */
struct caller *caller_new(const struct bench *bench);

/* Performs the operation once, and returns the result of the first call that fails. */
CK_RV caller_run(struct caller *caller);

/* Exits with a message that names `what`, unless `rv` is CKR_OK. */
void require_ok(CK_RV rv, const char *what);

/* Returns the time of the monotonic clock. */
uint64_t now_ns(void);
