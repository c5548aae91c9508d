/* SPDX-License-Identifier: Apache-2.0
 *
 * The length and the order of an array.
 */
#pragma once

#include <stdint.h>

/* The number of elements, as a size_t. -Wall refuses a pointer as the argument. */
#define KM_COUNT(array) (sizeof(array) / sizeof((array)[0]))

/* Orders an array of uint64_t for qsort(3), with the smallest first. */
static inline int km_compare_u64(const void *left, const void *right)
{
    uint64_t a = *(const uint64_t *)left;
    uint64_t b = *(const uint64_t *)right;

    return (a > b) - (a < b);
}
