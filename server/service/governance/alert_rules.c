/* SPDX-License-Identifier: Apache-2.0
 *
 * Decides which requests raise alerts. An alert can block an identity, so only that identity's own
 * actions count: not a request with an expired or revoked certificate of the same name, and not a
 * refusal that others can cause, for example by suspending a key. Runs on the call's thread.
 */
#include "server/service/governance/alert_rules.h"

#include "common/policy/action.h"
#include "common/policy/selector.h"
#include "common/util/clock.h"
#include "common/util/sanitize.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/service/call/call.h"
#include "server/service/call/caller.h"
#include "server/service/call/result.h"
#include "server/service/state/alert_queue.h"
#include "server/service/state/state_private.h"
#include "server/store/store_alerts.h"

#include <netinet/in.h>
#include <stdio.h>
#include <string.h>
#include <sys/param.h>

#define IPV4_NETWORK_LEN 15 /* bytes of a mapped address: /24 */
#define IPV6_NETWORK_LEN 8  /* /64 */

/* --- blocking --- */

/* Officers must be able to clear alerts. */
static bool can_be_blocked(const struct km_identity *identity)
{
    return identity->role != KM_ROLE_OFFICER && identity->role != KM_ROLE_SERVER;
}

enum km_flow km_alerts_check_block(struct km_call *call)
{
    if ((call->row->flags & KM_ROW_HAS_MEMBERS) ||
        !km_caller_is_blocked(call, call->access.blocking_rule))
        return KM_FLOW_CONTINUE;

    struct km_error error = {0};
    km_error_set(&error,
                 "alert rule %s has blocked this identity" KM_REMEDY
                 "an officer must run `keymoot alerts clear`",
                 call->access.blocking_rule);

    return km_call_deny_with(call,
                             &(struct km_decision){.rv = CKR_ACTION_PROHIBITED,
                                                   .rule = call->access.blocking_rule,
                                                   .is_by_policy = true},
                             &error);
}

/* --- the requests that a rule applies to --- */

/* True for a denial by the policy or because of the role. */
static bool is_denial(const struct km_call *call)
{
    return (call->out.is_policy_denial && !call->access.is_pending) || call->out.is_wrong_role ||
           call->audit.is_denied_by_omission;
}

/* Returns the object that the request is about, even if the policy hides it, or NULL. */
static const Kml__Metadata *object_of(const struct km_call *call, bool prefers_target)
{
    const struct km_resolved_object *object = call->resolved.keys[KM_KEY_MAIN];

    if (call->audit.hidden_object)
        return call->audit.hidden_object;
    if (prefers_target && call->resolved.keys[KM_KEY_TARGET])
        object = call->resolved.keys[KM_KEY_TARGET];
    if (!object && call->resolved.listed && call->parsed.n_listed > 0)
        object = &call->resolved.listed[0];

    return object ? object->policy_object.metadata : NULL;
}

/* Matches a request that did not ask the rules for `action`. Only a rule that is not limited to
 * some actions selects KM_ACTION_NONE. */
static bool selects_as(const struct km_alert_rule *rule, const struct km_call *call,
                       enum km_action action)
{
    const struct km_token *token = km_call_named_token(call);
    const Kml__Metadata *object = object_of(call, action == KM_ACTION_EXPORT);
    const char *class = object ? km_class_name_of(call->policy, token, object) : NULL;
    struct km_query query = km_call_query(call, action, class);

    query.token = token ? token->label : NULL;
    if (action != KM_ACTION_NONE)
        return km_selector_matches(&rule->selector, &query);

    return rule->selector.actions == KM_ACTIONS_ALL &&
           km_selector_matches_any_action(&rule->selector, &query);
}

static bool selects_request(const struct km_alert_rule *rule, const struct km_call *call)
{
    if (call->access.n_queries == 0)
        return selects_as(rule, call, km_operation_action(call->parsed.operation));

    for (size_t i = 0; i < call->access.n_queries; i++)
        if (km_selector_matches(&rule->selector, &call->access.queries[i]))
            return true;
    return false;
}

/* Leaves out requests that need no action, such as searches, unless they were denied. */
static bool selects_action(const struct km_alert_rule *rule, const struct km_call *call)
{
    return (call->access.n_queries > 0 || is_denial(call)) && selects_request(rule, call);
}

/* A rule that names no action also counts the audited requests that need no action. */
static bool selects_for_rate(const struct km_alert_rule *rule, const struct km_call *call)
{
    if (selects_action(rule, call))
        return true;

    return call->access.n_queries == 0 && call->parsed.is_audited && !call->outcome.is_replay &&
           selects_as(rule, call, KM_ACTION_NONE);
}

/* Applications routinely read their data objects, and the keys that they derive for one connection.
 * That counts only if the policy denies it. */
static bool selects_export(const struct km_alert_rule *rule, const struct km_call *call)
{
    const Kml__Metadata *object = object_of(call, true /* prefers_target */);
    bool is_key = object && km_metadata_is_secret_or_private_key(object);

    for (size_t i = 0; i < call->access.n_queries; i++) {
        const struct km_query *query = &call->access.queries[i];
        bool is_routine = !is_denial(call) && (query->is_routine || !is_key);

        if (query->action == KM_ACTION_EXPORT && !is_routine &&
            km_selector_matches(&rule->selector, query))
            return true;
    }

    /* An attempt to read a hidden or sensitive key has no export among its effects, but counts. */
    bool is_sensitive = !call->parsed.mech && is_key && km_lineage_is_protected(object);
    bool is_hidden = call->access.n_queries == 0 && is_denial(call);

    return call->parsed.asks_for_export && (is_sensitive || is_hidden) &&
           selects_as(rule, call, KM_ACTION_EXPORT);
}

