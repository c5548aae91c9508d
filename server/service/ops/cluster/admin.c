/* SPDX-License-Identifier: Apache-2.0
 *
 * Cluster administration: status, membership, backup records and the feature level. These
 * handlers validate and audit a request; the replica or the state machine carries it out.
 * Changes run on a thread that may block.
 */
#include "config.h"

#include "server/service/ops/cluster/admin.h"

#include "common/util/clock.h"
#include "common/util/hex.h"
#include "common/util/sanitize.h"
#include "common/wire/message.h"
#include "common/wire/revocation.h"
#include "server/service/ops/cluster/hsm.h"
#include "server/service/ops/operations.h"
#include "server/service/state/health.h"
#include "server/service/state/warnings.h"
#include "server/store/store_alerts.h"

#include <inttypes.h>
#include <raft.h>
#include <string.h>

#define MEMBERS_MAX 32
#define SERVER_NAME_SIZE (KM_NAME_MAX + 32)

static const char *role_text(int role)
{
    switch (role) {
    case RAFT_VOTER:
        return "voter";
    case RAFT_STANDBY:
        return "standby";
    default:
        return "spare";
    }
}

static void put_member(Kmw__Server *server, struct km_member *member)
{
    kmw__server__init(server);
    server->id = member->id;
    server->name = member->name;
    server->zone = member->zone;
    server->address = member->address;
    server->peer_address = member->peer_address;
    server->role = (char *)role_text(member->role);
    server->is_leader = member->is_leader;
    server->is_up = member->is_up;
    server->applied = member->applied;
    server->round_trip_us = member->round_trip_us;
    server->feature_level = member->feature_level;
    server->problem = member->down_reason;
    if (member->has_first_key)
        server->first_key = km_bytes(member->first_key, KM_TLS_KEY_LEN);
}

/* Finds the member that `record` describes, or appends it to the removed servers. NULL: out of
 * memory. */
static Kmw__Server *server_of_record(struct km_call *call, Kmw__ClusterStatusReply *out,
                                     const Kml__ServerRecord *record)
{
    for (size_t i = 0; i < out->n_servers; i++)
        if (out->servers[i]->id == record->id)
            return out->servers[i];

    Kmw__Server *server = km_call_alloc(call, 1, sizeof(*server));
    struct km_member *member = km_call_alloc(call, 1, sizeof(*member));
    if (!server || !member)
        return NULL;

    if (km_member_unpack(record->address, member) != KM_OK)
        *member = (struct km_member){0};
    member->id = record->id;
    member->role = record->is_voter ? RAFT_VOTER : RAFT_STANDBY;
    put_member(server, member);
    return out->removed[out->n_removed++] = server;
}

static bool put_history_and_keys(struct km_call *call, Kmw__ClusterStatusReply *out)
{
    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);

    out->removed =
        cluster ? km_call_alloc(call, cluster->n_servers + 1, sizeof(*out->removed)) : NULL;
    if (!out->removed)
        return false;

    out->history = cluster->history;
    out->backup_needs_old_master_key =
        out->backup_index > 0 && out->backup_index < km_cluster_master_key(cluster)->switch_index;

    for (size_t i = 0; i < cluster->n_servers; i++) {
        const Kml__ServerRecord *record = cluster->servers[i];
        if (record->id == 0)
            continue;

        Kmw__Server *server = server_of_record(call, out, record);
        if (!server)
            return false;

        server->tls_keys = record->tls_keys;
        server->is_bound = record->member_key.len > 0;
        server->is_revoked = record->is_removed;
        server->has_notice = record->notice.len > 0;
    }

    return true;
}

