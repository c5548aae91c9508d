/* SPDX-License-Identifier: Apache-2.0
 *
 * The subject of an approval: what a request would do, and which of the policy's `approvals` that
 * matches. Runs on the call's thread.
 */
#ifndef KM_SERVICE_APPROVAL_SUBJECT_H
#define KM_SERVICE_APPROVAL_SUBJECT_H

#include "server/service/call.h"
#include "server/store/store_approval.h"

#include <openssl/evp.h>

#define KM_SUBJECT_LINES_MAX 168 /* enough for every key of a state change */
#define KM_SUBJECT_LINE_SIZE 320 /* enough for the longest address */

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
    uint64_t attempt_numbers[2];
    char target[32];
    uint8_t digest[KM_APPROVAL_DIGEST_LEN];
    char *lines[KM_SUBJECT_LINES_MAX];
};

/* Sets `*ret` to the subject of an authorized call, which the call owns, if it needs an approval.
 * Otherwise leaves it unchanged. Errors: out of memory; the request cannot be approved. */
enum km_flow km_subject_of(struct km_call *call, struct km_subject **ret);

/* --- for the functions that describe a request; on failure they set `has_failed` --- */

/* Notes that the request performs `permission` on `object` (NULL: none). */
void km_subject_require(struct km_subject *subject, enum km_permission permission,
                        const Kml__Metadata *object);

/* Like km_subject_require, for an object of unknown class. */
void km_subject_require_any_class(struct km_subject *subject, enum km_permission permission);

/* Adds a line to the description. The digest covers it, unless `is_commenting` is set. The first
 * line is a summary. The text is sanitized, and must contain no secret. A line that is too long
 * is cut, and says so. */
void km_subject_say(struct km_subject *subject, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* Makes the digest cover `len` more bytes. */
void km_subject_bind(struct km_subject *subject, const void *data, size_t len);

/* Declares that the change cannot take effect twice. The requester may then repeat it, for example
 * after an interruption. Without this, only retries of the same request pass. */
void km_subject_allow_repetition(struct km_subject *subject);

/* Each of these describes one kind of request. */
void km_subject_of_destruction(struct km_subject *subject);
void km_subject_of_cancellation(struct km_subject *subject);
void km_subject_of_modification(struct km_subject *subject);
void km_subject_of_erasure(struct km_subject *subject);
void km_subject_of_key_state(struct km_subject *subject);
void km_subject_of_version_revocation(struct km_subject *subject);
void km_subject_of_reading(struct km_subject *subject);
void km_subject_of_wrapping(struct km_subject *subject);
void km_subject_of_derivation(struct km_subject *subject);
void km_subject_of_unwrapping(struct km_subject *subject);
void km_subject_of_policy(struct km_subject *subject);
void km_subject_of_backup(struct km_subject *subject);
void km_subject_of_membership(struct km_subject *subject);
void km_subject_of_key_set_retirement(struct km_subject *subject);

#endif
