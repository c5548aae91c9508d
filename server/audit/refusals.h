/* SPDX-License-Identifier: Apache-2.0
 *
 * Limits the records of refusals and of other events that have a budget, and counts the rest.
 * Private to server/audit. The caller provides locking.
 */
#pragma once

#include "common/util/identity.h"
#include "server/audit/audit.h"
#include "server/util/rate_counters.h"

#define KM_AUDIT_KINDS 256
#define KM_AUDIT_KINDS_PER_IDENTITY 16

/* What the refusals of one kind have in common. Unused bytes are zero. */
struct km_audit_refusal {
    char identity[KM_IDENTITY_MAX];
    char serial[KM_SERIAL_MAX];
    struct km_workload_origin workload; /* only the issuer and the description */
    char gateway[KM_WHO_MAX];
    uint8_t address[KM_ADDRESS_LEN];
    char operation[32];
    bool has_token;
    uint8_t token[KM_AUDIT_ID_LEN];
    char token_label[33];
    bool has_key;
    bool is_session_key;
    uint8_t key[KM_AUDIT_ID_LEN];
    uint8_t key_label[KM_AUDIT_TEXT_MAX];
    size_t key_label_len;
    struct km_audit_arg key_version; /* the name is NULL if the event has none */
    char key_class[KM_NAME_MAX + 1];
    char outcome[12];
    uint64_t rv;
    char rule[2 * KM_NAME_MAX];
    bool is_denied;
    char would_deny[2 * KM_NAME_MAX];
    bool has_policy_version;
    uint64_t policy_version;
    uint32_t feature_level;
};

struct km_audit_refusal_kind {
    struct km_audit_refusal refusal;
    unsigned recorded;
    uint64_t suppressed;
};

/* The refusals since the last summary. Beyond KM_AUDIT_KINDS_PER_IDENTITY, an identity's refusals
 * are sorted only by certificate, address and rule. The last kind counts any overflow. */
struct km_audit_kinds {
    int64_t summary_ms; /* when the last summary was written */
    size_t n;
    struct km_audit_refusal_kind kinds[KM_AUDIT_KINDS];
};

struct km_audit_refusals {
    struct km_rate_counters *budgets;
    struct km_audit_kinds second; /* summarized each second; the budgets cover these summaries */
    struct km_audit_kinds minute; /* beyond the budgets; summarized each minute */
};

/* Returns true if an event that has a budget should be recorded: `may_record` is true, and it is
 * within the budget and KM_AUDIT_DENIALS_PER_S. Otherwise counts it for a summary. */
bool km_audit_refusals_note(struct km_audit_refusals *refusals, const struct km_audit_event *event,
                            bool may_record);

/* Iterates over the kinds with suppressed refusals. Returns a summary event, which borrows from
 * `kinds` and `ret_key`, and their number; returns false at the end. `*i` starts at 0.
 * Afterwards the caller resets `kinds` by setting `n` to 0. */
bool km_audit_refusals_next(struct km_audit_kinds *kinds, size_t *i, struct km_audit_event *ret,
                            struct km_audit_object *ret_key, uint64_t *ret_count);
