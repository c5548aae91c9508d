/* SPDX-License-Identifier: Apache-2.0
 *
 * The whole state for `keymoot backup`, in pieces, since a message has its limit. The first request takes a copy, which
 * this server keeps until its last piece is fetched or another backup begins: one at a time. Keys in it are sealed as
 * in the log; the operator's side encrypts the whole.
 */
#include "operations.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define PIECE (1024 * 1024)

static struct {
    pthread_mutex_t lock;
    uint8_t *data;
    size_t len;
    uint64_t index;
} copy = {.lock = PTHREAD_MUTEX_INITIALIZER};

static void forget_copy(void)
{
    free(copy.data);
    copy.data = NULL;
    copy.len = 0;
}

static enum km_flow parse_backup(struct km_call *call)
{
    const Kmw__Backup *in = call->in->backup;

    km_call_audit_number(call, "index", in->index);
    km_call_audit_number(call, "offset", in->offset);
    return KM_FLOW_GO;
}

static enum km_flow execute_backup(struct km_call *call)
{
    const Kmw__Backup *in = call->in->backup;
    Kmw__BackupReply *out = km_call_alloc(call, 1, sizeof(*out));
    uint8_t *piece = km_call_alloc(call, PIECE, 1);
    enum km_err err = KM_OK;
    if (!out || !piece)
        return km_call_err(call, KM_ERR_NOMEM, "copying the state");
    kmw__backup_reply__init(out);
    pthread_mutex_lock(&copy.lock);
    if (in->index == 0) {
        forget_copy();
        err = km_store_copy(call->service->store, &copy.data, &copy.len, &copy.index);
    } else if (!copy.data || in->index != copy.index) {
        err = KM_ERR_NOT_FOUND;
    }
    if (!err && in->offset >= copy.len)
        err = KM_ERR_ARG;
    if (!err) {
        out->index = copy.index;
        out->len = copy.len;
        out->data.data = piece;
        out->data.len = copy.len - in->offset < PIECE ? copy.len - in->offset : PIECE;
        memcpy(piece, copy.data + in->offset, out->data.len);
        if (in->offset + out->data.len == copy.len)
            forget_copy();
    }
    pthread_mutex_unlock(&copy.lock);
    if (err == KM_ERR_NOT_FOUND)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "another backup has begun, or another server was asked: begin again");
    if (err == KM_ERR_ARG)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the backup offset is beyond the end of the snapshot");
    if (err)
        return km_call_err(call, err, "copying the state");
    call->out.result_case = KMW__REPLY__RESULT_BACKUP;
    call->out.backup = out;
    return km_call_rv(call, CKR_OK, NULL);
}

const struct km_op km_op_backup = {.parse = parse_backup, .execute = execute_backup};
