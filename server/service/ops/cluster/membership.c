/* SPDX-License-Identifier: Apache-2.0
 *
 * Adds, moves and removes servers, changes their roles and transfers leadership. These handlers
 * validate and audit a request; the replica or the state machine carries it out. They may block.
 */
#include "server/service/ops/cluster/membership.h"

#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/revocation.h"
#include "server/service/ops/cluster/status.h"
#include "server/service/ops/operations.h"
#include "server/store/store_approval.h"

#include <inttypes.h>
#include <raft.h>
#include <string.h>

#define SERVER_NAME_SIZE (KM_NAME_MAX + 32)

unsigned km_call_step_ms(const struct km_call *call)
{
    return km_call_left_ms(call) * 3 / 4;
}

enum km_flow km_call_member_result(struct km_call *call, enum km_err err, const char *what)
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
                          "the membership change did not finish in time; check `keymoot cluster "
                          "status` and try again");
    case KM_ERR_BUSY:
        return km_call_rv(call, CKR_DEVICE_ERROR,
                          "another membership change is in progress; try again later");
    case KM_ERR_DENIED:
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the server is the only voter; promote another one first");
    default:
        return km_call_err(call, err, what);
    }
}

enum km_flow km_call_await_quorum(struct km_call *call, uint64_t id, bool will_vote, CK_RV rv)
{
    if (km_replica_await_quorum(call->service->replica, id, will_vote, km_call_step_ms(call)) ==
        KM_OK)
        return KM_FLOW_CONTINUE;

    return km_call_rv(call, rv,
                      "the cluster could lose its quorum, because a server that would vote does "
                      "not answer; first start or remove the servers that `keymoot cluster status` "
                      "shows as down");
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

enum km_flow km_call_audit_server(struct km_call *call, const Kmw__Server *server)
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

enum km_flow km_call_read_member(struct km_call *call, const Kmw__Server *server,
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

    subject->has_failed |= !cluster;
    snprintf(ret, SERVER_NAME_SIZE, "server %.*s (%" PRIu64 ")", KM_NAME_MAX,
             record ? record->name : "?", id);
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

void km_subject_describe_server(struct km_subject *subject, const Kmw__Server *server)
{
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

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
}

static void describe_add(struct km_subject *subject)
{
    const Kmw__Server *server = subject->call->in->cluster_add->server;
    const char *role = strcmp(server->role, "standby") == 0 ? "standby" : "voter";

    target_server(subject, server->id);
    km_subject_say(subject, "add a new %s, id %" PRIu64, role, server->id);
    km_subject_describe_server(subject, server);
    km_subject_say(subject, "compare it with `keymoot pki show` on the new server");
}

static enum km_flow parse_add(struct km_call *call)
{
    return km_call_audit_server(call, call->in->cluster_add->server);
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

    return km_call_read_member(call, server, member, packed);
}

static enum km_flow execute_add(struct km_call *call)
{
    const struct km_member *member = call->prepared.extra;

    /* A repeated addition promotes a standby. That may still be starting, so the client retries. */
    if (member->role == RAFT_VOTER)
        KM_STEP(km_call_await_quorum(call, member->id, true /* will_vote */, CKR_DEVICE_ERROR));

    KM_STEP(km_call_audit_proposal(call, NULL));
    return km_call_member_result(
        call, km_replica_add(call->service->replica, member, km_call_step_ms(call)),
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
        return km_call_member_result(call, KM_ERR_NOT_FOUND, "moving the server");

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
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the removal notice is not signed by an operator of this cluster; "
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

    KM_STEP(km_call_await_quorum(call, in->id, false /* will_vote */, CKR_FUNCTION_REJECTED));
    KM_STEP(km_call_audit_proposal(call, NULL));

    enum km_err err = km_replica_remove(call->service->replica, in->id, km_call_step_ms(call));
    return km_call_member_result(call, err, "removing the server");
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
    KM_STEP(km_call_await_quorum(call, in->id, role == RAFT_VOTER, CKR_FUNCTION_REJECTED));
    KM_STEP(km_call_audit_proposal(call, NULL));
    return km_call_member_result(
        call, km_replica_assign(call->service->replica, in->id, role, km_call_step_ms(call)),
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

    enum km_err err = km_replica_transfer(call->service->replica, call->in->cluster_transfer->id,
                                          km_call_step_ms(call));
    switch (err) {
    case KM_ERR_ARG:
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "only a voter can become the leader");
    case KM_ERR_NET:
        return km_call_rv(call, CKR_DEVICE_ERROR, "the leader has no contact with that server");
    case KM_ERR_TIMEOUT:
        return km_call_rv(call, CKR_DEVICE_ERROR, "that server did not take over in time");
    default:
        return km_call_member_result(call, err, "transferring leadership");
    }
}

/* A transfer needs no votes, because any election can have the same result. */
KM_DEFINE_OP(km_op_cluster_transfer, km_effects_of_routine, .parse = parse_transfer,
             .execute = execute_transfer);
