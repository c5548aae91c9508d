/* SPDX-License-Identifier: Apache-2.0
 *
 * The background job of a server with an HSM: it adds key sets to the log, rewraps records under
 * the current set, and reports mismatches. It keeps no state of its own, so it can be interrupted
 * at any time.
 */
#ifndef KM_JOBS_KEYSET_ROTATION_H
#define KM_JOBS_KEYSET_ROTATION_H

#include "server/service/peer_hsm_check.h"

struct km_service;
struct km_mover;

/* Starts a thread. `service` has a router with an HSM, witnesses, store and replica. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_mover_start(struct km_service *service, struct km_mover **ret) KM_CHECKED;
/* Ends it. NULL is fine. */
void km_mover_stop(struct km_mover *mover);
/* Frees a stopped job once no request can refer to it. NULL is fine. */
void km_mover_free(struct km_mover *mover);
/* Starts the next round without delay. Any thread; NULL is fine. */
void km_mover_wake(struct km_mover *mover);
/* Fills in how many other HSMs work and how many records are under older sets, and copies a warning
 * about the key sets, possibly empty, to `ret_warning` (KM_HSM_MESSAGE_MAX bytes). Any thread; NULL
 * is fine. */
void km_mover_report(struct km_mover *mover, Kmw__HsmStatus *out, char *ret_warning);

/* Like km_store_keysets, and counts each set's records. Needs no HSM. Any thread. Errors:
 * KM_ERR_NOMEM. */
enum km_err km_keysets_count(struct km_service *service, struct km_keyset_list *ret) KM_CHECKED;

#endif
