/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes objects to approvers, and adds them to the digest. Runs on the call's thread.
 */
#include "server/service/governance/approval_subject.h"

#include "common/util/hex.h"
#include "server/policy/key_class.h"
#include "server/service/state/state_private.h"

#include <endian.h>
#include <string.h>

static const char *kind_of(const Kml__Metadata *object)
{
    switch (object->class_) {
    case CKO_SECRET_KEY:
        return "secret key";
    case CKO_PRIVATE_KEY:
        return "private key";
    case CKO_PUBLIC_KEY:
        return "public key";
    case CKO_CERTIFICATE:
        return "certificate";
    default:
        return km_metadata_is_named_secret(object) ? "secret" : "data object";
    }
}

/* A client chooses the label, so it must not be able to close the quotation. */
const char *km_subject_object_name(const Kml__Metadata *object, char ret[KM_SUBJECT_NAME_SIZE])
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);
    size_t len = label ? label->len : 0;
    char shown[KM_SUBJECT_LABEL_MAX + 1] = "";

    for (size_t i = 0; i < len && i < KM_SUBJECT_LABEL_MAX; i++)
        shown[i] = label->data[i] == '\0' || label->data[i] == '\'' ? '?' : (char)label->data[i];

    snprintf(ret, KM_SUBJECT_NAME_SIZE, "%s '%s%s'", kind_of(object), shown,
             len > KM_SUBJECT_LABEL_MAX ? "..." : "");
    return ret;
}

void km_subject_bind_object(struct km_subject *subject, const struct km_resolved_object *object)
{
    const Kml__KeyStatus *status = &object->policy_object.stored_status;
    const uint64_t numbers[] = {htobe64(object->stored->version), htobe64(status->state),
                                htobe64(status->may_process != 0), htobe64(status->since_ms)};

    km_subject_bind(subject, object->stored->id, KM_ID_LEN);
    km_subject_bind(subject, numbers, sizeof(numbers));
}

/* A session object's id is left out, because a public key gets a new one in each request. */
void km_subject_say_object(struct km_subject *subject, const char *role,
                           const Kml__Metadata *object, struct km_fingerprint fingerprint)
{
    const char *class =
        km_class_name_of(subject->call->policy, &subject->call->resolved.token, object);
    char name[KM_SUBJECT_NAME_SIZE];
    char id[KM_HEX_SIZE(KM_ID_LEN)];
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    km_hex_encode(object->id.data, object->id.len, id, sizeof(id));
    km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex));

    km_subject_say(subject, "%s%s%s%s", role, km_subject_object_name(object, name),
                   *class ? ", class " : "", class);
    km_subject_say(subject, "  object %s%s%s", object->is_session ? "in a session" : id,
                   *hex ? ", fingerprint " : "", hex);
}

void km_subject_add_object(struct km_subject *subject, const char *role,
                           const struct km_resolved_object *object)
{
    const Kml__Metadata *metadata = object->policy_object.metadata;
    const ProtobufCBinaryData *packed = &object->record.metadata;

    if (object->stored)
        km_subject_bind_object(subject, object);
    km_subject_say_object(subject, role, metadata,
                          km_fingerprint_of(metadata->class_, packed->data, packed->len));
}

void km_subject_summarize(struct km_subject *subject, const char *verb,
                          const struct km_resolved_object *object)
{
    char name[KM_SUBJECT_NAME_SIZE];

    km_subject_say(subject, "%s %s in token '%s'", verb,
                   km_subject_object_name(object->policy_object.metadata, name),
                   subject->call->resolved.token.label);
    km_subject_add_object(subject, "", object);
}

static bool list_object(struct km_subject *subject, const char *role,
                        const struct km_object *object, bool must_show)
{
    if (!must_show && subject->n_listed++ >= KM_SUBJECT_LISTED_MAX)
        return false;

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_stored_metadata(object);
    if (!metadata) {
        subject->has_failed = true;
        return false;
    }

    km_subject_say_object(subject, role, metadata, object->fingerprint);
    return true;
}

bool km_subject_list_object(struct km_subject *subject, const struct km_object *object,
                            bool must_show)
{
    return list_object(subject, "", object, must_show);
}

/* Returns the log index at which the oldest secret copy was created, or UINT64_MAX. */
static uint64_t find_original(const struct km_call *call, struct km_fingerprint fingerprint)
{
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    const struct km_object *copy;
    uint64_t index = UINT64_MAX;

    while ((copy = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                      &cursor))) {
        if (km_object_created_index(copy) < index)
            index = km_object_created_index(copy);
        km_object_unref(copy);
    }

    return index;
}

bool km_subject_list_copies(struct km_subject *subject, struct km_fingerprint fingerprint,
                            const uint8_t *shown_id)
{
    const struct km_call *call = subject->call;
    uint64_t original = find_original(call, fingerprint);
    struct km_copy_cursor cursor = {.skips_public_keys = original < UINT64_MAX};
    const char *role = shown_id ? "this also affects " : "";
    const struct km_object *copy;
    bool has_shown = false;

    while ((copy = km_store_next_copy(call->service->store, call->resolved.token.id, fingerprint,
                                      &cursor))) {
        /* Always show the original, so that a client cannot hide it among harmless labels. */
        bool is_original = km_object_created_index(copy) == original;
        if (is_original)
            original = UINT64_MAX; /* one entry can create several equal keys */

        if (!shown_id || memcmp(copy->id, shown_id, KM_ID_LEN) != 0)
            has_shown |= list_object(subject, role, copy, is_original);
        km_object_unref(copy);
    }

    return has_shown;
}

void km_subject_end_list(struct km_subject *subject, const char *what)
{
    if (subject->n_listed > KM_SUBJECT_LISTED_MAX)
        km_subject_say(subject, "and %zu more %s; see `keymoot key list`",
                       subject->n_listed - KM_SUBJECT_LISTED_MAX, what);
}

const char *km_subject_remaining_uses(Kml__KeyStatus status)
{
    if (!status.may_process)
        return "not be used at all";
    if (status.state != KML__KEY_STATUS__STATE__COMPROMISED)
        return "only verify, decrypt and unwrap";
    return "only decrypt and unwrap";
}
