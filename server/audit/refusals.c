/* SPDX-License-Identifier: Apache-2.0
 *
 * Limits the records of refusals, and counts the rest by kind. A caller chooses the keys that it
 * names, so each identity gets only a part of the table and cannot make the refusals of others
 * anonymous. Each identity also has budgets, so that a flood for days does not fill the log.
 */
#include "server/audit/refusals.h"

#include "common/util/clock.h"
#include "server/audit/log.h"

#include <string.h>
#include <sys/param.h>

/* Records for each identity: at once, and again in each period. */
#define REFUSALS_PER_DAY 500
#define READS_PER_HALF_DAY 200
#define BARRED_PER_DAY 10

/* As the table fills up, new kinds say less. The last entry is kept for the overflow. */
#define TABLE_MAX_DETAILED (KM_AUDIT_KINDS / 2)
#define TABLE_MAX_WITH_ADDRESS (KM_AUDIT_KINDS / 4 * 3)
#define TABLE_MAX_WITH_IDENTITY (KM_AUDIT_KINDS - 1)

#define BARRED_ADDRESSES_MAX 4 /* in the summaries of one minute */

#define COPY_TEXT(to, from) copy_text(to, sizeof(to), from)

/* `to` is zeroed. */
static void copy_text(char *to, size_t size, const char *from)
{
    if (from)
        memcpy(to, from, strnlen(from, size - 1));
}

static void describe_key(const struct km_audit_object *key, struct km_audit_refusal *ret)
{
    ret->has_key = true;
    ret->is_session_key = key->is_session;
    memcpy(ret->key, key->id, sizeof(ret->key));
    COPY_TEXT(ret->key_class, key->class);

    /* The beginning of a label would pass for another name. */
    ret->key_label_len = key->label.len <= sizeof(ret->key_label) ? key->label.len : 0;
    if (ret->key_label_len > 0)
        memcpy(ret->key_label, key->label.data, ret->key_label_len);
}

static void describe(const struct km_audit_event *event, struct km_audit_refusal *ret)
{
    memset(ret, 0, sizeof(*ret));
    COPY_TEXT(ret->identity, event->identity);
    COPY_TEXT(ret->serial, event->serial);
    COPY_TEXT(ret->workload.issuer, event->issuer);
    COPY_TEXT(ret->workload.description, event->workload);
    COPY_TEXT(ret->gateway, event->gateway);
    COPY_TEXT(ret->operation, event->operation);
    COPY_TEXT(ret->token_label, event->token_label);
    COPY_TEXT(ret->outcome, event->outcome);
    COPY_TEXT(ret->rule, event->rule);
    COPY_TEXT(ret->would_deny, event->would_deny);
    ret->rv = event->rv;
    ret->is_denied = event->is_denied;
    ret->has_policy_version = event->has_policy_version;
    ret->policy_version = event->policy_version;
    ret->feature_level = event->feature_level;
    ret->has_token = event->token && event->token_label;

    if (event->address)
        memcpy(ret->address, event->address, sizeof(ret->address));
    if (ret->has_token)
        memcpy(ret->token, event->token, sizeof(ret->token));
    if (event->n_objects > 0 && !event->objects[0].is_unresolved)
        describe_key(&event->objects[0], ret);

    /* The id of a transparently rotated key does not show who still uses an old version. */
    for (size_t i = 0; i < event->n_args && ret->has_key; i++)
        if (strcmp(event->args[i].name, "key_version") == 0)
            ret->key_version =
                (struct km_audit_arg){.name = "key_version", .number = event->args[i].number};
}

/* Each group has its own limit, so that a caller cannot displace what officers look for. */
enum group { DENIAL_OF_KEY, USE_OF_TOKEN_KEY, OTHER };

static enum group group_of(const struct km_audit_refusal *refusal)
{
    if (!refusal->has_key || refusal->is_session_key)
        return OTHER;
    if (refusal->is_denied)
        return DENIAL_OF_KEY;

    return refusal->rv == 0 ? USE_OF_TOKEN_KEY : OTHER;
}

/* Returns the kind of `event`, or NULL if it is new and its identity has `n_max` kinds in the
 * same group, or the table has `table_max` kinds. */
static struct km_audit_refusal_kind *find_or_add(struct km_audit_kinds *kinds,
                                                 const struct km_audit_event *event, size_t n_max,
                                                 size_t table_max)
{
    struct km_audit_refusal refusal;
    size_t n_of_identity = 0;

    describe(event, &refusal);
    for (size_t i = 0; i < kinds->n; i++) {
        struct km_audit_refusal_kind *kind = &kinds->kinds[i];

        if (strcmp(kind->refusal.identity, refusal.identity) != 0)
            continue;
        if (memcmp(&kind->refusal, &refusal, sizeof(refusal)) == 0)
            return kind;
        n_of_identity += group_of(&kind->refusal) == group_of(&refusal);
    }

    if (n_of_identity >= n_max || kinds->n >= table_max)
        return NULL;

    struct km_audit_refusal_kind *kind = &kinds->kinds[kinds->n++];
    memcpy(&kind->refusal, &refusal, sizeof(refusal));
    kind->recorded = 0;
    kind->suppressed = 0;
    return kind;
}

/* Returns a kind without anything from the request. It has the address unless the identity has
 * `n_max` kinds. */
