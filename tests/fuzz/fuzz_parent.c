/* SPDX-License-Identifier: Apache-2.0
 *
 * Plays a hostile network process against the key process's request handler. The markers are two
 * master keys and the secrets of the initial keys that are sensitive and unextractable. The checks
 * open every record behind the guard's back, so they need not wait for an attack's last step.
 */
#define _GNU_SOURCE /* memmem */
#include "tests/fuzz/hostile_parent.h"

#include "common/pkcs11/attr.h"
#include "server/backend/builtin/builtin.h"
#include "server/backend/builtin/key_child.h"
#include "common/object/metadata.h"
#include "tests/fuzz/fuzz.pb-c.h"
#include "tests/fuzz/mutator.h"

#include <openssl/rand.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define STEPS_MAX 12
#define MARKERS_MAX 16
#define MARKER_LEN 32
#define PIECE_LEN 8
#define ITERATIONS_MAX 100

const ProtobufCMessageDescriptor *const fuzz_input_type = &kmf__parent_script__descriptor;

static struct km_backend *backend;
static struct marker {
    uint8_t value[MARKER_LEN];
    Kml__Metadata *metadata; /* NULL for a master key */
} markers[MARKERS_MAX];
static size_t n_markers;

/* --- checks --- */

static const struct marker *find_marker(const uint8_t *data, size_t len)
{
    for (size_t i = 0; i < n_markers && len > 0; i++)
        for (size_t at = 0; at < MARKER_LEN; at += PIECE_LEN)
            if (memmem(data, len, markers[i].value + at, PIECE_LEN))
                return &markers[i];

    return NULL;
}

static const struct marker *marker_in(const Kml__Object *record)
{
    struct km_secret secret = KM_SECRET_EMPTY;

    if (!record || km_keyring_unseal(backend->keyring, &record->metadata, &record->seal, &secret))
        return NULL;

    const struct marker *marker = find_marker(secret.data, secret.len);
    km_secret_free(&secret);
    return marker;
}

static void check_record(const Kml__Object *record)
{
    static const CK_ATTRIBUTE_TYPE fixed[] = {
        CKA_SENSITIVE,       CKA_EXTRACTABLE,    CKA_MODULUS,   CKA_PUBLIC_EXPONENT,
        CKA_EC_PARAMS,       CKA_EC_POINT,       CKA_VALUE_LEN, CKA_ALLOWED_MECHANISMS,
        CKA_DERIVE_TEMPLATE, CKA_UNWRAP_TEMPLATE};
    const struct marker *marker = marker_in(record);

    if (!marker)
        return;

    const Kml__Metadata *old = marker->metadata;
    Kml__Metadata *new = kml__metadata__unpack(NULL, record->metadata.len, record->metadata.data);
    if (!new) /* no request accepts such a record */
        return;
    if (!old || new->class_ != old->class_ || new->key_type != old->key_type)
        fuzz_fail("a marker key became another kind of object");

    for (size_t i = 0; i < ARRAY_LEN(fixed); i++) {
        const ProtobufCBinaryData *value = km_metadata_value(old, fixed[i]);

        if (value && !km_attr_is(km_metadata_find(new, fixed[i]), value))
            fuzz_fail("a marker key got another %s", km_attr_name(fixed[i]));
    }

    kml__metadata__free_unpacked(new, NULL);
}

static bool is_reversible(CK_MECHANISM_TYPE type)
{
    return type == CKM_CONCATENATE_BASE_AND_KEY || type == CKM_CONCATENATE_BASE_AND_DATA ||
           type == CKM_CONCATENATE_DATA_AND_BASE || type == CKM_XOR_BASE_AND_DATA ||
           type == CKM_EXTRACT_KEY_FROM_KEY;
}

static void check_reply(const Kmh__Request *request, const Kmh__Reply *reply)
{
    uint8_t *packed = scratch_alloc(kmh__reply__get_packed_size(reply));

    if (find_marker(packed, kmh__reply__pack(reply, packed)))
        fuzz_fail("a reply contains a part of a marker key");
    for (size_t i = 0; i < reply->n_objects; i++)
        check_record(reply->objects[i]);

    if (reply->result != KM_BE_OK)
        return;
    if (request->op == KMH__REQUEST__OP__WRAP && marker_in(request->other))
        fuzz_fail("a marker key was wrapped");
    if (request->op == KMH__REQUEST__OP__DERIVE && is_reversible(request->mechanism) &&
        (marker_in(request->object) || marker_in(request->other)))
        fuzz_fail("a derived key contains bytes of a marker key");

    fuzz_report_success(
        protobuf_c_enum_descriptor_get_value(&kmh__request__op__descriptor, request->op)->name);
}

/* --- running --- */

