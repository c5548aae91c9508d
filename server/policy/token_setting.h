/* SPDX-License-Identifier: Apache-2.0
 *
 * A per-token setting from a section of server.conf, which has one line per token label and
 * optionally one for "default". Filled while the configuration is read; afterwards immutable and
 * usable on any thread.
 */
#ifndef KM_POLICY_TOKEN_SETTING_H
#define KM_POLICY_TOKEN_SETTING_H

#include "common/util/error.h"

struct km_token_setting;

/* Returns a setting in which every token has `default_value`, or NULL if out of memory. `words`
 * is the NULL-terminated list of accepted values, each of which stands for its index. `expected`
 * describes them in error messages. Both must be static. */
struct km_token_setting *km_token_setting_new(const char *const *words, const char *expected,
                                              int default_value);

/* Frees the setting. Accepts NULL. */
void km_token_setting_free(struct km_token_setting *setting);

/* Adds the line `label = word`. Errors: as for km_conf_row.each. */
enum km_err km_token_setting_add(struct km_token_setting *setting, const char *label,
                                 const char *word, struct km_error *error) KM_CHECKED;

/* Returns the value for the token `label`. */
int km_token_setting_get(const struct km_token_setting *setting, const char *label);

#endif
