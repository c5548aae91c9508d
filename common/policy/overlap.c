/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds entries that never apply, by comparing their patterns with each other. A comparison that
 * cannot be decided gives no finding. Any thread.
 */
#include "common/policy/policy_private.h"

#include "common/policy/yaml_tree.h"

#include <string.h>
#include <sys/param.h>

/* Comparisons of two patterns. Servers check the classes; only the command line does the rest. */
#define CLASS_WORK_MAX 1000000
#define OTHER_WORK_MAX 50000000

struct search {
    const struct km_policy *policy;
    size_t work_left;
    bool is_incomplete; /* the work ran out, so later results are meaningless */
    km_finding_fn *report;
    void *context;
    size_t n_findings;
    struct km_error message;
};

#define REPORT(search, position, ...) \
    ((void)km_fail_at(&(search)->message, position, __VA_ARGS__), report_message(search))

static void report_message(struct search *search)
{
    if (search->is_incomplete)
        return;

    search->report(search->context, &search->message);
    search->n_findings++;
}

static bool spend(struct search *search, size_t work)
{
    search->is_incomplete |= work > search->work_left;
    if (search->is_incomplete)
        return false;

    search->work_left -= work;
    return true;
}

/* --- patterns --- */

/* An absent condition matches everything. */
static struct km_patterns or_any(struct km_patterns patterns)
{
    static const char *any[] = {"*"};

    return patterns.n > 0 ? patterns : (struct km_patterns){any, 1};
}

/* True if `outer` matches all that `pattern` does. Only a star matches a star in the text, so it
 * suffices to match the pattern's own text. */
static bool contains(struct search *search, struct km_patterns outer, const char *pattern)
{
    outer = or_any(outer);
    return spend(search, outer.n) && km_patterns_match(&outer, pattern);
}

static bool contains_all(struct search *search, struct km_patterns outer, struct km_patterns inner)
{
    inner = or_any(inner);

    for (size_t i = 0; i < inner.n; i++)
        if (!contains(search, outer, inner.items[i]))
            return false;
    return true;
}

/* True if some text matches both patterns. */
static bool patterns_overlap(const char *a, const char *b)
{
    const char *a_end = strrchr(a, '*');
    const char *b_end = strrchr(b, '*');

    if (!a_end)
        return km_patterns_match(&(struct km_patterns){&b, 1}, a);
    if (!b_end)
        return km_patterns_match(&(struct km_patterns){&a, 1}, b);

    /* The stars can take each other's middle parts, so only the starts and the ends must agree. */
    size_t start_len = MIN(strcspn(a, "*"), strcspn(b, "*"));
    size_t end_len = MIN(strlen(a_end + 1), strlen(b_end + 1));
    return strncmp(a, b, start_len) == 0 &&
           strcmp(a + strlen(a) - end_len, b + strlen(b) - end_len) == 0;
}

static bool overlap(struct search *search, struct km_patterns a, struct km_patterns b)
{
    a = or_any(a);
    b = or_any(b);

    for (size_t i = 0; i < a.n && spend(search, b.n); i++)
        for (size_t j = 0; j < b.n; j++)
            if (patterns_overlap(a.items[i], b.items[j]))
                return true;
    return false;
}

/* --- classes --- */

/* Returns a class before `class` that takes all objects with these patterns, or NULL. */
static const struct km_key_class *find_earlier(struct search *search,
                                               const struct km_key_class *class, const char *token,
                                               const char *label)
{
    for (const struct km_key_class *earlier = search->policy->classes;
         earlier < class && !search->is_incomplete; earlier++)
        if (contains(search, earlier->tokens, token) && contains(search, earlier->labels, label))
            return earlier;
    return NULL;
}

/* Returns one of the earlier classes that together take all objects of `class` in `tokens`, or NULL
 * if they leave some. */
