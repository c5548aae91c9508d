/* SPDX-License-Identifier: Apache-2.0
 *
 * Turns what a request names into a verified token, login and objects. Results live as long as
 * the call. A lookup synchronizes with the leader before it reports that something is missing,
 * so it may return KM_FLOW_NEEDS_BLOCKING.
 */
#pragma once

#include "server/service/call/call.h"

/* Reads the request's token into call->resolved.token. Errors: CKR_TOKEN_NOT_PRESENT, also for a
 * token that the identity may not see. */
enum km_flow km_resolve_token(struct km_call *call);

/* True if the policy waives the user PIN of `token` for the caller's certificate. */
bool km_resolve_is_pin_waived(const struct km_call *call, const struct km_token *token);

/* Verifies the request's ticket, if any, into call->resolved.ticket. An invalid one leaves the call
 * without a login and sets the reason in `error`, which is otherwise untouched. */
enum km_flow km_resolve_login(struct km_call *call, struct km_error *error);

/* Resolves every key that the operation named into call->resolved.keys and call->resolved.listed.
 * Errors: the CK_RV given to km_call_name_key for a key that is missing, forged, expired or not
 * visible. */
enum km_flow km_resolve_keys(struct km_call *call);

/* Whoever has a replaced master key can forge session objects with any value and attributes. This
 * refuses a call that has such an object and either a second key or a new token object. Requires
 * call->prepared.drafts. Errors: CKR_FUNCTION_REJECTED. */
enum km_flow km_confine_outdated_keys(struct km_call *call);

/* Reads call->resolved.token again and checks the login against it. Errors:
 * CKR_USER_NOT_LOGGED_IN. */
enum km_flow km_recheck_login(struct km_call *call);

/* Checks that call->resolved.keys are unchanged. Errors: as km_resolve_keys; BUSY for a key that
 * has changed. */
enum km_flow km_recheck_keys(struct km_call *call);

/* Describes `object`, whose decoded `metadata` the result borrows. */
struct km_policy_object km_policy_object_of(const struct km_call *call,
                                            const struct km_object *object,
                                            const Kml__Metadata *metadata);

/* As km_policy_restrictions, at the time of the call. */
unsigned km_call_restrictions(const struct km_call *call, const struct km_policy_object *key);

/* True if the request has needs_private_keys, and `object` is a key that this excludes. */
bool km_call_rejects_key(const struct km_call *call, const Kml__Metadata *object);

/* Resolves an object from the store, such as a search result, and takes the reference. If `object`
 * is NULL, so is ret->stored. The caller asks km_call_may before it discloses anything. Errors: as
 * km_call_charge_decoding. */
enum km_flow km_resolve_stored(struct km_call *call, const struct km_object *object,
                               struct km_resolved_object *ret);

/* As km_resolve_stored, for the object that has this id, in any token. */
enum km_flow km_resolve_id(struct km_call *call, const uint8_t id[KM_ID_LEN],
                           struct km_resolved_object *ret);

/* Sets the record and the metadata of `ret` from a session object that is known to come from a
 * server. Borrows from `record`. Errors: out of memory. */
enum km_flow km_resolve_record(struct km_call *call, const Kml__Object *record,
                               struct km_resolved_object *ret);

/* Has the back end reveal the secret attributes of `object`. The call owns and wipes `*ret`.
 * Errors: as km_call_backend. */
enum km_flow km_resolve_secrets(struct km_call *call, const struct km_resolved_object *object,
                                Kmw__Template **ret);

/* Resolves the secret or private key, or the value of a secret, that is version `number` of
 * `series`. ret->stored is NULL if there is none. Otherwise as km_resolve_stored. */
enum km_flow km_resolve_version(struct km_call *call, const uint8_t series[KM_ID_LEN],
                                uint32_t number, struct km_resolved_object *ret);

/* Makes `object` the call's hidden object, for the audit record and the alerts. Takes the
 * reference; NULL does nothing. Errors: as km_resolve_stored. */
enum km_flow km_resolve_hidden(struct km_call *call, const struct km_object *object);

/* As km_resolve_version, for a transparently rotated key. The version borrows the metadata of
 * `handle`, so that nothing is decoded, however many versions a request tries. */
enum km_flow km_resolve_with_handle(struct km_call *call, const struct km_policy_object *handle,
                                    uint32_t number, struct km_resolved_object *ret);

/* Resolves one key of the call's token that has this fingerprint: a public key only if there is no
 * other. ret->stored is NULL if there is none. Errors: out of memory. */
enum km_flow km_resolve_fingerprint(struct km_call *call, struct km_fingerprint fingerprint,
                                    struct km_resolved_object *ret);

/* Resolves the public key that forms a pair with the token object `key`, which was never rotated:
 * the oldest one with the same fingerprint, label and (unless the label is unique) CKA_ID, or else,
 * unless `needs_same_name`, the only other object with that fingerprint. ret->stored is NULL if
 * there is none or `key` is no private key. Errors: out of memory. */
enum km_flow km_resolve_public_half(struct km_call *call, const struct km_resolved_object *key,
                                    bool needs_same_name, struct km_resolved_object *ret);

/* Resolves the private key that the certificate with the packed `metadata` belongs to, whether or
 * not the caller may see it. ret->stored is NULL if there is none. */
enum km_flow km_resolve_certified_key(struct km_call *call, ProtobufCBinaryData metadata,
                                      struct km_resolved_object *ret);

/* Encodes and authenticates a session object for the client to keep. The call owns `*ret`. This is
 * the only source of blobs that km_resolve_keys accepts. Errors: out of memory. */
enum km_flow km_session_object_encode(struct km_call *call, const Kml__Object *object,
                                      ProtobufCBinaryData *ret);
