/* SPDX-License-Identifier: Apache-2.0
 *
 * What the files of the ceremony share. Messages have KM_HSM_MESSAGE_MAX bytes. One thread.
 */
#ifndef KM_BACKEND_PKCS11_CEREMONY_CEREMONY_H
#define KM_BACKEND_PKCS11_CEREMONY_CEREMONY_H

#include "server/backend/pkcs11/child/keyset.h"

/* Writes the message and returns `err`. */
/* KM_OK for CKR_OK; else what the HSM said to `what`. */
enum km_err km_ceremony_rv(CK_RV rv, struct km_error *error, const char *what);
/* The library, logged in as the user, and the key sets there are. Close with km_library_close. */
enum km_err km_ceremony_open(const struct km_hsm_conf *conf, struct km_library *ret,
                             struct km_keysets *ret_sets, struct km_error *error) KM_CHECKED;
/* KM_ERR_NOT_FOUND, with the cause and the remedy, unless `sets` has a complete set. */
enum km_err km_ceremony_require_set(const struct km_hsm_conf *conf, const struct km_keysets *sets,
                                    struct km_error *error) KM_CHECKED;

#endif
