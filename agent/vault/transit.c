/* SPDX-License-Identifier: Apache-2.0
 *
 * Vault's transit API: its endpoints, batches and encryption. Each item of a batch is a request of
 * its own to the cluster, so the policy and the audit log count it. No state; any thread.
 */
#include "agent/vault/transit.h"

#include "agent/core/cipher.h"
#include "common/util/try.h"
#include "common/pkcs11/attr.h"

#include <openssl/rand.h>
#include <sodium.h>
#include <string.h>

#define DATA_KEY_BITS_MAX 512

/* Of a plaintext and its associated data. The body that decrypts them must be within its limit,
 * also if the client's JSON escapes some digits of base64. */
#define TEXT_MAX_KIB 80

/* `rewrap` accepts longer texts, so that existing ciphertexts can move to a new key version. Its
 * result must still fit a `decrypt` request that has no JSON escapes. */
#define REWRAP_MAX_KIB 95

json_t *transit_encode(uint32_t version, ProtobufCBinaryData data, bool is_url)
{
    int variant =
        is_url ? sodium_base64_VARIANT_URLSAFE_NO_PADDING : sodium_base64_VARIANT_ORIGINAL;
    size_t size = sodium_base64_encoded_len(data.len, variant);
    char prefix[32] = "";

    char *text = OPENSSL_malloc(size);
    if (!text)
        return NULL;

    if (version > 0)
        snprintf(prefix, sizeof(prefix), AGENT_CIPHERTEXT_PREFIX "%u:", version);
    sodium_bin2base64(text, size, data.data, data.len, variant);

    json_t *string = json_pack("s+", prefix, text);
    OPENSSL_clear_free(text, size);
    return string;
}

/* --- encryption --- */

static enum km_err init_cipher(const struct transit_key *key, const json_t *item,
                               struct agent_cipher *ret, struct km_error *error)
{
    *ret = (struct agent_cipher){
        .login = key->agent->login,
        .key = key->object,
        .version = agent_number(item, "key_version"),
        .format = AGENT_FORMAT_TRANSIT,
        .associated_data = agent_bytes(item, "associated_data"),
    };

    if (km_attr_ulong(key->object->attrs, key->object->n_attrs, CKA_KEY_TYPE, 0) != CKK_AES)
        return km_fail(error, KM_ERR_ARG,
                       "key '%s' is not an AES key" KM_REMEDY "use one of the type aes256-gcm96",
                       key->label);
    return KM_OK;
}

/* `rewrap` is NULL for new data. */
static enum km_err make_ciphertext(const struct transit_key *key, const json_t *item,
                                   ProtobufCBinaryData plaintext, Kmw__Rewrap *rewrap, json_t **ret,
                                   struct km_error *error)
{
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData ciphertext = {0};
    size_t max_kib = rewrap ? REWRAP_MAX_KIB : TEXT_MAX_KIB;
    struct agent_cipher cipher;

    if (plaintext.len + agent_bytes(item, "associated_data").len > max_kib * 1024)
        return km_fail(error, KM_ERR_ARG,
                       "the plaintext and its associated data exceed %zu KiB" KM_REMEDY
                       "encrypt them yourself with a key from `datakey`",
                       max_kib);

    KM_TRY(init_cipher(key, item, &cipher, error));

    cipher.rewrap = rewrap;
    KM_TRY(agent_encrypt(&cipher, plaintext, &ciphertext, error));

    json_t *text = transit_encode(cipher.version, ciphertext, false /* is_url */);
    *ret = json_pack("{s:o, s:I}", "ciphertext", text, "key_version", (json_int_t)cipher.version);
    return KM_OK;
}

static enum km_err open_ciphertext(const struct transit_key *key, const json_t *item,
                                   ProtobufCBinaryData *ret, uint32_t *ret_version,
                                   struct km_error *error)
{
    struct agent_cipher cipher;

    KM_TRY(init_cipher(key, item, &cipher, error));

