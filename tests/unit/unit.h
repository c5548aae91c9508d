/* SPDX-License-Identifier: Apache-2.0
 *
 * Includes cmocka, preceded by the standard headers that it requires.
 */
#pragma once

#include <setjmp.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include <cmocka.h>
