/* SPDX-License-Identifier: Apache-2.0
 *
 * Changes secrets (docs/reference/secrets.md). Runs on a thread that may block.
 *
 * SecretPut creates a secret or adds a version. The request is authorized against the newest
 * version that this server has. If another one is added meanwhile, the store reports a conflict and
 * the request is decided again. The value never enters a template or a draft, so no audit record or
 * approval can show it.
 *
 * SecretDelete deletes a version, or undoes that. The time of the deletion is an attribute of the
 * version, and km_key_state disables a version that has one. The states that administrators set are
 * stored elsewhere, so undeleting cannot lift them.
 *
 * SecretAnnotate sets the custom metadata. Vault's clients write them before the first version, so
 * they are a data object of their own, the annotation. Its id follows from the name, so a secret
 * has at most one.
 */
#include "common/pkcs11/secret_object.h"
#include "common/util/hex.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "server/policy/key_class.h"
#include "server/service/objects/authorize.h"
#include "server/service/objects/promotion.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/ops/operations.h"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <string.h>

/* What `prepare` passes to `execute`. */
struct put {
    struct km_named_secret secret;
    struct km_resolved_object previous; /* the newest existing version, if there is one */
    struct km_resolved_object current;  /* `stored` is NULL if there is none */
    const Kmw__SecretFormat *format;    /* NULL unless the value is generated */
};

/* --- SecretPut: parse --- */

/* True if a value has fewer than 128 random bits. */
static bool is_guessable(const Kmw__SecretFormat *format)
{
    if (format->alphabet == KMW__SECRET_FORMAT__ALPHABET__ALPHANUMERIC)
        return format->len < 22; /* characters of 5.95 bits each */
    return format->len < 16;     /* bytes */
}

static enum km_flow parse_put(struct km_call *call)
{
    const Kmw__SecretPut *in = call->in->secret_put;
    int n_sources = (in->value.len > 0) + (in->generate != NULL) + (in->rotates != 0);

    km_call_audit_text(call, "secret", in->name);

    if (n_sources != 1)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a secret needs either a value that is not empty, or a way to generate "
                          "one");
    if (in->value.len > KM_SECRET_VALUE_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "the value of a secret has at most 64 KiB");
    if (in->has_fields && in->value.len == 0)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "a generated value has no fields");
    if (in->generate &&
        (in->generate->len < KM_SECRET_RANDOM_MIN || in->generate->len > KM_SECRET_RANDOM_MAX))
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "a generated value needs a length from 8 to 1024");
    if (in->generate && km_call_is_officer(call) && is_guessable(in->generate))
        return km_call_rv(
            call, CKR_ACTION_PROHIBITED,
            "an officer cannot generate a secret that is short enough to guess" KM_REMEDY
            "use at least 16 bytes, or 22 alphanumeric characters");
    if (in->expect_newest != 0 && !in->has_expectation)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "expect_newest needs has_expectation");

    return KM_FLOW_CONTINUE;
}

/* --- SecretPut: prepare --- */

/* A version that was destroyed alone must not block the next one during its waiting period. Selects
 * the version that will be the newest after the erasure. */
static enum km_flow skip_destroyed(struct km_call *call, struct put *put)
{
    const Kml__Series *series;

    KM_STEP(km_call_series(call, put->secret.id, &series));
    if (!series)
        return KM_FLOW_CONTINUE;

    for (size_t i = series->n_versions; i-- > 0;) {
        struct km_resolved_object version;

        KM_STEP(km_resolve_version(call, put->secret.id, series->versions[i]->number, &version));
        if (version.stored && version.policy_object.erase_ms == 0) {
            put->previous = version;
            break;
        }
    }

    return KM_FLOW_CONTINUE;
}

static enum km_flow find_previous(struct km_call *call, struct put *put)
{
    KM_STEP(km_call_sync(call));
    KM_STEP(km_named_secret_lookup(call, call->in->secret_put->name, &put->secret));
    KM_STEP(km_resolve_version(call, put->secret.id, put->secret.last_existing, &put->previous));
    if (put->previous.policy_object.erase_ms != 0)
        KM_STEP(skip_destroyed(call, put));
    KM_STEP(km_resolve_version(call, put->secret.id, put->secret.current, &put->current));

    /* The newest version may come from an earlier attempt at this request. */
    KM_STEP(km_change_replay(call));

    if (put->secret.newest > 0 && !put->previous.stored)
        return km_call_busy(call, "a version of the secret was destroyed during the request");
    return KM_FLOW_CONTINUE;
}

