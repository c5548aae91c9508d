/* SPDX-License-Identifier: Apache-2.0
 *
 * Adds, moves and removes servers, changes their roles and transfers leadership. These handlers
 * validate and audit a request; the replica or the state machine carries it out. They may block.
 *
 * A server can also be invited, and then joins by itself. The inviter seals the invitation's
 * secrets under a key that is derived from the master key and a nonce. The cluster gives that key
 * to the inviter, and to the first holder of the invitation who asks. The nonce is always new, so
 * inviting again opens no earlier invitation. That holder also gets the master key, in an envelope
 * that only the invitation's secrets open (common/seal/admission.h).
 */

#include "common/crypto/invitation.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "common/wire/tls.h"
#include "common/wire/wire.pb-c.h"
#include "server/backend/keyring.h"
#include "server/backend/router.h"
#include "server/raft/replica.h"
#include "server/service/call/caller.h"
#include "server/service/call/op_table.h"
#include "server/service/ops/cluster/status.h"
#include "server/service/ops/operations.h"
#include "server/store/store_approval.h"
#include "server/store/store_identity.h"
#include "server/store/store_table.h"

#include <inttypes.h>
#include <openssl/rand.h>
#include <raft.h>
#include <string.h>

#define SERVER_NAME_SIZE (KM_NAME_MAX + 32)
#define DAY_S (24 * 3600)
#define ADMISSION_MAX 8192
#define SEAL_KEY_LEN 32
#define LAG_MAX 1000 /* log entries that a server may lack when it has caught up */

/* Returns the timeout for a membership change. It is shorter than the request's, so that the
 * command line tool gets a reply, can show the progress, and asks again. */
static unsigned step_ms(const struct km_call *call)
{
    return km_call_left_ms(call) * 3 / 4;
}

/* Replies with the result of a membership change. `what` names the change in an error. */
static enum km_flow member_result(struct km_call *call, enum km_err err, const char *what)
{
    switch (err) {
    case KM_OK:
        call->outcome.is_committed = true;
        return km_call_done(call);
    case KM_ERR_EXISTS:
        return km_call_refuse(
            call, KM_FAILURE(CONFLICT), CKR_ARGUMENTS_BAD,
            "a server with this id or name is a member already, or the id belongs to "
            "a removed server");
    case KM_ERR_NOT_FOUND:
        return km_call_refuse(call, KM_FAILURE(NOT_FOUND), CKR_ARGUMENTS_BAD,
                              "no member has this id");
    case KM_ERR_TIMEOUT:
        return km_call_rv(call, CKR_DEVICE_ERROR,
                          "the membership change did not finish in time" KM_REMEDY
                          "check `keymoot cluster status` and try again");
    case KM_ERR_BUSY:
        return km_call_rv(call, CKR_DEVICE_ERROR,
                          "another membership change is in progress" KM_REMEDY "try again later");
    case KM_ERR_DENIED:
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the server is the only voter" KM_REMEDY "promote another one first");
    default:
        return km_call_err(call, err, what);
    }
}

/* Refuses with `rv` unless km_replica_await_quorum succeeds. Call it before km_call_audit_proposal,
 * which refuses a caller that was revoked during the wait. */
static enum km_flow await_quorum(struct km_call *call, uint64_t id, bool will_vote, CK_RV rv)
{
    if (km_replica_await_quorum(call->service->replica, id, will_vote, step_ms(call)) == KM_OK)
        return KM_FLOW_CONTINUE;

    return km_call_rv(
        call, rv,
        "the cluster could lose its quorum, because a server that would vote does not "
        "answer" KM_REMEDY
        "first start or remove the servers that `keymoot cluster status` shows as down");
}

static bool copy_text(char *to, size_t size, const char *from)
{
    size_t len = strlen(from);
    if (len >= size)
        return false;

    memcpy(to, from, len + 1);
    return true;
}

static enum km_flow pack_member(struct km_call *call, const struct km_member *member,
                                char ret[KM_MEMBER_PACKED_MAX])
{
    if (km_member_pack(member, ret))
        return km_call_rv(
            call, CKR_ARGUMENTS_BAD,
            "invalid server: names may contain a-z 0-9 . - _, and addresses must be host:port");
    if (km_is_wildcard_address(member->address) || km_is_wildcard_address(member->peer_address))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "invalid server: others cannot connect to a wildcard address");

    return KM_FLOW_CONTINUE;
}

