/* SPDX-License-Identifier: Apache-2.0
 *
 * Counts the stored records by the key that protects them, to follow the progress of a rotation.
 * Each function visits every object in the store. Any thread. Errors: KM_ERR_NOMEM.
 */
#ifndef KM_SERVICE_RECORD_COUNTS_H
#define KM_SERVICE_RECORD_COUNTS_H

#include "server/object/keyset_list.h"
#include "server/store/store.h"

/* As km_store_keysets, and also counts the records under each key set. Needs no HSM. */
enum km_err km_count_keyset_records(struct km_store *store, struct km_keyset_list *ret) KM_CHECKED;

/* Counts the records that are sealed under any master key other than the current one of `state`. */
enum km_err km_count_outdated_seals(struct km_store *store, const Kml__MasterKeyState *state,
                                    uint64_t *ret) KM_CHECKED;

#endif
