/* SPDX-License-Identifier: Apache-2.0
 *
 * The subject of an approval: what a request would do, and which of the policy's `approvals` that
 * matches. Runs on the call's thread.
 */
#pragma once

#include "server/service/call/call.h"
#include "server/store/store_approval.h"

#include <openssl/types.h>

#define KM_SUBJECT_LINES_MAX 168 /* enough for every key of a state change */
#define KM_SUBJECT_LINE_SIZE 320 /* enough for the longest address */
#define KM_SUBJECT_LABEL_MAX 64  /* bytes of a label that are shown */
#define KM_SUBJECT_NAME_SIZE (KM_SUBJECT_LABEL_MAX + 32)
#define KM_SUBJECT_LISTED_MAX 16 /* see km_subject_list_object */

struct km_subject {
    Kml__Approval approval;      /* has digest, rules, description, new_policy and target */
    bool *matches;               /* for each of the policy's `approvals` */
    uint64_t within_ms;          /* the shortest of those that match */
    ProtobufCBinaryData attempt; /* see kml.ApprovalUse */

    /* While it is built: */
    struct km_call *call;
    const ProtobufCMessage *request; /* the fields that the digest covers */
    EVP_MD_CTX *hash;
    bool has_failed;     /* memory ran out */
    bool is_commenting;  /* the digest does not cover the lines that are added now */
    const char *refusal; /* why the request cannot be approved as it is, or NULL */
    size_t n_listed;     /* see km_subject_list_object */
    uint64_t attempt_numbers[2];
    char target[32];
    uint8_t unkeyed[1 + 32]; /* the input of the digest's MAC */
    uint8_t digest[KM_APPROVAL_DIGEST_LEN];
    char *lines[KM_SUBJECT_LINES_MAX];

    const char *advice; /* static; follows the request for votes, unless NULL */
};

/* True if one of the policy's `approvals` matches an effect of the authorized call. */
bool km_call_needs_approval(const struct km_call *call);

/* Returns the highest `need` among those entries, or 0. */
unsigned km_call_votes_needed(const struct km_call *call);

/* Sets `*ret` to the subject of an authorized call, which the call owns, if it needs an approval.
 * Otherwise leaves it unchanged. Errors: out of memory; the request cannot be approved. */
enum km_flow km_subject_of(struct km_call *call, struct km_subject **ret);

/* Sets the digest of a subject from km_subject_of, with the MAC key of `generation`. Ends the call
 * if the back end fails. */
enum km_flow km_subject_set_digest(struct km_subject *subject, uint32_t generation);

/* --- for an operation's `describe` function; on failure they set `has_failed` --- */

/* Adds a line to the description. The digest covers it, unless `is_commenting` is set. The first
 * line is a summary. The text is sanitized, and must contain no secret. A line that is too long
 * is cut, and says so. */
void km_subject_say(struct km_subject *subject, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Makes the digest cover `len` more bytes. */
void km_subject_bind(struct km_subject *subject, const void *data, size_t len);

/* Declares that the change cannot take effect twice. The requester may then repeat it, for example
 * after an interruption. Without this, only retries of the same request pass. The repetition ends
 * when another approval with the same `target` is used or, without a target, when an object is
 * restored. */
void km_subject_allow_repetition(struct km_subject *subject);

/* Like km_subject_allow_repetition, but only for the time that retries have, and only while
 * `generation` has the same value as at the approval's first use. */
void km_subject_allow_repetition_while(struct km_subject *subject, uint64_t generation);

/* Describes the request as its audit record does: by its operation, token, key and arguments. */
void km_subject_describe_arguments(struct km_subject *subject);

/* --- objects --- */

/* Writes a name such as "private key 'tls'" and returns `ret`. */
const char *km_subject_object_name(const Kml__Metadata *object, char ret[KM_SUBJECT_NAME_SIZE]);

/* Likewise, but names an object without a label by its CKA_ID, which for Java is the alias. It is
 * for refusals and comments, because all releases must compute the same digest of a description. */
const char *km_subject_object_alias(const Kml__Metadata *object, char ret[KM_SUBJECT_NAME_SIZE]);

/* Makes the digest cover the id, the version and the state of `object`. */
void km_subject_bind_object(struct km_subject *subject, const struct km_resolved_object *object);

/* Says which object is meant, after the words in `role`. */
void km_subject_say_object(struct km_subject *subject, const char *role,
                           const Kml__Metadata *object, struct km_fingerprint fingerprint);

/* Does both of the above. */
void km_subject_add_object(struct km_subject *subject, const char *role,
                           const struct km_resolved_object *object);

/* Begins the description of a request that acts on one object, and adds that object. */
void km_subject_summarize(struct km_subject *subject, const char *verb,
                          const struct km_resolved_object *object);

/* Shows one of arbitrarily many objects and returns true. Of those without `must_show`, all after
 * the first KM_SUBJECT_LISTED_MAX are only counted. */
bool km_subject_list_object(struct km_subject *subject, const struct km_object *object,
                            bool must_show);

/* Lists the token's secret or private keys with `fingerprint` or, without any, its public keys.
 * Leaves out the object `shown_id` (NULL: none). Returns true if it has shown one. */
bool km_subject_list_copies(struct km_subject *subject, struct km_fingerprint fingerprint,
                            const uint8_t *shown_id);

/* Names a key for a comment. Any client can give a copy a harmless label, so the name is that of
 * the oldest secret copy, or else of `object` (may be NULL), or else the fingerprint. */
const char *km_subject_key_name(struct km_subject *subject, struct km_fingerprint fingerprint,
                                const struct km_object *object, char ret[KM_SUBJECT_NAME_SIZE]);

/* Says how many objects were only counted, if any. `what` names them, in the plural. */
void km_subject_end_list(struct km_subject *subject, const char *what);

/* Returns what a key that is not active may do with `status`, to follow "may" (static). */
const char *km_subject_remaining_uses(Kml__KeyStatus status);
