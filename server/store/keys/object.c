/* SPDX-License-Identifier: Apache-2.0
 *
 * The commands that create and replace objects and record their use. All checks precede the first
 * change, so a command with several objects is atomic. See state/state.h for the locking rules.
 */
#include "server/store/cluster/cluster.h"
#include "server/store/governance/governance.h"
#include "server/store/keys/keys.h"
#include "server/store/keys/trash.h"
#include "server/store/store_series.h"

#include "common/util/try.h"
#include "common/wire/message.h"

#include <string.h>

static Kml__LastUse find_use(const struct km_state *state, const uint8_t id[KM_ID_LEN])
{
    const Kml__LastUse *use = km_table_get(state, KM_TABLE_LAST_USES, id, KM_ID_LEN);

    return use ? *use : (Kml__LastUse)KML__LAST_USE__INIT;
}

/* Returns the record's token if its instance is `instance`; else refuses and returns NULL. */
static struct km_token_state *expect_token_of(const struct km_state *state,
                                              const struct km_record *record, uint64_t instance,
                                              struct km_outcome *ret)
{
    const ProtobufCBinaryData id = km_bytes(record->object.token, KM_ID_LEN);
    return km_expect_token(state, &id, instance, ret);
}

/* Returns a record for `object`, and the token instance that it names; or refuses and returns
 * NULL. */
static struct km_record *make_record(const struct km_state *state, const Kml__Object *object,
                                     uint64_t *ret_instance, struct km_outcome *ret)
{
    struct km_error cause = {0};

    if (!km_state_has_keyset_of(state, &object->seal)) {
        km_refuse(ret, CKR_FUNCTION_REJECTED,
                  "the key is sealed under a retired or unknown HSM key set");
        return NULL;
    }
    if (!km_expect_master_key(state, object, ret))
        return NULL;

    KM_CLEANUP(km_freep) struct km_record *record = km_record_alloc(object);
    if (km_record_parse(record, ret_instance, &cause) != KM_OK) {
        km_refuse(ret, CKR_FUNCTION_REJECTED, "%s", KM_ERROR_TEXT(&cause));
        return NULL;
    }

    return KM_TAKE(record);
}

struct creation {
    struct km_record *records[KM_OBJECTS_PER_COMMAND];
    struct km_token_state *tokens[KM_OBJECTS_PER_COMMAND];
    size_t n;
    bool is_restore;
    bool counts_only_private; /* among the keys that may have the same label or id */
};

static bool is_new(const struct km_state *state, const struct creation *creation,
                   const struct km_record *record)
{
    for (size_t i = 0; i + 1 < creation->n; i++)
        if (memcmp(creation->records[i]->object.id, record->object.id, KM_ID_LEN) == 0)
            return false;

    /* An object of an erased token occupies its id until it is freed. One in the trash gives way to
     * the same object from a backup, or to the next custom metadata of its secret. */
    const struct km_record *old = km_record_find_any(state, record->object.id, KM_ID_LEN);
    return !old || old->is_trashed;
}

static bool prepare_object(const struct km_state *state, const Kml__Object *object,
                           struct creation *creation, struct km_outcome *ret)
{
    uint64_t instance;

    struct km_record *record = make_record(state, object, &instance, ret);
    if (!record)
        return false;

    creation->records[creation->n++] = record;
    km_record_set_created(record, state->index);
    if (record->object.version != 1 && !creation->is_restore)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "a new object must have version 1");
    if (!is_new(state, creation, record))
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the object id is already in use");

    creation->tokens[creation->n - 1] = expect_token_of(state, record, instance, ret);
    return creation->tokens[creation->n - 1] != NULL;
}

static bool is_active(const struct km_state *state, const ProtobufCBinaryData *id)
{
    const struct km_record *record = km_record_find(state, id->data, id->len);
    return record && km_key_state(state, &record->object).restrictions == 0;
}

