/* SPDX-License-Identifier: Apache-2.0
 *
 * Asks for a PIN or another secret on the terminal.
 */
#pragma once

#include "common/util/secret.h"

/* Reads a line that is not empty, with echo turned off. `name`, such as "user PIN", is the prompt.
 * The caller frees `ret`. Errors: KM_ERR_CONF, KM_ERR_NOMEM. */
enum km_err km_prompt_secret(const char *name, struct km_secret *ret,
                             struct km_error *error) KM_CHECKED;
