/* SPDX-License-Identifier: Apache-2.0
 *
 * Keeps a client's saved list of tokens (common/client/token_file.h) up to date, for applications
 * that may not write to the directory of their configuration. Main thread.
 */
#pragma once

/* Asks the servers for the tokens of the client in the file `config`, and saves them beside it. The
 * list stays as it is after a failure, which is not reported: it matters only in an outage. */
void saved_tokens_update(const char *config);