static bool check_adoption(const struct km_state *state, const struct creation *creation,
                           struct km_outcome *ret)
{
    for (size_t i = 0; i < creation->n; i++) {
        struct km_key_location location;

        if (km_state_locate_key(state, creation->records[i]->object.state_name, &location))
            return km_refuse(ret, CKR_FUNCTION_REJECTED,
                             "the key was adopted, imported or revoked concurrently");
    }

    return true;
}

static bool is_name_used(const struct km_state *state, const struct creation *creation,
                         CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < creation->n; i++)
        if (km_record_name_is_used(state, creation->tokens[i], creation->records[i], type,
                                   creation->counts_only_private, creation->records, i))
            return true;

    return false;
}

static bool check_label(const struct km_state *state, const struct creation *creation,
                        struct km_outcome *ret)
{
    if (is_name_used(state, creation, CKA_LABEL))
        return KM_REFUSE_TAKEN(
            ret, CKR_ACTION_PROHIBITED,
            "the token already has a key with this label" KM_REMEDY
            "choose another label, or see `keymoot key list`; if that key is scheduled for "
            "destruction, `keymoot key destroy --cancel` restores it");
    return true;
}

static bool check_id(const struct km_state *state, const struct creation *creation,
                     struct km_outcome *ret)
{
    if (is_name_used(state, creation, CKA_ID))
        return KM_REFUSE_TAKEN(ret, CKR_ACTION_PROHIBITED,
                               "the token already has a key with this CKA_ID" KM_REMEDY
                               "choose another id");
    return true;
}

/* KMIP clients see only private keys, so a key made without the PIN is not in their way. */
static bool check_private_names(const struct km_state *state, struct creation creation,
                                bool with_id, struct km_outcome *ret)
{
    creation.counts_only_private = true;
    return check_label(state, &creation, ret) && (!with_id || check_id(state, &creation, ret));
}

/* --- objects from a backup or from the trash --- */

static bool follows_trashed(const struct km_state *state, const struct km_record *record)
{
    const struct km_record *old = km_trash_find(state, record->object.id);

    return old && old->object.version + 1 == record->object.version;
}

static bool check_restorations(const struct km_state *state, const Kml__ObjectCreate *body,
                               const struct creation *creation, struct km_outcome *ret)
{
    if (body->n_restorations != creation->n || body->new_version)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command's restorations are malformed");
    if (km_erasure_is_pending(state, &creation->tokens[0]->token))
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "the token's former objects are still being erased" KM_REMEDY "try again");

    /* Compare each object only with the stored ones, because versions share their names. */
    for (size_t i = 0; i < creation->n; i++) {
        const struct creation one = {{creation->records[i]}, {creation->tokens[i]}, .n = 1};

        if (body->restorations[i]->is_from_trash && !follows_trashed(state, creation->records[i]))
            return km_refuse(ret, CKR_FUNCTION_REJECTED,
                             "the destroyed object was erased or changed concurrently");
        if (body->restorations[i]->needs_unused_label && is_name_used(state, &one, CKA_LABEL))
            return km_refuse(ret, CKR_ACTION_PROHIBITED,
                             "another key has this label now" KM_REMEDY
                             "restore the key alone, with --new-label");
        if (body->restorations[i]->needs_unused_id && is_name_used(state, &one, CKA_ID))
            return km_refuse(
                ret, CKR_ACTION_PROHIBITED,
                "another key has this CKA_ID now" KM_REMEDY
                "to have both keys, first remove `unique` from the token's classes in the policy");
    }

    return km_series_check_restorations(state, body, creation->records, ret);
}

/* Returns the state in which an object returns. The backup's state counts too, because a cluster
 * that was itself restored may have lost a revocation. */
