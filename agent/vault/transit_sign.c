/* SPDX-License-Identifier: Apache-2.0
 *
 * Signatures and HMACs of the transit API. Vault keeps a hidden HMAC key beside every key. Here an
 * HMAC needs a key of its own, so that each key has one purpose. No state; any thread.
 */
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

/* Sets the mechanism of key->signer, which is open, and the item's input. */
static enum km_err prepare(struct transit_key *key, struct transit_item *item, bool is_for_hmac,
                           struct km_error *error)
{
    ProtobufCBinaryData *input = &item->signature.input;

    KM_TRY(check_options(item->parameters, error));
    KM_TRY(choose_mechanism(key, item->parameters, is_for_hmac, error));

    const EVP_MD *md = signer_get_hash(&key->signer);

    *input = agent_bytes(item->parameters, "input");
    if (!agent_flag(item->parameters, "prehashed"))
        *input = signer_input(&key->signer, *input, item->signature.hash);
    else if (!md)
        return km_fail(error, KM_ERR_ARG,
                       "key '%s' needs the whole message" KM_REMEDY "omit `prehashed`", key->label);
    else if (input->len != (size_t)EVP_MD_get_size(md))
        return km_fail(error, KM_ERR_ARG, "with `prehashed`, `input` must be a %s hash",
                       key->signer.mech->md);

    return KM_OK;
}

/* Prepares the request to verify `mac`, or to sign if that is NULL. The next item may select
 * another version, so this one keeps what it needs of key->signer. */
static enum km_err begin_request(const struct transit_key *key, struct transit_item *item,
                                 const ProtobufCBinaryData *mac, transit_step_fn *next,
                                 struct km_error *error)
{
    const struct signer *signer = &key->signer;
    const ProtobufCBinaryData id = signer->object->id;

    if (id.len != sizeof(item->signature.id))
        return km_fail(error, KM_ERR_PROTO, CLUSTER_MALFORMED_REPLY);

    KM_TRY(signer_begin(signer, item->signature.input, mac, &item->signature.request, error));

    item->signature.version = signer->object->key_version;
    item->signature.signer =
        (struct signer){.mech = signer->mech, .is_for_jwt = signer->is_for_jwt};
    if (signer->public_key && EVP_PKEY_up_ref(signer->public_key) == 1)
        item->signature.signer.public_key = signer->public_key;

    item->use = &item->signature.request.use;
    item->use->key.id.data = memcpy(item->signature.id, id.data, id.len);
    item->next = next;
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

static enum km_err finish_signing(struct transit_key *, struct transit_item *item,
                                  struct km_error *error)
{
    const struct signer *signer = &item->signature.signer;
    const uint32_t version = item->signature.version;
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData signature = {0};

    KM_TRY(signer_finish_sign(signer, item->signature.input, &item->signature.request, &signature,
                              error));

    json_t *text = transit_encode(version, signature, signer->is_for_jwt);

    if (signer->mech->scheme == KM_MS_HMAC)
        item->result = json_pack("{s:o}", "hmac", text);
    else
        item->result =
            json_pack("{s:o, s:I}", "signature", text, "key_version", (json_int_t)version);
    return KM_OK;
}

static enum km_err sign(struct transit_key *key, struct transit_item *item, bool is_for_hmac,
                        struct km_error *error)
{
    KM_TRY(select_for_signing(key, agent_number(item->parameters, "key_version"), error));
    KM_TRY(prepare(key, item, is_for_hmac, error));

    return begin_request(key, item, NULL /* mac */, finish_signing, error);
}

enum km_err transit_sign(struct transit_key *key, struct transit_item *item, struct km_error *error)
{
    return sign(key, item, false /* is_for_hmac */, error);
}

enum km_err transit_hmac(struct transit_key *key, struct transit_item *item, struct km_error *error)
{
    return sign(key, item, true /* is_for_hmac */, error);
}

static enum km_err finish_verifying(struct transit_key *, struct transit_item *item,
                                    struct km_error *error)
{
    bool is_valid = false;

    KM_TRY(signer_finish_mac(&item->signature.request, &is_valid, error));

    item->result = json_pack("{s:b}", "valid", is_valid);
    return KM_OK;
}

enum km_err transit_verify(struct transit_key *key, struct transit_item *item,
                           struct km_error *error)
{
    const json_t *parameters = item->parameters;
    const bool is_for_hmac = agent_bytes(parameters, "hmac").len > 0;
    const char *name = is_for_hmac ? "hmac" : "signature";
    uint32_t version = 0;
    bool is_valid = false;

    if (is_for_hmac == (agent_bytes(parameters, "signature").len > 0))
        return km_fail(error, KM_ERR_ARG, "expected either `signature` or `hmac`");

    item->decoded =
        agent_decode_versioned(km_json_text(parameters, name), is_on(parameters, IS_JWS), &version);
    if (!item->decoded)
        return km_fail(error, KM_ERR_ARG, "`%s` must be vault:vVERSION: and base64", name);

    KM_TRY(transit_key_select(key, version, error));
    KM_TRY(prepare(key, item, is_for_hmac, error));

    const ProtobufCBinaryData value =
        km_bytes(json_string_value(item->decoded), json_string_length(item->decoded));
    if (!key->signer.public_key)
        return begin_request(key, item, &value, finish_verifying, error);

    KM_TRY(signer_verify(&key->signer, item->signature.input, value, &is_valid, error));

    item->result = json_pack("{s:b}", "valid", is_valid);
    return KM_OK;
}
