/* SPDX-License-Identifier: Apache-2.0
 *
 * A sandbox would keep its process from writing its counters. tests/coverage links this wrapper,
 * which adds the build directory, COVERAGE_TREE, to the writable paths.
 */
#include <assert.h>
#include <stdbool.h>
#include <stddef.h>

#define PATHS_MAX 80

bool __real_km_sandbox_allow_only(const char *const *readable, const char *const *writable);
bool __wrap_km_sandbox_allow_only(const char *const *readable, const char *const *writable);

bool __wrap_km_sandbox_allow_only(const char *const *readable, const char *const *writable)
{
    const char *paths[PATHS_MAX] = {COVERAGE_TREE};

    for (size_t i = 0; writable[i] != NULL; i++) {
        assert(i + 2 < PATHS_MAX);
        paths[i + 1] = writable[i];
    }

    return __real_km_sandbox_allow_only(readable, paths);
}