/* Returns the settings in the call's arena, or NULL if there are none yet or memory is short. */
static Kmw__ClusterSettings *settings_of(struct km_call *call)
{
    struct km_settings *settings = km_call_alloc(call, 1, sizeof(*settings));
    Kmw__ClusterSettings *out = km_call_alloc(call, 1, sizeof(*out));

    if (!settings || !out)
        return NULL;

    *settings = km_store_settings(call->service->store);
    kmw__cluster_settings__init(out);
    out->election_ms = settings->election_ms;
    out->lease_ms = settings->lease_ms;
    out->longest_lease_ms = settings->longest_lease_ms;
    out->leader_zone = settings->leader_zone;
    return settings->election_ms != 0 ? out : NULL;
}

/* Returns the audit log's state in the call's arena, or NULL if memory is short. */
static Kmw__AuditStatus *audit_status_of(struct km_call *call)
{
    struct km_audit_status *status = km_call_alloc(call, 1, sizeof(*status));
    Kmw__AuditStatus *out = km_call_alloc(call, 1, sizeof(*out));
    char **warnings = km_call_alloc(call, KM_AUDIT_WARNINGS_MAX, sizeof(*warnings));

    if (!status || !out || !warnings)
        return NULL;

    km_audit_status(call->service->audit, status);
    kmw__audit_status__init(out);
    out->bytes = status->bytes;
    out->limit_bytes = status->limit_bytes;
    out->copy_bytes = status->copy_bytes;
    out->free_bytes = status->free_bytes;
    out->damage_ms = status->damage_ms;

    out->warnings = warnings;
    out->n_warnings = status->n_warnings;
    for (size_t i = 0; i < status->n_warnings; i++)
        warnings[i] = status->warnings[i].reason;
    return out;
}

/* Returns false if memory is short. */
static bool put_warnings(struct km_call *call, Kmw__ClusterStatusReply *out)
{
    struct km_warning *found = km_call_alloc(call, KM_WARNING_TOPICS, sizeof(*found));
    Kmw__Warning *warnings = km_call_alloc(call, KM_WARNING_TOPICS, sizeof(*warnings));

    out->warnings = km_call_alloc(call, KM_WARNING_TOPICS, sizeof(*out->warnings));
    if (!found || !warnings || !out->warnings)
        return false;

    km_service_warnings(call->service, found);
    for (size_t i = 0; i < KM_WARNING_TOPICS; i++) {
        if (found[i].message.reason[0] == '\0')
            continue;

        kmw__warning__init(&warnings[i]);
        warnings[i].topic = (char *)found[i].topic;
        warnings[i].message = found[i].message.reason;
        warnings[i].remedy = (char *)found[i].remedy;
        out->warnings[out->n_warnings++] = &warnings[i];
    }

    return true;
}

static enum km_flow execute_status(struct km_call *call)
{
    struct km_service *service = call->service;
    struct km_replica_status status;
    uint64_t digest_index;
    Kmw__ClusterStatusReply *out = km_call_alloc(call, 1, sizeof(*out));
    struct km_member *members = km_call_alloc(call, MEMBERS_MAX, sizeof(*members));
    Kmw__Server *servers = km_call_alloc(call, MEMBERS_MAX, sizeof(*servers));
    Kmw__Server **list = km_call_alloc(call, MEMBERS_MAX, sizeof(*list));
    uint8_t *digest = km_call_alloc(call, 32, 1);
    struct km_error *problem = km_call_alloc(call, 1, sizeof(*problem));

    if (!out || !members || !servers || !list || !digest || !problem)
        return km_call_err(call, KM_ERR_NOMEM, "reading the state");

    km_replica_status(service->replica, &status, members, MEMBERS_MAX);
    km_store_digest(service->store, digest, &digest_index);
    kmw__cluster_status_reply__init(out);
    out->cluster = (char *)service->conf.cluster;
    out->term = status.term;
    out->commit_index = status.commit_index;
    out->leader = status.leader;
    out->answered_by = service->conf.server_id;
    out->lease_valid = status.has_lease;
    out->feature_level = km_store_feature_level(service->store);
    out->auto_promote_voters = km_store_auto_promote(service->store, &out->auto_promote_after_s);
    out->settings = settings_of(call);
    out->keys_since_backup =
        km_store_keys_since_backup(service->store, &out->backup_index, &out->backup_time_ms);
    out->digest = km_bytes(digest, 32);
    out->hsm = km_hsm_report(call);
    out->audit = audit_status_of(call);
    if (!km_service_is_healthy(service, problem))
        out->problem = problem->reason;
    if (status.has_lease && km_master_keys_is_only_in_memory(service->master_keys))
        out->master_key_warning = (char *)KM_MASTER_KEY_ONLY_IN_MEMORY;

