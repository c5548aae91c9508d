/* SPDX-License-Identifier: Apache-2.0
 *
 * Explains why an HSM refused a call. A return value names neither the call nor the attribute, so
 * each thread records its last failed call (refusal.c), and the attribute is found by repeating
 * that call with throwaway keys (refusal_probe.c). Any thread.
 */
#pragma once

#include "server/backend/pkcs11/token/library.h"

#define KM_NO_ATTRIBUTE CK_UNAVAILABLE_INFORMATION

/* The label of a probe's token object. `keymoot hsm check` removes any that a crash has left. */
#define KM_PROBE_LABEL "keymoot CHECK-probe key"

/* A failed call. It holds no key value, wrapped key, handle, CKA_ID or CKA_LABEL, so a probe can
 * neither copy nor replace a real key. Unused bytes are zero. */
struct km_failed_call {
    const char *function;        /* static, such as "C_UnwrapKey" */
    CK_MECHANISM_TYPE mechanism; /* or CK_UNAVAILABLE_INFORMATION */
    CK_RV rv;
    size_t n_public; /* the first attributes are those of a public key */
    size_t n_attrs;
    struct km_recorded_attr {
        CK_ATTRIBUTE_TYPE type;
        CK_ULONG len;
        CK_ULONG value[4]; /* zeros for CKA_VALUE and CKA_UNWRAP_TEMPLATE */
    } attrs[2 * KM_TEMPLATE_MAX];
};

/* Returns a static copy of `functions` that records failed calls. One library per process; call it
 * before other threads use the library. */
CK_FUNCTION_LIST *km_refusal_record_calls(CK_FUNCTION_LIST *functions);

/* Forgets this thread's last failed call. */
void km_refusal_clear(void);

/* Returns the result of this thread's last failed call, or CKR_OK if there is none. */
CK_RV km_refusal_last_rv(void);

/* Sets the reason in `error` to "ACTION: CAUSE; REMEDY" if `rv` is a refusal of this thread's last
 * failed call, and otherwise to `action` and the name of `rv`. Also sets error->hsm. May call
 * km_refusal_probe, to which it passes `can_wait`. */
void km_refusal_explain(struct km_library *library, CK_RV rv, const char *action, bool can_wait,
                        struct km_error *error);

/* Returns the attribute that the HSM refused or missed in `call`, or KM_NO_ATTRIBUTE if that is not
 * known. A process probes at most eight different calls per minute, and remembers the results for
 * that long. Without `can_wait`, it generates no RSA key and stops after half a second. */
CK_ATTRIBUTE_TYPE km_refusal_probe(struct km_library *library, const struct km_failed_call *call,
                                   bool can_wait);

/* Returns the value of a CK_ULONG attribute of `call`, or `absent`. */
CK_ULONG km_failed_call_ulong(const struct km_failed_call *call, CK_ATTRIBUTE_TYPE type,
                              CK_ULONG absent);
