/* SPDX-License-Identifier: Apache-2.0
 *
 * The copies of the state that backups in progress download.
 */
#ifndef KM_SERVICE_OPS_CLUSTER_BACKUP_H
#define KM_SERVICE_OPS_CLUSTER_BACKUP_H

/* Frees the copies from which no piece has been fetched for `idle_ms`. Any thread; blocks while a
 * copy is being taken. */
void km_backup_expire_copies(unsigned idle_ms);

#endif
