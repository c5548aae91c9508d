/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that raise and clear alerts. Only a clearing removes an alert, so no number of other
 * alerts can displace it. Ids are never reused. Commands run on the event loop thread; readers on
 * any thread.
 */
#include "server/store/store_alerts.h"

#include "common/wire/message.h"
#include "server/store/state/state.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define TEXT_MAX 128 /* bytes of each descriptive field of an alert */
#define NETWORKS_LEN_MAX (KM_KNOWN_NETWORKS_MAX * KM_ADDRESS_LEN)

/* The key of KM_TABLE_NETWORKS. */
struct networks_key {
    char text[KM_WHO_MAX + KM_NAME_MAX + 1];
    size_t len;
};

static struct networks_key networks_key(const char *who, const char *rule)
{
    struct networks_key key;

    snprintf(key.text, sizeof(key.text), "%s %s", who, rule);
    key.len = strlen(key.text);
    return key;
}

static bool has_network(const Kml__Networks *networks, const uint8_t *network)
{
    const ProtobufCBinaryData *addresses = &networks->addresses;

    for (size_t at = 0; at + KM_ADDRESS_LEN <= addresses->len; at += KM_ADDRESS_LEN)
        if (memcmp(addresses->data + at, network, KM_ADDRESS_LEN) == 0)
            return true;
    return false;
}

/* `list` may be NULL. */
static const Kml__Alert *find_by_rule(const Kml__AlertList *list, const char *rule)
{
    for (size_t i = 0; list && i < list->n_alerts; i++)
        if (strcmp(list->alerts[i]->rule, rule) == 0)
            return list->alerts[i];
    return NULL;
}

/* `list` may be NULL. */
static const Kml__Alert *find_blocking(const Kml__AlertList *list)
{
    for (size_t i = 0; list && i < list->n_alerts; i++)
        if (list->alerts[i]->blocks)
            return list->alerts[i];
    return NULL;
}

/* --- commands --- */

static const Kml__AlertList *alerts_of(const struct km_state *state, const char *who)
{
    return km_table_get(state, KM_TABLE_ALERTS, who, strlen(who));
}

/* Removes `removed` from the alerts of `who` and adds `added`. Either may be NULL. */
static void replace_alert(struct km_state *state, const char *who, const Kml__Alert *removed,
                          Kml__Alert *added)
{
    const Kml__AlertList *old = alerts_of(state, who);
    size_t n_old = old ? old->n_alerts : 0;
    Kml__AlertList list = KML__ALERT_LIST__INIT;

    list.alerts = km_xcalloc((n_old + 1) * sizeof(*list.alerts));
    for (size_t i = 0; i < n_old; i++)
        if (old->alerts[i] != removed)
            list.alerts[list.n_alerts++] = old->alerts[i];
    if (added)
        list.alerts[list.n_alerts++] = added;

    if (list.n_alerts > 0)
        km_table_put(state, KM_TABLE_ALERTS, who, strlen(who), &list.base);
    else
        km_table_remove(state, KM_TABLE_ALERTS, who, strlen(who));
    free(list.alerts);
}

static uint64_t take_id(struct km_state *state)
{
    const Kml__AlertId *last = km_table_get(state, KM_TABLE_LAST_ALERT_ID, "", 0);
    Kml__AlertId next = KML__ALERT_ID__INIT;

    next.id = last ? last->id + 1 : 1;
    km_table_put(state, KM_TABLE_LAST_ALERT_ID, "", 0, &next.base);
    return next.id;
}

static void raise_alert(struct km_state *state, const Kml__Alert *reported)
{
    const Kml__Alert *open = find_by_rule(alerts_of(state, reported->who), reported->rule);
    Kml__Alert alert = open && open->last_ms > reported->last_ms ? *open : *reported;

    if (open) {
        alert.id = open->id;
        alert.count = open->count + reported->count;
        alert.first_ms = MIN(open->first_ms, reported->first_ms);
        alert.blocks = open->blocks || reported->blocks;
    } else {
        alert.id = take_id(state);
    }

    replace_alert(state, reported->who, open, &alert);
}

static void learn_network(struct km_state *state, const Kml__Alert *alert, const uint8_t *network)
{
    struct networks_key key = networks_key(alert->who, alert->rule);
    const Kml__Networks *known = km_table_get(state, KM_TABLE_NETWORKS, key.text, key.len);
    Kml__Networks networks = KML__NETWORKS__INIT;
    uint8_t addresses[NETWORKS_LEN_MAX];

    if (known && has_network(known, network))
        return;

    size_t kept_len = known ? MIN(known->addresses.len, NETWORKS_LEN_MAX - KM_ADDRESS_LEN) : 0;
    memcpy(addresses, network, KM_ADDRESS_LEN);
    if (kept_len > 0)
        memcpy(addresses + KM_ADDRESS_LEN, known->addresses.data, kept_len);

    networks.addresses = km_bytes(addresses, KM_ADDRESS_LEN + kept_len);
    km_table_put(state, KM_TABLE_NETWORKS, key.text, key.len, &networks.base);
}

