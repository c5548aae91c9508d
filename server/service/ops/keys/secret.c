/* SPDX-License-Identifier: Apache-2.0
 *
 * SecretPut: creates a secret or adds a version (docs/reference/secrets.md). The request is
 * authorized against the newest version that this server has. If another one is added meanwhile,
 * the store reports a conflict and the request is decided again. The value never enters a template
 * or a draft, so no audit record or approval can show it. Runs on a thread that may block.
 */
#include "common/pkcs11/secret_object.h"
#include "common/util/hex.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"
#include "server/service/objects/authorize.h"
#include "server/service/objects/secret_lookup.h"
#include "server/service/ops/operations.h"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <string.h>

/* What `prepare` passes to `execute`. */
struct put {
    struct km_named_secret secret;
    struct km_resolved_object previous; /* the newest existing version, if there is one */
    const Kmw__SecretFormat *format;    /* NULL unless the value is generated */
};

/* --- parse --- */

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
        return km_call_rv(call, CKR_ACTION_PROHIBITED,
                          "an officer cannot generate a secret that is short enough to guess; use "
                          "at least 16 bytes, or 22 alphanumeric characters");
    if (in->expect_newest != 0 && !in->has_expectation)
        return km_call_rv(call, CKR_ARGUMENTS_BAD, "expect_newest needs has_expectation");

    return KM_FLOW_CONTINUE;
}

/* --- prepare --- */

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
                          "the secret; use `keymoot secret put`");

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

/* --- generating a value --- */

#define ALPHANUMERIC "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"

static enum km_flow fill_randomly(struct km_call *call, uint8_t *ret, size_t len)
{
    struct km_backend *backend = call->service->backend;

    return km_call_backend(call, backend->ops->random(backend, ret, len), NULL);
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

/* --- execute --- */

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
                          "version %u waits for a backup; " KM_BACKUP_REMEDY, previous->number);
    if (newest == 0)
        return km_call_rv(call, CKR_KEYMOOT_VERSION_MISMATCH, "the secret does not exist");
    return km_call_rv(call, CKR_KEYMOOT_VERSION_MISMATCH, "the newest version is %u, not %u",
                      newest, in->expect_newest);
}

/* A comparison reveals something of the value, so it needs the rights of a reader. A version that
 * is not active is replaced, whatever its value. */
static bool may_compare(const struct km_call *call, const struct km_policy_object *version)
{
    if (version->state != KML__KEY_STATUS__STATE__ACTIVE)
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
        backend->ops->import(backend, call->prepared.drafts[0], secrets, 1, ret, &error);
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
    version.awaits_backup = class && class->rotation.needs_backup;
    version.creator = (char *)call->identity->who;

    body.objects = records;
    body.n_objects = 1;
    body.new_version = &version;
    return km_change_commit(call, &body.base);
}

KM_DEFINE_OP(km_op_secret_put, effects_of_put, .parse = parse_put, .prepare = prepare_put,
             .execute = execute_put, .reply = km_reply_result);
