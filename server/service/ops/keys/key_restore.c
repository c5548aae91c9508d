/* SPDX-License-Identifier: Apache-2.0
 *
 * KeyRestore: adds objects from a backup or from the trash to a token. The caller can choose among
 * the objects that this cluster has tagged or kept for a token with this label, but can neither
 * read nor alter them. The store gives them their states and their places among the versions. Runs
 * on a thread that may block.
 */
#include "common/crypto/cert.h"
#include "common/pkcs11/secret_object.h"
#include "common/util/clock.h"
#include "common/util/sha256.h"
#include "common/wire/message.h"
#include "server/backend/hsm.h"
#include "server/backend/router.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/recovery/backup_object.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/ops/operations.h"
#include "server/store/store_certificate.h"
#include "server/store/store_identity.h"
#include "server/store/store_trash.h"

#include <string.h>
#include <sys/param.h>

#define NEW_LABEL_MAX 255
#define NEW_ID_LEN 16
#define HOLDERS_MAX 64 /* of one label or CKA_ID, that are fetched at a time */

/* call->prepared.extra is an array of these, one for each object of the request. */
struct item {
    Kml__BackupObject *source; /* NULL for an object in the trash */
    const Kml__Object *old;    /* its record there */
    Kml__BackupDescription *description;
    Kml__Metadata *metadata; /* as the object returns */
    struct km_policy_object facts;
    struct km_fingerprint fingerprint;
    bool is_missing;
    bool has_relatives; /* the token has another version of its key, or its private key */
    bool is_from_erased_token;
    bool is_label_free;          /* no object of the token has it */
    Kml__KeyStatus__State state; /* in which it would return */
    Kml__KeyStatus status;       /* see inherit_state */
    Kml__Object record;
    Kml__Restoration restoration;
    struct km_identity creator;
};

static bool is_from_trash(const struct km_call *call)
{
    return call->in->key_restore->n_trash_ids > 0;
}

static size_t count_items(const struct km_call *call)
{
    return call->in->key_restore->n_objects + call->in->key_restore->n_trash_ids;
}

static enum km_flow refuse(struct km_call *call, const struct item *item, const char *constant)
{
    char name[KM_SUBJECT_NAME_SIZE];

    km_error_set_constant(&call->error, constant);
    km_error_amend(&call->error, "%s %s", km_subject_object_alias(item->metadata, name),
                   call->error.cause);
    return km_call_error(call, CKR_ACTION_PROHIBITED, &call->error);
}

static enum km_flow parse_restore(struct km_call *call)
{
    const Kmw__KeyRestore *in = call->in->key_restore;

    if (is_from_trash(call))
        call->parsed.operation = KM_OPERATION_DESTRUCTION_CANCEL;

    if (in->n_objects > 0 && is_from_trash(call))
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a request restores objects from one source");
    if (count_items(call) == 0 || count_items(call) > KM_OBJECTS_PER_COMMAND)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a request restores 1 to 64 objects");
    if (strlen(in->new_label) > NEW_LABEL_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "--new-label has at most 255 bytes");
    return KM_FLOW_CONTINUE;
}

/* --- prepare --- */

/* Whoever has a replaced master key must not tag a later record for a token of their own. An HSM's
 * seal names no master key, but it covers the time of creation. */
static enum km_flow check_age(struct km_call *call, const struct item *item, uint32_t generation)
{
    const ProtobufCBinaryData *seal = &item->old->seal;
    const uint8_t *check = km_seal_master_check(seal->data, seal->len);
    KM_CLEANUP(km_message_freep)
    Kml__ClusterState *cluster = km_store_cluster(call->service->store);
    const Kml__MasterKeyState *keys = km_cluster_master_key(cluster);
    size_t age = keys->mac_generation - generation;
    bool is_covered = false;

    if (age == 0 || seal->len == 0)
        return KM_FLOW_CONTINUE;

    /* old_keys has the newest first, so start at the backup's master key. */
    for (size_t i = age - 1; !is_covered && i < keys->n_old_keys; i++)
        is_covered = check ? km_master_check_is(keys->old_keys[i]->check, check)
                           : item->metadata->created_ms < keys->old_keys[i]->replaced_ms;

