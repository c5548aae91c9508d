/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes the requests that destroy, export or resume objects, directly or in effect. The digest
 * of a request for one object covers its version. That of a state change or an erasure covers no
 * versions or labels, because a client could change those to keep an officer from acting. Runs on
 * the call's thread.
 */
#include "server/service/approval_subject.h"

#include "common/pkcs11/attr.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "server/policy/key_class.h"
#include "server/policy/lineage.h"
#include "server/policy/separation.h"
#include "server/service/call_memory.h"
#include "server/service/ops/destroy.h"
#include "server/service/ops/key_state.h"
#include "server/service/ops/rotate.h"
#include "server/service/service_private.h"

#include <assert.h>
#include <endian.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#define LABEL_SHOWN_MAX 64 /* bytes */
#define NAME_SIZE (LABEL_SHOWN_MAX + 32)
#define OBJECTS_SHOWN_MAX 16

/* --- objects --- */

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

/* Writes a name such as "private key 'tls'" and returns `ret`. A client chooses the label, so it
 * must not be able to close the quotation. */
static const char *name_of(const Kml__Metadata *object, char ret[NAME_SIZE])
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);
    size_t len = label ? label->len : 0;
    char shown[LABEL_SHOWN_MAX + 1] = "";

    for (size_t i = 0; i < len && i < LABEL_SHOWN_MAX; i++)
        shown[i] = label->data[i] == '\0' || label->data[i] == '\'' ? '?' : (char)label->data[i];

    snprintf(ret, NAME_SIZE, "%s '%s%s'", kind_of(object), shown,
             len > LABEL_SHOWN_MAX ? "..." : "");
    return ret;
}

static void bind_object(struct km_subject *subject, const struct km_object *object)
{
    const uint64_t numbers[] = {htobe64(object->version), htobe64(object->state),
                                htobe64(object->may_process), htobe64(object->state_ms)};

    km_subject_bind(subject, object->id, KM_ID_LEN);
    km_subject_bind(subject, numbers, sizeof(numbers));
}

/* Says which object is meant. A session object is named by its fingerprint alone, because a public
 * one gets a new id in each request. */
static void say_object(struct km_subject *subject, const char *role, const Kml__Metadata *object,
                       struct km_fingerprint fingerprint)
{
    const char *class = km_class_name_of(subject->call->document, &subject->call->token, object);
    char name[NAME_SIZE];
    char id[KM_HEX_SIZE(KM_ID_LEN)];
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    km_hex_encode(object->id.data, object->id.len, id, sizeof(id));
    km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex));

    km_subject_say(subject, "%s%s%s%s", role, name_of(object, name), *class ? ", class " : "",
                   class);
    km_subject_say(subject, "  object %s%s%s", object->is_session ? "in a session" : id,
                   *hex ? ", fingerprint " : "", hex);
}

static void add_resolved(struct km_subject *subject, const char *role,
                         const struct km_resolved_object *object)
{
    const Kml__Metadata *metadata = object->policy_object.metadata;
    const ProtobufCBinaryData *packed = &object->record.metadata;

    if (object->stored)
        bind_object(subject, object->stored);
    say_object(subject, role, metadata,
               km_fingerprint_of(metadata->class_, packed->data, packed->len));
}

/* Begins the description of a request that acts on one object. */
static void summarize(struct km_subject *subject, const char *verb,
                      const struct km_resolved_object *object)
{
    char name[NAME_SIZE];

    km_subject_say(subject, "%s %s in token '%s'", verb,
                   name_of(object->policy_object.metadata, name), subject->call->token.label);
    add_resolved(subject, "", object);
}

/* The objects of a request that acts on any number of them. */
struct object_set {
    struct km_subject *subject;
    uint64_t permissions; /* KM_PERMISSION_BIT values */
    size_t n_optional;    /* objects that are shown only up to OBJECTS_SHOWN_MAX */
};

/* Returns true if the description shows the object. */
static bool add_to_set(struct object_set *set, const struct km_object *object, bool must_show)
{
    Kml__Metadata *metadata = kml__metadata__unpack(NULL, object->metadata_len, object->metadata);
    if (!metadata) {
        set->subject->has_failed = true;
        return false;
    }

    for (enum km_permission permission = 0; permission < KM_N_PERMISSIONS; permission++)
        if (set->permissions & KM_PERMISSION_BIT(permission))
            km_subject_require(set->subject, permission, metadata);

    bool is_shown = must_show || set->n_optional++ < OBJECTS_SHOWN_MAX;
    if (is_shown)
        say_object(set->subject, "", metadata, object->fingerprint);

    kml__metadata__free_unpacked(metadata, NULL);
    return is_shown;
}

