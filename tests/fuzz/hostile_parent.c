/* SPDX-License-Identifier: Apache-2.0
 *
 * The requests and keys of a hostile network process; see hostile_parent.h.
 */
#include "tests/fuzz/hostile_parent.h"

#include "common/object/metadata.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void substitute(struct node *node)
{
    const ProtobufCBinaryData *value = variable_get(node->bytes);

    if (value)
        node->bytes = *value;
    for (struct node *child = node->children; child; child = child->next)
        substitute(child);
}

static void complete(Kml__Metadata *metadata)
{
    if (!metadata)
        return;

    Kml__Attr **attrs = metadata->attrs;
    size_t n = metadata->n_attrs;

    metadata->attrs = NULL;
    metadata->n_attrs = 0;
    for (size_t i = 0; i < n; i++) {
        assert(
            !km_metadata_put(metadata, attrs[i]->type, attrs[i]->value.data, attrs[i]->value.len));
        kml__attr__free_unpacked(attrs[i], NULL);
    }
    free(attrs);

    metadata->class_ = km_metadata_ulong(metadata, CKA_CLASS, metadata->class_);
    metadata->key_type = km_metadata_ulong(metadata, CKA_KEY_TYPE, metadata->key_type);
    if (metadata->id.len == 0)
        assert(!km_metadata_set_random_id(metadata));
}

Kmh__Request *parent_request(struct node *tree, bool is_raw)
{
    substitute(tree);

    ProtobufCBinaryData packed = message_encode(tree);
    Kmh__Request *request = kmh__request__unpack(NULL, packed.len, packed.data);
    if (!request || is_raw)
        return request;

    complete(request->metadata);
    complete(request->public_metadata);
    for (size_t i = 0; i < request->n_more_metadata; i++)
        complete(request->more_metadata[i]);
    return request;
}

static ProtobufCBinaryData pack(const ProtobufCMessage *message)
{
    uint8_t *data = scratch_alloc(protobuf_c_message_get_packed_size(message));

    return (ProtobufCBinaryData){protobuf_c_message_pack(message, data), data};
}

static void remember_record(const Kml__Object *record)
{
    if (!record)
        return;

    variable_push("key", pack(&record->base));
    variable_push("meta", record->metadata);
    variable_push("seal", record->seal);
}

void parent_remember(const Kmh__Reply *reply)
{
    /* The private key of a pair becomes $key.0, and the public key $key.1. */
    for (size_t i = reply->n_objects; i-- > 0;)
        remember_record(reply->objects[i]);

    variable_push("data", reply->data);
}

static void name_variable(const char *kind, int age, const char *name)
{
    char from[32];
    char to[32];

    snprintf(from, sizeof(from), "$%s.%d", kind, age);
    snprintf(to, sizeof(to), "$%s.%s", kind, name);
    variable_define(to, *variable_get(scratch_copy(from, strlen(from))));
}

#define NEW_AES(attrs)                                                                          \
    "op: GENERATE mechanism: CKM_AES_KEY_GEN metadata { lineage { origin: GENERATED } " AES_KEY \
    "CKA_VALUE_LEN: 32 " attrs "}"

void parent_create_keys(void (*run)(const char *text))
{
    static const struct {
        const char *name;
        const char *request;
    } keys[] = {
        {"aes", NEW_AES(PROTECTED
                        "CKA_ENCRYPT: 1 CKA_DECRYPT: 1 CKA_WRAP: 1 CKA_UNWRAP: 1 CKA_DERIVE: 1 ")},
        /* CKM_HKDF_DERIVE, CKM_HKDF_DATA, CKM_AES_ECB_ENCRYPT_DATA */
        {"base",
         NEW_AES(PROTECTED
                 "CKA_DERIVE: 1 CKA_DERIVE_TEMPLATE { " PROTECTED "} "
                 "CKA_ALLOWED_MECHANISMS: <2a400000000000002b400000000000000411000000000000> ")},
        {"kek",
         NEW_AES(PROTECTED "CKA_WRAP: 1 CKA_UNWRAP: 1 CKA_UNWRAP_TEMPLATE { " PROTECTED "} ")},
        {"open", NEW_AES("CKA_SENSITIVE: 1 CKA_EXTRACTABLE: 1 CKA_DERIVE: 1 CKA_SIGN: 1 ")},
        {"ec",
         "op: GENERATE mechanism: CKM_EC_KEY_PAIR_GEN public_metadata { " PUBLIC_KEY(CKK_EC) ON_P256
         "} metadata { " PRIVATE_KEY(CKK_EC) PROTECTED "CKA_SIGN: 1 CKA_DERIVE: 1 }"},
        {"rsa",
         "op: GENERATE mechanism: CKM_RSA_PKCS_KEY_PAIR_GEN public_metadata { " PUBLIC_KEY(
             CKK_RSA) "CKA_MODULUS_BITS: 2048 CKA_PUBLIC_EXPONENT: <010001> CKA_WRAP: 1 } metadata "
                      "{ " PRIVATE_KEY(CKK_RSA) PROTECTED "CKA_SIGN: 1 CKA_UNWRAP: 1 }"},
    };

    for (size_t i = 0; i < ARRAY_LEN(keys); i++) {
        run(keys[i].request);
        name_variable("key", 0, keys[i].name);
        name_variable("meta", 0, keys[i].name);
        name_variable("seal", 0, keys[i].name);
    }

    name_variable("key", 1, "public");
}

static void define_sealed(const char *name, const char *label, ProtobufCBinaryData seal)
{
    Kml__Object record = KML__OBJECT__INIT;

    record.metadata = scratch_copy(label, strlen(label));
    record.seal = seal;
    variable_define(name, pack(&record.base));
}

void parent_rotate(struct km_keyring *keyring, const struct km_secret *next)
{
    Kml__MasterKeyState *state = kml__master_key_state__unpack(NULL, 0, (const uint8_t *)"");
    uint8_t check[KM_MASTER_CHECK_LEN];

    km_keyring_check(keyring, check);
    assert(state && !km_metadata_bytes(&state->check, check, sizeof(check)));
    assert(!km_keyring_rotate_state(keyring, next, state));
    assert(!km_keyring_load(keyring, next, state));

    define_sealed("$key.master", "keymoot old master key v1", state->old_keys[0]->sealed);
    define_sealed("$key.root", "keymoot mac root v1", state->mac_roots);
    variable_define("$data.state", pack(&state->base));
    kml__master_key_state__free_unpacked(state, NULL);
}
