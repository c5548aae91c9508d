/* SPDX-License-Identifier: Apache-2.0
 *
 * What other operations share with those that administer the membership.
 */
#ifndef KM_SERVICE_OPS_CLUSTER_MEMBERSHIP_H
#define KM_SERVICE_OPS_CLUSTER_MEMBERSHIP_H

#include "common/wire/tls.h"
#include "common/wire/wire.pb-c.h"
#include "server/raft/replica.h"
#include "server/service/call/op_table.h"

/* Adds the fields of a new server to the audit record. Errors: CKR_ARGUMENTS_BAD if `server` is
 * NULL or its first key is malformed. */
enum km_flow km_call_audit_server(struct km_call *call, const Kmw__Server *server);

/* Converts a server that km_call_audit_server has accepted to a member and to its address string.
 * Without a role, it is a voter. Errors: CKR_ARGUMENTS_BAD. */
enum km_flow km_call_read_member(struct km_call *call, const Kmw__Server *server,
                                 struct km_member *ret, char ret_packed[KM_MEMBER_PACKED_MAX]);

/* Shows approvers the name, zone, addresses and key of a new server. Without a key, the request is
 * refused. */
void km_subject_describe_server(struct km_subject *subject, const Kmw__Server *server);

/* Refuses with `rv` unless km_replica_await_quorum succeeds. Call it before km_call_audit_proposal,
 * which refuses a caller that was revoked during the wait. */
enum km_flow km_call_await_quorum(struct km_call *call, uint64_t id, bool will_vote, CK_RV rv);

/* Returns the timeout for a membership change. It is shorter than the request's, so that the
 * command line tool gets a reply, can show the progress, and asks again. */
unsigned km_call_step_ms(const struct km_call *call);

/* Replies with the result of a membership change. `what` names the change in an error. */
enum km_flow km_call_member_result(struct km_call *call, enum km_err err, const char *what);

#endif