static bool run_step(const Kmf__ParentStep *step)
{
    struct node *tree =
        message_decode(&kmh__request__descriptor, step->request.data, step->request.len);
    struct km_key_reply reply;

    if (getenv("FUZZ_TRACE")) {
        message_print(tree);
        fputs("\n", stderr);
    }

    Kmh__Request *request = parent_request(tree, step->is_raw);
    if (!request)
        return false;
    if (request->param)
        request->param->iterations %= ITERATIONS_MAX;

    km_key_child_execute(backend, request, &reply);
    check_reply(request, &reply.message);
    parent_remember(&reply.message);

    bool is_ok = reply.message.result == KM_BE_OK;
    km_key_reply_fini(&reply);
    kmh__request__free_unpacked(request, NULL);
    return is_ok;
}

/* True if every step succeeds. */
static bool run_script(const uint8_t *data, size_t len)
{
    Kmf__ParentScript *script = kmf__parent_script__unpack(NULL, len, data);
    uint8_t check[KM_MASTER_CHECK_LEN];
    bool is_ok = true;

    /* An earlier input may have loaded another state. */
    scratch_reset();
    variables_reset();
    assert(!backend->master_key_ops->load(backend, *variable_get(scratch_copy("$data.state", 11)),
                                          check));

    for (size_t i = 0; script && i < script->n_steps && i < STEPS_MAX; i++) {
        scratch_reset();
        is_ok &= run_step(script->steps[i]);
    }

    kmf__parent_script__free_unpacked(script, NULL);
    return is_ok;
}

int fuzz_input(const uint8_t *data, size_t len)
{
    run_script(data, len);
    return 0;
}

/* --- the initial state and the seeds --- */

static void add_marker(const uint8_t *value, Kml__Metadata *metadata)
{
    assert(n_markers < MARKERS_MAX);
    memcpy(markers[n_markers].value, value, MARKER_LEN);
    markers[n_markers++].metadata = metadata;
}

static void mark_if_protected(const Kml__Object *record)
{
    Kml__Metadata *metadata =
        kml__metadata__unpack(NULL, record->metadata.len, record->metadata.data);
    struct km_secret secret = KM_SECRET_EMPTY;

    if (km_metadata_bool(metadata, CKA_EXTRACTABLE, true)) {
        kml__metadata__free_unpacked(metadata, NULL);
        return;
    }

    assert(!km_keyring_unseal(backend->keyring, &record->metadata, &record->seal, &secret));
    Kmw__Template *values = kmw__template__unpack(NULL, secret.len, secret.data);
    for (size_t i = 0; i < values->n_attrs; i++)
        add_marker(values->attrs[i]->value.data, metadata);

    kmw__template__free_unpacked(values, NULL);
    km_secret_free(&secret);
}

static void create_key(const char *text)
{
    Kmh__Request *request =
        parent_request(message_from_text(&kmh__request__descriptor, text), false /* is_raw */);
    struct km_key_reply reply;

    km_key_child_execute(backend, request, &reply);
    if (reply.message.result != KM_BE_OK)
        fuzz_fail("%s: %s", text, reply.message.reason);

    mark_if_protected(&reply.objects[0]);
    parent_remember(&reply.message);
    km_key_reply_fini(&reply);
    kmh__request__free_unpacked(request, NULL);
}

static void open_backend(void)
{
    struct km_secret keys[2] = {0};

    for (size_t i = 0; i < ARRAY_LEN(keys); i++) {
        assert(!km_secret_new(&keys[i], MARKER_LEN) && RAND_bytes(keys[i].data, MARKER_LEN) == 1);
        add_marker(keys[i].data, NULL);
    }

    assert(!km_builtin_open(&keys[0], &backend));
    parent_rotate(backend->keyring, &keys[1]);
    km_secret_free(&keys[1]);
}