static enum km_flow choose_format(struct km_call *call, struct put *put)
{
    const struct km_policy_object *previous = &put->previous.policy_object;

    put->format = call->in->secret_put->generate;
    if (!call->in->secret_put->rotates)
        return KM_FLOW_CONTINUE;

    KM_STEP(km_named_secret_require_visible(call, &put->previous, CKR_OBJECT_HANDLE_INVALID));

    const ProtobufCBinaryData *packed = km_metadata_value(previous->metadata, CKA_KEYMOOT_FORMAT);
    if (!packed)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the cluster did not generate the newest version, so it cannot rotate "
                          "the secret" KM_REMEDY "use `keymoot secret put`");

    put->format = kmw__secret_format__unpack(&call->arena.allocator, packed->len, packed->data);
    return put->format ? KM_FLOW_CONTINUE : km_call_no_memory(call);
}

static enum km_flow mark_as_secret(struct km_call *call, const Kmw__SecretFormat *format)
{
    Kml__Metadata *draft = call->prepared.drafts[0];
    bool has_fields = call->in->secret_put->has_fields;
    ProtobufCBinaryData packed;

    km_metadata_remove(draft, CKA_VALUE); /* the empty default; the value is in the seal */

    /* The time is there from the start, so that deleting needs no space within the quotas. */
    if (km_metadata_put_bool(draft, CKA_KEYMOOT_SECRET, true) ||
        km_metadata_put_bool(draft, CKA_KEYMOOT_HAS_FIELDS, has_fields) ||
        km_metadata_put_ulong(draft, CKA_KEYMOOT_DELETED_MS, 0))
        return km_call_no_memory(call);
    if (!format)
        return KM_FLOW_CONTINUE;

    KM_STEP(km_call_encode(call, &format->base, &packed));
    KM_CHECK_MEMORY(call, !km_metadata_put(draft, CKA_KEYMOOT_FORMAT, packed.data, packed.len));
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_put(struct km_call *call)
{
    struct put *put = km_call_alloc(call, 1, sizeof(*put));

    KM_CHECK_MEMORY(call, put);

    KM_STEP(find_previous(call, put));
    KM_STEP(choose_format(call, put));

    /* The draft gets the class of this key. */
    if (put->previous.stored) {
        call->resolved.keys[KM_KEY_MAIN] = &put->previous;
        call->parsed.operation = KM_OPERATION_SECRET_UPDATE;
    }

    call->prepared.extra = put;
    KM_STEP(km_draft_for_secret(call, call->in->secret_put->name));
    return mark_as_secret(call, put->format);
}

/* True if the caller supplies the value, or a new format, which could be short enough to guess. */
static bool chooses_value(const struct km_call *call)
{
    const Kml__Metadata *previous = km_call_key(call, KM_KEY_MAIN);
    const ProtobufCBinaryData *format =
        km_metadata_value(call->prepared.drafts[0], CKA_KEYMOOT_FORMAT);

    return !previous || !format ||
           !km_attr_is(km_metadata_find(previous, CKA_KEYMOOT_FORMAT), format);
}

static void effects_of_put(struct km_call *call, struct km_effects *effects)
{
    km_effects_add_operation(effects);
    if (chooses_value(call))
        km_effects_add_drafts(effects);
}

/* --- SecretPut: generating a value --- */

#define ALPHANUMERIC "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"

static enum km_flow fill_randomly(struct km_call *call, uint8_t *ret, size_t len)
{
    return km_call_backend(call, km_software_random(ret, len), NULL);
}

/* Each character takes six bits. The two values beyond the alphabet are skipped, because mapping
 * them to characters would make those more likely. `random` is a buffer of `len` bytes. */
static enum km_flow choose_characters(struct km_call *call, uint8_t *random, size_t len, char *ret)
{
    size_t n = 0;

    while (n < len) {
        KM_STEP(fill_randomly(call, random, len));

        for (size_t i = 0; i < len && n < len; i++)
            if (random[i] % 64 < strlen(ALPHANUMERIC))
                ret[n++] = ALPHANUMERIC[random[i] % 64];
    }