    struct km_key_file key_files[KM_KEY_FILES];
    km_master_keys_files(service->master_keys, key_files);
    out->is_master_key_encrypted = key_files[0].is_encrypted;

    struct km_alert_totals alerts = km_store_alert_totals(service->store);
    out->open_alerts = alerts.open;
    out->blocked_identities = alerts.blocked;

    out->servers = list;
    out->n_servers = status.n_members < MEMBERS_MAX ? status.n_members : MEMBERS_MAX;

    for (size_t i = 0; i < out->n_servers; i++) {
        list[i] = &servers[i];
        put_member(&servers[i], &members[i]);
    }

    if (!put_history_and_keys(call, out) || !put_warnings(call, out))
        return km_call_err(call, KM_ERR_NOMEM, "reading the state");

    call->out.result_case = KMW__REPLY__RESULT_CLUSTER_STATUS;
    call->out.cluster_status = out;
    return km_call_rv(call, CKR_OK, NULL);
}

KM_DEFINE_OP(km_op_cluster_status, km_effects_of_operation, .execute = execute_status);

/* The timeout for a membership change. It is shorter than the request's, so that the command
 * line tool gets a reply, can show the progress, and asks again. */
static unsigned step_ms(const struct km_call *call)
{
    return km_call_left_ms(call) * 3 / 4;
}

enum km_flow km_call_member_result(struct km_call *call, enum km_err err, const char *what)
{
    switch (err) {
    case KM_OK:
        call->is_committed = true;
        return km_call_done(call);
    case KM_ERR_EXISTS:
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a server with this id or name is a member already, or the id belongs to "
                          "a removed server");
    case KM_ERR_NOT_FOUND:
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "no member has this id");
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

    const size_t size = KM_HEX_SIZE(KM_TLS_KEY_LEN);
    char *hex = km_call_alloc(call, size, 1);
    if (!hex)
        return km_call_err(call, KM_ERR_NOMEM, "adding the server");

    km_call_audit_text(call, "tls_key",
                       km_hex_encode(server->first_key.data, KM_TLS_KEY_LEN, hex, size));
    return KM_FLOW_CONTINUE;
}

enum km_flow km_call_read_member(struct km_call *call, const Kmw__Server *server,
                                 struct km_member *ret, char ret_packed[KM_MEMBER_PACKED_MAX])
{
    *ret = (struct km_member){.id = server->id};
    if (!copy_text(ret->name, sizeof(ret->name), server->name) ||
        !copy_text(ret->zone, sizeof(ret->zone), server->zone) ||
        !copy_text(ret->address, sizeof(ret->address), server->address) ||
        !copy_text(ret->peer_address, sizeof(ret->peer_address), server->peer_address))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a server needs a name, a zone and two addresses");

