/* SPDX-License-Identifier: Apache-2.0
 *
 * The module lock. It protects the token table, the handle tables and the lists of supported
 * mechanisms. It is held only briefly and never across a request to a server. A thread that needs
 * a session's lock takes that one first.
 */
#pragma once

/* Acquires the module lock, which is not recursive. */
void km_module_lock(void);

/* Releases the module lock. */
void km_module_unlock(void);

/* For KM_MODULE_LOCK_GUARD. */
void km_module_unlockp(const int *guard);

/* Acquires the module lock, and releases it when the enclosing block ends. */
#define KM_MODULE_LOCK_GUARD() \
    km_module_lock();          \
    __attribute__((cleanup(km_module_unlockp), unused)) int module_lock_guard = 0

/* Reinitializes the lock in a forked child, before any other thread of the child uses it. */
void km_module_lock_after_fork(void);
