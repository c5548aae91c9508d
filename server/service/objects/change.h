/* SPDX-License-Identifier: Apache-2.0
 *
 * Writes to the replicated log. Each function takes the `body` of a kml.Command, such as a
 * kml.ObjectCreate, and borrows it. The functions may block.
 */
#pragma once

#include "server/service/call/op_table.h"
#include "server/service/state/state.h"

/* Bytes of changes that a server replicates at a time for each class of identities. Heartbeats and
 * lease renewals queue behind them. */
#define KM_UNCOMMITTED_BYTES (256u * 1024)

/* If the change was already applied, replies with its first result. Otherwise returns
 * KM_FLOW_CONTINUE. Errors: CKR_FUNCTION_REJECTED for an unknown client session or a reused
 * number. */
enum km_flow km_change_replay(struct km_call *call);

/* Rechecks the call, proposes `body` exactly once under the request's change number, and answers
 * through the operation's `reply` function. Errors: the store's refusals, UNDECIDED (timeout). */
enum km_flow km_change_commit(struct km_call *call, ProtobufCMessage *body);

/* Checks that the request has the client session and number that km_change_commit needs, for steps
 * that write to the log before it. Errors: CKR_ARGUMENTS_BAD. */
enum km_flow km_change_check_number(struct km_call *call);

/* Audits and proposes a command that is safe to repeat. On KM_FLOW_CONTINUE, `*ret` is the store's
 * result, possibly a refusal, which the call owns. Errors: UNDECIDED on a timeout, RETRY_OTHER,
 * BUSY.
 */
enum km_flow km_change_propose(struct km_call *call, ProtobufCMessage *body,
                               const Kml__Result **ret);

/* As km_change_propose, but ends the call with the store's error if it refuses the command. */
enum km_flow km_change_require(struct km_call *call, ProtobufCMessage *body);

/* As km_change_require, for the change that the request asks for: marks it as committed. After a
 * conflict with another change, replies with BUSY. */
enum km_flow km_change_attempt(struct km_call *call, ProtobufCMessage *body);

/* As km_change_propose, but ends the call: with an empty success, or with CKR_ARGUMENTS_BAD and the
 * store's reason for refusing the command. */
enum km_flow km_change_run(struct km_call *call, ProtobufCMessage *body);

/* Waits until every server has applied the committed revocations or lost its lease. Errors:
 * UNDECIDED on a timeout, RETRY_OTHER. */
enum km_flow km_change_await_revocations(struct km_call *call);
