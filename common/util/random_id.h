/* SPDX-License-Identifier: Apache-2.0
 *
 * Numbers that tell requests apart. Any thread.
 */
#pragma once

#include <stdint.h>

/* Returns a number that is not 0 and is unlikely to repeat, also after a fork. It is predictable
 * if a sandbox denies getrandom(2), so it must not serve as a key, a nonce or a credential. */
uint64_t km_random_id(void);