static bool is_valid_report(const Kml__AlertReport *report)
{
    const Kml__Alert *alert = report->alert;

    if (!alert || report->networks.len % KM_ADDRESS_LEN != 0 ||
        report->networks.len > NETWORKS_LEN_MAX)
        return false;

    return strlen(alert->who) < KM_WHO_MAX && strlen(alert->rule) <= KM_NAME_MAX &&
           alert->source.len == KM_ADDRESS_LEN && alert->key.len <= KM_ID_LEN &&
           strlen(alert->kind) <= TEXT_MAX && strlen(alert->operation) <= TEXT_MAX &&
           strlen(alert->token) <= TEXT_MAX && strlen(alert->key_label) <= TEXT_MAX;
}

bool km_apply_alert_raise(struct km_state *state, const Kml__AlertRaise *body,
                          struct km_outcome *ret)
{
    if (body->n_reports > KM_ALERT_REPORTS_MAX)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "too many alert reports");

    for (size_t i = 0; i < body->n_reports; i++)
        if (!is_valid_report(body->reports[i]))
            return km_refuse(ret, CKR_ARGUMENTS_BAD, "malformed alert report");

    for (size_t i = 0; i < body->n_reports; i++) {
        const Kml__AlertReport *report = body->reports[i];

        for (size_t at = 0; at < report->networks.len; at += KM_ADDRESS_LEN)
            learn_network(state, report->alert, report->networks.data + at);
        if (report->alert->count > 0)
            raise_alert(state, report->alert);
    }

    return true;
}

bool km_apply_alert_clear(struct km_state *state, const Kml__AlertClear *body,
                          struct km_outcome *ret)
{
    const Kml__AlertList *list = alerts_of(state, body->who);

    for (size_t i = 0; list && i < list->n_alerts; i++) {
        if (list->alerts[i]->id != body->id)
            continue;

        replace_alert(state, body->who, list->alerts[i], NULL);
        return true;
    }

    return km_refuse(ret, CKR_ARGUMENTS_BAD,
                     "alert %" PRIu64 " is not open" KM_REMEDY "see `keymoot alerts list`",
                     body->id);
}

/* --- readers --- */

enum km_alert_state km_store_alert_state(struct km_store *store, const char *who, const char *rule)
{
    enum km_alert_state state = KM_ALERT_NOT_OPEN;

    pthread_rwlock_rdlock(&store->lock);
    const Kml__Alert *alert = find_by_rule(alerts_of(store->state, who), rule);
    if (alert)
        state = alert->blocks ? KM_ALERT_BLOCKING : KM_ALERT_OPEN;
    pthread_rwlock_unlock(&store->lock);

    return state;
}

bool km_store_is_blocked(struct km_store *store, const char *who, char ret_rule[KM_NAME_MAX + 1])
{
    pthread_rwlock_rdlock(&store->lock);
    const Kml__Alert *alert = find_blocking(alerts_of(store->state, who));
    if (alert)
        snprintf(ret_rule, KM_NAME_MAX + 1, "%s", alert->rule);
    pthread_rwlock_unlock(&store->lock);

    return alert != NULL;
}

struct visitor {
    void (*visit)(void *arg, const Kml__Alert *alert);
    void *arg;
};

static bool visit_list(void *arg, ProtobufCBinaryData key, const void *value)
{
    const struct visitor *visitor = arg;
    const Kml__AlertList *list = value;

    (void)key;
    for (size_t i = 0; i < list->n_alerts; i++)
        visitor->visit(visitor->arg, list->alerts[i]);
    return true;
}

void km_store_each_alert(struct km_store *store, void (*visit)(void *arg, const Kml__Alert *alert),
                         void *arg)
{
    km_store_table_each(store, KM_TABLE_ALERTS, visit_list, &(struct visitor){visit, arg});
}

static bool add_to_totals(void *arg, ProtobufCBinaryData key, const void *value)
{
    struct km_alert_totals *totals = arg;
    const Kml__AlertList *list = value;

    (void)key;
    totals->open += list->n_alerts;
    totals->blocked += find_blocking(list) != NULL;
    return true;
}

struct km_alert_totals km_store_alert_totals(struct km_store *store)
{
    struct km_alert_totals totals = {0};

    km_store_table_each(store, KM_TABLE_ALERTS, add_to_totals, &totals);
    return totals;
}

enum km_network_state km_store_network_state(struct km_store *store, const char *who,
                                             const char *rule,
                                             const uint8_t network[KM_ADDRESS_LEN])
{
    struct networks_key key = networks_key(who, rule);
    enum km_network_state state = KM_NETWORK_FIRST;

    pthread_rwlock_rdlock(&store->lock);
    const Kml__Networks *known = km_table_get(store->state, KM_TABLE_NETWORKS, key.text, key.len);
    if (known)
        state = has_network(known, network) ? KM_NETWORK_KNOWN : KM_NETWORK_NEW;
    pthread_rwlock_unlock(&store->lock);

    return state;
}
