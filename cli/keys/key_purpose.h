/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the --usage that a key file states. No state; main thread.
 */
#pragma once

#include "cli/core/cli.h"
#include "cli/keys/key_bundle.h"
#include "common/pkcs11/cryptoki.h"

#define KEY_USAGE_SIZE sizeof("sign,encrypt,decrypt,wrap,derive")

/* Writes the usages that a JWK, or else the first certificate, gives a key of `type`, separated by
 * commas. The result is empty if the file states none, or if the type has only one. Errors, which
 * are logged: CLI_USAGE if the type has none of the stated purposes. */
enum cli_exit key_stated_usage(const struct key_bundle *bundle, CK_KEY_TYPE type,
                               char ret[KEY_USAGE_SIZE]);
