/* SPDX-License-Identifier: Apache-2.0
 *
 * The text of an invitation file: one PEM block that holds a kmw.InvitationFile. Any thread.
 */
#pragma once

#include "common/util/error.h"
#include "common/wire/wire.pb-c.h"

#include <openssl/bio.h>
#include <stdbool.h>

#define KM_INVITATION_TEXT_MAX (1024 * 1024) /* bytes */

/* The addresses in the invitation of a spare HSM's machine, where no server runs (RFC 6761 6.4). */
#define KM_SPARE_HOST "spare.invalid"
#define KM_SPARE_ADDRESS KM_SPARE_HOST ":7000"

/* Holds the claim, in the data directory of a server that has yet to get its role. Whoever asks for
 * that role, `cluster join` or the server, locks the file meanwhile. */
#define KM_PENDING_JOIN "join.pending"
#define KM_CLAIM_LEN 32

/* Appends the text of `invitation`, which contains a private key, to `out`. Errors: KM_ERR_NOMEM.
 */
enum km_err km_invitation_encode(const Kmw__InvitationFile *invitation, BIO *out) KM_CHECKED;

/* Decodes the first PEM block in `text`. The result has a valid cluster name and 1 to 32 servers
 * with valid names, zones and addresses. Free it with km_invitation_free. Errors: KM_ERR_PROTO. */
enum km_err km_invitation_decode(const void *text, size_t len,
                                 Kmw__InvitationFile **ret) KM_CHECKED;

/* Wipes and frees a decoded invitation. NULL is allowed. */
void km_invitation_free(Kmw__InvitationFile *invitation);

/* True if an invitation can carry this token label, which becomes part of a file's name. */
bool km_invitation_is_label_valid(const char *label);