static bool is_failed_decryption(const struct km_call *call)
{
    switch (call->outcome.backend_rv != CKR_OK ? call->outcome.backend_rv : call->out.rv) {
    case CKR_ENCRYPTED_DATA_INVALID:
    case CKR_ENCRYPTED_DATA_LEN_RANGE:
    case CKR_AEAD_DECRYPT_FAILED:
    case CKR_WRAPPED_KEY_INVALID:
    case CKR_WRAPPED_KEY_LEN_RANGE:
        return !call->outcome.is_replay;
    default:
        return false;
    }
}

/* --- events --- */

static void describe_key(const Kml__Metadata *key, struct km_alert_event *event)
{
    const ProtobufCBinaryData *label = km_metadata_value(key, CKA_LABEL);
    size_t label_len = label ? MIN(label->len, KM_REPORT_LABEL_MAX) : 0;

    event->has_key = key->id.len == KM_ID_LEN;
    if (event->has_key)
        memcpy(event->key, key->id.data, KM_ID_LEN);

    if (label_len > 0)
        memcpy(event->key_label, label->data, label_len);
    km_sanitize_bytes(event->key_label, label_len);

    if (label_len > 0 && label->len <= sizeof(event->whole_label)) {
        memcpy(event->whole_label, label->data, label->len);
        event->whole_label_len = label->len;
    }
}

static struct km_alert_event event_of(const struct km_alert_rule *rule, const struct km_call *call)
{
    const struct km_token *token = km_call_named_token(call);
    const Kml__Metadata *key = object_of(call, rule->kind == KM_ALERT_EXPORT);
    struct km_alert_event event = {
        .identity = *call->identity,
        .kind = rule->kind,
        .blocks = rule->blocks && can_be_blocked(call->identity),
        .time_ms = km_call_time_ms(call),
        .operation = km_operation_name(call->parsed.operation),
        .has_token = token != NULL,
    };

    snprintf(event.rule, sizeof(event.rule), "%s", rule->id);
    if (token) {
        memcpy(event.token, token->id, KM_ID_LEN);
        snprintf(event.token_label, sizeof(event.token_label), "%s", token->label);
        km_sanitize_text(event.token_label);
    }

    if (key)
        describe_key(key, &event);
    return event;
}

static void raise_alert(const struct km_alert_rule *rule, const struct km_call *call)
{
    struct km_alert_event event = event_of(rule, call);

    km_alert_queue_add(call->service->alert_queue, &event);
}

static void count_event(const struct km_alert_rule *rule, const struct km_call *call)
{
    struct km_rate_counters *counters = call->service->rate_counters;
    const struct km_rate rate = {call->identity->who, rule->id, rule->count, rule->period_ms};

    if (km_rate_count(counters, &rate, km_now_ms()) != KM_ERR_BUSY)
        return;

    raise_alert(rule, call);

    /* Otherwise the first event after the alert is cleared could block the identity again. */
    if (rule->blocks && can_be_blocked(call->identity))
        km_rate_uncount(counters, &rate, rule->count);
}

static void check_network(const struct km_alert_rule *rule, const struct km_call *call)
{
    uint8_t network[KM_ADDRESS_LEN] = {0};
    struct in6_addr address;

    memcpy(&address, call->identity->address, sizeof(address));
    memcpy(network, &address, IN6_IS_ADDR_V4MAPPED(&address) ? IPV4_NETWORK_LEN : IPV6_NETWORK_LEN);

    enum km_network_state state =
        km_store_network_state(call->service->store, call->identity->who, rule->id, network);
    if (state == KM_NETWORK_KNOWN)
        return;

    struct km_alert_event event = event_of(rule, call);
    km_alert_queue_add_network(call->service->alert_queue, &event, network,
                               state == KM_NETWORK_FIRST);
}

static void apply_rule(const struct km_alert_rule *rule, const struct km_call *call)
{
    switch (rule->kind) {
    case KM_ALERT_OUTSIDE_HOURS:
        if (!km_hours_include(&rule->usual_hours, km_call_time_ms(call)) &&
            selects_action(rule, call))
            raise_alert(rule, call);
        break;

    case KM_ALERT_NEW_NETWORK:
        if (selects_request(rule, call))
            check_network(rule, call);
        break;

    case KM_ALERT_RATE:
        if (!call->access.is_pending && !km_call_is_dry_run(call) && selects_for_rate(rule, call))
            count_event(rule, call);
        break;

    case KM_ALERT_FAILED_DECRYPTIONS:
        if (is_failed_decryption(call) && selects_request(rule, call))
            count_event(rule, call);
        break;

    case KM_ALERT_DENIALS:
        if (is_denial(call) && selects_request(rule, call))
            count_event(rule, call);
        break;

    case KM_ALERT_EXPORT:
        if (selects_export(rule, call))
            raise_alert(rule, call);
        break;
    }
}

void km_alerts_observe(struct km_call *call)
{
    if (!call->access.has_valid_certificate || call->identity->role == KM_ROLE_SERVER ||
        call->access.blocking_rule[0] != '\0' || call->policy->n_alerts == 0)
        return;

    /* Whoever holds an invitation for the identity's name can make these requests. */
    if (call->row->flags & (KM_ROW_INVITED | KM_ROW_JOINING))
        return;

    /* A request that will be sent again counts then. Without a lease, the rules and the known
     * networks may be out of date; a key was used with one. */
    if (km_call_was_deferred(call) ||
        (!call->outcome.has_used_key && !km_replica_has_lease(call->service->replica)))
        return;

    for (size_t i = 0; i < call->policy->n_alerts; i++)
        apply_rule(&call->policy->alerts[i], call);
}
