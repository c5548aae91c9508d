/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes a snapshot into a new state. Records must be in key order and are validated as if they
 * came from a command, and the resulting digest must equal the one in the snapshot. Unknown
 * fields are an error, since dropping them would make this server diverge. The live state is not
 * touched, so no lock is needed.
 */
#include "server/store/store_bytes.h"
#include "server/store/store_state.h"

#include <stdlib.h>
#include <string.h>

struct reader {
    struct km_state *state;
    uint64_t version;
    uint8_t object_id[KM_ID_LEN]; /* of the previous object, to check the order */
    uint64_t session;
    uint64_t server;
    uint64_t slot;
    uint8_t digest[KM_DIGEST_LEN];
    bool has_digest;
};

/* Unpacks one message. Returns KM_ERR_VERSION if it has unknown fields. */
static enum km_err unpack(const ProtobufCMessageDescriptor *descriptor, const uint8_t *data,
                          size_t len, ProtobufCMessage **ret)
{
    ProtobufCMessage *message = protobuf_c_message_unpack(descriptor, &km_xallocator, len, data);

    if (!message)
        return KM_ERR_CORRUPT;
    if (km_has_unknown_fields(message)) {
        protobuf_c_message_free_unpacked(message, &km_xallocator);
        return KM_ERR_VERSION;
    }

    *ret = message;
    return KM_OK;
}

static bool copy_text(char *to, size_t size, const char *from)
{
    size_t len = strlen(from);
    if (len >= size)
        return false;

    memcpy(to, from, len);
    return true;
}

static bool restore_attempts(struct km_state *state, struct km_token_state *token,
                             const Kml__Attempts *from)
{
    size_t n_ids = from->attempts.len / KM_ATTEMPT_LEN;

    if (!km_text_fits(from->identity, KM_STORE_IDENTITY_MAX) || from->attempts.len % KM_ATTEMPT_LEN)
        return false;
    if (n_ids == 0 || n_ids > from->failed || from->failed > KM_PIN_TRIES ||
        km_pin_attempts_find(token, from->identity, from->user_type))
        return false;
    if (from->user_type != CKU_SO && from->user_type != CKU_USER)
        return false;

    struct km_pin_attempts *attempts = km_xcalloc(sizeof(*attempts));
    attempts->identity = km_xstrdup(from->identity);
    attempts->user_type = from->user_type;
    attempts->failed = from->failed;
    attempts->n_ids = (uint32_t)n_ids;
    memcpy(attempts->ids, from->attempts.data, from->attempts.len);
    km_pin_attempts_add(state, token, attempts);
    return true;
}

static bool restore_tombstone(struct km_state *state, struct km_token_state *token,
                              const Kml__Tombstone *from)
{
    const struct km_fingerprint fingerprint = km_fingerprint_from(from->fingerprint);

    if (fingerprint.len == 0 || km_tombstone_find(token, fingerprint))
        return false;
    if (!from->status || !km_status_is_valid(from->status))
        return false;

    km_tombstone_put(state, token, fingerprint, from->status);
    return true;
}

static void fill_verifier(struct km_stored_verifier *verifier, const Kml__Pin *from)
{
    memcpy(verifier->value, from->verifier.data, KM_VERIFIER_LEN);
    verifier->made_in = from->made_in;
    verifier->masked_in = from->masked_in;
}

static bool fill_token(struct km_token *token, const Kml__Token *from)
{
    if (from->id.len != KM_ID_LEN || !from->so || from->so->verifier.len != KM_VERIFIER_LEN ||
        !from->user)
        return false;
    if (from->user->verifier.len != 0 && from->user->verifier.len != KM_VERIFIER_LEN)
        return false;
    if (!copy_text(token->label, sizeof(token->label), from->label) ||
        !copy_text(token->serial, sizeof(token->serial), from->serial) ||
        !copy_text(token->owner, sizeof(token->owner), from->owner) ||
        !copy_text(token->officer, sizeof(token->officer), from->officer))
        return false;

    memcpy(token->id, from->id.data, KM_ID_LEN);
    token->slot = from->slot;
    token->instance = from->instance;
    token->version = from->version;
    token->is_strict = from->is_strict;

    fill_verifier(&token->so_verifier, from->so);
    token->so_generation = from->so->generation;
    token->user_generation = from->user->generation;
    token->has_user_pin = from->user->verifier.len > 0;
    if (token->has_user_pin)
        fill_verifier(&token->user_verifier, from->user);
    return true;
}

