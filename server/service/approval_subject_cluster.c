/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes the requests that act on the whole cluster. A command that sends several requests needs
 * only one approval. Runs on the call's thread.
 */
#include "server/service/approval_subject.h"

#include "common/util/duration.h"
#include "common/util/hex.h"
#include "server/service/call_memory.h"
#include "server/service/service_private.h"
#include "server/store/store_members.h"

#include <endian.h>
#include <inttypes.h>
#include <openssl/sha.h>
#include <string.h>

#define SERVER_NAME_SIZE (KM_NAME_MAX + 32)

void km_subject_of_policy(struct km_subject *subject)
{
    const Kmw__PolicyApply *in = subject->call->in->policy_apply;
    uint8_t hash[SHA256_DIGEST_LENGTH];
    char hex[KM_HEX_SIZE(sizeof(hash))];

    if (in->is_trial) /* a policy in report-only mode decides nothing */
        return;

    km_subject_require(subject, KM_PERMISSION_POLICY, NULL);
    km_subject_allow_repetition(subject);
    subject->approval.new_policy = in->text;
    subject->has_failed |= !SHA256(in->text.data, in->text.len, hash);

    km_subject_say(subject, "replace version %" PRIu64 " of the policy", in->expect_version);
    km_subject_say(subject, "SHA-256 of the new text: %s",
                   km_hex_encode(hash, sizeof(hash), hex, sizeof(hex)));
    if (in->comment[0] != '\0')
        km_subject_say(subject, "the requester states: %s", in->comment);
}

/* Only the first request takes a snapshot. The others read that one, or report it as saved. */
void km_subject_of_backup(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    uint64_t last_index;
    uint64_t last_ms;

    if (call->row->op != KMW__REQUEST__OP_BACKUP || call->in->backup->index != 0)
        return;

    km_subject_require(subject, KM_PERMISSION_BACKUP, NULL);
    km_subject_say(subject, "take a backup of all tokens and sealed keys");
    for (size_t i = 0; i < call->in->backup->n_protection; i++)
        km_subject_say(subject, "the requester states: %s", call->in->backup->protection[i]);

    /* An interrupted backup may start again, until one has been completed. */
    km_store_keys_since_backup(call->service->store, &last_index, &last_ms);
    subject->attempt_numbers[0] = htobe64(last_index);
    subject->attempt_numbers[1] = 0;
}

/* The HSMs destroy only the key sets that the step COMMIT has retired. */
void km_subject_of_key_set_retirement(struct km_subject *subject)
{
    const Kmw__HsmRetire *in = subject->call->in->hsm_retire;

    if (in->step != KMW__HSM_RETIRE__STEP__COMMIT)
        return;

    km_subject_require(subject, KM_PERMISSION_DESTROY, NULL);
    km_subject_allow_repetition(subject);
    km_subject_say(subject, "destroy the HSM key sets before number %u", in->current);
    km_subject_say(subject, "backups that need them can then no longer be restored");
}

/* --- membership --- */

/* Writes a name such as "server c (3)" and returns `ret`. It stays the same after a removal. */
static const char *name_server(struct km_subject *subject, uint64_t id, char ret[SERVER_NAME_SIZE])
{
    struct km_call *call = subject->call;
    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);
    const Kml__ServerRecord *record = cluster ? km_server_record(cluster, id) : NULL;

    subject->has_failed |= !cluster;
    snprintf(ret, SERVER_NAME_SIZE, "server %.*s (%" PRIu64 ")", KM_NAME_MAX,
             record ? record->name : "?", id);
    return ret;
}

static void target_server(struct km_subject *subject, uint64_t id)
{
    snprintf(subject->target, sizeof(subject->target), "server %" PRIu64, id);
}

static void say_addresses(struct km_subject *subject, const char *address, const char *peer_address)
{
    km_subject_say(subject, "address for clients: %s", address);
    km_subject_say(subject, "address for servers: %s", peer_address);
}

