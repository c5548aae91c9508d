/* SPDX-License-Identifier: Apache-2.0
 *
 * The interface between a fuzz harness and fuzz_main.c. See README.md.
 */
#pragma once

#undef NDEBUG
#include <assert.h>
#include <stddef.h>
#include <stdint.h>

#define ARRAY_LEN(array) (sizeof(array) / sizeof((array)[0]))

/* --- defined by each harness --- */

/* Passes well-formed (and nearly well-formed) inputs to `add`, which borrows them. Called once,
 * before any input is run, so it may also initialize the harness. */
void fuzz_seeds(void (*add)(const void *data, size_t len));

/* Runs one input, which may be any bytes. Returns 0, or aborts if a check fails. */
int fuzz_input(const uint8_t *data, size_t len);

/* --- available to harnesses --- */

/* From now on, an input fails if it needs more than `ms` of processor time. The limit must leave
 * room for ASan. */
void fuzz_limit_time(unsigned ms);

/* Prints one line and aborts. */
void fuzz_fail(const char *format, ...) __attribute__((noreturn, format(printf, 1, 2)));

/* Reports that the current input carried out the operation or command `name`. With FUZZ_SUCCESSES
 * set, it prints a line, from which `run` learns what a corpus reaches. */
void fuzz_report_success(const char *name);

/* Returns a malloc'ed copy of exactly `len` bytes, so that ASan sees a read past its end. */
uint8_t *fuzz_copy(const void *data, size_t len);

/* Returns the next number of the SplitMix64 sequence and advances `state`. */
uint64_t fuzz_random(uint64_t *state);

/* Returns the path of a temporary directory, which is removed when the process exits normally. */
const char *fuzz_directory(void);

/* libFuzzer's own mutation of bytes, in place. Returns the new length, at most `len_max`. */
size_t LLVMFuzzerMutate(uint8_t *data, size_t len, size_t len_max);
