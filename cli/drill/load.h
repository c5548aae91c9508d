/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for a load generator that uses any PKCS#11 module: load the module, find a token, and
 * record the timing of each call. `keymoot drill` and tests/system/cluster use them.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/util/error.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Loads the module at `path` and initializes it for multithreaded use. It stays loaded until the
 * process ends. Errors: KM_ERR_IO. */
enum km_err load_module(const char *path, CK_FUNCTION_LIST **ret,
                        struct km_error *error) KM_CHECKED;

/* Finds the slot of the initialized token `label` or, if `label` is empty, the first slot with
 * an uninitialized token. Returns false if there is none. */
bool load_slot(CK_FUNCTION_LIST *p11, const char *label, CK_SLOT_ID *ret);

/* Returns CLOCK_MONOTONIC, which all processes of a machine share. */
uint64_t load_now_ns(void);

/* One call. The caller defines the meaning of `kind`, `object` and `value`. */
struct load_call {
    uint64_t start_ns;
    uint64_t end_ns;
    uint64_t object;
    uint64_t value;
    CK_RV rv;
    unsigned kind;
};

/* The calls of one thread. Start with {0}, and free `calls` afterwards. */
struct load_log {
    struct load_call *calls;
    size_t n;
    size_t max;
};

/* Appends `call`, with the current time as its end. Exits the process if memory runs out. */
void load_record(struct load_log *log, struct load_call call);
