/* SPDX-License-Identifier: Apache-2.0
 *
 * A checkpoint is one line of JSON, in which a server signs the heads of all audit logs as it knows
 * them. docs/formats/audit.md specifies the format. No state; any thread.
 */
#pragma once

#include "common/audit/anchor.h"
#include "common/wire/channel.h"

#define KM_CHECKPOINT_LINE_MAX KM_AUDIT_LINE_MAX /* bytes, including the newline */
#define KM_CHECKPOINT_START "{\"checkpoint\":"   /* the first bytes of every line */

/* Signs the server, head and `first` of each of `heads` with the certificate in `tls`, as the
 * server `signer` at `time_ms`. `history` is its history id, or NULL if it has none yet. The caller
 * frees `*ret`, a string that ends with a newline. Errors: KM_ERR_CRYPTO, KM_ERR_NOMEM. */
enum km_err km_checkpoint_make(const struct km_tls *tls, uint64_t signer, const uint8_t *history,
                               uint64_t time_ms, const struct km_audit_anchors *heads,
                               char **ret) KM_CHECKED;

/* Loads the CA certificates in the PEM file `path`. Free the result with X509_STORE_free. Errors:
 * KM_ERR_CONF. */
enum km_err km_checkpoint_load_ca(const char *path, X509_STORE **ret,
                                  struct km_error *error) KM_CHECKED;

/* Verifies that a server with a certificate from `trusted`, which may have expired since, signed
 * the `len` bytes of `line`. Appends its heads, of which there is at least one, to `anchors`. The
 * caller must check the cluster in `*ret_signer`. Errors, which leave `anchors` unchanged:
 * KM_ERR_CORRUPT, KM_ERR_NOMEM, KM_ERR_TOO_LARGE. */
enum km_err km_checkpoint_read(const char *line, size_t len, X509_STORE *trusted,
                               struct km_audit_anchors *anchors, struct km_identity *ret_signer,
                               struct km_error *error) KM_CHECKED;