    if (!is_covered)
        return refuse(call, item,
                      "is newer than the backup's master key" KM_REMEDY "use a newer backup");
    return KM_FLOW_CONTINUE;
}

/* Accepts a tag under any master key that is not retired. */
static enum km_flow check_tag(struct km_call *call, const struct item *item)
{
    struct km_service *service = call->service;
    uint8_t *key = km_call_alloc(call, KM_BACKUP_TAG_KEY_LEN, 1); /* the call wipes it */

    KM_CHECK_MEMORY(call, key);

    for (uint32_t generation = km_store_mac_generation(service->store);
         km_store_is_generation_recent(service->store, generation, 0 /* since_ms */);
         generation--) {
        KM_STEP(km_call_backend(call, km_backup_tag_key(service->backend, generation, key), NULL));
        if (km_backup_object_is_authentic(item->source, key))
            return check_age(call, item, generation);
    }

    return km_call_rv(call, CKR_ARGUMENTS_BAD,
                      "the backup is from another cluster or was altered, or its master key or the "
                      "one given with --reseal is retired or wrong" KM_REMEDY
                      "--reseal takes the file that master_key names in server.conf");
}

static enum km_flow decode(struct km_call *call, ProtobufCBinaryData packed, struct item *ret)
{
    Kml__BackupObject *source = km_message_decode(&kml__backup_object__descriptor,
                                                  &call->arena.allocator, packed.data, packed.len);
    Kml__BackupDescription *description = NULL;

    if (source)
        description =
            km_message_decode(&kml__backup_description__descriptor, &call->arena.allocator,
                              source->description.data, source->description.len);
    if (source && !description &&
        km_message_check(&kml__backup_description__descriptor, source->description.data,
                         source->description.len, NULL) == KM_ERR_UNSUPPORTED)
        return km_call_rv(call, CKR_FUNCTION_NOT_SUPPORTED,
                          "a newer release described an object of the backup" KM_REMEDY
                          "upgrade the servers");
    if (!description || !source->record || !description->place ||
        description->place->series.len != KM_ID_LEN ||
        !km_metadata_is_well_formed(source->record->metadata, false /* is_session */))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "an object of the backup was altered" KM_REMEDY "use another backup");

    ret->source = source;
    ret->description = description;
    ret->old = source->record;
    return KM_FLOW_CONTINUE;
}

static enum km_flow take_from_trash(struct km_call *call, ProtobufCBinaryData id, struct item *ret)
{
    KM_CLEANUP(km_trashed_fini) struct km_trashed trashed = {0};

    if (id.len != KM_ID_LEN || !km_store_trashed(call->service->store, id.data, &trashed)) {
        KM_STEP(km_change_replay(call)); /* an earlier attempt may have been applied just now */
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID,
                          "the object was erased or is back already" KM_REMEDY
                          "see `keymoot key list`");
    }

    const Kml__Object record = km_object_record(trashed.object);
    ProtobufCBinaryData packed;

    /* Later steps point the description's fields elsewhere, so it must be in the arena. */
    KM_STEP(km_call_encode(call, &trashed.entry->description->base, &packed));
    ret->description =
        kml__backup_description__unpack(&call->arena.allocator, packed.len, packed.data);
    ret->old = km_call_copy(call, &record, sizeof(record));
    KM_CHECK_MEMORY(call, ret->description && ret->old &&
                              km_call_own_object(call, KM_TAKE(trashed.object)));
    return KM_FLOW_CONTINUE;
}

/* Reads the request's object at position `at`. */
static enum km_flow read_item(struct km_call *call, size_t at, struct item *ret)
{
    const Kmw__KeyRestore *in = call->in->key_restore;

    if (is_from_trash(call))
        KM_STEP(take_from_trash(call, in->trash_ids[at], ret));
    else
        KM_STEP(decode(call, in->objects[at], ret));

    ret->metadata = km_metadata_unpack(ret->old);
    KM_CHECK_MEMORY(call, ret->metadata && km_call_own_message(call, &ret->metadata->base));

    if (ret->source)
        KM_STEP(check_tag(call, ret));
    if (!km_token_label_equal(ret->description->token, call->resolved.token.label))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "an object returns only to a token with the label that it had");

    ret->facts.metadata = ret->metadata;
    ret->fingerprint = km_fingerprint_of_metadata(ret->metadata);
    return KM_FLOW_CONTINUE;
}

