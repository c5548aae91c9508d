/* SPDX-License-Identifier: Apache-2.0
 *
 * Signatures and HMACs of the transit API. Vault keeps a hidden HMAC key beside every key. Here an
 * HMAC needs a key of its own, so that each key has one purpose. No state; any thread.
 */
#include "agent/core/cipher.h"
#include "agent/vault/transit.h"

#include "common/pkcs11/attr.h"
#include "common/util/array.h"
#include "common/util/try.h"

#include <string.h>

static const struct {
    const char *vault_name;
    const char *name;
} hashes[] = {
    {"", "SHA256"},           {"sha2-224", "SHA224"},   {"sha2-256", "SHA256"},
    {"sha2-384", "SHA384"},   {"sha2-512", "SHA512"},   {"sha3-224", "SHA3-224"},
    {"sha3-256", "SHA3-256"}, {"sha3-384", "SHA3-384"}, {"sha3-512", "SHA3-512"},
};

/* The options that have two values. */
enum option { IS_PKCS1, IS_JWS, HAS_FIXED_SALT };

static const struct {
    const char *name;
    const char *off; /* the default */
    const char *on;
} options[] = {
    [IS_PKCS1] = {"signature_algorithm", "pss", "pkcs1v15"},
    [IS_JWS] = {"marshaling_algorithm", "asn1", "jws"},
    [HAS_FIXED_SALT] = {"salt_length", "auto", "hash"},
};

/* What is signed or verified. */
struct message {
    bool is_for_hmac;
    ProtobufCBinaryData input; /* points into the item or to `hash` */
    uint8_t hash[EVP_MAX_MD_SIZE];
};

static bool is_on(const json_t *item, enum option option)
{
    return strcmp(km_json_text(item, options[option].name), options[option].on) == 0;
}

static enum km_err check_options(const json_t *item, struct km_error *error)
{
    for (enum option i = 0; i < KM_COUNT(options); i++) {
        const char *value = km_json_text(item, options[i].name);

        if (value[0] != '\0' && strcmp(value, options[i].off) != 0 && !is_on(item, i))
            return km_fail(error, KM_ERR_ARG, "`%s` must be %s or %s", options[i].name,
                           options[i].off, options[i].on);
    }

    return KM_OK;
}

static const char *find_hash(const json_t *item, CK_KEY_TYPE type)
{
    const char *name = km_json_text(item, "hash_algorithm");
    char by_length[32];

    if (name[0] == '\0')
        name = km_json_text(item, "algorithm");

    /* SPIRE names no hash for ECDSA, whose signatures do not depend on the hash's name. */
    if (type == CKK_EC && strcmp(name, "none") == 0 && agent_flag(item, "prehashed")) {
        snprintf(by_length, sizeof(by_length), "sha2-%zu", 8 * agent_bytes(item, "input").len);
        name = by_length;
    }

    for (size_t i = 0; i < KM_COUNT(hashes); i++)
        if (strcmp(hashes[i].vault_name, name) == 0)
            return hashes[i].name;
    return NULL;
}

static enum km_err choose_mechanism(struct transit_key *key, const json_t *item, bool is_for_hmac,
                                    struct km_error *error)
{
    CK_KEY_TYPE type = signer_get_key_type(&key->signer);
    struct signer_choice choice = {find_hash(item, type),
                                   type == CKK_RSA && !is_on(item, IS_PKCS1)};

    if (!choice.hash)
        return km_fail(error, KM_ERR_ARG,
                       "the hash must be sha2-N or sha3-N, where N is 224, 256, 384 or 512");

    /* Clients name a hash even for keys that sign the whole message, such as Ed25519. */
    uint64_t class = km_attr_ulong(key->object->attrs, key->object->n_attrs, CKA_CLASS, 0);
    if (class == CKO_PRIVATE_KEY && type != CKK_RSA && type != CKK_EC)
        choice.hash = NULL;

    const struct km_mech *mech = signer_find_mechanism(&key->signer, choice);
    if (!mech || (mech->scheme == KM_MS_HMAC) != is_for_hmac ||
        (mech->scheme == KM_MS_PSS) != choice.is_pss)
        return km_fail(error, KM_ERR_ARG,
                       "the type, usage or mechanisms of key '%s' do not permit this" KM_REMEDY
                       "see `keymoot key show`, or use a key of the type %s",
                       key->label, is_for_hmac ? "hmac" : "ecdsa-p256");