/* Adds the fields of a new server to the audit record. Errors: CKR_ARGUMENTS_BAD if `server` is
 * NULL or its first key is malformed. */
static enum km_flow audit_server(struct km_call *call, const Kmw__Server *server)
{
    if (!server)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the request names no server");

    if (server->id != 0)
        km_call_audit_number(call, "id", server->id);
    km_call_audit_text(call, "name", server->name);
    km_call_audit_text(call, "zone", server->zone);
    km_call_audit_text(call, "address", server->address);
    km_call_audit_text(call, "peer_address", server->peer_address);
    km_call_audit_text(call, "role", server->role);
    if (server->first_key.len == 0)
        return KM_FLOW_CONTINUE;
    if (server->first_key.len != KM_TLS_KEY_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a key's fingerprint must have 32 bytes");

    return km_call_audit_hex(call, "tls_key", server->first_key);
}

static enum km_flow parse_role(struct km_call *call, const char *text, int *ret)
{
    if (strcmp(text, km_member_role_text(RAFT_VOTER)) == 0)
        *ret = RAFT_VOTER;
    else if (strcmp(text, km_member_role_text(RAFT_STANDBY)) == 0)
        *ret = RAFT_STANDBY;
    else
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a server's role must be voter or standby");

    return KM_FLOW_CONTINUE;
}

/* Converts a server that km_call_audit_server has accepted to a member and to its address string.
 * Without a role, it is a voter. Errors: CKR_ARGUMENTS_BAD. */
static enum km_flow read_member(struct km_call *call, const Kmw__Server *server,
                                struct km_member *ret, char ret_packed[KM_MEMBER_PACKED_MAX])
{
    *ret = (struct km_member){.id = server->id, .role = RAFT_VOTER};
    if (!copy_text(ret->name, sizeof(ret->name), server->name) ||
        !copy_text(ret->zone, sizeof(ret->zone), server->zone) ||
        !copy_text(ret->address, sizeof(ret->address), server->address) ||
        !copy_text(ret->peer_address, sizeof(ret->peer_address), server->peer_address))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a server needs a name, a zone and two addresses");

    if (server->role[0] != '\0')
        KM_STEP(parse_role(call, server->role, &ret->role));

    ret->has_first_key = server->first_key.len > 0;
    if (ret->has_first_key)
        memcpy(ret->first_key, server->first_key.data, KM_TLS_KEY_LEN);
    return pack_member(call, ret, ret_packed);
}

/* Writes a name such as "server c (3)" and returns `ret`. It stays the same after a removal. */
static const char *name_server(struct km_subject *subject, uint64_t id, char ret[SERVER_NAME_SIZE])
{
    struct km_call *call = subject->call;
    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);
    const Kml__ServerRecord *record = cluster ? km_server_record(cluster, id) : NULL;
    const struct km_members *members = km_call_members(call);
    const struct km_member *member = members ? km_members_find(members, id) : NULL;

    /* A new member gets its record a moment later, so use Raft's name for it until then. */
    const char *name = member ? member->name : "?";

    subject->has_failed |= !cluster || !members;
    snprintf(ret, SERVER_NAME_SIZE, "server %.*s (%" PRIu64 ")", KM_NAME_MAX,
             record ? record->name : name, id);
    return ret;
}

/* Repeating a change of a member does nothing, so allow it until that member is changed again. */
static void target_server(struct km_subject *subject, uint64_t id)
{
    km_subject_allow_repetition(subject);
    snprintf(subject->target, sizeof(subject->target), KM_APPROVAL_SERVER_TARGET, id);
}

static void say_addresses(struct km_subject *subject, const char *address, const char *peer_address)
{
    km_subject_say(subject, "address for clients: %s", address);
    km_subject_say(subject, "address for servers: %s", peer_address);
}

/* Shows approvers the name, zone, addresses and key of a new server. Without a key, the request is
 * refused. */