/* The series of a secret follows from its name and the token's id, which may be a new one. */
static enum km_flow find_secret_series(struct km_call *call, struct item *item)
{
    const ProtobufCBinaryData *label = km_metadata_value(item->metadata, CKA_LABEL);
    char name[KM_SECRET_NAME_MAX + 1] = "";
    struct km_named_secret secret;

    if (label && label->len > 0)
        snprintf(name, sizeof(name), "%.*s", (int)label->len, (const char *)label->data);

    KM_STEP(km_named_secret_lookup(call, name, &secret));
    memcpy(item->description->place->series.data, secret.id, KM_ID_LEN);
    return KM_FLOW_CONTINUE;
}

static enum km_flow set_label(struct km_call *call, struct item *item, ProtobufCBinaryData label)
{
    Kml__Metadata *old = km_message_dup(&item->metadata->base);

    if (!old || !km_call_own_message(call, &old->base) ||
        km_metadata_put(item->metadata, CKA_LABEL, label.data, label.len) ||
        km_class_inherit(old, item->metadata))
        return km_call_no_memory(call);
    return KM_FLOW_CONTINUE;
}

static bool is_issuer(const struct item *item)
{
    const ProtobufCBinaryData *id = km_metadata_value(item->metadata, CKA_ID);

    return item->metadata->class_ == CKO_CERTIFICATE && id && km_cert_issuer_key(*id);
}

/* A version that joins an existing key gets that key's label, which may have changed. */
static enum km_flow choose_label(struct km_call *call, struct item *item)
{
    const ProtobufCBinaryData wanted = km_text_bytes(call->in->key_restore->new_label);
    const uint8_t *id = item->description->place->series.data;
    struct km_resolved_object relative = {0};
    const Kml__Series *series;

    KM_STEP(km_call_series(call, id, &series));
    if (series)
        KM_STEP(km_resolve_version(call, id, km_series_last(series)->number, &relative));

    if (relative.stored) {
        const ProtobufCBinaryData *label =
            km_metadata_value(relative.policy_object.metadata, CKA_LABEL);

        item->has_relatives = true;
        if (wanted.len > 0 && !(label && km_bytes_equal(*label, wanted)))
            return refuse(call, item, "joins a key that exists" KM_REMEDY "leave out --new-label");
        return label ? set_label(call, item, *label) : KM_FLOW_CONTINUE;
    }

    /* Applications expect only the key's own certificate under its label. */
    if (wanted.len == 0 || is_issuer(item))
        return KM_FLOW_CONTINUE;
    if (km_metadata_is_named_secret(item->metadata))
        return refuse(call, item, "keeps its name" KM_REMEDY "leave out --new-label");

    const struct km_key_class *class =
        km_policy_classify(call->policy, call->resolved.token.label, wanted.data, wanted.len);
    if (class && class != km_call_class_of(call, item->metadata))
        return refuse(call, item,
                      "cannot have a label of another class" KM_REMEDY
                      "choose another --new-label");

    /* An officer may take a key from a backup out of its namespace, but undoing must not. */
    if (is_from_trash(call) && item->metadata->namespace_tag != 0 &&
        !memchr(wanted.data, '/', wanted.len))
        return refuse(call, item,
                      "belongs to a KMIP client, which would not find it" KM_REMEDY
                      "give --new-label as NAMESPACE/NAME");

    KM_STEP(set_label(call, item, wanted));
    if (km_draft_leaves_namespace(item->metadata))
        return refuse(call, item,
                      "cannot move to another namespace" KM_REMEDY "choose another --new-label");
    return KM_FLOW_CONTINUE;
}

static bool has_label(const Kml__Metadata *object)
{
    const ProtobufCBinaryData *label = km_metadata_value(object, CKA_LABEL);

    return label && label->len > 0;
}

static bool is_in_series_of(const struct km_call *call, const struct item *item,
                            const struct km_object *other)
{
    const struct km_version version = km_store_version_of(call->service->store, other->id);

    return memcmp(version.series, item->description->place->series.data, KM_ID_LEN) == 0;
}

