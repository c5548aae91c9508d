/* SPDX-License-Identifier: Apache-2.0
 *
 * The table of identities: which are revoked, which keys are enrolled, and which certificates have
 * been seen. docs/reference/identities.md describes the rules. These functions read; they take
 * microseconds. Any thread.
 */
#pragma once

#include "common/util/expiry.h"
#include "common/util/identity.h"
#include "server/store/store.h"

/* Limits on the table's size. An entry with a revocation never expires, so it counts only against
 * the officer who revoked it. So does a suspended one. A listed identity can always be revoked. */
#define KM_IDENTITIES_MAX 20000                /* for clients that are invited or seen */
#define KM_IDENTITIES_ADMINISTRATORS_MAX 21000 /* for administrators that are seen */
#define KM_REVOCATIONS_PER_OFFICER 10000       /* after these, the officer can add no names */
#define KM_IDENTITY_KEYS_MAX 16

#define KM_REVOCATION_REASON_MAX 200 /* bytes */
#define KM_INVITATION_MAX_S (7 * 24 * 3600)
#define KM_ENROLLED_DAYS_MAX 365
#define KM_PERSON_DAYS_MAX 3653

/* What the holder of a valid certificate may do. */
enum km_standing {
    KM_STANDING_ACTIVE,    /* what its role and the policy allow */
    KM_STANDING_INVITED,   /* enroll */
    KM_STANDING_JOINING,   /* join as a server */
    KM_STANDING_SUSPENDED, /* nothing until it is resumed, but an approver can still vote */
    KM_STANDING_REVOKED,   /* nothing */
    KM_STANDING_UNKNOWN,   /* nothing: the cluster issued it, but its key is not enrolled or invited
                            */
};

/* Returns the credential of a caller. It borrows from `identity`. */
Kml__Credential km_credential_of(const struct km_identity *identity);

/* Returns the standing of a certificate as of the last applied command. */
enum km_standing km_store_standing(struct km_store *store, const Kml__Credential *credential);

/* True if `who`, which is client/NAME or issuer/NAME, or its JWTs were revoked after a JWT with the
 * iat `issued_s` may have been issued. */
bool km_store_is_jwt_revoked(struct km_store *store, const char *who, uint64_t issued_s);

/* Checks that the log lists the key of an enrolled or invited `identity`, and that its holder could
 * have got this certificate by renewing. Errors: KM_ERR_IDENTITY (it ends more than the key's
 * lifetime after `now_s`, so it is forged), KM_ERR_NOT_FOUND (the log cannot account for it). */
enum km_err km_store_check_enrolled(struct km_store *store, const struct km_identity *identity,
                                    uint64_t now_s) KM_CHECKED;

/* Returns the validity of the identity's certificate for the key with the fingerprint `pinned`
 * (KM_TLS_KEY_LEN bytes, or NULL), or else of the one that expires last. Ignores revoked keys, and
 * returns zeros if none is left. */
struct km_validity km_identity_validity(const Kml__Identity *record, const uint8_t *pinned);

/* True if the certificates of `who` (ROLE/NAME) for the key with the fingerprint `key` are revoked,
 * by name or by key. With a NULL `key`, true if the name is revoked. */
bool km_store_is_revoked(struct km_store *store, const char *who,
                         const uint8_t key[KM_TLS_KEY_LEN]);

/* True if the master key of `generation` is the current one, or if it was replaced after `since_ms`
 * and is not retired. */
bool km_store_is_generation_recent(struct km_store *store, uint32_t generation, uint64_t since_ms);

/* True if an IdentitySeen command with `sighting` would change the table. Never for a workload. */
bool km_store_is_sighting_new(struct km_store *store, const Kml__Sighting *sighting);

/* Returns a copy of the server's invitation that `credential` holds, or NULL if there is none, it
 * has expired or its inviter is revoked. Free it with kml__server_invitation__free_unpacked. */
Kml__ServerInvitation *km_store_server_invitation(struct km_store *store,
                                                  const Kml__Credential *credential);

/* Returns the entry for `key` in `record` (borrowed), or NULL. `record` may be NULL. */
Kml__IdentityKey *km_identity_key(const Kml__Identity *record, ProtobufCBinaryData key);

/* True for an operator or auditor. Their invitation enrolls no key, but unlocks one that the CA has
 * certified. Its `used_by` is the hash of the holder's claim. */
bool km_identity_is_certified_by_ca(const char *who);