    ret->role = strcmp(server->role, role_text(RAFT_STANDBY)) == 0 ? RAFT_STANDBY : RAFT_VOTER;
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

/* Repeating a change of a member does nothing, until another change of that member ends that. */
static void target_server(struct km_subject *subject, uint64_t id)
{
    km_subject_allow_repetition(subject);
    snprintf(subject->target, sizeof(subject->target), "server %" PRIu64, id);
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

static void describe_addition(struct km_subject *subject, const Kmw__ClusterAdd *add)
{
    const Kmw__Server *server = add->server;
    const char *role = strcmp(server->role, "standby") == 0 ? "standby" : "voter";
    char name[SERVER_NAME_SIZE];

    target_server(subject, server->id);
    if (add->replaces != 0)
        km_subject_say(subject, "replace %s with a new %s, id %" PRIu64,
                       name_server(subject, add->replaces, name), role, server->id);
    else
        km_subject_say(subject, "add a new %s, id %" PRIu64, role, server->id);

    km_subject_describe_server(subject, server);
    km_subject_say(subject, "compare it with `keymoot pki show` on the new server");
}

static enum km_flow parse_add(struct km_call *call)
{
    return km_call_audit_server(call, call->in->cluster_add->server);
}

static void describe_add(struct km_subject *subject)
{
    describe_addition(subject, subject->call->in->cluster_add);
}

static enum km_flow execute_add(struct km_call *call)
{
    const Kmw__Server *server = call->in->cluster_add->server;
    struct km_member member;
    char packed[KM_MEMBER_PACKED_MAX];

    if (server->id == 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a server needs an id, a name, a zone and two addresses");

    KM_STEP(km_call_read_member(call, server, &member, packed));
    KM_STEP(km_call_audit_proposal(call, NULL));
    return km_call_member_result(
        call, km_replica_add(call->service->replica, &member, step_ms(call)), "adding the server");
}

KM_DEFINE_OP(km_op_cluster_add, km_effects_of_operation, .parse = parse_add,
             .describe = describe_add, .execute = execute_add);

static enum km_flow run_command(struct km_call *call, Kml__Command *command)
{
    const Kml__Result *result = NULL;

    KM_STEP(km_change_propose(call, command, &result));
    if (result->rv != CKR_OK)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, result->reason);

    call->is_committed = true;
    return km_call_done(call);
}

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
    Kml__Command command = KML__COMMAND__INIT;
    struct km_member member;
    char packed[KM_MEMBER_PACKED_MAX];

    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);
    if (!cluster)
        return km_call_err(call, KM_ERR_NOMEM, "reading the members");

    const Kml__ServerRecord *record = km_server_record(cluster, in->id);
    if (!record || km_member_unpack(record->address, &member) != KM_OK)
        return km_call_member_result(call, KM_ERR_NOT_FOUND, "moving the server");

    if (!copy_text(member.address, sizeof(member.address), in->address) ||
        !copy_text(member.peer_address, sizeof(member.peer_address), in->peer_address))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "an address must not exceed 255 bytes");

    KM_STEP(pack_member(call, &member, packed));

    body.id = in->id;
    body.address = packed;
    command.body_case = KML__COMMAND__BODY_SERVER_MOVE;
    command.server_move = &body;
    return run_command(call, &command);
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
    struct km_tls *tls = NULL;

    KM_STEP(km_call_load_tls(call, &tls));
    enum km_err err = km_revocation_verify(tls, call->in->cluster_remove->notice);
    km_tls_unref(tls);

    if (err)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the removal notice is not signed by an operator of this cluster; "
                          "repeat `keymoot cluster remove`");
    return KM_FLOW_CONTINUE;
}