/* True if applications that find `holder` by the attribute `type` could get `item` instead. */
static bool is_rival(const struct km_call *call, const struct item *item, CK_ATTRIBUTE_TYPE type,
                     const struct km_object *stored, const Kml__Metadata *holder)
{
    const Kml__Metadata *metadata = item->metadata;
    bool is_same_class = holder->class_ == metadata->class_;
    bool is_older = holder->created_ms <= item->description->time_ms;
    bool is_from_same_backup = holder->backup_ms == item->description->time_ms;
    bool is_same_key =
        item->fingerprint.len > 0 &&
        memcmp(stored->fingerprint.data, item->fingerprint.data, KM_FINGERPRINT_LEN) == 0;
    bool has_new_label = metadata->backup_ms == 0; /* see draft() */
    bool has_returned = holder->is_restored || holder->backup_ms != 0;

    /* Objects may share their names again if they did in the backup; but see is_taken. */
    if (is_from_same_backup && !has_new_label)
        return false;

    /* An application that destroys a key can leave its public key behind. */
    if (is_from_trash(call) && is_in_series_of(call, item, stored))
        return false;
    if (type == CKA_LABEL && km_metadata_is_key(metadata))
        return is_same_class ||
               (km_metadata_is_key(holder) && (!is_older || (has_new_label && !is_same_key)));

    /* Java names a key by its CKA_ID alone, and can give that to an older key. */
    if (type == CKA_ID && is_from_trash(call) && is_same_class && !is_same_key &&
        km_metadata_is_secret_or_private_key(holder))
        return true;
    if (is_older && (!has_returned || is_from_same_backup))
        return false;

    /* A key's versions, its public key and its certificate may have its CKA_ID. */
    if (type == CKA_ID && km_metadata_is_secret_or_private_key(holder))
        return (km_metadata_is_key(metadata) || has_new_label) &&
               (has_label(holder) ? !km_metadata_same_value(holder, metadata, CKA_LABEL)
                                  : !is_in_series_of(call, item, stored)) &&
               (is_same_class || !is_same_key);
    if (!is_same_class || km_metadata_is_key(metadata))
        return false;
    if (type == CKA_ID || holder->class_ != CKO_CERTIFICATE)
        return true;

    /* A label finds only the certificate of a key's current version. */
    struct km_store *store = call->service->store;
    KM_CLEANUP(km_object_unrefp)
    const struct km_object *key = km_store_certificate_key(
        store, call->resolved.token.id, km_bytes(stored->metadata, stored->metadata_len));

    return !key || km_store_version_of(store, key->id).mode == KML__SERIES__MODE__NONE;
}

/* True if the token has a rival of `item` for CKA_LABEL or CKA_ID. May set item->is_label_free. */
static bool is_taken(const struct km_call *call, struct item *item, CK_ATTRIBUTE_TYPE type)
{
    Kml__Attr *name = (Kml__Attr *)km_metadata_find(item->metadata, type);
    const struct km_object *found[HOLDERS_MAX];
    size_t n_same_class = 0;
    bool has_rival = false;
    bool has_more = true;
    uint8_t cursor[KM_ID_LEN];
    const uint8_t *after = NULL;

    /* The versions of a secret share its name, and an issuer's CKA_ID names its key. */
    if (!name || name->value.len == 0 || km_metadata_belongs_to_secret(item->metadata) ||
        is_issuer(item))
        return false;

    while (has_more && !has_rival) {
        size_t n = km_store_find(call->service->store, call->resolved.token.id, &name, 1,
                                 true /* with_private */, after, found, HOLDERS_MAX, &has_more);
        for (size_t i = 0; i < n; i++) {
            KM_CLEANUP(km_message_freep) Kml__Metadata *holder = km_stored_metadata(found[i]);

            has_rival |= !holder || is_rival(call, item, type, found[i], holder);
            n_same_class += holder && holder->class_ == item->metadata->class_;
            after = memcpy(cursor, found[i]->id, KM_ID_LEN);
            km_object_unref(found[i]);
        }
    }

    item->is_label_free |= type == CKA_LABEL && !after;

    /* A key that has its label to itself may be in use under it, whatever the backup had. */
    if (type == CKA_LABEL && km_metadata_is_secret_or_private_key(item->metadata) &&
        !is_from_trash(call))
        has_rival |= n_same_class == 1;
    return has_rival;
}

