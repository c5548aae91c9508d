/* SPDX-License-Identifier: Apache-2.0
 *
 * The mechanisms that an application can use: those that both the module and the servers
 * support, with the functions and key sizes that they have in common. The two may be different
 * releases. Unless stated otherwise, the caller must not hold the module lock.
 */
#pragma once

#include "module/core/token_table.h"

#include "common/pkcs11/mech.h"

/* Takes ownership of the mechanisms in a server's list of tokens. If there are none, the servers
 * are assumed to support everything that the module does. The caller holds the module lock. */
void km_supported_mechanisms_set(Kmw__TokenListReply *list);

/* If the token's keys are in HSMs, fetches the mechanisms of those HSMs in one round trip: the
 * first time only, unless `force_refresh`. If no HSM is available, the list stays as it was. */
void km_supported_mechanisms_fetch(struct km_token_entry *token, bool force_refresh);

/* Describes `mech` for the keys of `token`, or for any key if `token` is NULL. Errors:
 * CKR_MECHANISM_INVALID if it is not supported. */
CK_RV km_supported_mechanism_info(const struct km_token_entry *token, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret);

/* Writes the supported mechanisms to `ret`, which has as many elements as km_mechs, and returns
 * their number. `omits_newest` leaves out those that are newer than PKCS#11 3.0. */
size_t km_supported_mechanisms_list(const struct km_token_entry *token, bool omits_newest,
                                    CK_MECHANISM_TYPE *ret);
