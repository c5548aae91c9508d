/* SPDX-License-Identifier: Apache-2.0
 *
 * The state in a snapshot or a backup. A store that is passed here must not be used by another
 * thread. All functions log their own errors.
 */
#pragma once

#include "common/backup/needs.h"
#include "server/store/store.h"

#define KM_CONTENTS_TEXT_MAX 160

/* Decodes a snapshot and checks its digest. The caller frees the store. Errors: as
 * km_store_restore. */
enum km_err km_contents_load(ProtobufCBinaryData snapshot, struct km_store **ret) KM_CHECKED;

/* Returns a packed BackupHeader with the fields that follow from the state, and `backup_id`. Its
 * content_id covers only the state. The caller frees `ret->data`. Errors: KM_ERR_NOT_FOUND if there
 * is no master key yet, KM_ERR_NOMEM. */
enum km_err km_contents_summarize(struct km_store *store, const uint8_t backup_id[KM_BACKUP_ID_LEN],
                                  ProtobufCBinaryData *ret) KM_CHECKED;

/* Writes one line with the numbers of tokens and objects and the last change. Errors: KM_ERR_NOMEM.
 */
enum km_err km_contents_describe(struct km_store *store, char ret[KM_CONTENTS_TEXT_MAX]) KM_CHECKED;