static void describe_server(struct km_subject *subject, const Kmw__Server *server)
{
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    km_subject_say(subject, "name: %s", server->name);
    km_subject_say(subject, "zone: %s", server->zone);
    say_addresses(subject, server->address, server->peer_address);

    /* Otherwise the holder of the CA's key could connect in the new server's place. */
    if (server->first_key.len != KM_TLS_KEY_LEN) {
        subject->refusal =
            "a new server needs approval, which must cover its key" KM_REMEDY "name its "
            "certificate with --certificate";
        return;
    }

    km_subject_say(subject, "key: %s",
                   km_hex_encode(server->first_key.data, KM_TLS_KEY_LEN, hex, sizeof(hex)));
    km_subject_say(subject, "the holder of this key will be able to bypass all approvals");
}

static void describe_add(struct km_subject *subject)
{
    const Kmw__Server *server = subject->call->in->cluster_add->server;
    const char *role = strcmp(server->role, "standby") == 0 ? "standby" : "voter";

    target_server(subject, server->id);
    km_subject_say(subject, "add a new %s, id %" PRIu64, role, server->id);
    describe_server(subject, server);
    km_subject_say(subject, "compare it with `keymoot pki show` on the new server");
}

static enum km_flow parse_add(struct km_call *call)
{
    return audit_server(call, call->in->cluster_add->server);
}

/* Sets call->prepared.extra to the new member. */
static enum km_flow check_add(struct km_call *call)
{
    const Kmw__Server *server = call->in->cluster_add->server;
    struct km_member *member = call->prepared.extra = km_call_alloc(call, 1, sizeof(*member));
    char packed[KM_MEMBER_PACKED_MAX];

    KM_CHECK_MEMORY(call, member);
    if (server->id == 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a server needs an id, a name, a zone and two addresses");

    return read_member(call, server, member, packed);
}

static enum km_flow execute_add(struct km_call *call)
{
    const struct km_member *member = call->prepared.extra;

    /* A repeated addition promotes a standby. That may still be starting, so the client retries. */
    if (member->role == RAFT_VOTER)
        KM_STEP(await_quorum(call, member->id, true /* will_vote */, CKR_DEVICE_ERROR));

    KM_STEP(km_call_audit_proposal(call, NULL));
    return member_result(call, km_replica_add(call->service->replica, member, step_ms(call)),
                         "adding the server");
}

KM_DEFINE_OP(km_op_cluster_add, km_effects_of_operation, .parse = parse_add, .check = check_add,
             .describe = describe_add, .execute = execute_add);

static enum km_flow parse_move(struct km_call *call)
{
    km_call_audit_number(call, "id", call->in->cluster_move->id);
    km_call_audit_text(call, "address", call->in->cluster_move->address);
    km_call_audit_text(call, "peer_address", call->in->cluster_move->peer_address);
    return KM_FLOW_CONTINUE;
}

static void describe_move(struct km_subject *subject)
{
    const Kmw__ClusterMove *in = subject->call->in->cluster_move;
    char name[SERVER_NAME_SIZE];

    target_server(subject, in->id);
    km_subject_say(subject, "move %s", name_server(subject, in->id, name));
    say_addresses(subject, in->address, in->peer_address);
}

static enum km_flow execute_move(struct km_call *call)
{
    const Kmw__ClusterMove *in = call->in->cluster_move;
    Kml__ServerMove body = KML__SERVER_MOVE__INIT;
    struct km_member member;
    char packed[KM_MEMBER_PACKED_MAX];

    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);
    KM_CHECK_MEMORY(call, cluster);

    const Kml__ServerRecord *record = km_server_record(cluster, in->id);
    if (!record || km_member_unpack(record->address, &member) != KM_OK)
        return member_result(call, KM_ERR_NOT_FOUND, "moving the server");

    if (!copy_text(member.address, sizeof(member.address), in->address) ||
        !copy_text(member.peer_address, sizeof(member.peer_address), in->peer_address))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an address must not exceed 255 bytes");

    KM_STEP(pack_member(call, &member, packed));

    body.id = in->id;
    body.address = packed;
    return km_change_run(call, &body.base);
}

KM_DEFINE_OP(km_op_cluster_move, km_effects_of_operation, .parse = parse_move,
             .describe = describe_move, .execute = execute_move);