    return KM_FLOW_CONTINUE;
}

/* Generates text in `format`. Every value is equally likely. The call owns `*ret` and wipes it. */
static enum km_flow generate_value(struct km_call *call, const Kmw__SecretFormat *format,
                                   ProtobufCBinaryData *ret)
{
    size_t size = KM_HEX_SIZE(format->len); /* the longest of the encodings */
    uint8_t *random = km_call_alloc(call, format->len, 1);
    char *text = km_call_alloc(call, size, 1);

    KM_CHECK_MEMORY(call, random && text);

    if (format->alphabet == KMW__SECRET_FORMAT__ALPHABET__ALPHANUMERIC) {
        KM_STEP(choose_characters(call, random, format->len, text));
    } else if (format->alphabet == KMW__SECRET_FORMAT__ALPHABET__BASE64) {
        KM_STEP(fill_randomly(call, random, format->len));
        EVP_EncodeBlock((uint8_t *)text, random, (int)format->len);
    } else {
        KM_STEP(fill_randomly(call, random, format->len));
        km_hex_encode(random, format->len, text, size);
    }

    *ret = km_text_bytes(text);
    return KM_FLOW_CONTINUE;
}

/* --- SecretPut: execute --- */

static enum km_flow check_expectation(struct km_call *call, const struct put *put)
{
    const Kmw__SecretPut *in = call->in->secret_put;
    const struct km_version *previous = &put->previous.policy_object.version;
    uint32_t newest = put->secret.newest;

    if (!in->has_expectation || in->expect_newest == newest)
        return KM_FLOW_CONTINUE;

    /* Versions that were destroyed before they became current have never been the value. */
    if (in->expect_newest == put->secret.current && previous->number <= put->secret.current)
        return KM_FLOW_CONTINUE;

    if (previous->awaits_backup)
        return km_call_rv(call, CKR_KEYMOOT_VERSION_MISMATCH,
                          "version %u waits for a backup" KM_REMEDY KM_BACKUP_REMEDY,
                          previous->number);
    if (newest == 0)
        return km_call_rv(call, CKR_KEYMOOT_VERSION_MISMATCH, "the secret does not exist");
    return km_call_rv(call, CKR_KEYMOOT_VERSION_MISMATCH, "the newest version is %u, not %u",
                      newest, in->expect_newest);
}

/* A comparison reveals something of the value, so it needs the rights of a reader. A version that
 * is not active is replaced, whatever its value. */
static bool may_compare(const struct km_call *call, const struct km_policy_object *version)
{
    if (version->restrictions != 0)
        return false;
    return km_call_may(call, KM_OPERATION_OBJECT_SEE, version) &&
           km_call_may_freely(call, KM_OPERATION_OBJECT_EXPORT, version, NULL /* mech */);
}

/* Replies with the current version if the request would only repeat it. */
static enum km_flow skip_equal(struct km_call *call, const struct put *put)
{
    const Kmw__SecretPut *in = call->in->secret_put;
    const struct km_policy_object *previous = &put->previous.policy_object;
    Kmw__Template *secrets = NULL;

    if (!in->skips_equal || put->format || !put->previous.stored ||
        previous->version.number != put->secret.current || !may_compare(call, previous))
        return KM_FLOW_CONTINUE;
    if (km_metadata_bool(previous->metadata, CKA_KEYMOOT_HAS_FIELDS, false /* absent */) !=
        (bool)in->has_fields)
        return KM_FLOW_CONTINUE;

    KM_STEP(km_resolve_secrets(call, &put->previous, &secrets));

    const Kmw__Attr *value = km_attr_find(secrets->attrs, secrets->n_attrs, CKA_VALUE);
    if (!value || value->value.len != in->value.len ||
        CRYPTO_memcmp(value->value.data, in->value.data, in->value.len) != 0)
        return KM_FLOW_CONTINUE;

    KM_STEP(km_reply_objects(call, 1));
    KM_STEP(km_reply_object(call, previous, NULL /* secrets */));
    km_call_audit_number(call, "exists", 1);
    call->out.is_unchanged = true;
    return km_call_rv(call, CKR_OK, NULL);
}

static enum km_flow seal_value(struct km_call *call, const Kmw__SecretFormat *format,
                               Kml__Object *ret)
{
    struct km_backend *backend = call->service->backend;
    struct km_error error = {0};
    Kml__Attr value = KML__ATTR__INIT;
    Kml__Attr *secrets[] = {&value};

    value.type = CKA_VALUE;
    value.value = call->in->secret_put->value;
    if (format)
        KM_STEP(generate_value(call, format, &value.value));

    enum km_backend_result result =
        km_backend_import(backend, call->prepared.drafts[0], secrets, 1, ret, &error);
    return km_call_take_records(call, result, ret, &error);
}

static enum km_flow execute_put(struct km_call *call)
{
    struct put *put = call->prepared.extra;
    const struct km_key_class *class = km_call_class_of(call, call->prepared.drafts[0]);
    Kml__Object record = KML__OBJECT__INIT;
    Kml__Object *records[] = {&record};
    Kml__NewVersion version = KML__NEW_VERSION__INIT;
    Kml__ObjectCreate body = KML__OBJECT_CREATE__INIT;

