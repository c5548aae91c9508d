/* SPDX-License-Identifier: Apache-2.0
 *
 * The length of an array.
 */
#ifndef KM_COMMON_UTIL_ARRAY_H
#define KM_COMMON_UTIL_ARRAY_H

/* The number of elements, as a size_t. -Wall refuses a pointer as the argument. */
#define KM_COUNT(array) (sizeof(array) / sizeof((array)[0]))

#endif
