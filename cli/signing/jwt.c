/* SPDX-License-Identifier: Apache-2.0
 *
 * Encodes and decodes JSON Web Tokens. A token's `alg` only selects among the mechanisms that the
 * user's key allows, and nothing in a token can name another key. Main thread.
 */
#include "config.h"

#include "cli/signing/signing.h"

#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <sodium.h>
#include <string.h>
#include <time.h>

#define BASE64URL sodium_base64_VARIANT_URLSAFE_NO_PADDING

static const struct algorithm {
    const char *name;
    CK_MECHANISM_TYPE mechanism;
    const char *key; /* as in algorithm.def; NULL: any key of the mechanism */
} algorithms[] = {
    {"RS256", CKM_SHA256_RSA_PKCS, NULL},
    {"RS384", CKM_SHA384_RSA_PKCS, NULL},
    {"RS512", CKM_SHA512_RSA_PKCS, NULL},
    {"PS256", CKM_SHA256_RSA_PKCS_PSS, NULL},
    {"PS384", CKM_SHA384_RSA_PKCS_PSS, NULL},
    {"PS512", CKM_SHA512_RSA_PKCS_PSS, NULL},
    {"HS256", CKM_SHA256_HMAC, NULL},
    {"HS384", CKM_SHA384_HMAC, NULL},
    {"HS512", CKM_SHA512_HMAC, NULL},
    {"ES256", CKM_ECDSA_SHA256, "ec-p256"},
    {"ES384", CKM_ECDSA_SHA384, "ec-p384"},
    {"ES512", CKM_ECDSA_SHA512, "ec-p521"},
    {"ES256K", CKM_ECDSA_SHA256, "ec-secp256k1"},
    {"EdDSA", CKM_EDDSA, NULL},
    {"ML-DSA-44", CKM_ML_DSA, "ml-dsa-44"},
    {"ML-DSA-65", CKM_ML_DSA, "ml-dsa-65"},
    {"ML-DSA-87", CKM_ML_DSA, "ml-dsa-87"},
};

const char *jwt_algorithm(const Kmw__KeyInfo *key, const struct km_mech *mech)
{
    for (size_t i = 0; mech && i < KM_COUNT(algorithms); i++)
        if (algorithms[i].mechanism == mech->type &&
            (!algorithms[i].key || strcmp(algorithms[i].key, key->algorithm) == 0))
            return algorithms[i].name;

    return NULL;
}

/* Returns NULL unless `text` is a JSON object. Parsers disagree about repeated names. */
static json_t *parse_object(ProtobufCBinaryData text)
{
    json_t *value = json_loadb((const char *)text.data, text.len, JSON_REJECT_DUPLICATES, NULL);

    if (json_is_object(value))
        return value;

    json_decref(value);
    return NULL;
}

/* --- encoding --- */

json_t *jwt_encode(ProtobufCBinaryData data)
{
    size_t size = sodium_base64_encoded_len(data.len, BASE64URL);
    KM_CLEANUP(km_freep) char *text = km_calloc(size, 1);
    json_t *string = json_string(sodium_bin2base64(text, size, data.data, data.len, BASE64URL));

    km_check_allocation(string != NULL);
    return string;
}

json_t *jwt_key_id(const Kmw__KeyInfo *version)
{
    return json_sprintf("%u", version->key_version);
}

static json_t *encode_object(const json_t *object)
{
    KM_CLEANUP(km_freep) char *text = json_dumps(object, JSON_COMPACT | km_json_precision(object));

    km_check_allocation(text != NULL);
    return jwt_encode(km_text_bytes(text));
}

/* Returns "FIRST.SECOND", and releases both strings. */
static json_t *join(json_t *first, json_t *second)
{
    json_t *string = json_sprintf("%s.%s", json_string_value(first), json_string_value(second));

    json_decref(first);
    json_decref(second);
    km_check_allocation(string != NULL);
    return string;
}

