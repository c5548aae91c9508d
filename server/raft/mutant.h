/* SPDX-License-Identifier: Apache-2.0
 *
 * Mutation testing. Each mutant disables one safety rule, to show that the simulator's checks
 * detect its absence (tests/sim/mutants.def).
 *
 * The simulator compiles its own copy of this directory with tests/sim/mutant.h. Everywhere
 * else KM_MUTANT() is the constant false, so installed programs contain no switch that could
 * enable a mutant. tests/sim/no-mutants-installed verifies this.
 */
#pragma once

#include <stdbool.h>

#ifndef KM_MUTANT
#define KM_MUTANT(mutant) false
#endif
