/* SPDX-License-Identifier: Apache-2.0
 *
 * A program's side of a PKCS#11 module, as seen by whoever watches it: load the module, find token
 * and object, note each call with its times. `keymoot drill` and the campaign of faults
 * (tests/cluster) measure with it. It knows nothing of keymoot.
 */
#ifndef KM_CLI_LOAD_H
#define KM_CLI_LOAD_H

#include "common/pkcs11/cryptoki.h"

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Loads the module `path` and initialises it for many threads. NULL, or what went wrong (static or
 * dlerror's text). The module stays loaded until the process ends. */
const char *load_module(const char *path, CK_FUNCTION_LIST **ret);

/* The slot of the initialised token `label`; an empty label: the first slot with a token that is
 * not initialised. False: there is none. */
bool load_slot(CK_FUNCTION_LIST *p11, const char *label, CK_SLOT_ID *ret);

/* Objects labelled `label`: the first one's handle, and how many there are (2: two or more). */
CK_RV load_find(CK_FUNCTION_LIST *p11, CK_SESSION_HANDLE session, const char *label,
                CK_OBJECT_HANDLE *ret, CK_ULONG *ret_n);

/* CLOCK_MONOTONIC: the same in all processes of a machine. */
uint64_t load_now_ns(void);

/* One call. `kind`, `object` and `value` are the caller's. */
struct load_call {
    uint64_t start_ns, end_ns;
    uint64_t object, value;
    CK_RV rv;
    unsigned kind;
};
/* What one thread did; all zero at first. */
struct load_log {
    struct load_call *calls;
    size_t n, max;
};
/* Adds `call`; its end is now. Ends the program when out of memory. */
void load_note(struct load_log *log, struct load_call call);

#endif
