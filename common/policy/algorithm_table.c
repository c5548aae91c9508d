/* SPDX-License-Identifier: Apache-2.0
 *
 * Looks up algorithms by their names and by the properties of a key. No state; any thread.
 */
#include "common/policy/algorithm_table.h"

#include "common/util/array.h"

#include <string.h>

static const struct km_algorithm key_algorithms[] = {
#define KM_ALGORITHM(...) {__VA_ARGS__},
#include "common/policy/algorithm.def"
#undef KM_ALGORITHM
};

const struct km_algorithm km_sha1_signatures = {.name = "sha1-signatures", .is_legacy = true};

bool km_algorithm_matches(const struct km_algorithm *algorithm, const char *pattern)
{
    const struct km_patterns patterns = {&pattern, 1};

    if (algorithm->is_legacy)
        return strcmp(pattern, algorithm->name) == 0;

    return strcmp(pattern, "default") == 0 || km_patterns_match(&patterns, algorithm->name);
}

bool km_algorithm_is_listed(const struct km_algorithm *algorithm, const struct km_patterns *list)
{
    for (size_t i = 0; i < list->n; i++)
        if (km_algorithm_matches(algorithm, list->items[i]))
            return true;

    return false;
}

const struct km_algorithm *km_algorithm_find(CK_KEY_TYPE key_type, size_t bits,
                                             const char *param_set)
{
    for (size_t i = 0; i < KM_COUNT(key_algorithms); i++) {
        const struct km_algorithm *row = &key_algorithms[i];

        if (row->key_type == key_type && bits >= row->bits_min &&
            (!row->param_set || strcmp(row->param_set, param_set) == 0))
            return row;
    }

    return NULL;
}

bool km_algorithm_pattern_is_valid(const char *pattern)
{
    for (size_t i = 0; i < KM_COUNT(key_algorithms); i++)
        if (km_algorithm_matches(&key_algorithms[i], pattern))
            return true;

    return km_algorithm_matches(&km_sha1_signatures, pattern);
}