enum cli_exit jwt_sign(const struct signer *signer, ProtobufCBinaryData claims, unsigned valid_ms,
                       json_t **ret)
{
    const char *algorithm = jwt_algorithm(signer->version, signer->mech);
    json_auto_t *payload = parse_object(claims);
    json_int_t now = time(NULL);

    if (!algorithm)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "JWTs have no algorithm for %s with %s" KM_REMEDY
                              "use another key or hash, as docs/reference/signing.md lists them",
                              signer->version->algorithm, signer->mech->name);
    if (!payload)
        return KM_LOG_FAILURE(CLI_FAILED, "the input is not one JSON object with distinct names "
                                          "and signed 64-bit integers" KM_REMEDY
                                          "give claims such as {\"sub\": \"alice\"}");

    if (valid_ms > 0) {
        json_t *times = json_pack("{s:I, s:I}", "iat", now, "exp", now + valid_ms / 1000);

        km_check_allocation(json_object_update_new(payload, times) == 0);
    }

    json_auto_t *header = json_pack("{s:s, s:s, s:o}", "alg", algorithm, "typ", "JWT", "kid",
                                    jwt_key_id(signer->version));
    json_auto_t *text = join(encode_object(header), encode_object(payload));
    ProtobufCBinaryData message = km_bytes(json_string_value(text), json_string_length(text));
    ProtobufCBinaryData signature;
    uint8_t hash[EVP_MAX_MD_SIZE];

    enum cli_exit code = signer_sign(signer, signer_input(signer, message, hash), &signature);
    if (code == CLI_OK)
        *ret = join(json_incref(text), jwt_encode(signature));

    OPENSSL_free(signature.data);
    return code;
}

/* --- decoding --- */

/* The result is empty if the text is invalid. The caller frees its data. */
static ProtobufCBinaryData decode_part(const char *start, const char *end)
{
    size_t len = (size_t)(end - start);
    ProtobufCBinaryData part = {.data = km_calloc(len, 1)};

    if (sodium_base642bin(part.data, len, start, len, NULL, &part.len, NULL, BASE64URL) != 0)
        part.len = 0;
    return part;
}

static json_t *decode_object(const char *start, const char *end)
{
    ProtobufCBinaryData text = decode_part(start, end);
    json_t *object = parse_object(text);

    free(text.data);
    return object;
}

enum cli_exit jwt_decode(ProtobufCBinaryData text, struct jwt *ret)
{
    const char *start = (const char *)text.data;
    const char *end = start + text.len;
    const char *first_dot = memchr(start, '.', text.len);
    const char *last_dot = memrchr(start, '.', text.len);

    while (end > start && (end[-1] == '\n' || end[-1] == '\r'))
        end--;

    *ret = (struct jwt){0};
    if (first_dot && last_dot && first_dot < last_dot) {
        ret->header = decode_object(start, first_dot);
        ret->claims = decode_object(first_dot + 1, last_dot);
        ret->signature = decode_part(last_dot + 1, end);
        ret->signed_part = km_bytes(start, (size_t)(last_dot - start));
        ret->algorithm = json_string_value(json_object_get(ret->header, "alg"));
    }

    if (!ret->algorithm || !ret->claims || ret->signature.len == 0)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the input is not a signed JWT" KM_REMEDY "give only the token");
    if (json_object_get(ret->header, "crit"))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the JWT has critical extensions" KM_REMEDY "use a JWT library");

    for (size_t i = 0; i < KM_COUNT(algorithms); i++) {
        const struct km_mech *mech = km_mech(algorithms[i].mechanism);

        if (mech && strcmp(algorithms[i].name, ret->algorithm) == 0)
            ret->choice = (struct signer_choice){mech->md, mech->scheme == KM_MS_PSS};
    }

    return CLI_OK;
}

enum cli_exit jwt_check_times(const struct jwt *jwt)
{
    const json_t *end = json_object_get(jwt->claims, "exp");
    const json_t *start = json_object_get(jwt->claims, "nbf");
    double now = (double)time(NULL);

    if ((end && !json_is_number(end)) || (start && !json_is_number(start)))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the JWT's exp or nbf is not a number" KM_REMEDY "tell its issuer");
    if (end && now >= json_number_value(end))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the JWT has expired" KM_REMEDY "ask its issuer for a new one");
    if (start && now < json_number_value(start))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "the JWT is not valid yet" KM_REMEDY "wait, or check the clock");

    return CLI_OK;
}

void jwt_fini(struct jwt *jwt)
{
    json_decref(jwt->header);
    json_decref(jwt->claims);
    free(jwt->signature.data);
}
