/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the open alerts, and the networks that identities are known to use. An identity has at most
 * one alert and one list of networks for each rule of the policy. `who` is a role and a name, such
 * as "client/app". Any thread.
 */
#pragma once

#include "common/util/identity.h"
#include "server/store/store.h"

#define KM_ALERT_REPORTS_MAX 128 /* in one command */
#define KM_KNOWN_NETWORKS_MAX 64 /* for one identity and rule; the oldest one is forgotten */

enum km_alert_state { KM_ALERT_NOT_OPEN, KM_ALERT_OPEN, KM_ALERT_BLOCKING };

enum km_network_state {
    KM_NETWORK_FIRST, /* no network is known yet */
    KM_NETWORK_NEW,
    KM_NETWORK_KNOWN,
};

/* Returns the state of the alert that `rule` has raised for `who`. */
enum km_alert_state km_store_alert_state(struct km_store *store, const char *who, const char *rule);

/* Returns true if an alert blocks `who`, and then copies the id of its rule. */
bool km_store_is_blocked(struct km_store *store, const char *who, char ret_rule[KM_NAME_MAX + 1]);

/* Calls `visit` for each open alert, under the conditions of km_store_table_each.
 */
void km_store_each_alert(struct km_store *store, void (*visit)(void *arg, const Kml__Alert *alert),
                         void *arg);

struct km_alert_totals {
    uint64_t open;
    uint64_t blocked; /* identities */
};

/* Counts the open alerts and the identities that they block. */
struct km_alert_totals km_store_alert_totals(struct km_store *store);

/* Returns whether `rule` has seen `who` in `network`, an address whose host bits are 0. */
enum km_network_state km_store_network_state(struct km_store *store, const char *who,
                                             const char *rule,
                                             const uint8_t network[KM_ADDRESS_LEN]);
