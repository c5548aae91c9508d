/* SPDX-License-Identifier: Apache-2.0
 *
 * Sorts refusals into kinds. A caller chooses the keys that it names, so each identity gets only a
 * part of the table and cannot make the refusals of others anonymous.
 */
#include "server/audit/audit_refusals.h"

#include <string.h>
#include <sys/param.h>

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
    memcpy(ret->key, key->id, sizeof(ret->key));
    COPY_TEXT(ret->key_class, key->class);

    ret->key_label_len = MIN(key->label.len, sizeof(ret->key_label));
    if (ret->key_label_len > 0)
        memcpy(ret->key_label, key->label.data, ret->key_label_len);
}

static void describe(const struct km_audit_event *event, struct km_audit_refusal *ret)
{
    memset(ret, 0, sizeof(*ret));
    COPY_TEXT(ret->identity, event->identity);
    COPY_TEXT(ret->serial, event->serial);
    COPY_TEXT(ret->operation, event->operation);
    COPY_TEXT(ret->token_label, event->token_label);
    COPY_TEXT(ret->outcome, event->outcome);
    COPY_TEXT(ret->rule, event->rule);
    ret->rv = event->rv;
    ret->is_denied = event->is_denied;
    ret->has_policy_version = event->has_policy_version;
    ret->policy_version = event->policy_version;
    ret->has_token = event->token != NULL;

    if (event->address)
        memcpy(ret->address, event->address, sizeof(ret->address));
    if (event->token)
        memcpy(ret->token, event->token, sizeof(ret->token));
    if (event->n_objects > 0)
        describe_key(&event->objects[0], ret);
}

/* Returns the kind of `refusal`, or NULL if it is new and its identity has `n_max` kinds or the
 * table is full. */
static struct km_audit_refusal_kind *find_or_add(struct km_audit_refusals *refusals,
                                                 const struct km_audit_refusal *refusal,
                                                 size_t n_max, size_t table_max)
{
    size_t n_of_identity = 0;

    for (size_t i = 0; i < refusals->n; i++) {
        struct km_audit_refusal_kind *kind = &refusals->kinds[i];

        if (strcmp(kind->refusal.identity, refusal->identity) != 0)
            continue;
        if (memcmp(&kind->refusal, refusal, sizeof(*refusal)) == 0)
            return kind;
        n_of_identity++;
    }

    if (n_of_identity >= n_max || refusals->n >= table_max)
        return NULL;

    struct km_audit_refusal_kind *kind = &refusals->kinds[refusals->n++];
    memcpy(&kind->refusal, refusal, sizeof(*refusal));
    kind->recorded = 0;
    kind->suppressed = 0;
    return kind;
}

static struct km_audit_refusal_kind *kind_of(struct km_audit_refusals *refusals,
                                             const struct km_audit_event *event)
{
    struct km_audit_event vague = {.identity = event->identity,
                                   .operation = "*",
                                   .outcome = "*",
                                   .is_denied = event->is_denied};
    struct km_audit_refusal_kind *kind;
    struct km_audit_refusal refusal;

    describe(event, &refusal);
    kind = find_or_add(refusals, &refusal, KM_AUDIT_KINDS_PER_IDENTITY, KM_AUDIT_KINDS / 2);
    if (kind)
        return kind;

    describe(&vague, &refusal);
    kind = find_or_add(refusals, &refusal, SIZE_MAX, KM_AUDIT_KINDS - 1);
    if (kind)
        return kind;

    vague.identity = "*";
    vague.is_denied = false;
    describe(&vague, &refusal);
    return find_or_add(refusals, &refusal, SIZE_MAX, KM_AUDIT_KINDS);
}

bool km_audit_refusals_note(struct km_audit_refusals *refusals, const struct km_audit_event *event,
                            bool may_record)
{
    struct km_audit_refusal_kind *kind = kind_of(refusals, event);
    bool is_recorded = may_record && kind->recorded < KM_AUDIT_DENIALS_PER_S;

    kind->recorded += is_recorded;
    kind->suppressed += !is_recorded;
    return is_recorded;
}

bool km_audit_refusals_next(struct km_audit_refusals *refusals, size_t *i,
                            struct km_audit_event *ret, struct km_audit_object *ret_key,
                            uint64_t *ret_count)
{
    while (*i < refusals->n && refusals->kinds[*i].suppressed == 0)
        ++*i;
    if (*i >= refusals->n)
        return false;

    struct km_audit_refusal *refusal = &refusals->kinds[*i].refusal;
    *ret_key = (struct km_audit_object){
        .role = "key",
        .label = {refusal->key_label_len, refusal->key_label},
        .class = refusal->key_class,
    };
    memcpy(ret_key->id, refusal->key, sizeof(ret_key->id));

    *ret = (struct km_audit_event){
        .identity = refusal->identity,
        .serial = refusal->serial,
        .address = refusal->address,
        .operation = refusal->operation,
        .token = refusal->has_token ? refusal->token : NULL,
        .token_label = refusal->token_label,
        .objects = ret_key,
        .n_objects = refusal->has_key,
        .outcome = refusal->outcome,
        .rv = refusal->rv,
        .rule = refusal->rule,
        .is_denied = refusal->is_denied,
        .has_policy_version = refusal->has_policy_version,
        .policy_version = refusal->policy_version,
    };
    *ret_count = refusals->kinds[(*i)++].suppressed;
    return true;
}