    KM_STEP(check_expectation(call, put));
    KM_STEP(skip_equal(call, put));
    KM_STEP(seal_value(call, put->format, &record));

    version.series = km_bytes(put->secret.id, KM_ID_LEN);
    version.mode = KML__SERIES__MODE__VERSIONED;
    version.has_expectation = true;
    version.expect_newest = put->secret.newest;
    version.may_retry = true;
    version.awaits_backup = (class && class->rotation.needs_backup) ||
                            km_promotion_of_secret_needs_backup(call, &put->current, put->format);
    version.is_wait_optional = version.awaits_backup && km_promotion_may_end_wait(call, class);
    version.creator = (char *)call->identity->who;

    body.objects = records;
    body.n_objects = 1;
    body.new_version = &version;
    return km_change_commit(call, &body.base);
}

/* The audit log keeps the version's number after the version has been destroyed. */
static enum km_flow reply_put(struct km_call *call, const Kml__Result *result)
{
    if (result->n_ids > 0)
        km_call_audit_number(call, "key_version",
                             km_store_version_of(call->service->store, result->ids[0].data).number);
    return km_reply_result(call, result);
}

KM_DEFINE_OP(km_op_secret_put, effects_of_put, .parse = parse_put, .prepare = prepare_put,
             .execute = execute_put, .reply = reply_put);

/* --- SecretDelete --- */

static enum km_flow parse_delete(struct km_call *call)
{
    const Kmw__SecretDelete *in = call->in->secret_delete;

    if (!in->cancels)
        call->parsed.operation = KM_OPERATION_SECRET_DELETE;
    else if (km_call_is_officer(call))
        call->parsed.operation = KM_OPERATION_SECRET_RESUME;
    else
        call->parsed.operation = KM_OPERATION_SECRET_UNDELETE;

    call->parsed.needs_current_version = true;
    km_call_name_key(call, KM_KEY_MAIN, in->key, CKR_OBJECT_HANDLE_INVALID);
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_delete(struct km_call *call)
{
    const struct km_policy_object *version = &call->resolved.keys[KM_KEY_MAIN]->policy_object;
    uint8_t deleted_ms[8];

    if (version->erase_ms != 0)
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the version is destroyed");

    km_call_audit_number(call, "key_version", version->version.number);
    km_attr_put_u64(deleted_ms, call->in->secret_delete->cancels ? 0 : km_call_time_ms(call));

    KM_STEP(km_draft_update(call, NULL /* template */));
    KM_CHECK_MEMORY(call, !km_metadata_put(call->prepared.drafts[0], CKA_KEYMOOT_DELETED_MS,
                                           deleted_ms, sizeof(deleted_ms)));
    return KM_FLOW_CONTINUE;
}

static enum km_flow execute_delete(struct km_call *call)
{
    const struct km_resolved_object *version = call->resolved.keys[KM_KEY_MAIN];
    bool is_deleted = km_metadata_deleted_ms(version->policy_object.metadata) != 0;
    struct km_backend *backend = call->service->backend;
    Kml__ObjectReplace body = KML__OBJECT_REPLACE__INIT;
    Kml__Object record = KML__OBJECT__INIT;
    struct km_error error = {0};

    if (!km_metadata_is_named_secret(version->policy_object.metadata))
        return km_call_rv(call, CKR_OBJECT_HANDLE_INVALID, "the object is not a secret");

    if (is_deleted == !call->in->secret_delete->cancels) {
        KM_STEP(km_change_await_revocations(call)); /* an earlier one may have been interrupted */
        return km_call_done(call);
    }

    enum km_backend_result result =
        km_backend_reseal(backend, &version->record, call->prepared.drafts[0], &record, &error);
    KM_STEP(km_call_take_records(call, result, &record, &error));