/* With --new-label, a CKA_ID that is taken changes too. The new one is computed from the old one
 * and the label, so that a key pair and its certificate keep sharing it. */
static enum km_flow choose_id(struct km_call *call, struct item *item)
{
    const char *label = call->in->key_restore->new_label;
    uint8_t hashes[2][KM_SHA256_LEN];
    uint8_t id[KM_SHA256_LEN];

    if (label[0] == '\0' || !is_taken(call, item, CKA_ID))
        return KM_FLOW_CONTINUE;

    const ProtobufCBinaryData *old = km_metadata_value(item->metadata, CKA_ID);
    km_sha256(old->data, old->len, hashes[0]);
    km_sha256(label, strlen(label), hashes[1]);
    km_sha256(hashes, sizeof(hashes), id);

    KM_CHECK_MEMORY(call, km_metadata_put(item->metadata, CKA_ID, id, NEW_ID_LEN) == KM_OK);
    return KM_FLOW_CONTINUE;
}

/* A KMIP client may have revoked the key after the backup. */
static enum km_flow keep_client_revocation(struct km_call *call, struct item *item)
{
    Kml__Metadata *key = item->metadata;
    CK_ULONG revocation = km_store_client_revocation(call->service->store, key->id.data);

    if (!is_from_trash(call) && revocation > km_metadata_ulong(key, CKA_KEYMOOT_REVOCATION, 0))
        KM_CHECK_MEMORY(call, !km_metadata_put_ulong(key, CKA_KEYMOOT_REVOCATION, revocation));

    item->state = (Kml__KeyStatus__State)km_metadata_ulong(key, CKA_KEYMOOT_REVOCATION, 0);
    return KM_FLOW_CONTINUE;
}

static enum km_flow draft(struct km_call *call, struct item *item)
{
    Kml__Metadata *metadata = item->metadata;

    item->is_missing = !km_service_has_object(call->service, metadata->id.data);
    item->is_from_erased_token =
        metadata->token_instance != call->resolved.token.instance ||
        memcmp(metadata->token.data, call->resolved.token.id, KM_ID_LEN) != 0;

    memcpy(metadata->token.data, call->resolved.token.id, KM_ID_LEN);
    metadata->token_instance = call->resolved.token.instance;
    metadata->is_restored |= !is_from_trash(call);
    metadata->backup_ms =
        call->in->key_restore->new_label[0] == '\0' ? item->description->time_ms : 0;

    /* Session keys that were made from the object ended with it, and must not work again. */
    metadata->revised = ++metadata->version;

    if (km_metadata_is_named_secret(metadata))
        KM_STEP(find_secret_series(call, item));
    return item->is_missing ? keep_client_revocation(call, item) : KM_FLOW_CONTINUE;
}

/* If a pair was first rotated after the backup, its series has the id of the private key. A public
 * key with a label of its own stays outside, because joining would rename it. */
static void join_pair(struct item *public_key, const struct item *private_key)
{
    bool is_pair =
        public_key->metadata->class_ == CKO_PUBLIC_KEY &&
        private_key->metadata->class_ == CKO_PRIVATE_KEY &&
        !memcmp(public_key->fingerprint.data, private_key->fingerprint.data, KM_FINGERPRINT_LEN);
    bool was_rotated = public_key->description->place->mode != KML__SERIES__MODE__NONE ||
                       private_key->description->place->mode != KML__SERIES__MODE__NONE;

    if (public_key->is_missing && is_pair && !was_rotated &&
        km_metadata_same_value(public_key->metadata, private_key->metadata, CKA_LABEL))
        public_key->description->place->series = private_key->metadata->id;
}

static enum km_flow prepare_restore(struct km_call *call)
{
    const size_t n = count_items(call);
    struct item *items = km_call_alloc(call, n, sizeof(*items));

    KM_CHECK_MEMORY(call, items);

    KM_STEP(km_call_sync(call));

    for (size_t i = 0; i < n; i++) {
        KM_STEP(read_item(call, i, &items[i]));
        KM_STEP(draft(call, &items[i]));

        for (size_t j = 0; j < i; j++) {
            bool is_same_time = items[j].description->time_ms == items[i].description->time_ms;

            if ((!is_same_time && !is_from_trash(call)) ||
                km_bytes_equal(items[j].metadata->id, items[i].metadata->id))
                return km_call_rv(call, CKR_ARGUMENTS_BAD,
                                  "a request restores distinct objects of one backup");

            join_pair(&items[i], &items[j]);
            join_pair(&items[j], &items[i]);
        }
    }

