/* SPDX-License-Identifier: Apache-2.0
 *
 * The algorithms that a policy can name (algorithm.def). Any thread.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"
#include "common/policy/policy.h"

struct km_algorithm {
    const char *name;
    CK_KEY_TYPE key_type;
    size_t bits_min;
    const char *param_set;
    bool is_legacy;
};

/* Signing with SHA-1, which a policy names like the algorithm of a key. */
extern const struct km_algorithm km_sha1_signatures;

/* True if `pattern` names `algorithm`. Only its exact name matches a legacy algorithm. */
bool km_algorithm_matches(const struct km_algorithm *algorithm, const char *pattern);

/* True if a pattern of `list` names `algorithm`. */
bool km_algorithm_is_listed(const struct km_algorithm *algorithm, const struct km_patterns *list);

/* Returns the algorithm of a key (static), or NULL. `param_set` is "" if its type has none. */
const struct km_algorithm *km_algorithm_find(CK_KEY_TYPE key_type, size_t bits,
                                             const char *param_set);

/* True if `pattern` is "default", an algorithm's name, or matches a name that is not legacy. */
bool km_algorithm_pattern_is_valid(const char *pattern);