static void end_set(const struct object_set *set, const char *what)
{
    if (set->n_optional > OBJECTS_SHOWN_MAX)
        km_subject_say(set->subject, "and %zu more %s; see `keymoot key list`",
                       set->n_optional - OBJECTS_SHOWN_MAX, what);
}

/* --- destruction --- */

/* Describes the objects that a destruction or its cancellation changes. The digest covers their
 * versions only for a client, which could otherwise have a key approved under another label. */
static void add_affected(struct km_subject *subject, const char *verb, uint64_t permissions)
{
    const struct km_call *call = subject->call;
    const struct km_policy_object *named = &call->destruction->named->policy_object;
    bool has_versions = named->version.mode != KML__SERIES__MODE__NONE;
    struct object_set set = {.subject = subject, .permissions = permissions};
    char name[NAME_SIZE];
    char scope[32] = "";

    if (has_versions && call->destruction->is_whole_key)
        snprintf(scope, sizeof(scope), "all versions of ");
    else if (has_versions)
        snprintf(scope, sizeof(scope), "version %" PRIu32 " of ", named->version.number);

    subject->is_commenting = call->identity->role != KM_ROLE_CLIENT;
    km_subject_say(subject, "%s %s%s in token '%s'", verb, scope, name_of(named->metadata, name),
                   call->token.label);

    for (size_t i = 0; i < call->n_affected; i++) {
        const struct km_resolved_object *object = &call->affected[i];
        const struct km_version *version = &object->policy_object.version;
        bool is_current = km_version_is_current(version);

        if (subject->is_commenting)
            km_subject_bind(subject, object->stored->id, KM_ID_LEN);
        else
            bind_object(subject, object->stored);

        if (add_to_set(&set, object->stored, is_current /* must_show */) && has_versions)
            km_subject_say(subject, "  version %" PRIu32 "%s", version->number,
                           is_current ? ", the current one" : "");
    }

    end_set(&set, "objects");
}

void km_subject_of_destruction(struct km_subject *subject)
{
    uint64_t wait_ms = subject->call->destruction->wait_ms;
    uint64_t permissions = KM_PERMISSION_BIT(KM_PERMISSION_DESTROY);
    char wait[KM_DURATION_TEXT_MAX];

    /* An officer needs no PIN, and could otherwise empty a token instead of deleting it. */
    if (subject->call->identity->role == KM_ROLE_OFFICER)
        permissions |= KM_PERMISSION_BIT(KM_PERMISSION_DELETE_TOKEN);

    add_affected(subject, "destroy", permissions);

    /* After a cancellation, a repeated request would destroy the key a second time. */
    if (wait_ms == 0)
        km_subject_allow_repetition(subject);
    else
        km_subject_say(subject, "disabled at once, and erased after %s unless this is canceled",
                       km_duration_text(wait_ms, wait));
}

void km_subject_of_cancellation(struct km_subject *subject)
{
    add_affected(subject, "cancel the destruction of", KM_PERMISSION_BIT(KM_PERMISSION_RESUME));
}

void km_subject_of_modification(struct km_subject *subject)
{
    const struct km_resolved_object *object = subject->call->keys[KM_KEY_MAIN];
    const Kml__Metadata *metadata = object->policy_object.metadata;
    const Kmw__Template *changes = subject->call->templates[0];

    if (!object->stored || !km_policy_change_is_permanent(metadata, changes))
        return;

    km_subject_require(subject, KM_PERMISSION_DESTROY, metadata);
    km_subject_allow_repetition(subject);
    summarize(subject, "permanently change", object);

    for (size_t i = 0; i < changes->n_attrs; i++) {
        const Kmw__Attr *attr = changes->attrs[i];
        const char *name = km_attr_name(attr->type);

        if (km_attr_is(km_metadata_find(metadata, attr->type), &attr->value))
            continue;

        if (km_attr_kind(attr->type) == KM_ATTR_BOOL)
            km_subject_say(subject, "%s becomes %s", name, attr->value.data[0] ? "true" : "false");
        else
            km_subject_say(subject, "%s is overwritten", name);
    }
}

static bool add_erased_object(void *arg, const struct km_object *object)
{
    struct object_set *set = arg;

    km_subject_bind(set->subject, object->id, KM_ID_LEN);
    add_to_set(set, object, false /* must_show */);
    return true;
}