static enum km_flow parse_remove(struct km_call *call)
{
    km_call_audit_number(call, "id", call->in->cluster_remove->id);
    if (call->in->cluster_remove->notice.len > 0)
        km_call_audit_number(call, "notice", 1);
    return KM_FLOW_CONTINUE;
}

/* Only the first notice is kept, so one that clients would ignore must not be stored. */
static enum km_flow verify_notice(struct km_call *call)
{
    KM_CLEANUP(km_tls_unrefp) struct km_tls *tls = NULL;

    KM_STEP(km_call_load_tls(call, &tls));
    if (km_revocation_verify(tls, call->in->cluster_remove->notice) != KM_OK)
        return km_call_rv(
            call, CKR_ARGUMENTS_BAD,
            "the removal notice is not signed by an operator of this cluster" KM_REMEDY
            "repeat `keymoot cluster remove`");
    return KM_FLOW_CONTINUE;
}

static enum km_flow store_notice(struct km_call *call)
{
    Kml__ServerNotice body = KML__SERVER_NOTICE__INIT;

    if (call->in->cluster_remove->notice.len > KM_NOTICE_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a removal notice must not exceed 16 KiB");
    KM_STEP(verify_notice(call));

    body.id = call->in->cluster_remove->id;
    body.notice = call->in->cluster_remove->notice;
    return km_change_run(call, &body.base);
}

/* A notice only tells clients of a removal that has happened. */
static void effects_of_remove(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_step(effects, call->in->cluster_remove->notice.len == 0);
}

static void describe_remove(struct km_subject *subject)
{
    const Kmw__ClusterRemove *in = subject->call->in->cluster_remove;
    char name[SERVER_NAME_SIZE];

    target_server(subject, in->id);
    km_subject_say(subject, "remove %s and revoke its keys", name_server(subject, in->id, name));
}

static enum km_flow execute_remove(struct km_call *call)
{
    const Kmw__ClusterRemove *in = call->in->cluster_remove;

    if (in->notice.len > 0)
        return store_notice(call);

    KM_STEP(await_quorum(call, in->id, false /* will_vote */, CKR_FUNCTION_REJECTED));
    KM_STEP(km_call_audit_proposal(call, NULL));

    enum km_err err = km_replica_remove(call->service->replica, in->id, step_ms(call));
    return member_result(call, err, "removing the server");
}

KM_DEFINE_OP(km_op_cluster_remove, effects_of_remove, .parse = parse_remove,
             .describe = describe_remove, .execute = execute_remove);

static enum km_flow parse_assign(struct km_call *call)
{
    km_call_audit_number(call, "id", call->in->cluster_assign->id);
    km_call_audit_text(call, "role", call->in->cluster_assign->role);
    return KM_FLOW_CONTINUE;
}

static enum km_flow check_assign(struct km_call *call)
{
    return parse_role(call, call->in->cluster_assign->role, &(int){0});
}

static void describe_assign(struct km_subject *subject)
{
    const Kmw__ClusterAssign *in = subject->call->in->cluster_assign;
    char name[SERVER_NAME_SIZE];

    target_server(subject, in->id);
    km_subject_say(subject, "make %s a %s", name_server(subject, in->id, name), in->role);
}

static enum km_flow execute_assign(struct km_call *call)
{
    const Kmw__ClusterAssign *in = call->in->cluster_assign;
    int role = RAFT_VOTER;

