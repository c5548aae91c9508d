/* SPDX-License-Identifier: Apache-2.0
 *
 * Lets a module that was built with a later glibc load with glibc 2.34. Since 2.38, the headers
 * redirect strtol and its kin to new symbols in C23, which differ only in accepting the prefix
 * "0b". The static OpenSSL was compiled that way too, so the module defines those symbols itself.
 *
 * Only keymoot-pkcs11.so links this file, and tests/module/imports checks the result. No state; any
 * thread.
 */

/* Under their usual names, <stdlib.h> would redirect these to the functions below. */
long old_strtol(const char *text, char **ret_end, int base) __asm__("strtol");
unsigned long old_strtoul(const char *text, char **ret_end, int base) __asm__("strtoul");
unsigned long long old_strtoull(const char *text, char **ret_end, int base) __asm__("strtoull");

__typeof__(old_strtol) __isoc23_strtol;
__typeof__(old_strtoul) __isoc23_strtoul;
__typeof__(old_strtoull) __isoc23_strtoull;

long __isoc23_strtol(const char *text, char **ret_end, int base)
{
    return old_strtol(text, ret_end, base);
}

unsigned long __isoc23_strtoul(const char *text, char **ret_end, int base)
{
    return old_strtoul(text, ret_end, base);
}

unsigned long long __isoc23_strtoull(const char *text, char **ret_end, int base)
{
    return old_strtoull(text, ret_end, base);
}
