/* SPDX-License-Identifier: Apache-2.0
 *
 * A setting of tokens by their label, from a section of server.conf: a line for each token and one
 * for "default". Filled while the configuration is read, immutable afterwards; then any thread.
 */
#ifndef KM_POLICY_TOKEN_SETTING_H
#define KM_POLICY_TOKEN_SETTING_H

struct km_token_setting;

/* An empty list: every token at `otherwise`. A line's value is one of `words` (ended by NULL,
 * static), and its place there is the setting; `expected` (static) names them in messages. NULL
 * when out of memory. */
struct km_token_setting *km_token_setting_new(const char *const *words, const char *expected,
                                              int otherwise);
void km_token_setting_free(struct km_token_setting *labels);
/* Takes in one line. Returns NULL, or what was expected instead (static text). */
const char *km_token_setting_add(struct km_token_setting *labels, const char *label,
                                 const char *value);
/* The setting of the token `label`. */
int km_token_setting_get(const struct km_token_setting *labels, const char *label);

#endif