    KM_STEP(parse_role(call, in->role, &role));
    KM_STEP(await_quorum(call, in->id, role == RAFT_VOTER, CKR_FUNCTION_REJECTED));
    KM_STEP(km_call_audit_proposal(call, NULL));
    return member_result(call,
                         km_replica_assign(call->service->replica, in->id, role, step_ms(call)),
                         "changing the server's role");
}

KM_DEFINE_OP(km_op_cluster_assign, km_effects_of_operation, .parse = parse_assign,
             .check = check_assign, .describe = describe_assign, .execute = execute_assign);

static enum km_flow parse_transfer(struct km_call *call)
{
    km_call_audit_number(call, "id", call->in->cluster_transfer->id);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_transfer(struct km_call *call)
{
    KM_STEP(km_call_audit_proposal(call, NULL));

    enum km_err err =
        km_replica_transfer(call->service->replica, call->in->cluster_transfer->id, step_ms(call));
    switch (err) {
    case KM_ERR_ARG:
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "only a voter can become the leader");
    case KM_ERR_NET:
        return km_call_rv(call, CKR_DEVICE_ERROR, "the leader has no contact with that server");
    case KM_ERR_TIMEOUT:
        return km_call_rv(call, CKR_DEVICE_ERROR, "that server did not take over in time");
    default:
        return member_result(call, err, "transferring leadership");
    }
}

/* A transfer needs no votes, because any election can have the same result. */
KM_DEFINE_OP(km_op_cluster_transfer, km_effects_of_routine, .parse = parse_transfer,
             .execute = execute_transfer);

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
    KM_STEP(audit_server(call, in->server));
    return read_member(call, in->server, &(struct km_member){0}, (char[KM_MEMBER_PACKED_MAX]){""});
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
    if (strcmp(in->server->address, KM_SPARE_ADDRESS) == 0)
        km_subject_say(subject, "invite the machine of a spare HSM");
    else
        km_subject_say(subject, "invite a new %s",
                       strcmp(in->server->role, "standby") == 0 ? "standby" : "voter");
    describe_server(subject, in->server);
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

    KM_STEP(read_member(call, in->server, &member, packed));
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

/* Derives the key that seals the invitation with `nonce`. The call owns `*ret`. */
static enum km_flow derive_seal_key(struct km_call *call, ProtobufCBinaryData nonce,
                                    ProtobufCBinaryData *ret)
{
    *ret = km_bytes(km_call_alloc(call, SEAL_KEY_LEN, 1), SEAL_KEY_LEN);
    KM_CHECK_MEMORY(call, ret->data);

    return km_call_backend(call,
                           km_backend_mac(call->service->backend, KM_INVITATION_PURPOSE,
                                          KM_MAC_CURRENT, nonce.data, nonce.len, ret->data),
                           NULL);
}

/* A retry does not run execute_invite, so the certificate that is sent is issued here. */
static enum km_flow reply_invite(struct km_call *call, const Kml__Result *result)
{
    struct km_identity holder;

    if (result->n_ids == 0) /* a withdrawal has no nonce */
        return km_call_done(call);

    Kmw__ClusterInviteReply out = KMW__CLUSTER_INVITE_REPLY__INIT;

    out.nonce = result->ids[0];
    KM_STEP(derive_seal_key(call, out.nonce, &out.seal_key));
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
    if (call->in->cluster_join->claim.len != KM_CLAIM_LEN)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a claim has 32 bytes");
    if (call->in->cluster_join->admission.len > ADMISSION_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an admission must not exceed 8 KiB");

    km_call_audit_text(call, "step", call->in->cluster_join->is_ready ? "add" : "claim");
    return KM_FLOW_CONTINUE;
}

/* A server that asks for its role acts for the holder of its invitation, once that is claimed.
 * Returns a copy, or NULL. */
static Kml__ServerInvitation *find_own_invitation(struct km_call *call)
{
    struct km_store *store = call->service->store;
    const struct km_identity *caller = call->identity;
    Kml__Credential holder = KML__CREDENTIAL__INIT;
    struct km_member invited;
    KM_CLEANUP(km_message_freep)
    Kml__ServerInvitation *record =
        km_store_table_get(store, KM_TABLE_SERVER_INVITATIONS, caller->name, strlen(caller->name));

    if (!call->in->cluster_join->is_ready || !record || !record->invitation ||
        record->invitation->used_by.len == 0 ||
        km_member_unpack(record->address, &invited) != KM_OK ||
        memcmp(invited.first_key, caller->tls_key, KM_TLS_KEY_LEN) != 0)
        return NULL;

    holder.who = KM_JOINING_WHO;
    holder.key = record->invitation->key;
    holder.is_enrolled = true;
    return km_store_server_invitation(store, &holder);
}

static enum km_flow read_invitation(struct km_call *call, struct join *join)
{
    Kml__Credential caller = km_credential_of(call->identity);
    Kml__ServerInvitation *record = call->identity->role == KM_ROLE_SERVER
                                        ? find_own_invitation(call)
                                        : km_store_server_invitation(call->service->store, &caller);

