/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds near matches by folding both the pattern and the label, and matching them again. The tables
 * of Unicode are libunistring's. They vary with its version, so they only decide whether a change
 * is proposed, and never a request or whether a stored policy loads. Any thread.
 */
#include "common/policy/spelling.h"

#include "common/policy/policy_private.h"
#include "common/policy/workload.h"
#include "common/policy/yaml_tree.h"
#include "common/util/try.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unicase.h>
#include <unictype.h>
#include <unistr.h>

#define ASCII_END 0x80
#define ESCAPE_SIZE sizeof("\\U0010ffff")

/* --- characters --- */

static bool is_ignored(ucs4_t code)
{
    return uc_is_property_default_ignorable_code_point(code) || uc_is_property_quotation_mark(code);
}

bool km_has_typographic_character(const char *text)
{
    ucs4_t code;

    for (const uint8_t *at = (const uint8_t *)text; (at = u8_next(&code, at));)
        if (code >= ASCII_END &&
            (is_ignored(code) || uc_is_property_dash(code) || uc_is_property_white_space(code)))
            return true;
    return false;
}

/* Returns the form that all spellings of `text` share, or NULL. The caller frees it. */
static char *fold(const char *text)
{
    size_t size = 0;
    uint8_t *folded = u8_casefold((const uint8_t *)text, strlen(text) + 1, NULL /* language */,
                                  UNINORM_NFKC, NULL /* buffer */, &size);
    size_t len = 0;
    ucs4_t code;

    if (!folded)
        return NULL;

    /* No step lengthens the text, so it is rewritten in place. */
    for (const uint8_t *at = folded; (at = u8_next(&code, at));) {
        if (uc_is_property_white_space(code))
            code = ' ';
        else if (uc_is_property_dash(code))
            code = '-';

        bool is_extra_blank = code == ' ' && (len == 0 || folded[len - 1] == ' ');
        if (!is_extra_blank && !is_ignored(code))
            len += (size_t)u8_uctomb(folded + len, code, (int)(size - len));
    }

    folded[len > 0 && folded[len - 1] == ' ' ? len - 1 : len] = '\0';
    return (char *)folded;
}

/* The two spellings may look the same, so a message shows their code points. */
static void escape(const char *text, char ret[KM_SPELLING_SIZE])
{
    size_t len = 0;
    ucs4_t code;

    ret[0] = '\0';
    for (const uint8_t *at = (const uint8_t *)text;
         len + ESCAPE_SIZE <= KM_SPELLING_SIZE && (at = u8_next(&code, at));) {
        if (code > UINT16_MAX)
            snprintf(ret + len, ESCAPE_SIZE, "\\U%08x", code);
        else if (code < ' ' || code > '~' || code == '"' || code == '\\')
            snprintf(ret + len, ESCAPE_SIZE, "\\u%04x", code);
        else
            snprintf(ret + len, ESCAPE_SIZE, "%c", (char)code);
        len = strlen(ret);
    }
}

/* --- the search --- */

struct search {
    const struct km_patterns *labels;
    char **folded; /* for each label */
    struct km_near_match *match;
};

static enum km_err search_begin(struct search *search)
{
    search->folded = calloc(search->labels->n + 1, sizeof(*search->folded));
    if (!search->folded)
        return KM_ERR_NOMEM;

    for (size_t i = 0; i < search->labels->n; i++) {
        search->folded[i] = fold(search->labels->items[i]);
        if (!search->folded[i])
            return KM_ERR_NOMEM;
    }

    return KM_OK;
}

static void search_end(struct search *search)
{
    for (size_t i = 0; search->folded && search->folded[i]; i++)
        free(search->folded[i]);
    free(search->folded);
}

static bool matches(const char *pattern, const char *text)
{
    return km_patterns_match(&(struct km_patterns){&pattern, 1}, text);
}

/* Checks one `pattern` of `list`. If it matches one label and nearly matches another, its author
 * may have meant only the first. That is assumed if it has no star, or if the miss `grants` less.
 */
