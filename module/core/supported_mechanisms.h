/* SPDX-License-Identifier: Apache-2.0
 *
 * What the servers' back end can do, as it came with the list of tokens, and so which mechanisms a
 * program can use: those that both know, by the smaller ability. A module of one release with
 * servers of another tells the truth.
 */
#ifndef KM_MODULE_CORE_SUPPORTED_MECHANISMS_H
#define KM_MODULE_CORE_SUPPORTED_MECHANISMS_H

#include "module/core/token_table.h"

#include "common/pkcs11/mech.h"

/* Takes over what a server supported from its list of tokens. A server that tells nothing is taken
 * to know what the module knows. Under km_module_lock. */
void km_supported_mechanisms_set(Kmw__TokenListReply *list);

/* Where the token's keys are an HSM's: asks what those do, once or `force_refresh`. HSMs that are
 * away leave it as it was. One round trip, without locks. */
void km_supported_mechanisms_fetch(struct km_token_entry *token, bool force_refresh);

/* What a program can do with `mech` and keys of the token, or (NULL) with some key.
 * CKR_MECHANISM_INVALID: nothing. Without locks. */
CK_RV km_supported_mechanism_info(const struct km_token_entry *token, const struct km_mech *mech,
                                  CK_MECHANISM_INFO *ret);

/* All of which there is something to tell, into `ret`, which has capacity for km_mechs. Without
 * locks.
 */
size_t km_supported_mechanisms_list(const struct km_token_entry *token, CK_MECHANISM_TYPE *ret);

#endif