    if (!record)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "joining requires a server's invitation that is still valid" KM_REMEDY
                          "run `keymoot cluster join` with a new one");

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

    km_sha256(call->in->cluster_join->claim.data, KM_CLAIM_LEN, hash);
    if (join->record->invitation->used_by.len == 0) {
        Kml__ServerClaim body = KML__SERVER_CLAIM__INIT;

        body.claim_hash = km_bytes(hash, sizeof(hash));
        KM_STEP(km_change_require(call, &body.base));

        KM_STEP(read_invitation(call, join));
    }

    if (!km_bytes_equal(join->record->invitation->used_by, km_bytes(hash, sizeof(hash))))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the invitation has been used" KM_REMEDY
                          "if not by you, its user has the master key: remove that server and "
                          "rotate the master key");

    return KM_FLOW_CONTINUE;
}

static bool is_spare(const struct join *join)
{
    return strcmp(join->invited.address, KM_SPARE_ADDRESS) == 0;
}

/* Has the monitor answer the request's admission. The call owns `*ret`. */
static enum km_flow seal_master_key(struct km_call *call, ProtobufCBinaryData *ret)
{
    const struct km_master_key_ops *ops = km_router_builtin(call->service->backend)->master_key_ops;
    KM_CLEANUP(km_secret_free) struct km_secret envelope = KM_SECRET_EMPTY;
    struct km_error error = {0};

    if (!ops->step)
        return km_call_rv(call, CKR_ACTION_PROHIBITED, "this server has no master key file");
    if (ops->step(KM_KEY_STEP_ADMIT, call->in->cluster_join->admission, &envelope, &error) != KM_OK)
        return km_call_error(call, CKR_FUNCTION_FAILED, &error);

    *ret = km_bytes(km_call_copy(call, envelope.data, envelope.len), envelope.len);
    return ret->data ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow reply_with_keys(struct km_call *call, struct join *join)
{
    Kmw__ClusterJoinReply out = KMW__CLUSTER_JOIN_REPLY__INIT;
    Kmw__Server **list =
        km_call_alloc_messages(call, &kmw__server__descriptor, join->members.status.n_members);

    KM_CHECK_MEMORY(call, list);

    KM_STEP(derive_seal_key(call, join->record->nonce, &out.seal_key));
    if (call->in->cluster_join->admission.len > 0)
        KM_STEP(seal_master_key(call, &out.envelope));

    out.id = join->invited.id;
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
static enum km_flow add_invited(struct km_call *call, struct join *join)
{
    struct km_replica *replica = call->service->replica;
    const struct km_member *member = find_invited(join);

    if (!member || member->role == RAFT_SPARE) {
        join->invited.role = RAFT_STANDBY;
        KM_STEP(km_call_audit_proposal(call, NULL));

        enum km_err err = km_replica_add(replica, &join->invited, step_ms(call));
        if (err)
            return member_result(call, err, "adding the server");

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

    KM_STEP(await_quorum(call, member->id, true /* will_vote */, CKR_DEVICE_ERROR));
    KM_STEP(km_call_audit_proposal(call, NULL));
    return member_result(call, km_replica_assign(replica, member->id, RAFT_VOTER, step_ms(call)),
                         "adding the server");
}

static enum km_flow execute_join(struct km_call *call)
{
    const Kmw__ClusterJoin *in = call->in->cluster_join;
    struct join *join = km_call_alloc(call, 1, sizeof(*join));

    KM_CHECK_MEMORY(call, join);

    KM_STEP(read_invitation(call, join));
    km_call_audit_text(call, "name", join->record->name);
    km_call_audit_text(call, "invited_by", join->record->invitation->inviter->who);

    if (is_spare(join) && (in->is_ready || in->admission.len > 0))
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "a spare HSM's machine gets neither a role nor the master key");

    KM_STEP(claim(call, join));
    km_call_audit_number(call, "id", join->invited.id);

    km_replica_status(call->service->replica, &join->members.status, join->members.list,
                      KM_REPLICA_MEMBERS_MAX);
    return in->is_ready ? add_invited(call, join) : reply_with_keys(call, join);
}

KM_DEFINE_OP(km_op_cluster_join, km_effects_of_operation, .parse = parse_join,
             .execute = execute_join);