    for (size_t i = 0; i < n; i++) {
        if (items[i].is_missing) {
            KM_STEP(choose_label(call, &items[i]));
            KM_STEP(choose_id(call, &items[i]));
        }
    }

    if (!is_from_trash(call))
        km_call_audit_number(call, "backup_time_ms", items[0].description->time_ms);
    call->prepared.extra = items;
    return KM_FLOW_CONTINUE;
}

static void effects_of_restore(struct km_call *call, struct km_effects *effects)
{
    const struct item *items = call->prepared.extra;

    for (size_t i = 0; i < count_items(call); i++) {
        km_effects_add(effects, (struct km_effect){.action = KM_ACTION_RESUME,
                                                   .object = &items[i].facts,
                                                   .is_routine = !items[i].is_missing});

        /* The object comes under other PINs than those that protected it. */
        if (items[i].is_missing && items[i].is_from_erased_token)
            km_effects_add(effects, (struct km_effect){.action = KM_ACTION_RESET_PIN});
    }
}

/* --- check --- */

/* A token keeps its states when it is initialized with another label, so look in all tokens. */
static bool is_revoked_elsewhere(const struct km_call *call, const struct item *item,
                                 struct km_state_name name)
{
    struct km_key_location location;

    return item->is_from_erased_token &&
           km_store_locate_key(call->service->store, name, &location) && location.is_revoked &&
           memcmp(location.token.id, call->resolved.token.id, KM_ID_LEN) != 0;
}

/* The store checks the call's own token when it applies the command. */
static bool is_whole_key_revoked_elsewhere(const struct km_call *call, const struct item *item)
{
    const Kml__VersionPlace *place = item->description->place;
    const ProtobufCBinaryData *label = km_metadata_value(item->metadata, CKA_LABEL);

    for (size_t i = 0; i < place->n_key_names; i++)
        if (is_revoked_elsewhere(call, item, km_state_name_from(place->key_names[i])))
            return true;

    if (label && km_metadata_is_named_secret(item->metadata))
        return is_revoked_elsewhere(call, item,
                                    km_secret_state_name(call->resolved.token.label, *label));
    return is_revoked_elsewhere(call, item, km_series_state_name(place->series.data));
}

/* A token that was reinitialized under another label has kept the states of its former keys. Gives
 * `item` its state from there. Returns false if the state is in some other token. */
static bool inherit_state(const struct km_call *call, struct item *item, struct km_state_name name)
{
    struct km_store *store = call->service->store;
    KM_CLEANUP(km_message_freep) Kml__Metadata *old = km_metadata_unpack(item->old);
    struct km_token former;

    if (!is_from_trash(call) || !old || !km_store_token(store, old->token.data, &former))
        return false;

    item->status = km_store_status(store, former.id, name);
    if (item->status.state == KML__KEY_STATUS__STATE__ACTIVE)
        return false;

    item->description->status = &item->status;
    return true;
}

static bool is_adopted_again(const struct km_call *call, const struct item *item)
{
    struct km_key_location location;

    return km_store_locate_key(call->service->store, km_state_name_of(item->fingerprint, NULL),
                               &location) &&
           !location.is_revoked;
}

static enum km_flow make_record(struct km_call *call, struct item *item)
{
    struct km_backend *backend = call->service->backend;
    Kml__Object old = *item->old;
    Kml__Object *record = &item->record;
    struct km_error error = {0};

    kml__object__init(record);
    if (!km_metadata_has_sealed_value(item->metadata))
        return km_call_encode(call, &item->metadata->base, &record->metadata);

    if (!is_from_trash(call) && (km_hsm_is_native(&old) || km_hsm_is_adopted(&old)))
        return refuse(
            call, item,
            "is a native or adopted HSM key, which no backup holds" KM_REMEDY
            "if it was adopted, or lost in a restore of the cluster, use `keymoot hsm adopt`");
    if (km_hsm_is_adopted(&old) && is_adopted_again(call, item))
        return refuse(call, item, "has been adopted again" KM_REMEDY "see `keymoot key list`");
    if (!km_store_has_keyset_of(call->service->store, &old.seal))
        return refuse(call, item,
                      "needs an HSM key set that is retired" KM_REMEDY "use a newer backup");

