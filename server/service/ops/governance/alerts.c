/* SPDX-License-Identifier: Apache-2.0
 *
 * Lists and clears the open alerts. Runs on a thread that may block.
 */
#include "common/wire/message.h"
#include "server/service/ops/operations.h"
#include "server/store/store_alerts.h"

#include <stdio.h>

/* --- list --- */

struct listing {
    struct km_call *call;
    Kmw__AlertListReply *out;
    size_t capacity;
    bool has_failed;
};

static void add_alert(void *arg, const Kml__Alert *stored)
{
    struct listing *listing = arg;
    Kml__Alert *alert = km_message_dup(&stored->base);
    char *source = km_call_alloc(listing->call, KM_ADDRESS_TEXT_MAX, 1);

    if (!alert || !km_call_own_message(listing->call, &alert->base) || !source ||
        listing->out->n_alerts == listing->capacity) {
        listing->has_failed = true;
        return;
    }

    if (alert->source.len == KM_ADDRESS_LEN)
        km_address_format(alert->source.data, source);

    Kmw__Alert *out = listing->out->alerts[listing->out->n_alerts++];
    out->id = alert->id;
    out->who = alert->who;
    out->rule = alert->rule;
    out->kind = alert->kind;
    out->blocks = alert->blocks;
    out->count = alert->count;
    out->first_ms = alert->first_ms;
    out->last_ms = alert->last_ms;
    out->source = source;
    out->operation = alert->operation;
    out->token = alert->token;
    out->key = alert->key;
    out->key_label = alert->key_label;
}

static enum km_flow execute_list(struct km_call *call)
{
    struct km_store *store = call->service->store;

    /* Leaves room for alerts that are raised in the meantime. */
    size_t capacity = km_store_alert_totals(store).open + KM_ALERT_REPORTS_MAX;
    Kmw__AlertListReply out = KMW__ALERT_LIST_REPLY__INIT;
    struct listing listing = {.call = call, .out = &out, .capacity = capacity};

    out.alerts = km_call_alloc_messages(call, &kmw__alert__descriptor, capacity);
    KM_CHECK_MEMORY(call, out.alerts);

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
