/* SPDX-License-Identifier: Apache-2.0
 *
 * An HSM's PKCS#11 library: one token, logged in, and its sessions. Any thread may call; a session
 * belongs to one thread at a time, since a library may crash otherwise.
 *
 * There are two pools. Ordinary sessions own the session objects that they made, so they are never
 * closed. Operation sessions process clients' data and own nothing, so one can be closed if a
 * failure may have left its operation active.
 */
#ifndef KM_BACKEND_PKCS11_CHILD_LIBRARY_H
#define KM_BACKEND_PKCS11_CHILD_LIBRARY_H

#include "server/backend/pkcs11/parent/hsm.h"

#include <pthread.h>

#define KM_SESSIONS_MAX 1024 /* idle ones that are kept */
#define KM_NO_OBJECT ((CK_OBJECT_HANDLE)0)

enum km_fault {
    KM_FAULT_NONE,
    KM_FAULT_INPUT, /* the caller's */
    KM_FAULT_STALE_KEY,
    KM_FAULT_STALE_SET,
    KM_FAULT_STALE_SESSION,
    KM_FAULT_GONE,
    KM_FAULT_UNCLEAR,
    KM_FAULT_FULL,
    KM_FAULT_PIN,
    KM_FAULT_UNSUPPORTED,
    KM_FAULT_DENIED,
};
enum km_fault km_fault_of(CK_RV rv);
/* "CKR_..." of those in fault.def, else the number; a thread's own buffer. */
const char *km_fault_text(CK_RV rv);

struct km_session_pool {
    CK_SESSION_HANDLE idle[KM_SESSIONS_MAX];
    size_t n_idle;
};

struct km_library {
    const struct km_hsm_conf *conf;
    void *handle;
    CK_FUNCTION_LIST *f;
    CK_SLOT_ID slot;
    CK_TOKEN_INFO token;
    CK_OBJECT_HANDLE reference_key; /* see keyset_check.c; KM_NO_OBJECT until it is needed */
    bool is_initialized;
    pthread_mutex_t lock; /* of both pools */
    struct km_session_pool sessions;
    struct km_session_pool operation_sessions;
};

/* Sets the library's environment, loads it into this process, which must be in the sandbox, and
 * sets `handle` and `f`. `message` has KM_HSM_MESSAGE_MAX bytes. Errors: KM_ERR_CONF. */
enum km_err km_library_load(const struct km_hsm_conf *conf, struct km_library *library,
                            struct km_error *error) KM_CHECKED;

/* Loads the library, initialises it and finds the token. Outside the sandbox, a sandboxed child
 * loads it, and the restrictions of km_proxy_open apply. `conf` must live as long. `error`:
 * KM_HSM_MESSAGE_MAX bytes. Errors: KM_ERR_CONF (no such library), KM_ERR_NOT_FOUND (no such
 * token), KM_ERR_IO (the HSM does not answer, or km_token_trouble). Closing a half-opened one is
 * fine. */
enum km_err km_library_open(const struct km_hsm_conf *conf, struct km_library *ret,
                            struct km_error *error) KM_CHECKED;
void km_library_close(struct km_library *library);
/* Why a token that says this of itself is not to be used now (PKCS#11 v3.2 3.2), as static text;
 * NULL: it is. */
const char *km_token_trouble(const CK_TOKEN_INFO *info);
/* Logs in with the PIN of `source`, once and never again. Errors: KM_ERR_DENIED (the PIN is
 * refused, locked or was wrong so often that the next mistake would lock it), KM_ERR_CONF (it
 * cannot be read), KM_ERR_IO. */
enum km_err km_library_login(struct km_library *library, CK_USER_TYPE user, const char *source,
                             struct km_error *error) KM_CHECKED;

/* A read-write session that no other thread has. */
CK_RV km_session_take(struct km_library *library, CK_SESSION_HANDLE *ret);
/* Gives it back, unless `last` says that the session is no longer usable. */
void km_session_give(struct km_library *library, CK_SESSION_HANDLE session, CK_RV last);
/* A session for one C_Sign, C_Verify, C_Encrypt or C_Decrypt. It must not create objects. */
CK_RV km_operation_session_take(struct km_library *library, CK_SESSION_HANDLE *ret);
/* Gives it back, or closes it if the operation failed with `last`. */
void km_operation_session_give(struct km_library *library, CK_SESSION_HANDLE session, CK_RV last);

/* Up to `max` objects that have all attributes of the template. */
CK_RV km_object_find(struct km_library *library, CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs,
                     CK_ULONG n, CK_OBJECT_HANDLE *ret, CK_ULONG max, CK_ULONG *ret_n);

/* Destroys an object. One that is already gone, as in HSMs that clone, is no error. */
CK_RV km_object_destroy(struct km_library *library, CK_OBJECT_HANDLE object);

/* Templates as they are written in PKCS#11 programs, row by row. */
#define KM_TEMPLATE_MAX 32
struct km_attrs {
    CK_ATTRIBUTE list[KM_TEMPLATE_MAX];
    CK_ULONG n;
};
void km_attrs_bytes(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, const void *value,
                    size_t len); /* borrowed */
void km_attrs_bool(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type, bool value);
void km_attrs_ulong(struct km_attrs *attrs, CK_ATTRIBUTE_TYPE type,
                    const CK_ULONG *value); /* borrowed */

#endif
