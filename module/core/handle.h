/* SPDX-License-Identifier: Apache-2.0
 *
 * The session and object handles that the application holds. A handle is issued only once in the
 * life of a process, even across C_Finalize and fork(), so a stale handle is invalid and never
 * refers to something else. Unless stated otherwise, the caller holds the module lock.
 */
#pragma once

#include "common/util/hash_table.h"
#include "module/core/cached_object.h"
#include "module/core/operation.h"
#include "module/core/token_table.h"

#include <pthread.h>

/* The number of token objects whose attributes are cached. */
#define KM_CACHED_OBJECTS_MAX 16384

/* The owning session of token objects, and of the objects that every token has (fixed_object.h). */
#define KM_SESSION_NONE 0
#define KM_SESSION_FIXED (~0UL)

/* --- objects --- */

/* What an object handle refers to. */
struct km_object_entry {
    CK_OBJECT_HANDLE handle;
    struct km_token_entry *token;
    CK_SESSION_HANDLE session; /* its owner; KM_SESSION_NONE for a token object */
    uint8_t id[KM_ID_LEN];
    bool is_private;

    /* For a token object, a cache that may be NULL. For a session object, the object itself. */
    struct km_cached_object *cached;

    /* For a session copy of a token object, that object, whose key state applies; otherwise 0. */
    CK_OBJECT_HANDLE original;

    struct km_listing_mark listed; /* the last listing that has returned the object */

    UT_hash_handle hh;    /* in the table by handle */
    UT_hash_handle hh_id; /* in token->objects_by_id */

    /* In the list of the entries that have a session. */
    struct km_object_entry *prev;
    struct km_object_entry *next;
};

struct km_session;

/* Returns the handle of the object in `cached`, issuing one if the object has none, and stores a
 * new reference to `cached`. `owner` is the handle of `session`, KM_SESSION_FIXED or
 * KM_SESSION_NONE. Takes the module lock. Errors: CKR_HOST_MEMORY. */
CK_RV km_object_entry_put(struct km_session *session, CK_SESSION_HANDLE owner,
                          struct km_cached_object *cached, CK_OBJECT_HANDLE *ret);

/* Returns the entry for `handle`, or NULL. It is valid until the module lock is released. */
struct km_object_entry *km_object_entry_get(CK_OBJECT_HANDLE handle);

/* Returns `handle` for a token object, the original's handle for a session copy of a token object,
 * and otherwise CK_INVALID_HANDLE. */
CK_OBJECT_HANDLE km_object_entry_original(CK_OBJECT_HANDLE handle);

/* As km_object_entry_get, but by token and object id. */
struct km_object_entry *km_object_entry_by_id(const struct km_token_entry *token,
                                              const uint8_t id[KM_ID_LEN]);

/* Replaces the attributes of `handle`, if it is still valid, with a new reference to `cached`.
 * Takes the module lock. */
void km_object_entry_update(CK_OBJECT_HANDLE handle, struct km_cached_object *cached);

/* Frees the entry, which makes its handle invalid. `object` may be NULL. */
void km_object_entry_drop(struct km_object_entry *object);

/* Drops the entries of `token`, or of every token if `token` is NULL. */
void km_object_entry_drop_all(const struct km_token_entry *token, bool only_private);

/* Calls `each`, which must not drop entries, for every session object of `token`, or of every token
 * if `token` is NULL. Fixed objects are left out. */
void km_object_entry_each_session_object(const struct km_token_entry *token,
                                         void (*each)(struct km_object_entry *object, void *arg),
                                         void *arg);

/* Logs out because a server refused the ticket, and drops the private session objects, whose seals
 * are bound to that login. Handles of token objects stay valid. */
void km_login_ended(struct km_token_entry *token);

/* --- searches; these need the session's lock instead of the module lock --- */

