/* SPDX-License-Identifier: Apache-2.0
 *
 * Invites servers and lets them join. The inviter seals the master key in the invitation, under a
 * key that is derived from that master key and a nonce. The cluster derives the same key for the
 * first holder of the invitation who asks. The nonce is always new, so inviting again opens no
 * earlier invitation, and no reply contains the master key. Runs on a thread that may block.
 */
#include "common/util/duration.h"
#include "common/util/sanitize.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"
#include "server/backend/keyring.h"
#include "server/service/call/caller.h"
#include "server/service/ops/cluster/membership.h"
#include "server/service/ops/operations.h"
#include "server/store/store_identity.h"

#include <openssl/rand.h>
#include <raft.h>
#include <string.h>

#define DAY_S (24 * 3600)
#define CLAIM_LEN 32
#define SEAL_KEY_LEN 32
#define LAG_MAX 1000 /* log entries that a server may lack when it has caught up */

/* --- invitation --- */

static bool is_withdrawal(const Kmw__ClusterInvite *in)
{
    return in->valid_s == 0;
}

static enum km_flow parse_invite(struct km_call *call)
{
    const Kmw__ClusterInvite *in = call->in->cluster_invite;

    if (!in->server || !km_is_name(in->server->name) || in->server->id != 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an invited server needs a name, and no id");
    if (in->valid_s > KM_INVITATION_MAX_S)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an invitation is valid for at most 7 days");

    km_call_audit_number(call, "valid_s", in->valid_s);
    if (is_withdrawal(in)) {
        km_call_audit_text(call, "name", in->server->name);
        return KM_FLOW_CONTINUE;
    }

    if (in->server->first_key.len == 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an invitation must name the server's key");

    /* Officers must not be asked to approve a server that cannot be added. */
    KM_STEP(km_call_audit_server(call, in->server));
    return km_call_read_member(call, in->server, &(struct km_member){0},
                               (char[KM_MEMBER_PACKED_MAX]){""});
}

/* Issues the invitation's certificate, which outlasts it. The call owns `*ret_der`. */
static enum km_flow certify(struct km_call *call, struct km_identity *ret_identity,
                            ProtobufCBinaryData *ret_der)
{
    const Kmw__ClusterInvite *in = call->in->cluster_invite;
    struct km_identity subject;

    enum km_err err = km_identity_parse_who(call->service->conf.cluster, KM_JOINING_WHO, &subject);
    if (err)
        return km_call_err(call, err, "issuing the certificate");

    return km_call_certify(call, &subject, in->public_key, in->valid_s / DAY_S + 1, ret_identity,
                           ret_der);
}

/* Withdrawing an invitation changes no member. */
static void effects_of_invite(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_step(effects, !is_withdrawal(call->in->cluster_invite));
}

/* The digest leaves out the invitation's own key, which can add only the server described here.
 * Each invitation can be used anew, so the request cannot be repeated. */
static void describe_invite(struct km_subject *subject)
{
    const Kmw__ClusterInvite *in = subject->call->in->cluster_invite;
    char duration[KM_DURATION_TEXT_MAX];

    subject->request = &in->server->base;
    km_subject_say(subject, "invite a new %s",
                   strcmp(in->server->role, "standby") == 0 ? "standby" : "voter");
    km_subject_describe_server(subject, in->server);
    km_subject_say(subject, "compare it with the key that `keymoot cluster invite` printed");
    km_subject_say(subject, "the invitation is valid for %s",
                   km_duration_text((uint64_t)in->valid_s * 1000, duration));
}

static enum km_flow execute_invite(struct km_call *call)
{
    const Kmw__ClusterInvite *in = call->in->cluster_invite;
    Kml__ServerInvite body = KML__SERVER_INVITE__INIT;
    struct km_identity holder;
    struct km_member member;
    ProtobufCBinaryData der;
    char packed[KM_MEMBER_PACKED_MAX];
    uint8_t nonce[KM_ID_LEN];

    body.name = in->server->name;
    if (is_withdrawal(in))
        return km_change_commit(call, &body.base);

    KM_STEP(km_call_read_member(call, in->server, &member, packed));
    KM_STEP(certify(call, &holder, &der));
    if (in->master_key_check.len != KM_MASTER_CHECK_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a master key's check value has 16 bytes");
    if (RAND_bytes(nonce, sizeof(nonce)) != 1)
        return km_call_err(call, KM_ERR_CRYPTO, "inviting the server");

    body.valid_s = in->valid_s;
    body.key = km_bytes(holder.tls_key, KM_TLS_KEY_LEN);
    body.address = packed;
    body.is_voter = member.role == RAFT_VOTER;
    body.nonce = km_bytes(nonce, sizeof(nonce));
    body.master_key_check = in->master_key_check;
    return km_change_commit(call, &body.base);
}

/* A retry does not run execute_invite, so the certificate that is sent is issued here. */
static enum km_flow reply_invite(struct km_call *call, const Kml__Result *result)
{
    struct km_identity holder;

    if (result->n_ids == 0) /* a withdrawal has no nonce */
        return km_call_done(call);

    Kmw__ClusterInviteReply out = KMW__CLUSTER_INVITE_REPLY__INIT;

    out.nonce = result->ids[0];
    KM_STEP(certify(call, &holder, &out.certificate));

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_cluster_invite, effects_of_invite, .parse = parse_invite,
             .describe = describe_invite, .execute = execute_invite, .reply = reply_invite);

/* --- joining --- */

/* The caller's invitation and the present members. It lives in the call's memory. */
struct join {
    const Kml__ServerInvitation *record;
    struct km_member invited;
    struct km_members members;
};

static enum km_flow parse_join(struct km_call *call)
{
    if (call->in->cluster_join->claim.len != CLAIM_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a claim has 32 bytes");

    km_call_audit_text(call, "step", call->in->cluster_join->is_ready ? "add" : "claim");
    return KM_FLOW_CONTINUE;
}

static enum km_flow read_invitation(struct km_call *call, struct join *join)
{
    Kml__Credential caller = km_credential_of(call->identity);
    Kml__ServerInvitation *record = km_store_server_invitation(call->service->store, &caller);

    if (!record)
        return km_call_rv(call, CKR_ACTION_PROHIBITED, "joining requires a server's invitation");

    if (!km_call_own_message(call, &record->base) ||
        km_member_unpack(record->address, &join->invited) != KM_OK)
        return km_call_err(call, KM_ERR_NOMEM, "reading the invitation");

    join->record = record;
    join->invited.id = record->id;
    return KM_FLOW_CONTINUE;
}

/* Binds an unused invitation to the request's claim, and refuses any other claim. */
static enum km_flow claim(struct km_call *call, struct join *join)
{
    uint8_t hash[KM_SHA256_LEN];

    km_sha256(call->in->cluster_join->claim.data, CLAIM_LEN, hash);
    if (join->record->invitation->used_by.len == 0) {
        Kml__ServerClaim body = KML__SERVER_CLAIM__INIT;

        body.claim_hash = km_bytes(hash, sizeof(hash));
        KM_STEP(km_change_require(call, &body.base));

        KM_STEP(read_invitation(call, join));
    }

    if (!km_bytes_equal(join->record->invitation->used_by, km_bytes(hash, sizeof(hash))))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the invitation has been used; if not by you, its user has the master "
                          "key: remove that server and rotate the master key");

    return KM_FLOW_CONTINUE;
}

static enum km_flow reply_with_seal_key(struct km_call *call, struct join *join)
{
    struct km_backend *backend = call->service->backend;
    ProtobufCBinaryData nonce = join->record->nonce;
    Kmw__ClusterJoinReply out = KMW__CLUSTER_JOIN_REPLY__INIT;
    Kmw__Server **list =
        km_call_alloc_messages(call, &kmw__server__descriptor, join->members.status.n_members);
    uint8_t *key = km_call_alloc(call, SEAL_KEY_LEN, 1);

    KM_CHECK_MEMORY(call, list && key);

    KM_STEP(km_call_backend(call,
                            backend->ops->mac(backend, KM_INVITATION_PURPOSE, KM_MAC_CURRENT,
                                              nonce.data, nonce.len, key),
                            NULL));

    out.id = join->invited.id;
    out.seal_key = km_bytes(key, SEAL_KEY_LEN);
    out.members = list;
    out.n_members = join->members.status.n_members;

    for (size_t i = 0; i < out.n_members; i++) {
        km_server_init(list[i], &join->members.list[i]);
        list[i]->peer_address = join->members.list[i].peer_address;
    }

    return km_call_reply(call, &out.base);
}

/* Returns the invited server if it is a member, or NULL. */
static const struct km_member *find_invited(const struct join *join)
{
    const struct km_member *member = km_members_find(&join->members, join->invited.id);

    if (member && member->has_first_key &&
        memcmp(member->first_key, join->invited.first_key, KM_TLS_KEY_LEN) == 0)
        return member;
    return NULL;
}

/* Takes the next step. After CKR_DEVICE_ERROR, the client repeats the request. The server gets a
 * vote only while it is up and has caught up, because a second voter that is down would stop a
 * cluster of one. */
static enum km_flow add(struct km_call *call, struct join *join)
{
    struct km_replica *replica = call->service->replica;
    const struct km_member *member = find_invited(join);

    if (!member || member->role == RAFT_SPARE) {
        join->invited.role = RAFT_STANDBY;
        KM_STEP(km_call_audit_proposal(call, NULL));

        enum km_err err = km_replica_add(replica, &join->invited, km_call_step_ms(call));
        if (err)
            return km_call_member_result(call, err, "adding the server");

        call->outcome.is_committed = true;
        return km_call_rv(call, CKR_DEVICE_ERROR, "added as a standby");
    }

    if (!member->is_up)
        return km_call_rv(call, CKR_DEVICE_ERROR, "the cluster has no contact with it: %s",
                          member->down_reason[0] != '\0' ? member->down_reason
                                                         : "check its peer address");
    if (member->applied == 0 || member->applied + LAG_MAX < join->members.status.commit_index)
        return km_call_rv(call, CKR_DEVICE_ERROR, "catching up");
    if (member->role == RAFT_VOTER || !join->record->is_voter)
        return km_call_done(call);

    KM_STEP(km_call_await_quorum(call, member->id, true /* will_vote */, CKR_DEVICE_ERROR));
    KM_STEP(km_call_audit_proposal(call, NULL));
    return km_call_member_result(
        call, km_replica_assign(replica, member->id, RAFT_VOTER, km_call_step_ms(call)),
        "adding the server");
}

static enum km_flow execute_join(struct km_call *call)
{
    struct join *join = km_call_alloc(call, 1, sizeof(*join));

    KM_CHECK_MEMORY(call, join);

    KM_STEP(read_invitation(call, join));
    km_call_audit_text(call, "name", join->record->name);
    km_call_audit_text(call, "invited_by", join->record->invitation->inviter->who);

    KM_STEP(claim(call, join));
    km_call_audit_number(call, "id", join->invited.id);

    km_replica_status(call->service->replica, &join->members.status, join->members.list,
                      KM_REPLICA_MEMBERS_MAX);
    return call->in->cluster_join->is_ready ? add(call, join) : reply_with_seal_key(call, join);
}

KM_DEFINE_OP(km_op_cluster_join, km_effects_of_operation, .parse = parse_join,
             .execute = execute_join);
