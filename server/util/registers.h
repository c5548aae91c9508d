/* SPDX-License-Identifier: Apache-2.0
 *
 * memcpy leaves what it has copied in the vector registers, and with AVX-512 in some that little
 * else uses. The dynamic linker and signals later save them on the stack, which nothing wipes.
 */
#pragma once

#ifdef __x86_64__
[[gnu::target("avx512f,avx512vl"), gnu::zero_call_used_regs("all"), gnu::noinline]]
static void km_registers_wipe_avx512(void)
{
    __asm__ volatile("");
}
#endif

/* Clears the vector registers if the processor has AVX-512, so that they keep no part of a secret.
 * A thread calls this after it has handled a request. */
static inline void km_registers_wipe(void)
{
#ifdef __x86_64__
    if (__builtin_cpu_supports("avx512vl"))
        km_registers_wipe_avx512();
#endif
}
