/* SPDX-License-Identifier: Apache-2.0
 *
 * tests/coverage includes this file in every source file. GCC writes its counters in exit(3) and
 * before exec(3); this definition makes _exit(2) write them too. No system header is included,
 * because the source file may still define _GNU_SOURCE.
 */
#pragma once

void __gcov_dump(void);
_Noreturn void _Exit(int status);

extern inline __attribute__((gnu_inline, always_inline, noreturn)) void _exit(int status)
{
    __gcov_dump();
    _Exit(status);
}
