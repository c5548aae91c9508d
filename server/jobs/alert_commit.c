/* SPDX-License-Identifier: Apache-2.0
 *
 * The job that takes this server's queued alerts, logs and audits the new ones, and commits them.
 * However many events there are, a server adds at most one entry per second to the replicated log.
 * An alert is logged before it is proposed, so that it leaves a trace without a quorum too. Reports
 * stay queued until they are committed. Runs on a job thread.
 */
#include "server/jobs/jobs_private.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <stdio.h>
#include <string.h>

#define POLL_MS 250
#define PAUSE_MS 1000 /* after a proposal */
#define PROPOSAL_TIMEOUT_MS 5000

/* False for a report that only increases the count of an open alert. */
static bool is_news(const struct km_job_env *env, const struct km_alert_report *report)
{
    const struct km_alert_event *event = &report->last;

    if (report->count == 0 || report->is_repeated)
        return false;
    if (event->kind == KM_ALERT_NEW_NETWORK)
        return true;

    enum km_alert_state state = km_store_alert_state(env->store, event->identity.who, event->rule);
    return state == KM_ALERT_NOT_OPEN || (state == KM_ALERT_OPEN && event->blocks);
}

static void log_alert(const struct km_alert_event *event)
{
    char source[KM_ADDRESS_TEXT_MAX];
    char token[KM_REPORT_LABEL_MAX + 16] = "";
    char key[KM_REPORT_LABEL_MAX + 16] = "";

    km_address_format(event->identity.address, source);
    if (event->has_token)
        snprintf(token, sizeof(token), ", token \"%s\"", event->token_label);
    if (event->has_key)
        snprintf(key, sizeof(key), ", key \"%s\"", event->key_label);

    km_log(KM_LOG_WARN, "alert %s (%s): %s from %s: %s%s%s%s", event->rule,
           km_alert_kinds[event->kind], event->identity.who, source, event->operation, token, key,
           event->blocks ? "; the identity is blocked" : "");
}

static void audit_alert(const struct km_job_env *env, const struct km_alert_event *event)
{
    const struct km_audit_arg args[] = {
        {"kind", .text = km_alert_kinds[event->kind]},
        {"request", .text = event->operation},
        {"blocks", .number = event->blocks},
    };
    struct km_audit_object key = {
        .role = "key",
        .label = {event->whole_label_len, (uint8_t *)event->whole_label},
    };
    const struct km_audit_event record = {
        .utc_ms = km_utc_ms(),
        .identity = event->identity.uri,
        .serial = event->identity.serial,
        .issuer = event->identity.workload.issuer,
        .workload = event->identity.workload.description,
        .address = event->identity.address,
        .operation = "alert.raise",
        .token = event->has_token ? event->token : NULL,
        .token_label = event->has_token ? event->token_label : NULL,
        .objects = &key,
        .n_objects = event->has_key,
        .args = args,
        .n_args = KM_COUNT(args),
        .outcome = "proposed",
        .rule = event->rule,
        .feature_level = km_store_feature_level(env->store),
        .budget = KM_AUDIT_BUDGET_NONE,
        .wait = KM_AUDIT_WAIT_NEVER,
        .priority = KM_AUDIT_ADMINISTRATION,
    };

    memcpy(key.id, event->key, sizeof(key.id));

    /* An audit log that is full or broken must not suppress the alert. */
    enum km_err err = km_audit_write(env->audit, &record);
    if (err)
        km_log(KM_LOG_ERROR, "alert %s has no audit record: %s", event->rule, km_err_text(err));
}

/* `ret` and `ret_alert` borrow from `report`. */
static void encode_report(struct km_alert_report *report, Kml__AlertReport *ret,
                          Kml__Alert *ret_alert)
{
    struct km_alert_event *event = &report->last;

    kml__alert__init(ret_alert);
    ret_alert->who = event->identity.who;
    ret_alert->rule = event->rule;
    ret_alert->kind = (char *)km_alert_kinds[event->kind];
    ret_alert->blocks = event->blocks;
    ret_alert->count = report->count;
    ret_alert->first_ms = report->first_ms;
    ret_alert->last_ms = event->time_ms;
    ret_alert->source = km_bytes(event->identity.address, KM_ADDRESS_LEN);
    ret_alert->operation = (char *)event->operation;
    ret_alert->token = event->token_label;
    ret_alert->key = km_bytes(event->key, event->has_key ? KM_ID_LEN : 0);
    ret_alert->key_label = event->key_label;

    kml__alert_report__init(ret);
    ret->alert = ret_alert;
    ret->networks = km_bytes(report->networks, report->n_networks * KM_ADDRESS_LEN);
}

static bool propose(struct km_alert_commit *state, size_t n)
{
    Kml__Alert alerts[KM_ALERT_REPORTS_MAX];
    Kml__AlertReport reports[KM_ALERT_REPORTS_MAX];
    Kml__AlertReport *list[KM_ALERT_REPORTS_MAX];
    Kml__AlertRaise body = KML__ALERT_RAISE__INIT;
    Kml__Command command = km_command_of(&body.base);
    KM_CLEANUP(km_message_freep) Kml__Result *result = NULL;

    for (size_t i = 0; i < n; i++) {
        encode_report(&state->reports[i], &reports[i], &alerts[i]);
        list[i] = &reports[i];
    }

    body.reports = list;
    body.n_reports = n;
    if (km_service_propose(state->env->service, &command, PROPOSAL_TIMEOUT_MS, &result))
        return false;

    if (result->rv != CKR_OK)
        km_log(KM_LOG_ERROR, "cannot store %zu alerts: %s", n, result->reason);
    return true;
}

unsigned km_job_commit_alerts(void *arg)
{
    struct km_alert_commit *state = arg;
    const struct km_job_env *env = state->env;
    struct km_alert_queue *queue = env->service->alert_queue;

    size_t n = km_alert_queue_peek(queue, state->reports, KM_ALERT_REPORTS_MAX);
    if (n == 0)
        return POLL_MS;

    for (size_t i = 0; i < n; i++) {
        if (!is_news(env, &state->reports[i]))
            continue;

        log_alert(&state->reports[i].last);
        audit_alert(env, &state->reports[i].last);
    }

    if (propose(state, n))
        for (size_t i = 0; i < n; i++)
            km_alert_queue_remove(queue, &state->reports[i]);

    return PAUSE_MS;
}