    enum km_backend_result result =
        km_backend_reseal(backend, &old, item->metadata, record, &error);
    if (result == KM_BE_BAD_RECORD && km_seal_is_hsm(&old.seal))
        return refuse(call, item, "is damaged" KM_REMEDY "use another backup");
    if (result == KM_BE_BAD_RECORD)
        return refuse(call, item,
                      "needs a master key that is retired" KM_REMEDY
                      "use a newer backup, or give the current master key's file with --reseal");
    KM_STEP(km_call_backend(call, result, &error));

    bool is_owned = km_call_own(call, record->metadata.data, record->metadata.len);
    is_owned &= km_call_own(call, record->seal.data, record->seal.len);
    return is_owned ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static void add_restoration(const struct km_call *call, struct item *item, Kml__ObjectCreate *body)
{
    const Kml__Metadata *metadata = item->metadata;
    Kml__Restoration *restoration = &item->restoration;

    kml__restoration__init(restoration);
    restoration->id = metadata->id;
    restoration->place = item->description->place;
    restoration->status = item->description->status;
    restoration->is_doubtful = is_whole_key_revoked_elsewhere(call, item);
    restoration->is_from_trash = is_from_trash(call);
    restoration->created_ms = metadata->created_ms;
    restoration->creator = metadata->owner;
    if (km_identity_parse(metadata->owner, &item->creator) == KM_OK)
        restoration->creator = item->creator.who;

    /* A key that still has other objects holds its names already. */
    if (!item->has_relatives) {
        restoration->needs_unused_label =
            (item->is_label_free && km_metadata_is_key(metadata)) ||
            km_class_requires_unique(call->policy, &call->resolved.token, metadata);
        restoration->needs_unused_id =
            km_class_needs_unused_id(call->policy, &call->resolved.token, NULL, metadata);
    }

    body->restorations[body->n_restorations++] = restoration;
}

static enum km_flow build_command(struct km_call *call)
{
    const size_t n = count_items(call);
    struct item *items = call->prepared.extra;
    Kml__ObjectCreate *body = km_call_alloc(call, 1, sizeof(*body));
    Kml__Object **records = km_call_alloc(call, n, sizeof(*records));
    Kml__Restoration **restorations = km_call_alloc(call, n, sizeof(*restorations));

    KM_CHECK_MEMORY(call, body && records && restorations);

    kml__object_create__init(body);
    body->objects = records;
    body->restorations = restorations;

    for (struct item *item = items; item < items + n; item++) {
        if (!item->is_missing)
            continue;

        const struct km_state_name name =
            km_state_name_of(item->fingerprint, item->metadata->id.data);
        if (is_revoked_elsewhere(call, item, name) && !inherit_state(call, item, name))
            return refuse(call, item,
                          "is suspended or revoked in another token, so it cannot return");

        if (!item->has_relatives && is_taken(call, item, CKA_LABEL))
            return refuse(call, item,
                          "would make the label of an object in the token ambiguous" KM_REMEDY
                          "restore it alone, with --new-label");
        if (is_taken(call, item, CKA_ID))
            return refuse(call, item,
                          "would make the CKA_ID of an object in the token ambiguous" KM_REMEDY
                          "restore it alone, with --new-label, which may be the label that it has");

        KM_STEP(make_record(call, item));
        records[body->n_objects++] = &item->record;
        add_restoration(call, item, body);
    }

    call->prepared.create_command = body;
    return KM_FLOW_CONTINUE;
}

/* Builds and tries the command now, so that nobody is asked to approve one that would fail. */
static enum km_flow check_restore(struct km_call *call)
{
    struct km_trial trial;

    KM_STEP(build_command(call));
    if (call->prepared.create_command->n_objects == 0 || call->in->key_restore->is_continuation)
        return KM_FLOW_CONTINUE;

    Kml__ObjectCreate body = *call->prepared.create_command;
    const Kml__Command command = km_command_of(&body.base);
    KM_STEP(km_call_try(call, &command, &trial));

