/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the module's C_* functions against an in-process server. No call may crash, leak,
 * overrun a buffer or return an undefined value.
 */
#include "tests/fuzz/api_calls.h"

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    api_seeds(add);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    api_start();
    api_run(data, len);
    return 0;
}