static const struct km_key_class *
find_shadow(struct search *search, const struct km_key_class *class, struct km_patterns tokens)
{
    struct km_patterns labels = or_any(class->labels);
    const struct km_key_class *earlier = NULL;

    tokens = or_any(tokens);
    for (size_t i = 0; i < tokens.n; i++) {
        for (size_t j = 0; j < labels.n; j++) {
            earlier = find_earlier(search, class, tokens.items[i], labels.items[j]);
            if (!earlier)
                return NULL;
        }
    }

    return earlier;
}

static void check_shadowed(struct search *search, const struct km_key_class *class)
{
    const struct km_key_class *earlier = find_shadow(search, class, class->tokens);

    if (earlier)
        REPORT(search, class->position,
               "no object can get the class %s, because %s matches first" KM_REMEDY
               "move it above %s, or narrow that class",
               class->name, earlier->name, earlier->name);
}

/* Warns if a label that `class` names goes to an earlier class for the whole token, or with the
 * same tokens. It is normal for a general class to follow a specific one. */
static void check_labels(struct search *search, const struct km_key_class *class)
{
    if (find_shadow(search, class, class->tokens))
        return; /* check_shadowed reports this as an error */

    for (const struct km_key_class *earlier = search->policy->classes; earlier < class; earlier++) {
        bool competes = earlier->labels.n == 0
                            ? overlap(search, earlier->tokens, class->tokens)
                            : contains_all(search, earlier->tokens, class->tokens);

        for (size_t i = 0; competes && i < class->labels.n; i++) {
            if (contains(search, earlier->labels, class->labels.items[i])) {
                REPORT(search, class->position,
                       "warning: objects labeled %s can get the class %s instead of %s" KM_REMEDY
                       "change the order of the classes, or narrow one",
                       class->labels.items[i], earlier->name, class->name);
                return;
            }
        }
    }
}

/* True if a new object in one of `tokens` may get one of `classes`. */
static bool can_have_class(struct search *search, struct km_patterns tokens,
                           struct km_patterns classes)
{
    for (size_t i = 0; i < search->policy->n_classes; i++) {
        const struct km_key_class *class = &search->policy->classes[i];

        if (contains(search, classes, class->name) && overlap(search, class->tokens, tokens) &&
            !find_shadow(search, class, tokens))
            return true;
    }

    return false;
}

/* --- token settings --- */

static bool shares_setting(const struct km_token_rule *a, const struct km_token_rule *b)
{
    return (a->has_separation && b->has_separation) || (a->has_backend && b->has_backend) ||
           (a->has_local_use && b->has_local_use) ||
           (a->settings.raw_use_until_ms != 0 && b->settings.raw_use_until_ms != 0) ||
           (a->settings.login_max_age_ms != 0 && b->settings.login_max_age_ms != 0);
}

static void check_token_entry(struct search *search, const struct km_token_rule *entry)
{
    for (const struct km_token_rule *earlier = search->policy->private->tokens; earlier < entry;
         earlier++) {
        for (size_t i = 0; i < entry->tokens.n && shares_setting(earlier, entry); i++) {
            if (contains(search, earlier->tokens, entry->tokens.items[i])) {
                REPORT(search, entry->position,
                       "warning: a setting for the token %s has no effect, because the entry in "
                       "line %u has it first" KM_REMEDY "move this entry above that one",
                       entry->tokens.items[i], earlier->position.line);
                return;
            }

            if (search->is_incomplete)
                return;
        }
    }
}

/* --- selectors --- */

static void check_selector(struct search *search, const char *id,
                           const struct km_selector *selector, struct km_position position)
{
    if (selector->except.n > 0 && contains_all(search, selector->except, selector->who))
        REPORT(search, position,
               "warning: %s never applies, because its except covers all of its who" KM_REMEDY
               "narrow the except",
               id);

    if (selector->tokens.n > 0 && selector->classes.n > 0 &&
        !can_have_class(search, selector->tokens, selector->classes))
        REPORT(search, position,
               "warning: %s never applies to new objects, because none in its token gets its "
               "class" KM_REMEDY "correct the token or the class",
               id);
}

