/* SPDX-License-Identifier: Apache-2.0
 *
 * What the offline CA adds to a person's invitation. The functions log their errors. Main thread.
 */
#pragma once

#include "cli/pki/invitation.h"

/* Reads the CA in `dir` into the zeroed `ret`. If `dir` is NULL, that is the one in pki/ beside the
 * caller's configuration, and `ret` stays zeroed if there is none. Call km_issuer_fini afterwards,
 * also after a failure. */
enum cli_exit person_read_ca(const char *dir, struct km_issuer *ret);

/* What an invitation borrows. Zero it first, and call person_parts_fini at the end. */
struct person_parts {
    ProtobufCBinaryData consent; /* for IdentityInvite; empty without a CA */
    EVP_PKEY *key;               /* of an operator or auditor */
    BIO *certificate;
    BIO *encrypted_key;
};

/* Before the request: signs the consent to the invitation with the key `invitation_key`, and
 * certifies a new key for an operator or auditor. `ca` may be zeroed. */
enum cli_exit person_prepare(const struct km_issuer *ca, const struct invitation_draft *draft,
                             const char *who, EVP_PKEY *invitation_key, struct person_parts *ret);

/* After the request: puts any certified key into the draft, encrypted as `reply` says. */
enum cli_exit person_add_key(struct person_parts *parts, const Kmw__Reply *reply,
                             struct invitation_draft *draft);

/* Frees the members. */
void person_parts_fini(struct person_parts *parts);
