/* SPDX-License-Identifier: Apache-2.0
 *
 * Drafts: the metadata of the objects that a request would create or change. An operation's
 * `prepare` function appends them to call->prepared.drafts, so that the policy sees them before any
 * key is used. The call owns them. A NULL template is an empty one. Errors: those of template.h.
 */
#pragma once

#include "server/backend/backend.h"
#include "server/service/call/call.h"
#include "server/service/objects/template.h"

/* Makes an empty template that the call owns, with room for KM_ATTRS_MAX attributes. Errors: out of
 * memory. */
enum km_flow km_draft_template(struct km_call *call, Kmw__Template **ret);

/* Appends an attribute to such a template, which borrows its bytes. Does nothing if `value` is NULL
 * or the template is full. */
void km_draft_template_add(Kmw__Template *template, CK_ATTRIBUTE_TYPE type,
                           const ProtobufCBinaryData *value);

/* Drafts a new object of `class` (ignored where the template names it) for the call's mechanism.
 * The secret attributes of an import go to call->prepared.secrets. */
enum km_flow km_draft_new(struct km_call *call, const Kmw__Template *template,
                          enum km_template_phase phase, CK_OBJECT_CLASS class);

/* As km_draft_new, for a key that is the next version of the secret or private key
 * `previous`, or that version's public key. It gets the class, back end and lineage limits of
 * `previous`. */
enum km_flow km_draft_successor(struct km_call *call, const Kmw__Template *template,
                                CK_OBJECT_CLASS class, const Kml__Metadata *previous);

/* Drafts a private data object with the label `name`, which can be neither changed nor copied. */
enum km_flow km_draft_for_secret(struct km_call *call, const char *name);

/* Makes the call's two drafts, the public key first, a key pair with one class and lineage. Errors:
 * out of memory. */
enum km_flow km_drafts_pair(struct km_call *call);

/* As km_draft_new, for an object made from the call's keys. `imposed` is the attribute, such as
 * CKA_DERIVE_TEMPLATE, by which each of them adds to `template`. CKR_TEMPLATE_INCONSISTENT if they
 * contradict each other. */
enum km_flow km_draft_from_keys(struct km_call *call, const Kmw__Template *template,
                                CK_ATTRIBUTE_TYPE imposed, enum km_template_phase phase,
                                CK_OBJECT_CLASS class);

/* Drafts a copy of the call's object. A private data value that must be sealed goes to
 * call->prepared.secrets. PKCS#11 v3.2 5.7.2. */
enum km_flow km_draft_copy(struct km_call *call, const Kmw__Template *template);

/* As km_draft_copy, for the next version of the call's object. PKCS#11 v3.2 5.7.6. */
enum km_flow km_draft_update(struct km_call *call, const Kmw__Template *template);

/* True if `object` is a KMIP client's key, and its label is in another namespace than the one in
 * which it was created. */
bool km_draft_leaves_namespace(const Kml__Metadata *object);

/* Returns a request to the back end that makes the call's drafts from its main key, with its
 * mechanism. The request borrows from the call. */
Kmh__Request km_drafts_request(struct km_call *call, Kmh__Request__Op op);

/* As km_call_backend, for an operation that makes objects. On success the call takes the memory of
 * `records`, one for each draft. */
enum km_flow km_call_take_records(struct km_call *call, enum km_backend_result result,
                                  const Kml__Object *records, const struct km_error *error);

/* Commits the token objects among `records`, one for each draft, and answers with all of them. Only
 * a key pair may mix token and session objects. The records must live as long as the call. Errors:
 * also those of km_authorize_records. */
enum km_flow km_drafts_publish(struct km_call *call, Kml__Object *records);

/* Returns the back end ("builtin" or "hsm", static) for new keys of the token `label`. */
const char *km_call_backend_for(const struct km_call *call, const char *label);