static Kml__KeyStatus restored_status(const struct km_state *state,
                                      const struct km_token_state *token,
                                      const struct km_record *record, const Kml__Restoration *from)
{
    const Kml__KeyStatus known = km_state_entry_get(state, token, record->object.state_name);
    Kml__KeyStatus status = km_status_tighten(known, km_series_status(state, token, record, from));

    status = km_status_tighten(status, km_absent_status(state, record));

    /* If the token still has the key, that shows whether a suspension has ended since. */
    if (from->status && (from->status->state > KML__KEY_STATUS__STATE__SUSPENDED ||
                         !km_fingerprint_has_copy(token, &record->object)))
        status = km_status_tighten(status, *from->status);
    return status;
}

/* --- commands --- */

bool km_apply_creation_fence(struct km_state *state, const Kml__CreationFence *body,
                             struct km_outcome *ret)
{
    Kml__ClusterState cluster = *state->cluster;

    if (body->index > state->index)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the creation fence is beyond the end of the log");

    if (body->index > cluster.creation_fence) {
        cluster.creation_fence = body->index;
        km_cluster_put(state, &cluster);
    }

    return true;
}

/* Makes and checks the records. The caller owns those in `creation`, also after a refusal. */
static bool prepare_creation(const struct km_state *state, const Kml__ObjectCreate *body,
                             struct creation *creation, struct km_outcome *ret)
{
    for (size_t i = 0; i < body->n_objects; i++)
        if (!prepare_object(state, body->objects[i], creation, ret))
            return false;

    if (body->is_adoption && !check_adoption(state, creation, ret))
        return false;
    if (creation->is_restore && !check_restorations(state, body, creation, ret))
        return false;
    if (body->needs_unused_label && !check_label(state, creation, ret))
        return false;
    if ((body->needs_unused_label || body->needs_unused_id) && !check_id(state, creation, ret))
        return false;
    if (body->needs_unused_private_label &&
        !check_private_names(state, *creation, true /* with_id */, ret))
        return false;
    if (body->new_version &&
        !km_series_check_version(state, body->new_version, creation->records, creation->n, ret))
        return false;

    /* Otherwise a client could keep its destruction from being undone by filling its quota. */
    if (creation->is_restore && body->restorations[0]->is_from_trash)
        return true;

    return km_quota_allows_objects(state, creation->records, creation->n, NULL, ret);
}

/* `restoration` is NULL for a new object. */
static void add_object(struct km_state *state, struct km_token_state *token,
                       struct km_record *record, const Kml__Restoration *restoration,
                       struct km_outcome *ret)
{
    if (restoration) {
        const Kml__KeyStatus status = restored_status(state, token, record, restoration);

        km_state_entry_put(state, token, record->object.state_name, &status);
    } else if (state->command->object_create->is_adoption) {
        const Kml__KeyStatus status = km_absent_status(state, record);

        /* check_adoption has found no entry, and a native key has its former id. */
        if (status.state != KML__KEY_STATUS__STATE__ACTIVE)
            km_state_entry_put(state, token, record->object.state_name, &status);
    }

    km_token_note_change(state, token);
    km_outcome_add_id(ret, record->object.id);
    if (restoration && restoration->is_from_trash) {
        km_trash_bring_back(state, token, record, restoration);
    } else {
        km_trash_erase(state, record->object.id);
        km_record_add(state, token, record);
        if (restoration)
            km_series_restore(state, restoration);
    }

    if (restoration && restoration->place->has_processed_data) {
        Kml__LastUse use = find_use(state, record->object.id);

        use.has_processed_data = true;
        km_table_put(state, KM_TABLE_LAST_USES, record->object.id, KM_ID_LEN, &use.base);
    }

    km_absent_state_remove(state, record->object.id);
}

bool km_apply_object_create(struct km_state *state, const Kml__ObjectCreate *body,
                            struct km_outcome *ret)
{
    struct creation creation = {.is_restore = body->n_restorations > 0};

