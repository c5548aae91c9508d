/* SPDX-License-Identifier: Apache-2.0
 *
 * The signature of a report: detached CMS (RFC 5652) in DER, in a file beside it. The functions log
 * their errors. Main thread only.
 */
#ifndef KM_CLI_AUDIT_SIGNATURE_H
#define KM_CLI_AUDIT_SIGNATURE_H

#include "cli/client/cluster.h"

/* How a report begins; it takes the signer's URI. */
#define AUDIT_REPORT_START "keymoot audit report\n\nSigned by:  %s\n"

/* Signs `text` with the certificate and key of `tls`, and creates `path` and its signature file.
 * Returns false after a failure; `path` has then not been created. */
bool audit_report_write(const char *path, const char *text, const struct km_tls *tls);

/* Verifies that an auditor or officer with a certificate from `trusted`, which may have expired
 * since, signed the report `path`. Prints the result. `cluster` is the expected one, or empty. */
enum cli_exit audit_report_verify(const char *path, X509_STORE *trusted, const char *cluster);

#endif