void km_subject_of_erasure(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    struct object_set set = {.subject = subject,
                             .permissions = KM_PERMISSION_BIT(KM_PERMISSION_DESTROY) |
                                            KM_PERMISSION_BIT(KM_PERMISSION_DELETE_TOKEN)};

    km_subject_require(subject, KM_PERMISSION_DELETE_TOKEN, NULL);
    km_subject_require(subject, KM_PERMISSION_DESTROY, NULL);
    km_subject_allow_repetition(subject);

    km_subject_say(subject, "%s token '%s' and destroy all its objects",
                   call->label ? "reinitialize" : "delete", call->token.label);
    if (call->label)
        km_subject_say(subject, "the new label is '%s'", call->label);

    /* Any application can change the token's version, even by a failed login. */
    static const Kmw__TokenDelete without_version = KMW__TOKEN_DELETE__INIT;
    if (call->action == KM_ACTION_TOKEN_DELETE)
        subject->request = &without_version.base;

    subject->is_commenting = true;
    km_store_walk_token(call->service->store, call->token.id, add_erased_object, &set);
    end_set(&set, "objects");
}

/* --- key states --- */

/* What the digest covers of a key and all its copies. The numbers are big-endian. */
struct bound_key {
    uint8_t name[KM_FINGERPRINT_LEN]; /* its fingerprint; without one, its id */
    uint64_t lifted[3];               /* the restriction that a resumption lifts */
};

static_assert(KM_ID_LEN == KM_FINGERPRINT_LEN, "bound_key.name holds either");
static_assert(KM_SUBJECT_LINES_MAX >= 4 + 2 * (KM_OBJECTS_PER_COMMAND + OBJECTS_SHOWN_MAX),
              "approvers see every key");

struct state_change {
    struct object_set set;
    Kml__KeyStatus wanted;
    struct bound_key keys[KM_OBJECTS_PER_COMMAND];
    size_t n_keys;
    bool changes_any;

    /* About the current key, while its copies are visited: */
    bool has_secret;
    bool is_shown;
};

/* Returns the KM_PERMISSION_BIT values for changing a key that has the state `now`. */
static uint64_t permissions_to_change(const struct state_change *change, Kml__KeyStatus now)
{
    const Kml__KeyStatus *wanted = &change->wanted;
    uint64_t permissions = 0;

    if (change->set.subject->call->resumes_key &&
        (now.state != wanted->state || !now.may_process != !wanted->may_process))
        permissions |= KM_PERMISSION_BIT(KM_PERMISSION_RESUME);
    if (now.state != wanted->state && wanted->state > KML__KEY_STATUS__STATE__SUSPENDED)
        permissions |=
            KM_PERMISSION_BIT(KM_PERMISSION_REVOKE) | KM_PERMISSION_BIT(KM_PERMISSION_DESTROY);

    return permissions;
}

static void require_for_any_class(const struct object_set *set)
{
    for (enum km_permission permission = 0; permission < KM_N_PERMISSIONS; permission++)
        if (set->permissions & KM_PERMISSION_BIT(permission))
            km_subject_require_any_class(set->subject, permission);
}

/* Completes the current key, which has the state `status`. */
static void end_key(struct state_change *change, const uint8_t *name, Kml__KeyStatus status)
{
    struct km_subject *subject = change->set.subject;
    struct bound_key *key = &change->keys[change->n_keys++];
    char hex[KM_HEX_SIZE(sizeof(key->name))];

    memcpy(key->name, name, sizeof(key->name));
    if (subject->call->resumes_key) {
        key->lifted[0] = htobe64(status.state);
        key->lifted[1] = htobe64(status.may_process != 0);
        key->lifted[2] = htobe64(status.since_ms);
    }

    if (!change->is_shown)
        km_subject_say(subject, "public or destroyed key, fingerprint %s",
                       km_hex_encode(key->name, sizeof(key->name), hex, sizeof(hex)));

    change->has_secret = false;
    change->is_shown = false;
}

static void add_key_state(void *arg, Kml__KeyStatus status, struct km_fingerprint fingerprint,
                          const struct km_object *key)
{
    struct state_change *change = arg;

    change->set.permissions = permissions_to_change(change, status);
    change->changes_any |= change->set.permissions != 0;

    if (!key) {
        /* The state applies to the key if it is unwrapped later, whichever class it gets then. */
        if (!change->has_secret)
            require_for_any_class(&change->set);
        end_key(change, fingerprint.data, status);
        return;
    }

    bool has_fingerprint = fingerprint.len > 0;
    bool is_first_secret = key->class != CKO_PUBLIC_KEY && !change->has_secret;

    change->has_secret |= is_first_secret;
    change->is_shown |= add_to_set(&change->set, key, is_first_secret || !has_fingerprint);

    if (!has_fingerprint)
        end_key(change, key->id, status);
}