/* The state of C_FindObjects. */
struct km_find {
    bool is_active;
    bool is_interrupted;   /* see km_session_note_failure */
    CK_RV error;           /* of an earlier C_FindObjects, which every later one repeats */
    bool has_more_remote;  /* the servers may have another page */
    bool has_more_aliases; /* the aliases, which come last, are still to be added */
    Kmw__Template *template;

    CK_OBJECT_HANDLE *handles; /* the current page of results */
    size_t n_handles;
    size_t n_returned; /* how many of them the application has received */

    uint8_t after[KM_ID_LEN]; /* the pagination cursor: the id of the last token object */
    bool has_after;
    uint64_t as_of; /* see KeyList.as_of */
    uint32_t page;  /* the number of objects to request next */

    struct km_listing listing;
};

/* Frees the search's memory and makes it inactive. */
void km_find_end(struct km_find *find);

/* Appends a result. Errors: CKR_HOST_MEMORY. */
CK_RV km_find_add(struct km_find *find, CK_OBJECT_HANDLE handle);

/* True if the application has received `handle` from the current page of an active search. */
bool km_find_has_returned(const struct km_find *find, CK_OBJECT_HANDLE handle);

/* --- sessions --- */

struct km_session {
    /* Constant. */
    CK_SESSION_HANDLE handle;
    struct km_token_entry *token;
    CK_FLAGS flags;

    /* Protected by the module lock. */
    UT_hash_handle hh;
    unsigned refs; /* calls that are using the session or waiting for it */
    bool is_closed;
    bool has_objects;

    /* Protected by `lock`, which a call holds from start to end. */
    pthread_mutex_t lock;
    bool is_busy; /* `lock` is held, so a forked child cannot trust the fields below */
    struct km_operation *operations; /* KM_OPERATIONS of them; NULL while the session is idle */
    struct km_find find;
    struct km_cached_object *size_queried; /* by the last C_GetAttributeValue, or NULL */
    uint64_t export_id;                    /* see km_session_export_id; 0: none */
};

/* Opens a session on `token`. Returns NULL if out of memory. */
struct km_session *km_session_new(struct km_token_entry *token, CK_FLAGS flags);

/* Returns Request.export_id for the session's current export. It stays the same from a length query
 * until km_session_end_export, so that one approval covers both calls. The caller holds the
 * session's lock. */
uint64_t km_session_export_id(struct km_session *session);

/* Records that the application has received an exported value. Needs the session's lock. */
void km_session_end_export(struct km_session *session);

/* Returns the session for `handle`, or NULL. It is valid until the module lock is released. */
struct km_session *km_session_get(CK_SESSION_HANDLE handle);

/* Invalidates the session's handle and destroys its objects. The session is freed when no call uses
 * it any more. */
void km_session_close(struct km_session *session);

/* Closes all sessions of `token`, or of every token if `token` is NULL. */
void km_session_close_all(const struct km_token_entry *token);

/* Looks up a session and locks it. The caller is inside the fork barrier and holds no lock. Errors:
 * CKR_SESSION_HANDLE_INVALID, CKR_HOST_MEMORY. */
CK_RV km_session_enter(CK_SESSION_HANDLE handle, struct km_session **ret);

/* Undoes km_session_enter; does nothing if `*session` is NULL. Takes the module lock. */
void km_session_leave(struct km_session **session);

/* Marks the active search and operations of the session that this thread has entered, if any, as
 * interrupted by a failed request. They can be continued or ended as usual, but an Init function
 * may also replace them: programs that were written for local tokens do not clean up after such a
 * failure, and would get CKR_OPERATION_ACTIVE for good. Does not need the module lock. */
void km_session_note_failure(void);

/* Returns the session's CKS_* state. */
CK_STATE km_session_state(const struct km_session *session);

/* Returns CKR_SESSION_READ_ONLY if `is_on_token` and the session is read-only. Needs no lock. */
CK_RV km_session_check_writable(const struct km_session *session, bool is_on_token);

/* Reinitializes the sessions' locks in a forked child, and drops the operations of sessions that
 * were in use during the fork. Runs before any other thread of the child uses the module. */
void km_handles_after_fork(void);