static struct km_audit_refusal_kind *
general_kind_of(struct km_audit_kinds *kinds, const struct km_audit_event *event, size_t n_max)
{
    static const struct km_audit_event overflow = {
        .identity = "*", .operation = "*", .outcome = "*"};
    struct km_audit_event general = {
        .identity = event->identity,
        .serial = event->serial,
        .issuer = event->issuer,
        .workload = event->workload,
        .address = event->address,
        .operation = "*",
        .outcome = "*",
        .rule = event->rule,
        .is_denied = event->is_denied,
        .would_deny = event->would_deny,
        .feature_level = event->feature_level,
    };

    struct km_audit_refusal_kind *kind =
        find_or_add(kinds, &general, n_max, TABLE_MAX_WITH_ADDRESS);
    if (kind)
        return kind;

    /* Merge a workload's certificates, which are so many that they would fill the table. */
    if (event->workload && event->workload[0] != '\0') {
        general.serial = NULL;
        general.workload = "*";
    }

    general.address = NULL;
    kind = find_or_add(kinds, &general, SIZE_MAX, TABLE_MAX_WITH_IDENTITY);
    return kind ? kind : find_or_add(kinds, &overflow, SIZE_MAX, KM_AUDIT_KINDS);
}

static struct km_audit_refusal_kind *kind_of(struct km_audit_kinds *kinds,
                                             const struct km_audit_event *event)
{
    if (event->budget == KM_AUDIT_BUDGET_BARRED)
        return general_kind_of(kinds, event, BARRED_ADDRESSES_MAX);

    struct km_audit_refusal_kind *kind =
        find_or_add(kinds, event, KM_AUDIT_KINDS_PER_IDENTITY, TABLE_MAX_DETAILED);

    return kind ? kind : general_kind_of(kinds, event, 2 * KM_AUDIT_KINDS_PER_IDENTITY);
}

/* Takes one record from the event's budget, if it has one left. Denials have a budget of their own,
 * which the refusals during an outage do not use up. */
static bool charge(struct km_audit_refusals *refusals, const struct km_audit_event *event)
{
    const char *uri = event->identity ? event->identity : "";
    size_t len = strlen(uri);
    const char *who = uri + len - MIN(len, KM_WHO_MAX - 1); /* the URI ends with ROLE/NAME */
    struct km_rate rate = {who, event->is_denied ? "denials" : "refusals", REFUSALS_PER_DAY,
                           KM_DAY_MS};

    if (event->budget == KM_AUDIT_BUDGET_READS)
        rate = (struct km_rate){who, "reads", READS_PER_HALF_DAY, KM_DAY_MS / 2};
    if (event->budget == KM_AUDIT_BUDGET_BARRED)
        rate = (struct km_rate){who, event->rule ? event->rule : "", BARRED_PER_DAY, KM_DAY_MS};

    return km_rate_count(refusals->budgets, &rate, km_now_ms()) == KM_OK;
}

bool km_audit_refusals_note(struct km_audit_refusals *refusals, const struct km_audit_event *event,
                            bool may_record)
{
    struct km_audit_refusal_kind *kind = NULL;

    if (may_record && event->budget == KM_AUDIT_BUDGET_REFUSALS)
        kind = kind_of(&refusals->second, event);

    /* A summary is charged when it gets its first refusal. */
    bool is_in_budget = may_record && ((kind && kind->suppressed > 0) || charge(refusals, event));
    if (!is_in_budget)
        kind = kind_of(&refusals->minute, event);
    else if (!kind || kind->recorded++ < KM_AUDIT_DENIALS_PER_S) /* only refusals have a `kind` */
        return true;

    kind->suppressed++;
    return false;
}

bool km_audit_refusals_next(struct km_audit_kinds *kinds, size_t *i, struct km_audit_event *ret,
                            struct km_audit_object *ret_key, uint64_t *ret_count)
{
    while (*i < kinds->n && kinds->kinds[*i].suppressed == 0)
        ++*i;
    if (*i >= kinds->n)
        return false;

    struct km_audit_refusal *refusal = &kinds->kinds[*i].refusal;
    *ret_key = (struct km_audit_object){
        .role = "key",
        .label = {refusal->key_label_len, refusal->key_label},
        .class = refusal->key_class,
    };
    memcpy(ret_key->id, refusal->key, sizeof(ret_key->id));

    *ret = (struct km_audit_event){
        .identity = refusal->identity,
        .serial = refusal->serial,
        .issuer = refusal->workload.issuer,
        .workload = refusal->workload.description,
        .gateway = refusal->gateway,
        .address = refusal->address,
        .operation = refusal->operation,
        .token = refusal->has_token ? refusal->token : NULL,
        .token_label = refusal->token_label,
        .objects = ret_key,
        .n_objects = refusal->has_key,
        .args = &refusal->key_version,
        .n_args = refusal->key_version.name != NULL,
        .outcome = refusal->outcome,
        .rv = refusal->rv,
        .rule = refusal->rule,
        .is_denied = refusal->is_denied,
        .would_deny = refusal->would_deny,
        .has_policy_version = refusal->has_policy_version,
        .policy_version = refusal->policy_version,
        .feature_level = refusal->feature_level,
    };
    *ret_count = kinds->kinds[(*i)++].suppressed;
    return true;
}