    if (body->n_objects == 0 || body->n_objects > KM_OBJECTS_PER_COMMAND)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command has no objects, or too many");
    if (body->mark_index > 0 && body->mark_index <= state->cluster->creation_fence)
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "orphans were removed from an HSM while the key was being created");

    /* Otherwise the copy of a revoked key would be active. */
    if (body->source.len > 0 && !is_active(state, &body->source))
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "the key was suspended, revoked or destroyed while it was being copied");

    /* The revocation is the last step that can fail. */
    bool is_valid = prepare_creation(state, body, &creation, ret) &&
                    (!body->revocation || km_apply_key_state(state, body->revocation, ret));

    for (size_t i = 0; is_valid && ret->trial && i < body->n_restorations; i++)
        ret->trial->states[i] =
            restored_status(state, creation.tokens[i], creation.records[i], body->restorations[i])
                .state;

    if (!is_valid || ret->trial) {
        for (size_t i = 0; i < creation.n; i++)
            km_object_unref(&creation.records[i]->object);
        return is_valid;
    }

    for (size_t i = 0; i < creation.n; i++)
        add_object(state, creation.tokens[i], creation.records[i],
                   creation.is_restore ? body->restorations[i] : NULL, ret);

    /* The objects return with their former ids, so a used approval could match them again. */
    if (creation.is_restore || body->is_adoption)
        km_approvals_end_used(state, "" /* target */);

    if (body->new_version)
        km_series_add_version(state, body->new_version, creation.records, creation.n);

    /* A native key that is adopted again keeps its former id. Replaying its earlier destruction
     * must not delete it from the HSM. */
    if (body->is_adoption)
        km_record_cancel_removal(state, creation.records[0]->object.id);

    ret->session_half = body->session_half;
    return true;
}

/* Checks that `object` is a valid successor of `old`. */
static bool replace_check(const struct km_object *old, const struct km_object *object,
                          uint64_t expect_version, struct km_outcome *ret)
{
    if (old->version != expect_version || object->version != expect_version + 1)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the object was changed concurrently");
    if (memcmp(old->token, object->token, KM_ID_LEN) != 0)
        return km_refuse(ret, CKR_FUNCTION_REJECTED, "the object belongs to another token");
    if (old->class != object->class || old->key_type != object->key_type)
        return km_refuse(ret, CKR_FUNCTION_REJECTED,
                         "the class and key type of an object cannot change");

    /* Under another name, a key would escape its revocation, even one that is still in progress. */
    if (memcmp(&old->state_name, &object->state_name, sizeof(old->state_name)) != 0)
        return km_refuse(ret, CKR_ACTION_PROHIBITED, "the fingerprint of a key cannot change");

    return true;
}

/* A client that enlarges an object is charged for all of it from then on; otherwise it could use up
 * the quota of the object's creator. Other changes pass even if a quota is full. May replace
 * `*record`. */
static bool charge_replacement(struct km_state *state, const struct km_record *old,
                               struct km_record **record, struct km_outcome *ret)
{
    const Kml__Origin *origin = state->command->origin;
    struct km_charge before = km_record_charge(old);
    struct km_charge after = km_record_charge(*record);
    bool is_enlarged = origin && after.bytes > before.bytes;

    ProtobufCBinaryData identity = before.identity;

    if (is_enlarged)
        identity = km_text_bytes(origin->identity);

    if (km_bytes_cmp(identity, after.identity) != 0) {
        struct km_record *charged = km_record_charged_to(*record, identity);
        km_object_unref(&(*record)->object);
        *record = charged;
    }

    return !is_enlarged || km_quota_allows_objects(state, record, 1, old, ret);
}

/* Takes the reference to `record`. */
static bool reseal_trashed(struct km_state *state, struct km_record *old, struct km_record *record,
                           uint64_t expect_version, struct km_outcome *ret)
{
    if (!replace_check(&old->object, &record->object, expect_version, ret)) {
        km_object_unref(&record->object);
        return false;
    }

    km_outcome_add_id(ret, record->object.id);
    km_trash_replace(state, old, record);
    return true;
}