    json_auto_t *decoded = agent_decode_versioned(km_json_text(item, "ciphertext"),
                                                  false /* is_url */, &cipher.version);
    if (!decoded)
        return km_fail(error, KM_ERR_ARG, "`ciphertext` must be vault:vVERSION: and base64");

    ProtobufCBinaryData data = km_bytes(json_string_value(decoded), json_string_length(decoded));
    *ret_version = cipher.version;

    /* Alerts count a wrong guess as a failed decryption, so recognize the format first. */
    if (agent_has_format(&cipher, data))
        return agent_decrypt(&cipher, data, ret, error);
    if (key->agent->decrypts_vault_format)
        return agent_decrypt_vault_format(&cipher, data, ret, error);

    return km_fail(error, KM_ERR_ARG,
                   "the ciphertext is not in keymoot's format" KM_REMEDY
                   "if Vault has made it, see docs/guides/migrate-from-vault.md");
}

static enum km_err encrypt_item(struct transit_key *key, const json_t *item, json_t **ret,
                                struct km_error *error)
{
    return make_ciphertext(key, item, agent_bytes(item, "plaintext"), NULL /* rewrap */, ret,
                           error);
}

static enum km_err decrypt_item(struct transit_key *key, const json_t *item, json_t **ret,
                                struct km_error *error)
{
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData plaintext = {0};
    uint32_t version;

    KM_TRY(open_ciphertext(key, item, &plaintext, &version, error));

    *ret = json_pack("{s:o}", "plaintext",
                     transit_encode(0 /* no prefix */, plaintext, false /* is_url */));
    return KM_OK;
}

/* The text gets a new data key too, because whoever has the old version can know the old one. */
static enum km_err rewrap_item(struct transit_key *key, const json_t *item, json_t **ret,
                               struct km_error *error)
{
    KM_CLEANUP(agent_bytes_free) ProtobufCBinaryData plaintext = {0};
    Kmw__Rewrap rewrap = KMW__REWRAP__INIT;

    KM_TRY(open_ciphertext(key, item, &plaintext, &rewrap.from_version, error));

    return make_ciphertext(key, item, plaintext, &rewrap, ret, error);
}

static enum km_err make_data_key(struct transit_key *key, const json_t *item, json_t **ret,
                                 struct km_error *error)
{
    uint32_t bits = json_object_get(item, "bits") ? agent_number(item, "bits") : 256;
    uint8_t buffer[DATA_KEY_BITS_MAX / 8];
    ProtobufCBinaryData value = km_bytes(buffer, bits / 8);

    if (bits != 128 && bits != 256 && bits != DATA_KEY_BITS_MAX)
        return km_fail(error, KM_ERR_ARG, "`bits` must be 128, 256 or 512");
    if (RAND_priv_bytes(buffer, sizeof(buffer)) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate random bytes");

    enum km_err err = make_ciphertext(key, item, value, NULL /* rewrap */, ret, error);
    if (!err && json_object_set_new(*ret, "plaintext",
                                    transit_encode(0 /* no prefix */, value, false /* is_url */)))
        err = km_fail(error, KM_ERR_NOMEM, "out of memory");

    km_wipe(buffer, sizeof(buffer));
    return err;
}

static enum km_err make_wrapped_data_key(struct transit_key *key, const json_t *item, json_t **ret,
                                         struct km_error *error)
{
    enum km_err err = make_data_key(key, item, ret, error);

    (void)json_object_del(*ret, "plaintext");
    return err;
}

/* --- uses of a key, and batches --- */

struct use {
    transit_item_fn *execute;
    const char *input;    /* the parameter that each item must have itself, or NULL */
    bool expects_pair;    /* look for a private key before a secret key */
    bool takes_hash;      /* the path may end with /HASH */
    bool fails_with_item; /* a batch with a failed item gets status 400 */
    bool reports_valid;   /* a failed item has `valid: false` */
};

static enum km_err execute_item(const struct use *use, struct transit_key *key,
                                const struct agent_request *request, json_t *item, json_t **ret,
                                struct km_error *error)
{
    if (use->input && !json_object_get(item, use->input))
        return km_fail(error, KM_ERR_ARG, "the parameter `%s` is missing", use->input);

