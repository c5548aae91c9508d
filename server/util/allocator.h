/* SPDX-License-Identifier: Apache-2.0
 *
 * Settings of glibc's allocator for the processes that handle long messages.
 */
#pragma once

#include <malloc.h>

/* Makes the process return large blocks to the kernel when they are freed. By default glibc raises
 * both thresholds after each such block, until every thread's heap keeps up to 64 MiB. The values
 * let messages of 1 MiB reuse their memory. Any thread. */
static inline void km_allocator_limit_free_memory(void)
{
    (void)mallopt(M_MMAP_THRESHOLD, 2 << 20);
    (void)mallopt(M_TRIM_THRESHOLD, 4 << 20);
}