/* Only the label and the tombstones of a deleted token remain. */
static enum km_err restore_deleted_token(struct reader *r, const Kml__Token *from)
{
    struct km_token token = {0};

    if (!fill_token(&token, from) || r->slot != 0 || from->n_tombstones == 0)
        return KM_ERR_CORRUPT;

    struct km_token_state *holder = km_tombstones_get_or_add_holder(r->state, token.label);
    for (size_t i = 0; i < from->n_tombstones; i++)
        if (!restore_tombstone(r->state, holder, from->tombstones[i]))
            return KM_ERR_CORRUPT;

    return KM_OK;
}

static enum km_err restore_token(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    enum km_err err = unpack(&kml__token__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__Token *from = (const Kml__Token *)message;
    if (from->slot == 0) {
        err = restore_deleted_token(r, from);
        goto out;
    }

    struct km_token_state *token = km_xcalloc(sizeof(*token));
    err = KM_ERR_CORRUPT;
    if (!fill_token(&token->token, from) || from->slot <= r->slot ||
        from->slot >= r->state->next_slot || r->state->n_tokens >= KM_TOKENS_MAX ||
        km_token_find(r->state, from->id.data, from->id.len)) {
        km_token_free(token);
        goto out;
    }

    r->slot = from->slot;
    km_token_add(r->state, token);

    for (size_t i = 0; i < from->n_attempts; i++)
        if (!restore_attempts(r->state, token, from->attempts[i]))
            goto out;

    for (size_t i = 0; i < from->n_tombstones; i++)
        if (!restore_tombstone(r->state, token, from->tombstones[i]))
            goto out;

    err = KM_OK;

out:
    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_object(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    struct km_record *record = NULL;
    uint64_t instance = 0;
    enum km_err err = unpack(&kml__object__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__Object *from = (const Kml__Object *)message;
    err = km_record_new(from, &record, &instance, NULL);
    protobuf_c_message_free_unpacked(message, &km_xallocator);
    if (err)
        return err;

    struct km_token_state *token = km_token_find(r->state, record->object.token, KM_ID_LEN);
    bool is_next =
        r->state->n_objects == 0 || memcmp(record->object.id, r->object_id, KM_ID_LEN) > 0;
    if ((token && token->token.instance < instance) || !is_next) {
        km_object_unref(&record->object);
        return KM_ERR_CORRUPT;
    }

    if (!token || token->token.instance != instance)
        token = km_erasure_get_or_add(r->state, record->object.token, instance);

    memcpy(r->object_id, record->object.id, KM_ID_LEN);
    km_record_add(r->state, token, record);
    return KM_OK;
}

static enum km_err restore_client(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    enum km_err err = unpack(&kml__client__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__Client *from = (const Kml__Client *)message;
    err = KM_ERR_CORRUPT;
    if (from->session > r->session && km_client_restore(r->state, from)) {
        r->session = from->session;
        err = KM_OK;
    }

    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_audit_head(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    enum km_err err = unpack(&kml__audit_head__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__AuditHead *from = (const Kml__AuditHead *)message;
    err = KM_ERR_CORRUPT;
    if ((r->state->n_audit_heads == 0 || from->server > r->server) &&
        from->hash.len == KM_DIGEST_LEN &&
        km_audit_head_put(r->state, from->server, from->sequence, from->hash.data)) {
        r->server = from->server;
        err = KM_OK;
    }

    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_cluster(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;

    enum km_err err = unpack(&kml__cluster_state__descriptor, data, len, &message);

    if (err)
        return err;

    const Kml__ClusterState *cluster = (const Kml__ClusterState *)message;
    if (cluster->settings && km_settings_problem(cluster->settings))
        err = KM_ERR_CORRUPT;
    else
        km_cluster_put(r->state, cluster);

    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_table_entry(struct reader *r, const uint8_t *data, size_t len)
{
    ProtobufCMessage *message;
    enum km_err err = unpack(&kml__table_entry__descriptor, data, len, &message);

    if (err)
        return err;

    err = km_tables_restore(r->state, (const Kml__TableEntry *)message);
    protobuf_c_message_free_unpacked(message, &km_xallocator);
    return err;
}

static enum km_err restore_digest(struct reader *r, const uint8_t *data, size_t len)
{
    if (len != KM_DIGEST_LEN)
        return KM_ERR_CORRUPT;

    memcpy(r->digest, data, len);
    r->has_digest = true;
    return KM_OK;
}

static enum km_err restore_scalar(struct reader *r, uint64_t field, uint64_t value)
{
    switch ((enum km_snapshot_field)field) {
    case KM_SNAPSHOT_VERSION_FIELD:
        return value == KM_SNAPSHOT_VERSION ? KM_OK : KM_ERR_VERSION;
    case KM_SNAPSHOT_INDEX:
        r->state->index = value;
        return KM_OK;
    case KM_SNAPSHOT_TIME_MS:
        r->state->time_ms = value;
        return KM_OK;
    case KM_SNAPSHOT_FEATURE:
        r->state->feature_level = (uint32_t)value;
        return value <= KM_FEATURE_LEVEL ? KM_OK : KM_ERR_VERSION;
    case KM_SNAPSHOT_NEXT_SLOT:
        r->state->next_slot = value;
        return KM_OK;
    default:
        return KM_ERR_CORRUPT;
    }
}

static enum km_err restore_record(struct reader *r, uint64_t field, const uint8_t *data, size_t len)
{
    switch ((enum km_snapshot_field)field) {
    case KM_SNAPSHOT_TOKENS:
        return restore_token(r, data, len);
    case KM_SNAPSHOT_OBJECTS:
        return restore_object(r, data, len);
    case KM_SNAPSHOT_CLIENTS:
        return restore_client(r, data, len);
    case KM_SNAPSHOT_AUDIT_HEADS:
        return restore_audit_head(r, data, len);
    case KM_SNAPSHOT_DIGEST:
        return restore_digest(r, data, len);
    case KM_SNAPSHOT_CLUSTER:
        return restore_cluster(r, data, len);
    case KM_SNAPSHOT_ENTRIES:
        return restore_table_entry(r, data, len);
    case KM_SNAPSHOT_BACKUP_TAGS: /* they are no part of the state */
        return KM_OK;
    default:
        return KM_ERR_CORRUPT;
    }
}

/* Fields must be in ascending order, starting with the version. Only repeated fields may occur
 * more than once, and the digest is required. */
static enum km_err read_fields(struct reader *r, const uint8_t *at, const uint8_t *end)
{
    uint64_t last = 0;

    while (at < end) {
        uint64_t tag;
        uint64_t value;
        enum km_err err;
        if (!km_varint_read(&at, end, &tag) || !km_varint_read(&at, end, &value))
            return KM_ERR_CORRUPT;

        uint64_t field = tag >> 3;
        if (field > KM_SNAPSHOT_BACKUP_TAGS)
            return KM_ERR_VERSION;

        bool is_list = (field >= KM_SNAPSHOT_TOKENS && field <= KM_SNAPSHOT_AUDIT_HEADS) ||
                       field == KM_SNAPSHOT_ENTRIES;
        if ((last == 0) != (field == KM_SNAPSHOT_VERSION_FIELD) || field < last ||
            (field == last && !is_list))
            return KM_ERR_CORRUPT;

        last = field;
        if ((tag & 7) == KM_WIRE_VARINT) {
            err = restore_scalar(r, field, value);
        } else {
            if ((tag & 7) != KM_WIRE_BYTES || value > (uint64_t)(end - at))
                return KM_ERR_CORRUPT;

            err = restore_record(r, field, at, (size_t)value);
            at += value;
        }

        if (err)
            return err;
    }

    return r->has_digest ? KM_OK : KM_ERR_CORRUPT;
}

enum km_err km_snapshot_decode(const uint8_t *data, size_t len, struct km_state **ret)
{
    struct reader r = {.state = NULL};
    uint8_t digest[KM_DIGEST_LEN];
    enum km_err err = KM_ERR_CORRUPT;

    if (len < sizeof(km_snapshot_magic) ||
        memcmp(data, km_snapshot_magic, sizeof(km_snapshot_magic)) != 0)
        return KM_ERR_CORRUPT;

    r.state = km_state_new();
    if (!r.state)
        return KM_ERR_NOMEM;

    r.state->next_slot = 0; /* the protobuf default, if the field is absent */
    r.state->feature_level = 0;
    err = read_fields(&r, data + sizeof(km_snapshot_magic), data + len);
    if (!err && r.state->feature_level < KM_FEATURE_LEVEL_MIN)
        err = KM_ERR_VERSION;
    if (err)
        goto out;

    km_state_digest(r.state, digest);
    err = KM_ERR_CORRUPT;
    if (memcmp(digest, r.digest, sizeof(digest)) != 0 || r.state->next_slot == 0)
        goto out;

    km_backup_recount(r.state);
    *ret = r.state;
    r.state = NULL;
    err = KM_OK;

out:
    km_state_free(r.state);
    return err;
}