static int compare_keys(const void *a, const void *b)
{
    return memcmp(a, b, sizeof(struct bound_key));
}

/* The digest must not depend on the copies by which the request names its keys, or their order. */
static void omit_key_names(struct km_subject *subject)
{
    Kmw__KeySetState *request = km_call_alloc(subject->call, 1, sizeof(*request));

    if (!request) {
        subject->has_failed = true;
        return;
    }

    *request = *subject->call->in->key_state;
    request->n_ids = 0;
    request->fingerprint.len = 0;
    subject->request = &request->base;
}

static void bind_keys(struct state_change *change)
{
    struct km_subject *subject = change->set.subject;

    omit_key_names(subject);
    qsort(change->keys, change->n_keys, sizeof(change->keys[0]), compare_keys);
    km_subject_bind(subject, change->keys, change->n_keys * sizeof(change->keys[0]));
}

static const char *verb_of_state_change(const struct km_call *call)
{
    if (call->action == KM_ACTION_KEY_DEACTIVATE)
        return "permanently retire";
    if (call->action == KM_ACTION_KEY_REVOKE)
        return "permanently revoke";

    return km_key_state_wanted(call).may_process ? "partly resume" : "resume";
}

/* A client could keep an officer from revoking a key by rotating it, so the digest covers only the
 * versions whose restrictions a resumption lifts. */
static void describe_all_versions(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const Kml__Series *series = call->whole_key_series;
    const struct km_resolved_object *newest = &call->listed[call->n_listed - 1];
    const Kml__Metadata *metadata = newest->policy_object.metadata;

    if (call->resumes_key)
        km_subject_require(subject, KM_PERMISSION_RESUME, metadata);
    if (km_action_permission(call->action) == KM_PERMISSION_REVOKE) {
        km_subject_require(subject, KM_PERMISSION_REVOKE, metadata);
        km_subject_require(subject, KM_PERMISSION_DESTROY, metadata);
    }

    km_subject_say(subject, "this applies to all %zu versions of the key, and to their copies",
                   km_series_count(series));
    say_object(subject, "the newest is ", metadata, newest->stored->fingerprint);

    omit_key_names(subject);
    km_subject_bind(subject, series->id.data, series->id.len);

    for (size_t i = 0; i < series->n_versions && call->resumes_key; i++) {
        struct km_version_state now;

        if (!km_key_state_of_version(call, series->versions[i], &now) ||
            now.status.state == KML__KEY_STATUS__STATE__ACTIVE)
            continue;

        const uint64_t lifted[] = {htobe64(series->versions[i]->number), htobe64(now.status.state),
                                   htobe64(now.status.may_process != 0),
                                   htobe64(now.status.since_ms)};
        km_subject_bind(subject, lifted, sizeof(lifted));
    }
}

void km_subject_of_key_state(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const struct km_fingerprint fingerprint = km_key_state_fingerprint(call);
    struct state_change change = {.set.subject = subject, .wanted = km_key_state_wanted(call)};
    char hex[KM_HEX_SIZE(KM_FINGERPRINT_LEN)];

    subject->is_commenting = true;
    km_hex_encode(fingerprint.data, fingerprint.len, hex, sizeof(hex));
    km_subject_say(subject, "%s %s%s in token '%s'", verb_of_state_change(call),
                   *hex ? "key " : "keys", hex, call->token.label);

    if (change.wanted.may_process)
        km_subject_say(subject, "the key may then verify, decrypt and unwrap");
    else
        km_subject_allow_repetition(subject);

    if (call->whole_key_series) {
        describe_all_versions(subject);
        return;
    }

    if (call->in->key_state->version > 0)
        km_subject_say(subject, "this applies only to version %u", call->in->key_state->version);

    km_key_state_each(call, add_key_state, &change);
    end_set(&change.set, "copies and public halves of these keys");
    bind_keys(&change);

    /* The handler will resume the key even if another request has just done so. */
    if (call->resumes_key && !change.changes_any)
        km_subject_require_any_class(subject, KM_PERMISSION_RESUME);
}

