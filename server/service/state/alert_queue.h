/* SPDX-License-Identifier: Apache-2.0
 *
 * The alerts that this server has detected but not yet committed to the log. The queue has one
 * report of a fixed size for each identity and rule, which further events only update. Any thread,
 * but only one thread may remove reports.
 */
#pragma once

#include "common/policy/policy.h"
#include "common/audit/line.h"
#include "server/store/store.h"

#define KM_REPORT_NETWORKS_MAX 8
#define KM_REPORT_LABEL_MAX 64 /* bytes of a token's or key's label */

/* A request that an alert rule objects to. */
struct km_alert_event {
    struct km_identity identity;
    char rule[KM_NAME_MAX + 1];
    enum km_alert_kind kind;
    bool blocks;
    uint64_t time_ms;      /* UTC */
    const char *operation; /* as in the audit log (static) */

    bool has_token;
    uint8_t token[KM_ID_LEN];
    char token_label[KM_REPORT_LABEL_MAX + 1];

    bool has_key;
    uint8_t key[KM_ID_LEN];
    char key_label[KM_REPORT_LABEL_MAX + 1]; /* printable, and only for display */
    uint8_t whole_label[KM_AUDIT_TEXT_MAX];  /* for the audit record; empty if it does not fit */
    size_t whole_label_len;
};

struct km_alert_report {
    struct km_alert_event last;
    uint64_t count; /* of events; 0 if the report only has the identity's first network */
    uint64_t first_ms;
    bool is_repeated; /* km_alert_queue_peek has returned one of its events before */

    uint8_t networks[KM_REPORT_NETWORKS_MAX][KM_ADDRESS_LEN]; /* to become known */
    size_t n_networks;
};

struct km_alert_queue;

/* Returns an empty queue, or NULL when out of memory. */
struct km_alert_queue *km_alert_queue_new(void);

/* Frees the queue and its reports. NULL is allowed. */
void km_alert_queue_free(struct km_alert_queue *queue);

/* Adds an event. Without memory for it, logs an error instead. */
void km_alert_queue_add(struct km_alert_queue *queue, const struct km_alert_event *event);

/* Adds a network that the store does not know, unless the queue has it. `event` is added too,
 * except for the identity's very first network. `is_first`: the store knows no network at all. */
void km_alert_queue_add_network(struct km_alert_queue *queue, const struct km_alert_event *event,
                                const uint8_t network[KM_ADDRESS_LEN], bool is_first);

/* Returns true if a queued alert blocks `who`, and then copies the id of its rule. */
bool km_alert_queue_is_blocked(struct km_alert_queue *queue, const char *who,
                               char ret_rule[KM_NAME_MAX + 1]);

/* Copies up to `max` of the reports that have waited longest, and returns their number. */
size_t km_alert_queue_peek(struct km_alert_queue *queue, struct km_alert_report *ret, size_t max);

/* Removes what a copy from km_alert_queue_peek contains. Later events move to the queue's end. */
void km_alert_queue_remove(struct km_alert_queue *queue, const struct km_alert_report *committed);

/* Returns the number of events of `kind` that were ever added. */
uint64_t km_alert_queue_total(struct km_alert_queue *queue, enum km_alert_kind kind);
