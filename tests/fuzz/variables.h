/* SPDX-License-Identifier: Apache-2.0
 *
 * Variables let an input refer to values that only the server can make. A bytes field that reads
 * "$kind.name" is replaced before the request is sent. The kinds are token, ticket, id, blob (a
 * sealed session object) and data. "$id.0" is the newest id in any reply so far and "$id.1" the one
 * before it; other names, such as "$id.aes", belong to the initial state.
 */
#pragma once

#include "tests/fuzz/message.h"

/* Gives `name` a copy of `value` for the life of the process. */
void variable_define(const char *name, ProtobufCBinaryData value);
/* Makes a copy of `value`, unless it is empty, the newest of `kind` ("id"). */
void variable_push(const char *kind, ProtobufCBinaryData value);
/* Empties the variables that variable_push() has set. */
void variables_reset(void);

/* Borrows the value of the variable `name`; NULL if there is no such variable. */
const ProtobufCBinaryData *variable_get(ProtobufCBinaryData name);
/* Returns a name chosen by `random`, of the same kind as `like` if that is a variable. Returns ""
 * if there are no variables. */
const char *variable_pick(ProtobufCBinaryData like, uint64_t random);