bool km_apply_object_replace(struct km_state *state, const Kml__ObjectReplace *body,
                             struct km_outcome *ret)
{
    struct km_token_state *token = NULL;
    uint64_t instance;

    if (!body->object)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command has no object");

    struct km_record *record = make_record(state, body->object, &instance, ret);
    if (!record)
        return false;

    /* Only the servers' own resealing has no actor. */
    struct km_record *trashed = km_trash_find(state, record->object.id);
    if (trashed && !state->command->actor && !state->command->origin)
        return reseal_trashed(state, trashed, record, body->expect_version, ret);

    struct km_record *old = km_record_find(state, record->object.id, KM_ID_LEN);
    const ProtobufCBinaryData id = km_bytes(record->object.id, KM_ID_LEN);

    /* An object that waits to be erased is still resealed by servers, which have no origin. */
    if (!old)
        km_refuse(ret, CKR_OBJECT_HANDLE_INVALID, "no such object");
    else if (state->command->origin && km_destruction_is_scheduled(state, &id, 1))
        km_refuse(ret, CKR_FUNCTION_REJECTED, "the object was destroyed concurrently");
    else if (record->is_kmip && !old->is_kmip &&
             km_table_get(state, KM_TABLE_VERSION_LINKS, id.data, id.len))
        km_refuse(ret, CKR_ACTION_PROHIBITED,
                  "the key has been rotated, and KMIP clients know no versions" KM_REMEDY
                  "create a new key");
    else if (replace_check(&old->object, &record->object, body->expect_version, ret))
        token = expect_token_of(state, record, instance, ret);

    const struct creation renamed = {.records = {record}, .tokens = {token}, .n = 1};
    if (!token || (body->needs_unused_id && !check_id(state, &renamed, ret)) ||
        (body->needs_unused_label && !check_label(state, &renamed, ret)) ||
        (body->needs_unused_private_label &&
         !check_private_names(state, renamed, false /* with_id */, ret)) ||
        !charge_replacement(state, old, &record, ret)) {
        km_object_unref(&record->object);
        return false;
    }

    km_record_set_created(record, old->created_index);
    km_record_drop(state, token, old);
    km_record_add(state, token, record);
    km_token_note_change(state, token);
    km_outcome_add_id(ret, record->object.id);
    return true;
}

/* --- last uses. Destroying an object removes its entry, so only existing ones have one. --- */

bool km_apply_objects_used(struct km_state *state, const Kml__ObjectsUsed *body,
                           struct km_outcome *ret)
{
    Kml__LastUse use = KML__LAST_USE__INIT;

    if (body->n_ids > KM_USES_PER_COMMAND)
        return km_refuse(ret, CKR_ARGUMENTS_BAD, "the command has too many objects");

    use.time_ms = state->time_ms;
    for (size_t i = 0; i < body->n_ids; i++) {
        if (!km_record_find(state, body->ids[i].data, body->ids[i].len))
            continue;

        use.has_processed_data = find_use(state, body->ids[i].data).has_processed_data ||
                                 (i < body->n_has_processed_data && body->has_processed_data[i]);
        km_table_put(state, KM_TABLE_LAST_USES, body->ids[i].data, KM_ID_LEN, &use.base);
    }

    return true;
}

uint64_t km_store_last_use_ms(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    pthread_rwlock_rdlock(&store->lock);
    uint64_t time_ms = find_use(store->state, id).time_ms;
    pthread_rwlock_unlock(&store->lock);

    return time_ms;
}

bool km_store_has_processed_data(struct km_store *store, const uint8_t id[KM_ID_LEN])
{
    pthread_rwlock_rdlock(&store->lock);
    bool has_processed = find_use(store->state, id).has_processed_data;
    pthread_rwlock_unlock(&store->lock);

    return has_processed;
}