/* True if `forbid` matches every request that `allow` does. */
static bool overrides(struct search *search, const struct km_selector *forbid,
                      const struct km_selector *allow)
{
    if ((allow->actions & ~forbid->actions) || forbid->n_networks > 0 || forbid->hours.is_set ||
        forbid->until_ms != 0 || forbid->is_owner_only)
        return false;

    /* Even "*" does not match a request without a token or a class. */
    if ((forbid->tokens.n > 0 && allow->tokens.n == 0) ||
        (forbid->classes.n > 0 && allow->classes.n == 0))
        return false;

    return contains_all(search, forbid->who, allow->who) &&
           contains_all(search, forbid->tokens, allow->tokens) &&
           contains_all(search, forbid->classes, allow->classes) &&
           (forbid->except.n == 0 || !overlap(search, forbid->except, allow->who));
}

static void check_rule(struct search *search, const struct km_rule *rule)
{
    check_selector(search, rule->id, &rule->selector, rule->position);

    for (size_t i = 0; i < search->policy->n_rules && !rule->forbids; i++) {
        const struct km_rule *other = &search->policy->rules[i];

        if (other->forbids && overrides(search, &other->selector, &rule->selector)) {
            REPORT(search, rule->position,
                   "warning: %s has no effect, because %s forbids all that it allows" KM_REMEDY
                   "a forbid rule always wins, so give that one an except",
                   rule->id, other->id);
            return;
        }
    }
}

static void check_test(struct search *search, const struct km_policy_test *test)
{
    struct km_query query = test->query;

    if (query.class && query.class[0] != '\0' &&
        !can_have_class(search, (struct km_patterns){&query.token, 1},
                        (struct km_patterns){&query.class, 1}))
        REPORT(search, test->position,
               "warning: the test is for the class %s, which no new object in the token %s "
               "gets" KM_REMEDY "correct the test or the classes",
               query.class, query.token);
}

/* --- the policy --- */

static struct search search_classes(const struct km_policy *policy, km_finding_fn *report,
                                    void *context)
{
    struct search search = {
        .policy = policy, .work_left = CLASS_WORK_MAX, .report = report, .context = context};

    for (size_t i = 0; i < policy->n_classes; i++)
        check_shadowed(&search, &policy->classes[i]);
    return search;
}

size_t km_policy_report_shadowed(const struct km_policy *policy, km_finding_fn *report,
                                 void *context)
{
    return search_classes(policy, report, context).n_findings;
}

static void ignore_finding(void *context, const struct km_error *finding)
{
    (void)context;
    (void)finding;
}

size_t km_policy_report_overlaps(const struct km_policy *policy, km_finding_fn *report,
                                 void *context)
{
    const struct km_policy_private *private = policy->private;
    struct search search = {
        .policy = policy, .work_left = OTHER_WORK_MAX, .report = report, .context = context};

    for (size_t i = 0; i < private->n_tokens; i++)
        check_token_entry(&search, &private->tokens[i]);
    for (size_t i = 0; i < policy->n_classes; i++)
        check_labels(&search, &policy->classes[i]);
    for (size_t i = 0; i < policy->n_rules; i++)
        check_rule(&search, &policy->rules[i]);

    for (size_t i = 0; i < policy->n_rate_limits; i++) {
        const struct km_rate_limit *limit = &policy->rate_limits[i];

        check_selector(&search, limit->id, &limit->selector, limit->position);
    }

    for (size_t i = 0; i < policy->n_approvals; i++) {
        const struct km_approval_rule *entry = &policy->approvals[i];

        check_selector(&search, entry->id, &entry->selector, entry->position);
    }

    for (size_t i = 0; i < policy->n_alerts; i++) {
        const struct km_alert_rule *alert = &policy->alerts[i];

        check_selector(&search, alert->id, &alert->selector, alert->position);
    }

    for (size_t i = 0; i < private->n_tests; i++)
        check_test(&search, &private->tests[i]);

    if (!search.is_incomplete && !search_classes(policy, ignore_finding, NULL).is_incomplete)
        return search.n_findings;

    report(context,
           &(struct km_error){
               .cause = "1:1: warning: the policy is too large to find all entries without effect",
               .remedy = "replace long lists with patterns"});
    return search.n_findings + 1;
}