static enum km_flow store_notice(struct km_call *call)
{
    Kml__ServerNotice body = KML__SERVER_NOTICE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    if (call->in->cluster_remove->notice.len > KM_NOTICE_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a removal notice must not exceed 16 KiB");
    KM_STEP(verify_notice(call));

    body.id = call->in->cluster_remove->id;
    body.notice = call->in->cluster_remove->notice;
    command.body_case = KML__COMMAND__BODY_SERVER_NOTICE;
    command.server_notice = &body;
    return run_command(call, &command);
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

static enum km_flow execute_remove(struct km_call *call)
{
    if (call->in->cluster_remove->notice.len > 0)
        return store_notice(call);

    KM_STEP(km_call_audit_proposal(call, NULL));
    return km_call_member_result(
        call,
        km_replica_remove(call->service->replica, call->in->cluster_remove->id, step_ms(call)),
        "removing the server");
}

KM_DEFINE_OP(km_op_cluster_remove, effects_of_remove, .parse = parse_remove,
             .describe = describe_remove, .execute = execute_remove);

static enum km_flow parse_assign(struct km_call *call)
{
    km_call_audit_number(call, "id", call->in->cluster_assign->id);
    km_call_audit_text(call, "role", call->in->cluster_assign->role);
    return KM_FLOW_CONTINUE;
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
    int role = strcmp(in->role, role_text(RAFT_VOTER)) == 0 ? RAFT_VOTER : RAFT_STANDBY;

    if (strcmp(in->role, role_text(role)) != 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a server's role must be voter or standby");

    KM_STEP(km_call_audit_proposal(call, NULL));
    return km_call_member_result(
        call, km_replica_assign(call->service->replica, in->id, role, step_ms(call)),
        "changing the server's role");
}

KM_DEFINE_OP(km_op_cluster_assign, km_effects_of_operation, .parse = parse_assign,
             .describe = describe_assign, .execute = execute_assign);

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
        return km_call_member_result(call, err, "transferring leadership");
    }
}

KM_DEFINE_OP(km_op_cluster_transfer, km_effects_of_operation, .parse = parse_transfer,
             .execute = execute_transfer);

static enum km_flow parse_auto_promote(struct km_call *call)
{
    km_call_audit_number(call, "voters", call->in->cluster_auto_promote->voters);
    km_call_audit_number(call, "timeout_s", call->in->cluster_auto_promote->after_s);
    return KM_FLOW_CONTINUE;
}

static void describe_auto_promote(struct km_subject *subject)
{
    const Kmw__ClusterAutoPromote *in = subject->call->in->cluster_auto_promote;

    km_subject_allow_repetition(subject);
    strcpy(subject->target, "auto-promote");

    if (in->voters == 0)
        km_subject_say(subject, "turn automatic promotion off");
    else
        km_subject_say(subject, "keep %u voters, and replace one that is down for %u s", in->voters,
                       in->after_s);
}

static enum km_flow execute_auto_promote(struct km_call *call)
{
    Kml__AutoPromote body = KML__AUTO_PROMOTE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.voters = call->in->cluster_auto_promote->voters;
    body.after_s = call->in->cluster_auto_promote->after_s;
    command.body_case = KML__COMMAND__BODY_AUTO_PROMOTE;
    command.auto_promote = &body;
    return run_command(call, &command);
}

KM_DEFINE_OP(km_op_cluster_auto_promote, km_effects_of_operation, .parse = parse_auto_promote,
             .describe = describe_auto_promote, .execute = execute_auto_promote);

static enum km_flow parse_set(struct km_call *call)
{
    const Kmw__ClusterSet *in = call->in->cluster_set;

    if (in->leader_zone[0] != '\0' && !(in->sets_leader_zone && km_is_name(in->leader_zone)))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the leader zone is not a valid zone name");

    if (in->election_ms != 0)
        km_call_audit_number(call, "election_ms", in->election_ms);
    if (in->lease_ms != 0)
        km_call_audit_number(call, "lease_ms", in->lease_ms);
    if (in->sets_leader_zone)
        km_call_audit_text(call, "leader_zone", in->leader_zone);
    return KM_FLOW_CONTINUE;
}

static bool has_voter_in(const struct km_member *members, size_t n, const char *zone)
{
    for (size_t i = 0; i < n; i++)
        if (members[i].role == RAFT_VOTER && strcmp(members[i].zone, zone) == 0)
            return true;

    return false;
}

/* Refuses a zone in which no server could lead, which is probably mistyped. */
static enum km_flow check_leader_zone(struct km_call *call, const char *zone)
{
    struct km_member *members = km_call_alloc(call, MEMBERS_MAX, sizeof(*members));
    struct km_replica_status status;
    struct km_error error = {0};
    char zones[KM_ERROR_REASON_MAX] = "";
    size_t len = 0;

    if (!members)
        return km_call_err(call, KM_ERR_NOMEM, "reading the members");