static void describe_addition(struct km_subject *subject, const Kmw__ClusterAdd *add)
{
    const Kmw__Server *server = add->server;
    const char *role = strcmp(server->role, "standby") == 0 ? "standby" : "voter";
    char name[SERVER_NAME_SIZE];
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    target_server(subject, server->id);
    if (subject->call->action == KM_ACTION_CLUSTER_INVITE)
        km_subject_say(subject, "invite a new %s", role);
    else if (add->replaces != 0)
        km_subject_say(subject, "replace %s with a new %s, id %" PRIu64,
                       name_server(subject, add->replaces, name), role, server->id);
    else
        km_subject_say(subject, "add a new %s, id %" PRIu64, role, server->id);

    km_subject_say(subject, "name: %s", server->name);
    km_subject_say(subject, "zone: %s", server->zone);
    say_addresses(subject, server->address, server->peer_address);

    /* Otherwise the holder of the CA's key could connect in the new server's place. */
    if (server->first_key.len != KM_TLS_KEY_LEN) {
        subject->refusal = "a new server needs approval, which must cover its key; name its "
                           "certificate with --certificate";
        return;
    }

    km_subject_say(subject, "key: %s",
                   km_hex_encode(server->first_key.data, KM_TLS_KEY_LEN, hex, sizeof(hex)));
    km_subject_say(subject, "the holder of this key will be able to bypass all approvals");
    if (subject->call->action == KM_ACTION_CLUSTER_INVITE)
        km_subject_say(subject, "compare it with the key that `keymoot cluster invite` printed");
    else
        km_subject_say(subject, "compare it with `keymoot pki show` on the new server");
}

/* The digest leaves out the invitation's own key, which can add only the server described here. */
static void describe_invitation(struct km_subject *subject, const Kmw__ClusterInvite *in)
{
    Kmw__ClusterAdd add = KMW__CLUSTER_ADD__INIT;
    char duration[KM_DURATION_TEXT_MAX];

    add.server = in->server;
    subject->request = &in->server->base;
    describe_addition(subject, &add);
    km_subject_say(subject, "the invitation is valid for %s",
                   km_duration_text((uint64_t)in->valid_s * 1000, duration));
}

static void describe_removal(struct km_subject *subject, const Kmw__ClusterRemove *in)
{
    char name[SERVER_NAME_SIZE];

    if (!in->successor || in->id == 0) {
        target_server(subject, in->id);
        km_subject_say(subject, "remove %s and revoke its keys",
                       name_server(subject, in->id, name));
        return;
    }

    /* Both requests of a replacement get the digest of its ClusterAdd. */
    Kmw__ClusterAdd *add = km_call_alloc(subject->call, 1, sizeof(*add));
    if (!add) {
        subject->has_failed = true;
        return;
    }

    kmw__cluster_add__init(add);
    add->server = in->successor;
    add->replaces = in->id;
    subject->request = &add->base;
    describe_addition(subject, add);
}

void km_subject_of_membership(struct km_subject *subject)
{
    const Kmw__Request *in = subject->call->in;
    char name[SERVER_NAME_SIZE];

    /* A notice only tells clients of a removal that has happened. */
    if (in->op_case == KMW__REQUEST__OP_CLUSTER_REMOVE && in->cluster_remove->notice.len > 0)
        return;

    /* Withdrawing an invitation changes no member. */
    if (in->op_case == KMW__REQUEST__OP_CLUSTER_INVITE && in->cluster_invite->valid_s == 0)
        return;

    km_subject_require(subject, KM_PERMISSION_MEMBERSHIP, NULL);

    /* Each invitation can be used anew. Repeating one of the others changes nothing, until another
     * change of its target ends that. */
    if (in->op_case != KMW__REQUEST__OP_CLUSTER_INVITE)
        km_subject_allow_repetition(subject);

    switch (in->op_case) {
    case KMW__REQUEST__OP_CLUSTER_ADD:
        describe_addition(subject, in->cluster_add);
        break;

    case KMW__REQUEST__OP_CLUSTER_INVITE:
        describe_invitation(subject, in->cluster_invite);
        break;

    case KMW__REQUEST__OP_CLUSTER_REMOVE:
        describe_removal(subject, in->cluster_remove);
        break;

    case KMW__REQUEST__OP_CLUSTER_MOVE:
        target_server(subject, in->cluster_move->id);
        km_subject_say(subject, "move %s", name_server(subject, in->cluster_move->id, name));
        say_addresses(subject, in->cluster_move->address, in->cluster_move->peer_address);
        break;

    case KMW__REQUEST__OP_CLUSTER_ASSIGN:
        target_server(subject, in->cluster_assign->id);
        km_subject_say(subject, "make %s a %s", name_server(subject, in->cluster_assign->id, name),
                       in->cluster_assign->role);
        break;

    case KMW__REQUEST__OP_CLUSTER_AUTO_PROMOTE:
        strcpy(subject->target, "auto-promote");
        if (in->cluster_auto_promote->voters == 0)
            km_subject_say(subject, "turn automatic promotion off");
        else
            km_subject_say(subject, "keep %u voters, and replace one that is down for %u s",
                           in->cluster_auto_promote->voters, in->cluster_auto_promote->after_s);
        break;

    default:
        km_subject_say(subject, "%s", km_action_name(subject->call->action));
    }
}
