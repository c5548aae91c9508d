/* SPDX-License-Identifier: Apache-2.0
 *
 * The base of a policy file: the version from which its author began. `keymoot policy show` notes
 * it in a comment, so that `keymoot policy apply` can tell a removal that is intended from one that
 * undoes another officer's change. Main thread only.
 */
#pragma once

#include "cli/governance/policy_file.h"
#include "common/policy/protection.h"

/* Returns the text of the policy in force, with the comment. The caller frees it. */
char *policy_text_with_base(const Kmw__PolicyReply *in_force);

/* Returns the version that the comment in `text` names, or 0, the starter policy, if there is no
 * comment or the history lacks that version. */
unsigned policy_find_base(const char *text, const Kmw__PolicyReply *in_force);

/* Refuses the file `path` if its `change` undoes a protection that was added since version `base`.
 * `version` is the one in force. Errors, logged: CLI_CONFLICT, CLI_CONF. */
enum cli_exit policy_check_base(const char *path, struct km_policy_change change, unsigned base,
                                uint64_t version);

/* Prints to standard error what `change` removes or weakens. Returns true if there is anything. */
bool policy_print_weakening(struct km_policy_change change);