    km_replica_status(call->service->replica, &status, members, MEMBERS_MAX);
    if (has_voter_in(members, status.n_members, zone))
        return KM_FLOW_CONTINUE;

    for (size_t i = 0; i < status.n_members && len < sizeof(zones); i++)
        if (members[i].role == RAFT_VOTER && !has_voter_in(members, i, members[i].zone))
            len += (size_t)snprintf(zones + len, sizeof(zones) - len, "%s%s", len > 0 ? ", " : "",
                                    members[i].zone);

    km_error_set(&error, "no voter is in zone '%s'; the zones with voters are %s", zone, zones);
    return km_call_rv(call, CKR_ARGUMENTS_BAD, error.reason);
}

/* Refuses an election timeout with which no leader would last long enough to commit a change. */
static enum km_flow check_election_timeout(struct km_call *call, unsigned election_ms)
{
    struct km_member *members = km_call_alloc(call, MEMBERS_MAX, sizeof(*members));
    struct km_replica_status status;
    struct km_error error = {0};

    if (!members)
        return km_call_err(call, KM_ERR_NOMEM, "reading the members");

    km_replica_status(call->service->replica, &status, members, MEMBERS_MAX);
    for (size_t i = 0; i < status.n_members; i++) {
        unsigned round_trip_ms = members[i].round_trip_us / 1000;

        if (members[i].role == RAFT_VOTER && election_ms < 3 * round_trip_ms) {
            km_error_set(&error,
                         "the round trip to server %s takes %u ms, too long for this election "
                         "timeout; use five times the round trip",
                         members[i].name, round_trip_ms);
            return km_call_rv(call, CKR_ARGUMENTS_BAD, error.reason);
        }
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_set(struct km_call *call)
{
    const Kmw__ClusterSet *in = call->in->cluster_set;
    Kml__SettingsChange body = KML__SETTINGS_CHANGE__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    /* A longer timeout is never refused: it is the remedy for round trips that are too long. */
    if (in->election_ms != 0 &&
        in->election_ms < km_store_settings(call->service->store).election_ms)
        KM_STEP(check_election_timeout(call, in->election_ms));
    if (in->leader_zone[0] != '\0')
        KM_STEP(check_leader_zone(call, in->leader_zone));

    body.election_ms = in->election_ms;
    body.lease_ms = in->lease_ms;
    body.sets_leader_zone = in->sets_leader_zone;
    body.leader_zone = in->leader_zone;
    command.body_case = KML__COMMAND__BODY_SETTINGS_CHANGE;
    command.settings_change = &body;

    enum km_flow flow = run_command(call, &command);
    if (call->is_committed)
        call->out.cluster_settings = settings_of(call);
    if (call->out.cluster_settings)
        call->out.result_case = KMW__REPLY__RESULT_CLUSTER_SETTINGS;
    return flow;
}

KM_DEFINE_OP(km_op_cluster_set, km_effects_of_operation, .parse = parse_set,
             .execute = execute_set);

static enum km_flow parse_backup_done(struct km_call *call)
{
    km_call_audit_number(call, "index", call->in->backup_done->index);
    if (call->in->backup_done->n_key_sets > KM_BACKUP_KEY_SETS_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the backup names too many key sets");
    return KM_FLOW_CONTINUE;
}

/* The report belongs to a backup that was approved when it was taken. */
static void effects_of_backup_done(struct km_call *call, struct km_effects *effects)
{
    (void)call;
    km_effects_add_step(effects, false /* makes_change */);
}

static enum km_flow execute_backup_done(struct km_call *call)
{
    const Kmw__BackupDone *in = call->in->backup_done;
    Kml__BackupRecord body = KML__BACKUP_RECORD__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.index = in->index;
    body.key_sets = in->key_sets;
    body.n_key_sets = in->n_key_sets;
    command.body_case = KML__COMMAND__BODY_BACKUP_RECORD;
    command.backup_record = &body;
    return run_command(call, &command);
}

KM_DEFINE_OP(km_op_backup_done, effects_of_backup_done, .parse = parse_backup_done,
             .execute = execute_backup_done);

bool km_call_list_revocations(struct km_call *call, ProtobufCBinaryData **ret, size_t *ret_n)
{
    const Kml__ClusterState *cluster =
        km_replica_cluster(call->service->replica, &call->arena.allocator);

    ProtobufCBinaryData *notices =
        cluster ? km_call_alloc(call, cluster->n_servers + 1, sizeof(*notices)) : NULL;

    if (!notices)
        return false;

    *ret = notices;
    *ret_n = 0;

    for (size_t i = 0; i < cluster->n_servers; i++)
        if (cluster->servers[i]->notice.len > 0)
            notices[(*ret_n)++] = cluster->servers[i]->notice;
    return true;
}

/* Adds what `keymoot doctor` needs to know about this server. Returns false if memory is short. */
static bool put_own_state(struct km_call *call, Kmw__ServerListReply *out)
{
    struct km_error *problem = km_call_alloc(call, 1, sizeof(*problem));
    if (!problem)
        return false;

    out->time_ms = km_utc_ms();
    out->release = (char *)PACKAGE_VERSION;
    out->is_serving = km_service_is_healthy(call->service, problem);
    if (call->identity->role == KM_ROLE_SERVER) {
        out->problem = problem->reason;
        out->hsm = km_hsm_report(call);
    }

    return true;
}

static enum km_flow execute_server_list(struct km_call *call)
{
    struct km_replica_status status;
    Kmw__ServerListReply *out = km_call_alloc(call, 1, sizeof(*out));
    struct km_member *members = km_call_alloc(call, MEMBERS_MAX, sizeof(*members));
    Kmw__Server *servers = km_call_alloc(call, MEMBERS_MAX, sizeof(*servers));
    Kmw__Server **list = km_call_alloc(call, MEMBERS_MAX, sizeof(*list));

    if (!out || !members || !servers || !list)
        return km_call_err(call, KM_ERR_NOMEM, "reading the members");

    km_replica_status(call->service->replica, &status, members, MEMBERS_MAX);
    kmw__server_list_reply__init(out);
    out->servers = list;

    /* Without a lease the members may be out of date, but a signed revocation always stays
     * valid. */
    for (; status.has_lease && out->n_servers < status.n_members; out->n_servers++) {
        Kmw__Server *server = list[out->n_servers] = &servers[out->n_servers];
        kmw__server__init(server);
        server->name = members[out->n_servers].name;
        server->zone = members[out->n_servers].zone;
        server->address = members[out->n_servers].address;
        if (call->identity->role == KM_ROLE_SERVER)
            server->peer_address = members[out->n_servers].peer_address;
    }

    if (!put_own_state(call, out))
        return km_call_err(call, KM_ERR_NOMEM, "reading the state");

    if (!km_call_list_revocations(call, &out->notices, &out->n_notices))
        return km_call_err(call, KM_ERR_NOMEM, "reading the revocations");

    call->out.result_case = KMW__REPLY__RESULT_SERVER_LIST;
    call->out.server_list = out;
    return km_call_rv(call, CKR_OK, NULL);
}

KM_DEFINE_OP(km_op_server_list, km_effects_of_operation, .execute = execute_server_list);

static enum km_flow parse_upgrade(struct km_call *call)
{
    km_call_audit_number(call, "level", call->in->cluster_upgrade->level);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_upgrade(struct km_call *call)
{
    Kml__FeatureLevel body = KML__FEATURE_LEVEL__INIT;
    Kml__Command command = KML__COMMAND__INIT;

    body.level = call->in->cluster_upgrade->level;
    command.body_case = KML__COMMAND__BODY_FEATURE_LEVEL;
    command.feature_level = &body;
    return run_command(call, &command);
}

KM_DEFINE_OP(km_op_cluster_upgrade, km_effects_of_operation, .parse = parse_upgrade,
             .execute = execute_upgrade);