static enum km_err check_pattern(const struct search *search, const struct km_patterns *list,
                                 const char *pattern, bool grants, struct km_position position)
{
    const struct km_patterns *labels = search->labels;

    if (grants || !strchr(pattern, '*'))
        for (size_t i = 0; i < labels->n; i++)
            if (matches(pattern, labels->items[i]))
                return KM_OK;

    KM_CLEANUP(km_freep) char *folded = fold(pattern);
    if (!folded)
        return KM_ERR_NOMEM;

    for (size_t i = 0; i < labels->n; i++) {
        if (matches(folded, search->folded[i]) && !km_patterns_match(list, labels->items[i])) {
            search->match->position = position;
            escape(pattern, search->match->pattern);
            escape(labels->items[i], search->match->label);
            return KM_ERR_CONF;
        }
    }

    return KM_OK;
}

static enum km_err check_list(const struct search *search, const struct km_patterns *list,
                              bool grants, struct km_position position)
{
    for (size_t i = 0; i < list->n; i++)
        KM_TRY(check_pattern(search, list, list->items[i], grants, position));
    return KM_OK;
}

/* --- tokens --- */

/* Checks the list `member` in each of `n` entries. `grants` may use the index `k`. */
#define CHECK_ENTRIES(search, entries, n, member, grants) \
    for (size_t k = 0; k < (n); k++)                      \
    KM_TRY(check_list(search, &(entries)[k].member, grants, (entries)[k].position))

enum km_err km_policy_match_tokens(const struct km_policy *policy, const struct km_patterns *labels,
                                   struct km_near_match *ret)
{
    KM_CLEANUP(search_end) struct search search = {labels, .match = ret};
    const struct km_policy_private *private = policy->private;

    KM_TRY(search_begin(&search));

    CHECK_ENTRIES(&search, policy->rules, policy->n_rules, selector.tokens,
                  !policy->rules[k].forbids);
    CHECK_ENTRIES(&search, policy->rate_limits, policy->n_rate_limits, selector.tokens, false);
    CHECK_ENTRIES(&search, policy->approvals, policy->n_approvals, selector.tokens, false);
    CHECK_ENTRIES(&search, policy->alerts, policy->n_alerts, selector.tokens, false);
    CHECK_ENTRIES(&search, policy->classes, policy->n_classes, tokens, false);
    CHECK_ENTRIES(&search, private->tokens, private->n_tokens, tokens, false);

    for (size_t i = 0; i < policy->n_issuers; i++) {
        const struct km_jwt_issuer *issuer = &policy->issuers[i];

        CHECK_ENTRIES(&search, issuer->rules, issuer->n_rules, without_pin, true);
    }

    for (size_t i = 0; i < private->n_tests; i++) {
        struct km_policy_test *test = &private->tests[i];
        const struct km_patterns token = {&test->query.token, test->query.token != NULL};

        KM_TRY(check_list(&search, &token, false /* grants */, test->position));
    }

    return KM_OK;
}

/* --- objects --- */

static bool is_in_force(const struct km_policy *in_force, const struct km_key_class *class,
                        const char *pattern)
{
    for (size_t i = 0; i < in_force->n_classes; i++)
        if (strcmp(in_force->classes[i].name, class->name) == 0)
            return km_patterns_match(&in_force->classes[i].labels, pattern);
    return false;
}

bool km_policy_has_new_labels(const struct km_policy *policy, const struct km_policy *in_force)
{
    for (size_t i = 0; i < policy->n_classes; i++)
        for (size_t j = 0; j < policy->classes[i].labels.n; j++)
            if (!is_in_force(in_force, &policy->classes[i], policy->classes[i].labels.items[j]))
                return true;
    return false;
}

enum km_err km_policy_match_objects(const struct km_policy *policy,
                                    const struct km_policy *in_force, const char *token,
                                    const struct km_patterns *labels, struct km_near_match *ret)
{
    KM_CLEANUP(search_end) struct search search = {labels, .match = ret};

    KM_TRY(search_begin(&search));

    for (size_t i = 0; i < policy->n_classes; i++) {
        const struct km_key_class *class = &policy->classes[i];

        for (size_t j = 0; j < class->labels.n && km_class_covers_token(class, token); j++)
            if (!is_in_force(in_force, class, class->labels.items[j]))
                KM_TRY(check_pattern(&search, &class->labels, class->labels.items[j],
                                     false /* grants */, class->position));
    }

    return KM_OK;
}

enum km_err km_near_match_fail(const struct km_near_match *match, const char *noun,
                               struct km_error *error)
{
    return km_fail_at(error, match->position,
                      "\"%s\" nearly matches the %s \"%s\", but does not apply to it" KM_REMEDY
                      "use the spelling of the %s, or list both",
                      match->pattern, noun, match->label, noun);
}