    body.object = &record;
    body.expect_version = version->stored->version;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_secret_delete, km_effects_of_operation, .parse = parse_delete,
             .prepare = prepare_delete, .execute = execute_delete);

/* --- SecretAnnotate --- */

/* What `prepare` passes to `execute`. Either object may be absent. */
struct annotate {
    struct km_resolved_object newest; /* version of the secret */
    struct km_resolved_object old;    /* annotation */
    bool is_change;
};

static enum km_flow parse_annotate(struct km_call *call)
{
    const Kmw__SecretAnnotate *in = call->in->secret_annotate;

    km_call_audit_text(call, "secret", in->name);
    if (in->custom_metadata.len > KM_CUSTOM_METADATA_MAX)
        return km_call_rv(call, CKR_ARGUMENTS_BAD,
                          "the custom metadata of a secret have at most 16 KiB");
    return KM_FLOW_CONTINUE;
}

static enum km_flow draft_annotation(struct km_call *call, const struct annotate *annotate)
{
    const Kmw__SecretAnnotate *in = call->in->secret_annotate;
    uint8_t id[KM_ID_LEN];

    KM_STEP(km_draft_for_secret(call, in->name));

    Kml__Metadata *draft = call->prepared.drafts[0];

    km_named_secret_annotation_id(call, km_text_bytes(in->name), id);
    if (km_metadata_set_id(draft, id) ||
        km_metadata_put(draft, CKA_KEYMOOT_CUSTOM_METADATA, in->custom_metadata.data,
                        in->custom_metadata.len))
        return km_call_no_memory(call);

    /* The secret keeps its class even if the policy now gives its name to another. */
    if (annotate->newest.stored)
        KM_CHECK_MEMORY(call, !km_class_inherit(annotate->newest.policy_object.metadata, draft));
    if (annotate->old.stored)
        draft->version = annotate->old.stored->version + 1;
    return KM_FLOW_CONTINUE;
}

static enum km_flow prepare_annotate(struct km_call *call)
{
    const Kmw__SecretAnnotate *in = call->in->secret_annotate;
    struct annotate *annotate = call->prepared.extra = km_call_alloc(call, 1, sizeof(*annotate));
    struct km_named_secret secret;

    KM_CHECK_MEMORY(call, annotate);

    KM_STEP(km_call_sync(call));
    KM_STEP(km_named_secret_lookup(call, in->name, &secret));
    KM_STEP(km_resolve_version(call, secret.id, secret.last_existing, &annotate->newest));
    KM_STEP(km_named_secret_resolve_annotation(call, km_text_bytes(in->name), &annotate->old));
    KM_STEP(draft_annotation(call, annotate));

    ProtobufCBinaryData old = {0};
    if (annotate->old.stored)
        old = *km_metadata_value(annotate->old.policy_object.metadata, CKA_KEYMOOT_CUSTOM_METADATA);

    annotate->is_change = !in->only_authorizes && !km_bytes_equal(old, in->custom_metadata);
    return KM_FLOW_CONTINUE;
}

static void effects_of_annotate(struct km_call *call, struct km_effects *effects)
{
    const struct annotate *annotate = call->prepared.extra;

    km_effects_add(effects, (struct km_effect){.action = KM_ACTION_MODIFY,
                                               .metadata = call->prepared.drafts[0]});
    if (annotate->is_change && !annotate->old.stored)
        km_effects_add_drafts(effects);
}

static enum km_flow execute_annotate(struct km_call *call)
{
    const struct annotate *annotate = call->prepared.extra;
    Kml__Object record = KML__OBJECT__INIT;
    Kml__ObjectReplace replacement = KML__OBJECT_REPLACE__INIT;

    if (!annotate->is_change)
        return km_call_done(call);
    if (annotate->newest.policy_object.stored_status.state == KML__KEY_STATUS__STATE__SUSPENDED)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the secret is suspended" KM_REMEDY "ask an officer about resuming it");
    if (annotate->old.policy_object.erase_ms != 0)
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "the secret is scheduled for destruction" KM_REMEDY
                          "`keymoot secret destroy --cancel` restores it");

    KM_STEP(km_call_encode(call, &call->prepared.drafts[0]->base, &record.metadata));
    if (!annotate->old.stored)
        return km_drafts_publish(call, &record);

    replacement.object = &record;
    replacement.expect_version = annotate->old.stored->version;
    return km_change_commit(call, &replacement.base);
}

KM_DEFINE_OP(km_op_secret_annotate, effects_of_annotate, .parse = parse_annotate,
             .prepare = prepare_annotate, .execute = execute_annotate);