    /* Ignoring an option such as `associated_data` beside a batch would weaken its items. */
    json_auto_t *merged = json_copy(request->parameters);
    if (json_object_update(merged, item) != 0)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    return use->execute(key, merged, ret, error);
}

static enum km_err execute_batch(const struct use *use, struct transit_key *key,
                                 const struct agent_request *request, const json_t *batch,
                                 json_t **ret, struct km_error *error)
{
    json_auto_t *results = json_array();
    size_t n = json_array_size(batch);
    size_t n_failed = 0;

    if (n == 0)
        return km_fail(error, KM_ERR_ARG, "`batch_input` is empty");

    for (size_t i = 0; i < n; i++) {
        json_t *item = json_array_get(batch, i);
        json_auto_t *result = NULL;

        enum km_err err = agent_convert(item, request->route->parameters, error);
        if (!err)
            err = execute_item(use, key, request, item, &result, error);

        /* A caller may discard an item that failed, so an outage or a denial ends the batch. */
        if (err && err != KM_ERR_ARG && err != KM_ERR_ALGORITHM && err != KM_ERR_NOT_FOUND)
            return err;
        if (err) {
            n_failed++;
            result = json_pack("{s:s, s:o*}", "error", KM_ERROR_TEXT(error), "valid",
                               use->reports_valid ? json_false() : NULL);
        }

        if (json_object_set_new(result, "reference",
                                json_string(km_json_text(item, "reference"))) ||
            json_array_append(results, result))
            return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    uint32_t partial_status = agent_number(request->parameters, "partial_failure_response_code");
    bool is_tolerated = !use->fails_with_item || (partial_status / 100 == 2 && n_failed < n);

    *ret = json_pack("{s:O}", "batch_results", results);
    if (n_failed > 0 && !is_tolerated)
        return km_fail(error, KM_ERR_ARG, "%zu of the batch's %zu items failed", n_failed, n);
    return KM_OK;
}

static enum km_err use_key(const struct use *use, struct agent *agent,
                           const struct agent_request *request, json_t **ret,
                           struct km_error *error)
{
    const json_t *batch = json_object_get(request->parameters, "batch_input");
    KM_CLEANUP(transit_key_close) struct transit_key key = {.agent = agent, .label = request->name};
    char *slash = strchr(request->name, '/');

    if (use->takes_hash && slash) {
        *slash = '\0';
        if (json_object_set_new(request->parameters, "hash_algorithm", json_string(slash + 1)))
            return km_fail(error, KM_ERR_NOMEM, "out of memory");
    }

    enum km_err err =
        transit_key_open(&key, use->expects_pair ? CKO_PRIVATE_KEY : CKO_SECRET_KEY, error);
    if (!err && batch)
        err = execute_batch(use, &key, request, batch, ret, error);
    else if (!err)
        err = execute_item(use, &key, request, request->parameters, ret, error);

    /* Vault reports a missing key or version with status 400, unless the request only reads it. */
    return err == KM_ERR_NOT_FOUND ? KM_ERR_ARG : err;
}

/* --- endpoints --- */

/* Defines the handler `name`. The other arguments initialize its struct use. */
#define DEFINE_USE(name, ...)                                                              \
    static enum km_err name(struct agent *agent, const struct agent_request *request,      \
                            json_t **ret, struct km_error *error)                          \
    {                                                                                      \
        return use_key(&(struct use){.execute = __VA_ARGS__}, agent, request, ret, error); \
    }

DEFINE_USE(handle_encrypt, encrypt_item, .input = "plaintext", .fails_with_item = true)
DEFINE_USE(handle_decrypt, decrypt_item, .input = "ciphertext", .fails_with_item = true)
DEFINE_USE(handle_rewrap, rewrap_item, .input = "ciphertext")
DEFINE_USE(handle_data_key, make_data_key)
DEFINE_USE(handle_wrapped_data_key, make_wrapped_data_key)
DEFINE_USE(handle_hmac, transit_hmac, .input = "input", .takes_hash = true)
DEFINE_USE(handle_sign, transit_sign, .input = "input", .takes_hash = true, .expects_pair = true)
DEFINE_USE(handle_verify, transit_verify, .input = "input", .takes_hash = true,
           .expects_pair = true, .reports_valid = true)

/* clang-format off */
#define NAME {"name", AGENT_ANY} /* hvac and node-vault repeat the key's name in the body */
#define VERSION {"key_version", AGENT_NUMBER}
#define BATCH {"batch_input", AGENT_ARRAY}, {"reference", AGENT_TEXT}
#define CIPHER NAME, BATCH, {"associated_data", AGENT_BYTES}, \
    {"partial_failure_response_code", AGENT_NUMBER}
#define MAC NAME, BATCH, {"input", AGENT_BYTES}, {"algorithm", AGENT_TEXT}
#define SIGNATURE MAC, {"hash_algorithm", AGENT_TEXT}, {"prehashed", AGENT_FLAG}, \
    {"signature_algorithm", AGENT_TEXT}, {"marshaling_algorithm", AGENT_TEXT}, \
    {"salt_length", AGENT_TEXT}, \
    {"marshalling_algorithm", AGENT_ANY} /* SPIRE's misspelling, which Vault ignores too */
#define DATA_KEY NAME, VERSION, {"bits", AGENT_NUMBER}, {"associated_data", AGENT_BYTES}

/* Members of results, which clients may send back. They select nothing, as in Vault. */
#define USED_VERSION {"key_version", AGENT_ANY}
#define PROPERTIES NAME, {"type", AGENT_ANY}, {"key_size", AGENT_ANY}, {"keys", AGENT_ANY}, \
    {"latest_version", AGENT_ANY}, {"imported_key", AGENT_ANY}, {"supports_signing", AGENT_ANY}, \
    {"supports_encryption", AGENT_ANY}, {"supports_decryption", AGENT_ANY}

#define PARAMETERS(...) (const struct agent_parameter[]){__VA_ARGS__, {0}}
/* clang-format on */

const struct agent_route agent_transit_routes[] = {
    {"LIST", "@/keys", transit_key_list, NULL},
    {"GET", "@/keys/*", transit_key_read, NULL},
    {"DELETE", "@/keys/*", transit_key_delete, NULL},
    {"POST", "@/keys/*/config", transit_key_configure,
     PARAMETERS(PROPERTIES, {"min_decryption_version", AGENT_NUMBER}, {"exportable", AGENT_FLAG},
                {"deletion_allowed", AGENT_FLAG})},
    {"POST", "@/keys/*/rotate", transit_key_rotate, PARAMETERS(NAME)},
    {"POST", "@/keys/*", transit_key_create,
     PARAMETERS(NAME, {"type", AGENT_TEXT}, {"key_size", AGENT_NUMBER})},

    /* `type` only matters if the request creates the key, which it never does here. */
    {"POST", "@/encrypt/*", handle_encrypt,
     PARAMETERS(CIPHER, VERSION, {"plaintext", AGENT_BYTES}, {"type", AGENT_ANY})},
    {"POST", "@/decrypt/*", handle_decrypt,
     PARAMETERS(CIPHER, USED_VERSION, {"ciphertext", AGENT_TEXT}, {"plaintext", AGENT_ANY})},
    {"POST", "@/rewrap/*", handle_rewrap, PARAMETERS(CIPHER, VERSION, {"ciphertext", AGENT_TEXT})},
    {"POST", "@/datakey/plaintext/*", handle_data_key, PARAMETERS(DATA_KEY)},
    {"POST", "@/datakey/wrapped/*", handle_wrapped_data_key, PARAMETERS(DATA_KEY)},

    {"POST", "@/hmac/*", handle_hmac, PARAMETERS(MAC, VERSION)},
    {"POST", "@/sign/*", handle_sign, PARAMETERS(SIGNATURE, VERSION)},
    {"POST", "@/verify/*", handle_verify,
     PARAMETERS(SIGNATURE, USED_VERSION, {"signature", AGENT_TEXT}, {"hmac", AGENT_TEXT})},
    {0},
};
