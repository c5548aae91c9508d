/* SPDX-License-Identifier: Apache-2.0
 *
 * Refuses a policy that no officer could change again.
 *
 * The check searches for an officer who can read and change the policy from some address in some
 * hour of the week, and for enough approvers. It errs toward refusal: an allow rule with an end
 * date does not count, while a forbid rule counts as permanent until it has ended. It cannot know
 * which certificates exist or which addresses the officers have. Any thread.
 */
#include "common/policy/policy_private.h"

#include "common/policy/selector.h"
#include "common/policy/yaml_tree.h"

#include <string.h>

#define HOUR_MS (UINT64_C(3600) * 1000)
#define WORK_MAX 10000000     /* patterns and networks compared */
#define APPROVAL_MIN_MS 60000 /* the least time in which people can approve a change */
#define LOCKOUT "this policy would lock out the officers: "

struct search {
    const struct km_policy *policy;
    uint64_t now_ms;
    size_t work;
    km_is_revoked_fn *is_revoked; /* NULL: nobody is */
    void *arg;
    struct km_error obstacle; /* what stopped the last officer who was tried, if anything did */
};

/* Counts the work of comparing a selector. Returns false once the search must give up. */
static bool spend(struct search *search, const struct km_selector *selector)
{
    search->work += 1 + selector->who.n + selector->except.n + selector->n_networks;
    return search->work <= WORK_MAX;
}

static bool is_revoked(const struct search *search, const char *who, const uint8_t *key)
{
    return search->is_revoked && search->is_revoked(search->arg, who, key);
}

/* True if the selector has not ended, and can match `query` at some address and time. */
static bool can_match(const struct search *search, const struct km_selector *selector,
                      struct km_query query)
{
    query.now_ms = search->now_ms;

    for (enum km_condition each = 0; each < KM_N_CONDITIONS; each++)
        if (each != KM_CONDITION_FROM && each != KM_CONDITION_HOURS &&
            !km_condition_holds(each, selector, &query))
            return false;
    return true;
}

static const struct km_rule *find_forbid(struct search *search, const struct km_query *query)
{
    for (size_t i = 0; i < search->policy->n_rules; i++) {
        const struct km_rule *rule = &search->policy->rules[i];

        spend(search, &rule->selector);
        if (rule->forbids && can_match(search, &rule->selector, *query) &&
            km_condition_holds(KM_CONDITION_FROM, &rule->selector, query) &&
            km_condition_holds(KM_CONDITION_HOURS, &rule->selector, query))
            return rule;
    }

    return NULL;
}

/* Sets `address` to the first one after `network`. Returns false if there is none. */
static bool skip_network(const struct km_network *network, uint8_t address[KM_ADDRESS_LEN])
{
    memcpy(address, network->address, KM_ADDRESS_LEN);

    /* Adds one to the prefix. */
    for (unsigned bit = network->prefix_bits; bit-- > 0;) {
        uint8_t mask = 0x80 >> bit % 8;

        address[bit / 8] ^= mask;
        if (address[bit / 8] & mask)
            return true;
    }

    return false;
}

/* True if `network` has an address from which no rule forbids `query`. */
static bool has_free_address(struct search *search, const struct km_network *network,
                             struct km_query query)
{
    uint8_t address[KM_ADDRESS_LEN];

    memcpy(address, network->address, sizeof(address));
    query.address = address;

    while (km_network_contains(network, address) && search->work <= WORK_MAX) {
        const struct km_rule *forbid = find_forbid(search, &query);
        if (!forbid)
            return true;

        km_fail_at(&search->obstacle, forbid->position,
                   LOCKOUT "%s forbids them the action %s" KM_REMEDY
                           "exempt an officer with except",
                   forbid->id, km_action_name(query.action));

        const struct km_network *forbidden = km_selector_find_network(&forbid->selector, address);
        if (!forbidden || !skip_network(forbidden, address))
            break;
    }

    return false;
}

/* True if the allow rule with this selector lets `query` pass at some address and hour. */
static bool is_usable(struct search *search, const struct km_selector *selector,
                      struct km_query query)
{
    /* Without `from`, IPv6 does not count: the officers may have none. */
    static const struct km_network all_ipv4 = {{[10] = 0xff, [11] = 0xff}, 96}; /* ::ffff:0:0/96 */

    for (unsigned hour = 0; hour < KM_HOURS_PER_WEEK; hour++) {
        query.now_ms = search->now_ms + hour * HOUR_MS;
        if (!km_hours_include(&selector->hours, query.now_ms))
            continue;

        if (selector->n_networks == 0 && has_free_address(search, &all_ipv4, query))
            return true;
        for (size_t i = 0; i < selector->n_networks; i++)
            if (has_free_address(search, &selector->networks[i], query))
                return true;
    }

