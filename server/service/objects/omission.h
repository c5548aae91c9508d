/* SPDX-License-Identifier: Apache-2.0
 *
 * Denials by omission: the policy hides a token or object from a list or a lookup by name. The
 * reply is the same as if it did not exist, but the audit log and the alerts see a denial. Runs on
 * the call's thread.
 */
#pragma once

#include "server/service/call/call.h"

/* The evidence that the caller was looking for what is hidden, from weakest to strongest. */
enum km_interest {
    KM_INTEREST_NONE,
    KM_INTEREST_RULE, /* an allow rule covers it, but not from here or now, or is overridden */
    KM_INTEREST_NAMED,
};

/* The hidden token or object with the strongest interest. Among equals, it is a token that the
 * caller owns, or else the first. Starts zeroed. */
struct km_omission {
    const char *rule; /* NULL: nothing is hidden */
    enum km_interest interest;
    const struct km_token *token; /* a hidden token, or NULL for an object */
    bool is_owner;                /* the caller owns `token` */
    uint8_t object[KM_ID_LEN];
};

/* Decides a request to see a token or object, and returns true if it is allowed. Otherwise updates
 * `omission`, which borrows the token. `is_named`: the caller asked for it by label or id. */
bool km_omission_check(const struct km_call *call, struct km_omission *omission,
                       struct km_policy_request *request, bool is_named);

/* Marks the call as denied if the omission affects the caller. `is_empty`: the reply has nothing of
 * what was asked for. Errors: out of memory. */
enum km_flow km_omission_report(struct km_call *call, const struct km_omission *omission,
                                bool is_empty);