    key->signer.mech = mech;
    key->signer.is_for_jwt = is_on(item, IS_JWS);
    key->signer.accepts_any_salt = !is_on(item, HAS_FIXED_SALT);
    return KM_OK;
}

/* Sets the mechanism of key->signer, which is open, and message->input. */
static enum km_err prepare(struct transit_key *key, const json_t *item, struct message *message,
                           struct km_error *error)
{
    KM_TRY(check_options(item, error));
    KM_TRY(choose_mechanism(key, item, message->is_for_hmac, error));

    const EVP_MD *md = signer_get_hash(&key->signer);

    message->input = agent_bytes(item, "input");
    if (!agent_flag(item, "prehashed"))
        message->input = signer_input(&key->signer, message->input, message->hash);
    else if (!md)
        return km_fail(error, KM_ERR_ARG,
                       "key '%s' needs the whole message" KM_REMEDY "omit `prehashed`", key->label);
    else if (message->input.len != (size_t)EVP_MD_get_size(md))
        return km_fail(error, KM_ERR_ARG, "with `prehashed`, `input` must be a %s hash",
                       key->signer.mech->md);

    return KM_OK;
}

/* The search by label has returned the current version with its attributes, and the server checks
 * its state when it signs. So only another version needs further requests. */
static enum km_err select_for_signing(struct transit_key *key, uint32_t number,
                                      struct km_error *error)
{
    if (number != 0 && number != key->object->key_version)
        return transit_key_select(key, number, error);

    signer_close(&key->signer);
    signer_init(key->agent->login, key->object, &key->signer);
    return KM_OK;
}

static enum km_err sign(struct transit_key *key, const json_t *item, bool is_for_hmac, json_t **ret,
                        struct km_error *error)
{
    struct message message = {.is_for_hmac = is_for_hmac};
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData signature = {0};

    KM_TRY(select_for_signing(key, agent_number(item, "key_version"), error));
    KM_TRY(prepare(key, item, &message, error));
    KM_TRY(signer_try_sign(&key->signer, message.input, &signature, error));

    uint32_t version = key->signer.object->key_version;
    json_t *text = transit_encode(version, signature, is_on(item, IS_JWS));

    if (is_for_hmac)
        *ret = json_pack("{s:o}", "hmac", text);
    else
        *ret = json_pack("{s:o, s:I}", "signature", text, "key_version", (json_int_t)version);
    return KM_OK;
}

enum km_err transit_sign(struct transit_key *key, const json_t *item, json_t **ret,
                         struct km_error *error)
{
    return sign(key, item, false /* is_for_hmac */, ret, error);
}

enum km_err transit_hmac(struct transit_key *key, const json_t *item, json_t **ret,
                         struct km_error *error)
{
    return sign(key, item, true /* is_for_hmac */, ret, error);
}

enum km_err transit_verify(struct transit_key *key, const json_t *item, json_t **ret,
                           struct km_error *error)
{
    struct message message = {.is_for_hmac = agent_bytes(item, "hmac").len > 0};
    const char *name = message.is_for_hmac ? "hmac" : "signature";
    uint32_t version = 0;
    bool is_valid = false;

    if (message.is_for_hmac == (agent_bytes(item, "signature").len > 0))
        return km_fail(error, KM_ERR_ARG, "expected either `signature` or `hmac`");

    json_auto_t *decoded =
        agent_decode_versioned(km_json_text(item, name), is_on(item, IS_JWS), &version);
    if (!decoded)
        return km_fail(error, KM_ERR_ARG, "`%s` must be vault:vVERSION: and base64", name);

    KM_TRY(transit_key_select(key, version, error));
    KM_TRY(prepare(key, item, &message, error));

    ProtobufCBinaryData value = km_bytes(json_string_value(decoded), json_string_length(decoded));
    KM_TRY(signer_verify(&key->signer, message.input, value, &is_valid, error));

    *ret = json_pack("{s:b}", "valid", is_valid);
    return KM_OK;
}