    struct item *items = call->prepared.extra;
    for (size_t i = 0, at = 0; i < count_items(call); at += items[i++].is_missing)
        if (items[i].is_missing)
            items[i].state = MAX(items[i].state, trial.states[at]);
    return KM_FLOW_CONTINUE;
}

static void describe_restore(struct km_subject *subject)
{
    static const Kmw__KeyRestore no_fields = KMW__KEY_RESTORE__INIT;
    const struct km_call *call = subject->call;
    const struct item *items = call->prepared.extra;
    bool has_new_token = false;
    char date[KM_UTC_TEXT_MAX];
    char text[64];

    km_subject_say(subject, "restore objects to token '%s' %s %s", call->resolved.token.label,
                   is_from_trash(call) ? "that were destroyed at" : "from the backup of",
                   km_utc_format(items[0].description->time_ms, date));

    /* Bind the tags instead of the request, whose seals differ in each run with --reseal. */
    subject->request = &no_fields.base;
    km_subject_bind(subject, call->in->key_restore->new_label,
                    strlen(call->in->key_restore->new_label));

    for (size_t i = 0; i < count_items(call); i++) {
        if (items[i].source)
            km_subject_bind(subject, items[i].source->tag.data, KM_BACKUP_TAG_LEN);
        else
            km_subject_bind(subject, items[i].metadata->id.data, KM_ID_LEN);
        if (!items[i].is_missing)
            continue;

        /* Point out an extractable key, because its owner may have restricted it since. */
        bool is_extractable = km_metadata_bool(items[i].metadata, CKA_EXTRACTABLE, false);
        snprintf(text, sizeof(text), "version %u of %s", items[i].description->place->number,
                 is_extractable ? "the extractable " : "");
        km_subject_say_object(subject, text, items[i].metadata, items[i].fingerprint);
        has_new_token |= items[i].is_from_erased_token;
    }

    if (has_new_token)
        km_subject_say(subject, "their token was erased; this one has other PINs and belongs to %s",
                       call->resolved.token.owner);
}

/* --- execute --- */

/* Describes the object as the token would list it. A key that exists keeps its current version. */
static enum km_flow predict(struct km_call *call, const struct item *item, Kmw__KeyInfo **ret)
{
    const Kml__VersionPlace *place = item->description->place;
    const ProtobufCBinaryData *label = km_metadata_value(item->metadata, CKA_LABEL);
    Kmw__KeyInfo *info = km_call_alloc(call, 1, sizeof(*info));
    const Kml__Series *series;

    KM_CHECK_MEMORY(call, info);
    KM_STEP(km_call_series(call, place->series.data, &series));

    kmw__key_info__init(info);
    info->id = item->metadata->id;
    info->class_ = item->metadata->class_;
    if (label)
        info->label = *label;
    info->state = (Kmw__KeyState)item->state;
    info->series = place->series;
    info->key_version = place->number;
    info->is_current = place->number ==
                       (series && !km_series_is_implied(series) ? series->current : place->current);

    *ret = info;
    return KM_FLOW_CONTINUE;
}

static enum km_flow report_missing(struct km_call *call, const struct item *items, size_t n)
{
    Kmw__KeyRestoreReply out = KMW__KEY_RESTORE_REPLY__INIT;

    out.is_missing = km_call_alloc(call, n, sizeof(*out.is_missing));
    out.keys = km_call_alloc(call, n, sizeof(*out.keys));
    KM_CHECK_MEMORY(call, out.is_missing && out.keys);

    for (size_t i = 0; i < n; i++) {
        out.is_missing[i] = items[i].is_missing;
        KM_STEP(predict(call, &items[i], &out.keys[i]));
    }

    out.n_is_missing = out.n_keys = n;
    return km_call_reply(call, &out.base);
}

static enum km_flow execute_restore(struct km_call *call)
{
    Kml__ObjectCreate body = *call->prepared.create_command;

    if (km_call_is_dry_run(call))
        return report_missing(call, call->prepared.extra, count_items(call));

    return body.n_objects > 0 ? km_change_commit(call, &body.base) : km_call_done(call);
}

KM_DEFINE_OP(km_op_key_restore, effects_of_restore, .parse = parse_restore,
             .prepare = prepare_restore, .check = check_restore, .describe = describe_restore,
             .execute = execute_restore);
