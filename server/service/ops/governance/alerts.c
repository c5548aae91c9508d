/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists and clears the open alerts. Runs on a thread that may block.
 */
#include "server/service/ops/operations.h"
#include "server/store/store_alerts.h"

#include <stdio.h>
#include <string.h>

/* --- list --- */

struct listing {
    struct km_call *call;
    Kmw__AlertListReply *out;
    size_t capacity;
    bool has_failed;
};

static void *copy_bytes(struct listing *listing, const void *data, size_t len)
{
    void *copy = km_call_copy(listing->call, data, len);

    listing->has_failed |= !copy;
    return copy;
}

static char *copy_text(struct listing *listing, const char *text)
{
    return copy_bytes(listing, text, strlen(text));
}

static void add_alert(void *arg, const Kml__Alert *alert)
{
    struct listing *listing = arg;
    Kmw__Alert out = KMW__ALERT__INIT;
    char source[KM_ADDRESS_TEXT_MAX] = "";

    if (listing->out->n_alerts == listing->capacity) {
        listing->has_failed = true;
        return;
    }

    if (alert->source.len == KM_ADDRESS_LEN)
        km_address_format(alert->source.data, source);

    out.id = alert->id;
    out.who = copy_text(listing, alert->who);
    out.rule = copy_text(listing, alert->rule);
    out.kind = copy_text(listing, alert->kind);
    out.blocks = alert->blocks;
    out.count = alert->count;
    out.first_ms = alert->first_ms;
    out.last_ms = alert->last_ms;
    out.source = copy_text(listing, source);
    out.operation = copy_text(listing, alert->operation);
    out.token = copy_text(listing, alert->token);
    out.key.len = alert->key.len;
    out.key.data = copy_bytes(listing, alert->key.data, alert->key.len);
    out.key_label = copy_text(listing, alert->key_label);

    listing->out->alerts[listing->out->n_alerts++] = copy_bytes(listing, &out, sizeof(out));
}

static enum km_flow execute_list(struct km_call *call)
{
    struct km_store *store = call->service->store;

    /* Leaves room for alerts that are raised in the meantime. */
    size_t capacity = km_store_alert_totals(store).open + KM_ALERT_REPORTS_MAX;
    Kmw__AlertListReply out = KMW__ALERT_LIST_REPLY__INIT;
    Kmw__Alert **alerts = km_call_alloc(call, capacity, sizeof(*alerts));
    struct listing listing = {.call = call, .out = &out, .capacity = capacity};

    KM_CHECK_MEMORY(call, alerts);

    out.alerts = alerts;
    km_store_each_alert(store, add_alert, &listing);
    KM_CHECK_MEMORY(call, !listing.has_failed);

    return km_call_reply(call, &out.base);
}

KM_DEFINE_OP(km_op_alert_list, km_effects_of_operation, .execute = execute_list);

/* --- clear --- */

struct search {
    uint64_t id;
    char who[KM_WHO_MAX]; /* empty until the alert is found */
    char rule[KM_NAME_MAX + 1];
};

static void match_id(void *arg, const Kml__Alert *alert)
{
    struct search *search = arg;

    if (alert->id != search->id)
        return;

    snprintf(search->who, sizeof(search->who), "%s", alert->who);
    snprintf(search->rule, sizeof(search->rule), "%s", alert->rule);
}

static enum km_flow parse_clear(struct km_call *call)
{
    km_call_audit_number(call, "alert", call->in->alert_clear->id);
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_clear(struct km_call *call)
{
    Kml__AlertClear body = KML__ALERT_CLEAR__INIT;
    struct search *search = km_call_alloc(call, 1, sizeof(*search));

    KM_CHECK_MEMORY(call, search);

    KM_STEP(km_call_sync(call));
    search->id = call->in->alert_clear->id;
    km_store_each_alert(call->service->store, match_id, search);
    km_call_audit_text(call, "who", search->who);
    km_call_audit_text(call, "alert_rule", search->rule);

    if (search->who[0] == '\0') {
        call->out.is_unchanged = true;
        return km_call_done(call);
    }

    body.id = search->id;
    body.who = search->who;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_alert_clear, km_effects_of_operation, .parse = parse_clear,
             .execute = execute_clear);
