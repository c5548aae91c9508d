/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers shared by the ceremonies. One thread.
 */
#pragma once

#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "server/backend/pkcs11/token/keyset.h"

/* Converts an HSM's return value to an error whose reason names `action`. KM_OK for CKR_OK. */
enum km_err km_ceremony_rv(CK_RV rv, const char *action, struct km_error *error);

/* As km_ceremony_rv, and records `step` in error->hsm. */
enum km_err km_ceremony_step_rv(enum km_hsm_step step, CK_RV rv, const char *action,
                                struct km_error *error);

/* Loads the library in a sandboxed child process and opens it through the proxy, without logging
 * in. Call km_ceremony_close also on failure. Errors: those of km_proxy_open, km_library_open. */
enum km_err km_ceremony_connect(const struct km_hsm_conf *conf, struct km_library *ret,
                                struct km_error *error) KM_CHECKED;

/* Finalizes the library and ends the child process, if there is one. `library` may be zeroed. */
void km_ceremony_close(struct km_library *library);

/* Connects, logs in as the user and finds the key sets. Call km_ceremony_close also on failure. */
enum km_err km_ceremony_open(const struct km_hsm_conf *conf, struct km_library *ret,
                             struct km_keysets *ret_sets, struct km_error *error) KM_CHECKED;

/* KM_ERR_NOT_FOUND, with the cause and the remedy, unless `sets` has a complete set. */
enum km_err km_ceremony_require_set(const struct km_hsm_conf *conf, const struct km_keysets *sets,
                                    struct km_error *error) KM_CHECKED;

/* The last step of every ceremony. Searches the token again, and has each key of each complete set
 * in `expected` that is not retired compute its check value. Errors: KM_ERR_CORRUPT if a key is
 * missing or differs; those of km_ceremony_rv. */
enum km_err km_ceremony_prove_sets(struct km_library *library,
                                   const struct km_keyset_list *expected,
                                   struct km_error *error) KM_CHECKED;
