/* SPDX-License-Identifier: Apache-2.0
 *
 * Key generation, for the operations that draft keys in their own way. Blocks.
 */
#pragma once

#include "server/service/call/call.h"

/* Generates the call's drafts, a secret key or a key pair, with the call's mechanism, and publishes
 * them. Errors: those of the back end and of km_drafts_publish. */
enum km_flow km_generate_drafts(struct km_call *call);