void km_subject_of_version_revocation(struct km_subject *subject)
{
    Kml__KeyStatus wanted;
    const struct km_resolved_object *key = km_rotate_revoked_version(subject->call, &wanted);
    char name[NAME_SIZE];

    if (!key || key->stored->state == wanted.state)
        return;

    const Kml__Metadata *metadata = key->policy_object.metadata;
    bool is_replaced = subject->call->action == KM_ACTION_KEY_REPLACE;

    km_subject_require(subject, KM_PERMISSION_REVOKE, metadata);
    km_subject_require(subject, KM_PERMISSION_DESTROY, metadata);
    km_subject_allow_repetition(subject);
    km_subject_bind(subject, key->stored->id, KM_ID_LEN);

    subject->is_commenting = true;
    km_subject_say(subject, "permanently %s version %u of %s in token '%s'",
                   is_replaced ? "revoke" : "retire", key->policy_object.version.number,
                   name_of(metadata, name), subject->call->token.label);
    say_object(subject, "", metadata, key->stored->fingerprint);

    if (is_replaced)
        km_subject_say(subject, "it is marked as compromised, and the key gets a new version");
    km_subject_say(subject, "the revoked version and its copies may then %s",
                   wanted.may_process ? "only verify, decrypt and unwrap" : "not be used at all");
}

/* --- export --- */

/* An application's own session keys and the secrets that it derives, such as those of a TLS
 * connection, need no approval. Session copies and unwrapped keys do. */
static void require_export(struct km_subject *subject, const struct km_resolved_object *object)
{
    const Kml__Metadata *metadata = object->policy_object.metadata;

    if (object->record.seal.len > 0 && metadata->scope == KML__METADATA__SCOPE__FULL)
        km_subject_require(subject, KM_PERMISSION_EXPORT, metadata);
}

void km_subject_of_reading(struct km_subject *subject)
{
    const struct km_resolved_object *object = subject->call->keys[KM_KEY_MAIN];

    require_export(subject, object);
    summarize(subject, "read the value of", object);
    if (object->policy_object.version.mode != KML__SERIES__MODE__NONE)
        km_subject_say(subject, "version %u", object->policy_object.version.number);
}

void km_subject_of_wrapping(struct km_subject *subject)
{
    const struct km_call *call = subject->call;

    require_export(subject, call->keys[KM_KEY_TARGET]);
    summarize(subject, "export a wrapped copy of", call->keys[KM_KEY_TARGET]);
    add_resolved(subject, "wrapped under ", call->keys[KM_KEY_MAIN]);
    km_subject_say(subject, "mechanism %s", call->mech->name);
}

/* True if the call could reveal keys that are derived from the secret key `base`. No later request
 * with a derived session key needs approval, so all that such a key allows counts now. */
static bool reveals_derived_keys(const struct km_call *call, const struct km_resolved_object *base)
{
    const struct km_policy_request request = {.mech = call->mech,
                                              .param = call->param,
                                              .drafts = call->drafts,
                                              .n_drafts = call->n_drafts};

    if (!base || base->policy_object.metadata->class_ != CKO_SECRET_KEY)
        return false;

    for (size_t i = 0; i < call->n_drafts; i++) {
        const Kml__Metadata *result = call->drafts[i];

        if (result->is_session && (km_metadata_bool(result, CKA_EXTRACTABLE, true) ||
                                   km_metadata_bool(result, CKA_DERIVE, false)))
            return true;
    }

    return km_separation_may_reveal(&request, base->policy_object.metadata);
}

void km_subject_of_derivation(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const struct km_resolved_object *base = call->keys[KM_KEY_MAIN];
    const struct km_resolved_object *other = call->keys[KM_KEY_OTHER];
    bool reveals_base = km_lineage_reveals_base(call->mech, base->policy_object.metadata);

    if (reveals_base || reveals_derived_keys(call, base))
        require_export(subject, base);
    if (other && (reveals_base || reveals_derived_keys(call, other)))
        require_export(subject, other);

    summarize(subject, reveals_base ? "derive a key that reveals" : "reveal keys derived from",
              base);
    if (other)
        add_resolved(subject, "and ", other);

    km_subject_say(subject, "mechanism %s", call->mech->name);
}

void km_subject_of_unwrapping(struct km_subject *subject)
{
    const struct km_call *call = subject->call;
    const struct km_resolved_object *key = call->keys[KM_KEY_MAIN];
    const struct km_policy_request request = {
        .action = call->action,
        .mech = call->mech,
        .param = call->param,
        .key = &key->policy_object,
        .drafts = call->drafts,
        .n_drafts = call->n_drafts,
    };

    if (km_separation_may_reveal(&request, key->policy_object.metadata))
        require_export(subject, key);

    summarize(subject, "reveal keys wrapped under", key);
    km_subject_say(subject, "mechanism %s", call->mech->name);
}