    return false;
}

static bool is_permanently_allowed(struct search *search, const char *who, enum km_action action)
{
    const struct km_query query = {.who = who, .action = action};

    for (size_t i = 0; i < search->policy->n_rules; i++) {
        const struct km_rule *rule = &search->policy->rules[i];

        if (!spend(search, &rule->selector))
            return false;
        if (!rule->forbids && rule->selector.until_ms == 0 &&
            can_match(search, &rule->selector, query) && is_usable(search, &rule->selector, query))
            return true;
    }

    return false;
}

static bool is_quorum_reachable(struct search *search, const struct km_approval_rule *approval)
{
    const struct km_policy *policy = search->policy;
    unsigned n = 0;

    if (approval->within_ms < APPROVAL_MIN_MS) {
        km_fail_at(&search->obstacle, approval->position,
                   LOCKOUT "%s leaves no time to approve a policy" KM_REMEDY
                           "set within to 1m or more",
                   approval->id);
        return false;
    }

    for (size_t i = 0; i < policy->n_approvers && n < approval->need; i++) {
        const char *who = policy->approvers[i].who;

        search->work += approval->by.n;
        n += km_patterns_match(&approval->by, who) &&
             !is_revoked(search, who, policy->approvers[i].key) &&
             is_permanently_allowed(search, who, KM_ACTION_INSPECT);
    }

    if (n < approval->need)
        km_fail_at(&search->obstacle, approval->position,
                   LOCKOUT "%s needs %u approvers, but only %u may read a request" KM_REMEDY
                           "allow them the action inspect, without an end date",
                   approval->id, approval->need, n);
    return n >= approval->need;
}

static bool can_change_policy(struct search *search, const char *who)
{
    const struct km_query query = {.who = who, .action = KM_ACTION_POLICY};

    if (!is_permanently_allowed(search, who, KM_ACTION_POLICY) ||
        !is_permanently_allowed(search, who, KM_ACTION_INSPECT))
        return false;

    for (size_t i = 0; i < search->policy->n_approvals; i++) {
        const struct km_approval_rule *approval = &search->policy->approvals[i];

        if (!spend(search, &approval->selector))
            return false;
        if (can_match(search, &approval->selector, query) && !is_quorum_reachable(search, approval))
            return false;
    }

    return true;
}

/* Tries one officer for each pattern that can match officers. */
static bool try_officers(struct search *search, const struct km_patterns *patterns)
{
    for (size_t i = 0; i < patterns->n; i++) {
        const char *pattern = patterns->items[i];
        char who[KM_INDEX_KEY_MAX];

        if (strcmp(pattern, "*") == 0)
            pattern = "officer/*";
        if (!km_has_role(pattern, KM_ROLE_OFFICER))
            continue;

        if (!strchr(pattern, '*') && is_revoked(search, pattern, NULL /* key */))
            continue;

        km_pattern_example(pattern, who);
        if (can_change_policy(search, who))
            return true;
    }

    return false;
}

static bool find_officer(struct search *search)
{
    for (size_t i = 0; i < search->policy->n_rules; i++) {
        const struct km_selector *selector = &search->policy->rules[i].selector;

        if (try_officers(search, &selector->who) || try_officers(search, &selector->except))
            return true;
    }

    return false;
}

bool km_policy_is_changeable(const struct km_policy *policy, uint64_t now_ms,
                             km_is_revoked_fn *is_revoked_cb, void *arg)
{
    struct search search = {
        .policy = policy,
        .now_ms = now_ms,
        .is_revoked = is_revoked_cb,
        .arg = arg,
    };

    return find_officer(&search);
}

enum km_err km_policy_check_lockout(const struct km_policy *policy, uint64_t now_ms,
                                    struct km_error *error)
{
    struct search search = {.policy = policy, .now_ms = now_ms};
    struct km_position position = policy->private->rules_position;

    if (find_officer(&search))
        return KM_OK;

    if (search.work > WORK_MAX)
        return km_fail_at(error, position,
                          "the rules are too complex to show that an officer can still change the "
                          "policy" KM_REMEDY "put a simple rule for the officers first");
    if (search.obstacle.cause[0] != '\0')
        return km_fail_from(error, KM_ERR_CONF, &search.obstacle);
    return km_fail_at(error, position,
                      LOCKOUT "no rule allows an officer the actions policy and inspect without "
                              "until, token, owner_only or class" KM_REMEDY "add one");
}
