/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds patterns that nearly match a label. Labels are compared byte by byte, so a forbid rule with
 * such a pattern would protect nothing. Any thread.
 */
#pragma once

#include "common/policy/policy.h"

#define KM_SPELLING_SIZE 128

/* A pattern that would match a label but for letter case, Unicode normalization, the kind of a dash
 * or blank, surrounding blanks, quotation marks or invisible characters. */
struct km_near_match {
    struct km_position position; /* of the entry with the pattern */

    /* As in a YAML string in double quotes, with escapes for all but ASCII; cut if they are long.
     */
    char pattern[KM_SPELLING_SIZE];
    char label[KM_SPELLING_SIZE];
};

/* True if `text` has an invisible character, or a quotation mark, dash or blank outside ASCII. Word
 * processors and web pages add those. */
bool km_has_typographic_character(const char *text);

/* Searches every list of tokens in `policy` for a pattern that nearly matches one of the tokens'
 * `labels` which the list does not match. The exact name of another token is no such pattern.
 * Errors: KM_ERR_CONF if there is one, which is then in `ret`; KM_ERR_NOMEM. */
enum km_err km_policy_match_tokens(const struct km_policy *policy, const struct km_patterns *labels,
                                   struct km_near_match *ret) KM_CHECKED;

/* True if a class of `policy` has a pattern for labels that it lacks in `in_force`. */
bool km_policy_has_new_labels(const struct km_policy *policy, const struct km_policy *in_force);

/* Like km_policy_match_tokens, for those new patterns and the `labels` of the objects in `token`.
 * Applications choose these labels, and must not be able to block each later change of the policy.
 */
enum km_err km_policy_match_objects(const struct km_policy *policy,
                                    const struct km_policy *in_force, const char *token,
                                    const struct km_patterns *labels,
                                    struct km_near_match *ret) KM_CHECKED;

/* Words `match` as an error of the policy, and returns KM_ERR_CONF. `noun` is what has the label.
 */
enum km_err km_near_match_fail(const struct km_near_match *match, const char *noun,
                               struct km_error *error);
