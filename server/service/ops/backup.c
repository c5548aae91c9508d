/* SPDX-License-Identifier: Apache-2.0
 *
 * Sends a snapshot to `keymoot backup` in pieces. The first request takes a copy of the state,
 * which the server keeps for that operator until the last piece is fetched. Keys in it are sealed
 * as in the log; the command encrypts the whole. Runs on a thread that may block.
 */
#include "common/util/clock.h"
#include "server/service/operations.h"

#include <pthread.h>
#include <stdlib.h>
#include <string.h>

#define PIECE_LEN (1024 * 1024)
#define COPIES_MAX 4

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static struct copy {
    char identity[KM_IDENTITY_MAX];
    int64_t used_ms; /* 0: free */
    uint8_t *data;
    size_t len;
    uint64_t index;
} copies[COPIES_MAX];

static void discard(struct copy *copy)
{
    free(copy->data);
    memset(copy, 0, sizeof(*copy));
}

/* Returns the identity's copy, or else the least recently used one. */
static struct copy *find_copy(const char *identity)
{
    struct copy *oldest = &copies[0];

    for (size_t i = 0; i < COPIES_MAX; i++) {
        if (strcmp(copies[i].identity, identity) == 0)
            return &copies[i];
        if (copies[i].used_ms < oldest->used_ms)
            oldest = &copies[i];
    }

    return oldest;
}

static enum km_flow read_piece(struct km_call *call, Kmw__BackupReply *out)
{
    const Kmw__Backup *in = call->in->backup;
    struct copy *copy = find_copy(call->identity->uri);

    if (in->index == 0) {
        discard(copy);
        enum km_err err =
            km_store_snapshot_copy(call->service->store, &copy->data, &copy->len, &copy->index);
        if (err)
            return km_call_err(call, err, "copying the state");
        strcpy(copy->identity, call->identity->uri);
    } else if (strcmp(copy->identity, call->identity->uri) != 0 || in->index != copy->index) {
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the snapshot was replaced by another backup, or is on another server; "
                          "start the backup again");
    }

    copy->used_ms = km_now_ms();
    if (in->offset >= copy->len) {
        if (in->index == 0) /* the client has not learned the index, so it cannot continue */
            discard(copy);
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the backup offset is beyond the end of the snapshot");
    }

    size_t left = copy->len - in->offset;
    out->index = copy->index;
    out->len = copy->len;
    out->data.len = left < PIECE_LEN ? left : PIECE_LEN;
    memcpy(out->data.data, copy->data + in->offset, out->data.len);

    if (out->data.len == left)
        discard(copy);
    return KM_FLOW_CONTINUE;
}

static enum km_flow parse_backup(struct km_call *call)
{
    const Kmw__Backup *in = call->in->backup;

    km_call_audit_number(call, "index", in->index);
    km_call_audit_number(call, "offset", in->offset);
    return KM_FLOW_CONTINUE;
}

/* Only the first request takes a snapshot. The others read that one. */
static void effects_of_backup(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_step(effects, call->in->backup->index == 0);
}

static void describe_backup(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    uint64_t last_index;
    uint64_t last_ms;

    km_subject_say(subject, "take a backup of all tokens and sealed keys");
    for (size_t i = 0; i < call->in->backup->n_protection; i++)
        km_subject_say(subject, "the requester states: %s", call->in->backup->protection[i]);

    /* An interrupted backup may start again, until one has been completed. */
    km_store_keys_since_backup(call->service->store, &last_index, &last_ms);
    km_subject_allow_repetition_while(subject, last_index);
}

static enum km_flow execute_backup(struct km_call *call)
{
    Kmw__BackupReply *out = km_call_alloc(call, 1, sizeof(*out));
    uint8_t *piece = km_call_alloc(call, PIECE_LEN, 1);

    if (!out || !piece)
        return km_call_err(call, KM_ERR_NOMEM, "copying the state");

    /* A lease does not prove that the store has the newest keys. */
    if (call->in->backup->index == 0)
        KM_STEP(km_call_sync(call));

    kmw__backup_reply__init(out);
    out->data.data = piece;

    pthread_mutex_lock(&lock);
    enum km_flow flow = read_piece(call, out);
    pthread_mutex_unlock(&lock);
    KM_STEP(flow);

    call->out.result_case = KMW__REPLY__RESULT_BACKUP;
    call->out.backup = out;
    return km_call_rv(call, CKR_OK, NULL);
}

KM_DEFINE_OP(km_op_backup, effects_of_backup, .parse = parse_backup, .describe = describe_backup,
             .execute = execute_backup);
