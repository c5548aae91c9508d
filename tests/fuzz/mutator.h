/* SPDX-License-Identifier: Apache-2.0
 *
 * libFuzzer's hooks for structure-aware mutation, for harnesses whose input is a protobuf message.
 */
#pragma once

#include "tests/fuzz/message.h"

/* The type of the input. The harness defines it. */
extern const ProtobufCMessageDescriptor *const fuzz_input_type;

/* Changes, adds or removes one field of `data` in place. Returns the new length, at most `len_max`.
 */
size_t LLVMFuzzerCustomMutator(uint8_t *data, size_t len, size_t len_max, unsigned seed);

/* Writes `data` with a part of `other` grafted on to `ret`. Returns its length, or 0 for none. */
size_t LLVMFuzzerCustomCrossOver(const uint8_t *data, size_t len, const uint8_t *other,
                                 size_t other_len, uint8_t *ret, size_t len_max, unsigned seed);