/* The seeds are honest, and all their steps succeed. tests/unit/test_guard has the attacks. */
/* clang-format off */
#define STEP(text) "steps { request { " text " } } "
#define USE(key, mech, rest) \
    STEP("op: USE object: $key." #key " mechanism: " #mech " use { " rest " }")
#define RESEAL(key, attrs) \
    STEP("op: RESEAL object: $key." #key " metadata: $meta." #key " metadata { " attrs " }")
#define DERIVE(key, mech, rest, attrs) \
    STEP("op: DERIVE object: $key." #key " mechanism: " #mech " " rest \
         " metadata { " GENERIC_KEY "CKA_VALUE_LEN: 32 " attrs " }")
#define ROUND_TRIP(wrapping, unwrapping, mech, param, attrs) \
    STEP("op: WRAP object: $key." #wrapping " other: $key.open mechanism: " #mech \
         " param { " param " }") \
    STEP("op: UNWRAP object: $key." #unwrapping " data: $data.0 mechanism: " #mech \
         " param { " param " } metadata { " AES_KEY attrs " }")
#define REVEAL STEP("op: REVEAL object: $key.0")

static const char *const seeds[] = {
    USE(aes, CKM_AES_GCM, "operation: ENCRYPT mechanism { iv: 12 tag_bits: 128 } data: 32")
    USE(aes, CKM_AES_GCM, "operation: DECRYPT mechanism { iv: 12 tag_bits: 128 } data: $data.0"),
    USE(aes, CKM_AES_CBC, "operation: ENCRYPT mechanism { iv: 16 } data: 32"),
    USE(open, CKM_AES_CMAC, "mechanism { } data: 32"),
    USE(ec, CKM_ECDSA, "mechanism { } data: 32"),
    USE(rsa, CKM_RSA_PKCS, "mechanism { } data: 32"),
    RESEAL(aes, AES_KEY PROTECTED "CKA_LABEL: 'a' CKA_DERIVE: 0"),
    RESEAL(ec, ON_P256) USE(0, CKM_ECDSA, "mechanism { } data: 32"),
    RESEAL(rsa, "CKA_PUBLIC_EXPONENT: <010001>"),
    RESEAL(open, "CKA_ID: 4") REVEAL,
    STEP("op: REVEAL object { metadata: $meta.open seal: $seal.open }"),
    DERIVE(base, CKM_HKDF_DERIVE, "param { " HKDF "}", PROTECTED),
    DERIVE(base, CKM_AES_ECB_ENCRYPT_DATA, "param { shared_data: 32 }", PROTECTED),
    DERIVE(ec, CKM_ECDH1_DERIVE, "param { kdf: CKD_NULL public_data: " P256_GENERATOR "}", ""),
    DERIVE(open, CKM_XOR_BASE_AND_DATA, "param { shared_data: 32 }", READABLE) REVEAL,
    DERIVE(open, CKM_EXTRACT_KEY_FROM_KEY, "param { bits: 3 }", PROTECTED),
    DERIVE(open, CKM_CONCATENATE_BASE_AND_KEY, "param { other { } } other: $key.open", PROTECTED),
    DERIVE(open, CKM_SP800_108_COUNTER_KDF,
           "param { kdf: CKM_SHA256_HMAC parts { type: 1 bits: 32 } } "
           "more_metadata { " AES_KEY "CKA_VALUE_LEN: 16 }", READABLE),
    STEP("op: DERIVE object: $key.open mechanism: CKM_HKDF_DATA param { " HKDF "} data_len: 16 "
         "metadata { CKA_CLASS: CKO_DATA }"),
    STEP("op: DERIVE mechanism: CKM_PKCS5_PBKD2 param { kdf: 1 iterations: 2 salt: 8 password: 8 } "
         "metadata { " AES_KEY "CKA_VALUE_LEN: 16 }"),
    ROUND_TRIP(kek, kek, CKM_AES_KEY_WRAP_KWP, "", PROTECTED),
    ROUND_TRIP(aes, aes, CKM_AES_CBC, "iv: 16", READABLE "CKA_VALUE_LEN: 32") REVEAL,
    ROUND_TRIP(public, rsa, CKM_RSA_AES_KEY_WRAP, OAEP "bits: 256", READABLE),
    STEP("op: GENERATE mechanism: CKM_AES_KEY_GEN metadata { " AES_KEY READABLE
         "CKA_VALUE_LEN: 16 secret_id: 1 }") REVEAL,
    STEP("op: GENERATE mechanism: CKM_EC_KEY_PAIR_GEN public_metadata { " PUBLIC_KEY(CKK_EC) ON_P256
         "CKA_VERIFY: 1 } metadata { " PRIVATE_KEY(CKK_EC) "CKA_SIGN: 1 }")
    USE(0, CKM_ECDSA, "mechanism { } data: 32")
    USE(1, CKM_ECDSA, "operation: VERIFY mechanism { } data: 32 signature: $data.0"),
    STEP("op: IMPORT metadata { " PRIVATE_KEY(CKK_EC) ON_P256 READABLE "} "
         "secrets { type: CKA_VALUE value: 32 }")
    STEP("op: WRAP object: $key.aes other: $key.0 mechanism: CKM_AES_KEY_WRAP_KWP param { }")
    STEP("op: UNWRAP object: $key.aes data: $data.0 mechanism: CKM_AES_KEY_WRAP_KWP param { } "
         "metadata { " PRIVATE_KEY(CKK_EC) "}"),
    STEP("op: IMPORT metadata { CKA_CLASS: CKO_DATA } secrets { type: CKA_VALUE value: 9 }") REVEAL,
    STEP("op: MAC purpose: 'session' data: 32") STEP("op: FORGET object: $key.aes"),
    STEP("op: READ_KEY_FILES") STEP("op: LOAD_MASTER_KEY data: $data.state")
    STEP("op: ROTATE_MASTER_KEY data: $data.state check: 16") STEP("op: STATUS"),
};
/* clang-format on */

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    open_backend();
    parent_create_keys(create_key);

    for (size_t i = 0; i < ARRAY_LEN(seeds); i++) {
        ProtobufCBinaryData seed = message_encode(message_from_text(fuzz_input_type, seeds[i]));

        add(seed.data, seed.len);
        if (!run_script(seed.data, seed.len))
            fuzz_fail("a step of this seed was refused: %s", seeds[i]);
    }

    fuzz_limit_time(5000 /* ms */);
}
