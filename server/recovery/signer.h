/* SPDX-License-Identifier: Apache-2.0
 *
 * Who made a backup. A signature does not show that its operator is still trusted, so a backup is
 * used only with its recorded fingerprint, or after a person has seen its signer and date. The
 * functions print to standard output, and log their own errors. Main thread.
 */
#pragma once

#include "common/backup/file.h"

/* Checks the backup against `fingerprint`, or if that is NULL, checks that an operator with a
 * certificate from the file `ca` signed it. Errors: KM_ERR_IDENTITY; KM_ERR_ARG if both are NULL.
 */
enum km_err km_signer_check(const struct km_backup *backup, const char *fingerprint,
                            const char *ca) KM_CHECKED;

/* Prints the signer and the date, for a confirmation. It says so if the certificates in the file
 * `ca` do not vouch for the signer. */
void km_signer_print(const struct km_backup *backup, const char *ca);
