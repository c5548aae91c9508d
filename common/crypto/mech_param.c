/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks mechanism parameters, the other fields of a CryptoRequest, and the CPU work of
 * derivations. Each kind of parameter (enum km_mech_param) is a row of `kinds`: its fields with
 * their ranges, and a function for the rules that a range cannot express. Fields are enumerated
 * from the protobuf descriptor, so a field added to wire.proto is refused until a row lists it. Any
 * thread.
 */
#include "common/crypto/mech_param.h"

#include "common/crypto/signature.h"
#include "common/crypto/symmetric.h"
#include "common/util/array.h"

#include <assert.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>

#define FIELDS_MAX 7   /* of one kind */
#define PARTS_MAX 64   /* data parameters of SP 800-108 */
#define DATA_MAX 65536 /* bytes of a label, salt or KDF input; the following are bytes too */
#define PSS_SALT_MAX 512
#define POINT_MAX 512
#define PASSWORD_MAX 4096
#define SIGNATURE_MAX 65536 /* SLH-DSA needs up to 49856 */

struct check {
    const struct km_mech *mech;
    CK_FLAGS function;
    struct km_error *error;
};

/* Sets the reason and returns false. */
__attribute__((format(printf, 2, 3))) static bool refuse(const struct check *check,
                                                         const char *format, ...)
{
    struct km_error cause = {0};
    va_list args;

    va_start(args, format);
    km_error_vset(&cause, format, args);
    va_end(args);

    km_error_amend(&cause, "%s: %s", check->mech->name, cause.cause);
    km_error_copy(check->error, &cause);
    return false;
}

/* --- fields and their ranges --- */

/* The range applies to a number's value, a byte string's length or a list's count. */
struct field {
    size_t offset; /* in the message; 0: an unused entry */
    uint64_t min;
    uint64_t max;
};

/* Returns the value that the range applies to, or 0 for an absent field. */
static uint64_t measure(const ProtobufCMessage *message, const ProtobufCFieldDescriptor *field)
{
    const void *member = (const char *)message + field->offset;
    const void *count = (const char *)message + field->quantifier_offset;

    if (field->label == PROTOBUF_C_LABEL_REPEATED)
        return *(const size_t *)count;

    switch (field->type) {
    case PROTOBUF_C_TYPE_BYTES:
        return ((const ProtobufCBinaryData *)member)->len;
    case PROTOBUF_C_TYPE_MESSAGE:
        return *(void *const *)member != NULL;
    case PROTOBUF_C_TYPE_BOOL:
        return *(const protobuf_c_boolean *)member != 0;
    case PROTOBUF_C_TYPE_UINT32:
        return *(const uint32_t *)member;
    default:
        assert(field->type == PROTOBUF_C_TYPE_UINT64);
        return *(const uint64_t *)member;
    }
}

static const struct field *find_field(const struct field fields[FIELDS_MAX], size_t offset)
{
    for (size_t i = 0; i < FIELDS_MAX && fields[i].offset != 0; i++)
        if (fields[i].offset == offset)
            return &fields[i];
    return NULL;
}

/* `message` is a Mechanism or a KdfPart. Its first field, `type`, selected `allowed`. */
static bool check_fields(const struct check *check, const ProtobufCMessage *message,
                         const struct field allowed[FIELDS_MAX])
{
    if (message->n_unknown_fields > 0)
        return refuse(check, "unknown parameter field %" PRIu32, message->unknown_fields[0].tag);

    for (unsigned i = 1; i < message->descriptor->n_fields; i++) {
        const ProtobufCFieldDescriptor *field = &message->descriptor->fields[i];
        const struct field *range = find_field(allowed, field->offset);
        const char *unit = field->type == PROTOBUF_C_TYPE_BYTES ? " bytes" : "";
        uint64_t value = measure(message, field);

        if (!range && value != 0)
            return refuse(check, "%s is not defined for this mechanism" KM_REMEDY "omit it",
                          field->name);
        if (range && value == 0 && range->min > 0)
            return refuse(check, "%s is required", field->name);
        if (range && (value < range->min || value > range->max))
            return refuse(check, "%s must be %" PRIu64 " to %" PRIu64 "%s, not %" PRIu64,
                          field->name, range->min, range->max, unit, value);
    }

    return true;
}

/* --- signatures and RSA --- */

static bool check_rsa_hashes(const struct check *check, const Kmw__Mechanism *param)
{
    if (!km_mech_md(param->hash, NULL))
        return refuse(check, "hash must be a SHA-1, SHA-2 or SHA-3 mechanism");
    if (!km_mech_mgf_md(param->mgf))
        return refuse(check, "mgf must be one of CKG_MGF1_*");

    return true;
}

static bool check_pss(const struct check *check, const Kmw__Mechanism *param)
{
    if (check->mech->md && param->hash != check->mech->digest)
        return refuse(check, "hash must be %s", check->mech->md);

    return check_rsa_hashes(check, param);
}

static bool check_rsa_aes(const struct check *check, const Kmw__Mechanism *param)
{
    if (param->bits % 64 != 0)
        return refuse(check, "bits must be 128, 192 or 256");
    return check_rsa_hashes(check, param);
}

static bool check_prehash(const struct check *check, const Kmw__Mechanism *param)
{
    if (!km_mech_md(param->hash, NULL) || param->hash == CKM_SHA_1)
        return refuse(check, "hash must be a SHA-2 or SHA-3 mechanism");
    return true;
}

/* --- ciphers and MACs --- */

static bool check_wrap_iv(const struct check *check, const Kmw__Mechanism *param)
{
    size_t len = check->mech->param == KM_MP_IV8 ? 8 : 4;

    if (param->iv.len != 0 && param->iv.len != len)
        return refuse(check, "iv must be absent or %zu bytes", len);
    return true;
}

static bool check_generated_iv(const struct check *check, const Kmw__Mechanism *param)
{
    if (!param->generate_iv)
        return true;

    if (check->function != CKF_WRAP && check->function != CKF_ENCRYPT)
        return refuse(check, "generate_iv is defined for encryption and wrapping only" KM_REMEDY
                             "omit it");
    if (param->iv.len < KM_GENERATED_IV_MIN || param->iv.len > KM_GENERATED_IV_MAX)
        return refuse(check, "iv must be %d or %d bytes with generate_iv", KM_GENERATED_IV_MIN,
                      KM_GENERATED_IV_MAX);

    return true;
}

static bool check_gcm(const struct check *check, const Kmw__Mechanism *param)
{
    bool is_gmac = check->mech->scheme == KM_MS_GMAC;

    if (!km_symmetric_is_gcm_tag(param->tag_bits))
        return refuse(check, "tag_bits must be 32, 64, 96, 104, 112, 120 or 128");
    if (is_gmac && param->tag_bits < 96) /* forgery attempts are not limited */
        return refuse(check, "tag_bits must be at least 96");
    if (is_gmac && param->aad.len > 0)
        return refuse(check,
                      "aad is not defined for this mechanism" KM_REMEDY "pass it as the data");

    return check_generated_iv(check, param);
}

static bool check_ccm(const struct check *check, const Kmw__Mechanism *param)
{
    size_t length_bits = 8 * (15 - param->iv.len); /* RFC 3610 2.1 */

    if (param->tag_bits % 16 != 0)
        return refuse(check, "tag_bits must be a multiple of 16");
    if (length_bits < 64 && param->data_len >> length_bits != 0)
        return refuse(check, "data_len does not fit in %zu bits" KM_REMEDY "use a shorter nonce",
                      length_bits);

    return check_generated_iv(check, param);
}

static bool check_chacha20(const struct check *check, const Kmw__Mechanism *param)
{
    if (param->counter_bits != 32 && param->counter_bits != 64)
        return refuse(check, "counter_bits must be 32 or 64");
    return true;
}

static bool check_mac_len(const struct check *check, const Kmw__Mechanism *param)
{
    size_t full = check->mech->md ? km_hash_by_name(check->mech->md)->len : KM_BLOCK;

    if (param->mac_len < 1 || param->mac_len > full)
        return refuse(check, "mac_len must be 1 to %zu", full);
    return true;
}

/* --- key derivation --- */

static bool check_ecdh(const struct check *check, const Kmw__Mechanism *param)
{
    if (param->kdf == CKD_NULL && param->shared_data.len > 0)
        return refuse(check, "shared_data is not defined with CKD_NULL" KM_REMEDY "omit it");
    if (param->kdf != CKD_NULL && !km_kdf_hash(KM_MS_ECDH, param->kdf))
        return refuse(check, "kdf must be CKD_NULL, CKD_SHA*_KDF or CKD_SHA*_KDF_SP800");

    return true;
}

/* The salt type in `kdf` may be omitted: it follows from `salt` and `other`. */
static bool is_salt_type_consistent(const Kmw__Mechanism *param)
{
    if (param->kdf == 0)
        return true;
    if (param->other)
        return param->kdf == CKF_HKDF_SALT_KEY;

    return param->kdf == CKF_HKDF_SALT_DATA ||
           (param->kdf == CKF_HKDF_SALT_NULL && param->salt.len == 0);
}

static bool check_hkdf(const struct check *check, const Kmw__Mechanism *param)
{
    if (!km_kdf_hash(KM_MS_HKDF, param->hash))
        return refuse(check, "hash must be a SHA-1, SHA-2 or SHA-3 mechanism");
    if (!param->extracts && !param->expands)
        return refuse(check, "extracts or expands is required");
    if (!param->extracts && (param->other || param->salt.len > 0))
        return refuse(check, "salt and other are defined only with extracts");
    if (!param->expands && param->shared_data.len > 0)
        return refuse(check, "shared_data is defined only with expands");
    if (param->other && param->salt.len > 0)
        return refuse(check, "salt and other exclude each other");

    if (!is_salt_type_consistent(param))
        return refuse(check, "the salt type in kdf does not match salt and other");
    return true;
}

static bool check_pbkdf2(const struct check *check, const Kmw__Mechanism *param)
{
    if (!km_kdf_hash(KM_MS_PBKDF2, param->kdf))
        return refuse(check, "kdf must be one of CKP_PKCS5_PBKD2_HMAC_SHA*");
    return true;
}

static bool check_data(const struct check *check, const Kmw__Mechanism *param)
{
    size_t len = param->shared_data.len;

    if (check->mech->scheme != KM_MS_ENCRYPT_DATA)
        return true;

    if (len == 0 || len % KM_BLOCK != 0 || len > KM_DERIVED_MAX)
        return refuse(check, "shared_data must be 1 to %d whole blocks", KM_DERIVED_MAX / KM_BLOCK);
    return true;
}

/* clang-format off */
#define PART(name, min, max) {offsetof(Kmw__KdfPart, name), min, max}
static const struct field part_fields[][FIELDS_MAX] = {
    [CK_SP800_108_ITERATION_VARIABLE] = {PART(bits, 0, 64), PART(is_little_endian, 0, 1)},
    [CK_SP800_108_COUNTER]            = {PART(bits, 8, 64), PART(is_little_endian, 0, 1)},
    [CK_SP800_108_DKM_LENGTH]         = {PART(bits, 8, 64), PART(is_little_endian, 0, 1),
                                         PART(method, CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS,
                                              CK_SP800_108_DKM_LENGTH_SUM_OF_SEGMENTS)},
    [CK_SP800_108_BYTE_ARRAY]         = {PART(data, 0, DATA_MAX)},
};
/* clang-format on */

static bool is_counter(const struct km_mech *mech, const Kmw__KdfPart *part)
{
    if (mech->scheme == KM_MS_SP800_COUNTER)
        return part->type == CK_SP800_108_ITERATION_VARIABLE;
    return part->type == CK_SP800_108_COUNTER;
}

static bool check_sp800_part(const struct check *check, const Kmw__KdfPart *part)
{
    if (part->type < CK_SP800_108_ITERATION_VARIABLE || part->type > CK_SP800_108_BYTE_ARRAY)
        return refuse(check, "parts has the unsupported type %" PRIu64, part->type);
    if (part->type == CK_SP800_108_COUNTER && check->mech->scheme == KM_MS_SP800_COUNTER)
        return refuse(check, "parts cannot have a counter besides the iteration variable");
    if (part->bits % 8 != 0 || (part->bits == 0 && is_counter(check->mech, part)))
        return refuse(check, "bits in parts must be a positive multiple of 8");

    return check_fields(check, &part->base, part_fields[part->type]);
}

static bool check_sp800(const struct check *check, const Kmw__Mechanism *param)
{
    size_t variables = 0;

    if (param->kdf != CKM_AES_CMAC && !km_kdf_hash(check->mech->scheme, param->kdf))
        return refuse(check, "kdf must be CKM_AES_CMAC or one of CKM_SHA*_HMAC");

    for (size_t i = 0; i < param->n_parts; i++) {
        if (!check_sp800_part(check, param->parts[i]))
            return false;
        variables += param->parts[i]->type == CK_SP800_108_ITERATION_VARIABLE;
    }

    if (variables != 1)
        return refuse(check, "parts must have exactly one iteration variable");
    return true;
}

/* --- the table --- */

/* clang-format off */
#define RANGE(name, min, max) {offsetof(Kmw__Mechanism, name), min, max}
#define UP_TO(name, max) RANGE(name, 0, max)
#define EXACT(name, value) RANGE(name, value, value)
#define ANY(name) UP_TO(name, UINT64_MAX) /* a flag, or checked by the row's function */

static const struct kind {
    bool (*check)(const struct check *check, const Kmw__Mechanism *param); /* after the ranges */
    struct field fields[FIELDS_MAX];
} kinds[KM_MP_COUNT] = {
    [KM_MP_NONE]     = {NULL, {{0}}},
    [KM_MP_PSS]      = {check_pss, {ANY(hash), ANY(mgf), UP_TO(salt_len, PSS_SALT_MAX)}},
    [KM_MP_OAEP]     = {check_rsa_hashes, {ANY(hash), ANY(mgf), UP_TO(label, DATA_MAX)}},
    [KM_MP_RSA_AES]  = {check_rsa_aes, {ANY(hash), ANY(mgf), UP_TO(label, DATA_MAX),
                                        RANGE(bits, 128, 256)}},
    [KM_MP_EDDSA]    = {NULL, {UP_TO(context, KM_CONTEXT_MAX), ANY(is_prehashed)}},
    [KM_MP_CONTEXT]  = {NULL, {UP_TO(context, KM_CONTEXT_MAX),
                               UP_TO(hedge, CKH_DETERMINISTIC_REQUIRED)}},
    [KM_MP_HASH_CONTEXT] = {check_prehash, {UP_TO(context, KM_CONTEXT_MAX), ANY(hash),
                                            UP_TO(hedge, CKH_DETERMINISTIC_REQUIRED)}},

    [KM_MP_IV16]     = {NULL, {EXACT(iv, 16)}},
    [KM_MP_IV8]      = {check_wrap_iv, {ANY(iv)}},
    [KM_MP_IV4]      = {check_wrap_iv, {ANY(iv)}},
    [KM_MP_CTR]      = {NULL, {EXACT(iv, 16), RANGE(counter_bits, 1, 128)}},
    [KM_MP_GCM]      = {check_gcm, {RANGE(iv, 1, KM_GCM_IV_MAX), UP_TO(aad, KM_AAD_MAX),
                                    ANY(tag_bits), ANY(generate_iv)}},
    [KM_MP_CCM]      = {check_ccm, {RANGE(iv, 7, 13), UP_TO(aad, KM_AAD_MAX),
                                    RANGE(tag_bits, 32, 128),
                                    UP_TO(data_len, KM_SYMMETRIC_LEN_MAX), ANY(generate_iv)}},
    [KM_MP_CHACHA20] = {check_chacha20, {EXACT(iv, 16), ANY(counter_bits)}},
    [KM_MP_CHACHA20_POLY1305] = {NULL, {EXACT(iv, 12), UP_TO(aad, KM_AAD_MAX),
                                        EXACT(tag_bits, 128)}},
    [KM_MP_MAC_LEN]  = {check_mac_len, {ANY(mac_len)}},

    [KM_MP_ECDH]     = {check_ecdh, {ANY(kdf), RANGE(public_data, 1, POINT_MAX),
                                     UP_TO(shared_data, DATA_MAX)}},
    [KM_MP_HKDF]     = {check_hkdf, {ANY(hash), ANY(extracts), ANY(expands), ANY(kdf), ANY(other),
                                     UP_TO(salt, DATA_MAX), UP_TO(shared_data, DATA_MAX)}},
    [KM_MP_SP800]    = {check_sp800, {ANY(kdf), RANGE(parts, 1, PARTS_MAX)}},
    [KM_MP_SP800_FEEDBACK] = {check_sp800, {ANY(kdf), RANGE(parts, 1, PARTS_MAX),
                                            UP_TO(salt, DATA_MAX)}},
    [KM_MP_PBKDF2]   = {check_pbkdf2, {ANY(kdf), RANGE(iterations, 1, KM_PBKDF2_WORK_MAX),
                                       UP_TO(salt, DATA_MAX), UP_TO(password, PASSWORD_MAX)}},
    [KM_MP_STRING]   = {check_data, {UP_TO(shared_data, DATA_MAX)}},
    [KM_MP_CBC_DATA] = {check_data, {EXACT(iv, 16), UP_TO(shared_data, DATA_MAX)}},
    [KM_MP_HANDLE]   = {NULL, {EXACT(other, 1)}},
    [KM_MP_BIT]      = {NULL, {UP_TO(bits, 8 * KM_GENERIC_SECRET_MAX - 1)}},
};
/* clang-format on */

CK_RV km_mech_check_param(const struct km_mech *mech, CK_FLAGS function,
                          const Kmw__Mechanism *param, struct km_error *error)
{
    const struct check check = {mech, function, error};
    const struct kind *kind = &kinds[mech->param];

    if (!(mech->flags & function)) {
        refuse(&check, "the mechanism does not support this operation");
        return CKR_MECHANISM_INVALID;
    }

    if (!check_fields(&check, &param->base, kind->fields))
        return CKR_MECHANISM_PARAM_INVALID;
    if (kind->check && !kind->check(&check, param))
        return CKR_MECHANISM_PARAM_INVALID;

    return CKR_OK;
}

/* --- CryptoRequest --- */

/* Ciphers whose messages a client may split into parts, chained by their IVs. */
static const bool has_parts[KM_MS_COUNT] = {
    [KM_MS_ECB] = true, [KM_MS_CBC] = true,  [KM_MS_CBC_PAD] = true, [KM_MS_CTR] = true,
    [KM_MS_OFB] = true, [KM_MS_CFB8] = true, [KM_MS_CFB128] = true,  [KM_MS_CHACHA20] = true,
};

CK_FLAGS km_mech_use_function(Kmw__CryptoRequest__Operation operation)
{
    static const CK_FLAGS functions[] = {
        [KMW__CRYPTO_REQUEST__OPERATION__SIGN] = CKF_SIGN,
        [KMW__CRYPTO_REQUEST__OPERATION__VERIFY] = CKF_VERIFY,
        [KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT] = CKF_ENCRYPT,
        [KMW__CRYPTO_REQUEST__OPERATION__DECRYPT] = CKF_DECRYPT,
        [KMW__CRYPTO_REQUEST__OPERATION__SIGN_RECOVER] = CKF_SIGN_RECOVER,
    };

    return (size_t)operation < KM_COUNT(functions) ? functions[operation] : 0;
}

static bool check_use_fields(const struct check *check, const Kmw__CryptoRequest *use)
{
    if (check->function == 0)
        return refuse(check, "unknown operation %d", (int)use->operation);
    if (use->signature.len > 0 && check->function != CKF_VERIFY)
        return refuse(check, "signature is defined for verification only" KM_REMEDY "omit it");
    if (use->data_is_digest && check->mech->digest == CK_UNAVAILABLE_INFORMATION)
        return refuse(check,
                      "data_is_digest is not defined for this mechanism" KM_REMEDY "omit it");
    if (use->is_part && !has_parts[check->mech->scheme])
        return refuse(check, "is_part is not defined for this mechanism" KM_REMEDY
                             "send the whole message");

    return true;
}

static bool check_data_len(const struct check *check, const Kmw__CryptoRequest *use)
{
    size_t slow_max = KM_SLOW_CIPHER_MAX + (check->function == CKF_DECRYPT ? KM_BLOCK : 0);
    size_t digest_len = 0;

    if (use->data_is_digest && km_mech_md(check->mech->digest, &digest_len) &&
        use->data.len != digest_len)
        return refuse(check, "data must be a digest of %zu bytes", digest_len);
    if (km_mech_is_slow_cipher(check->mech) && use->data.len > slow_max)
        return refuse(check, "data exceeds the limit of %zu bytes per request", slow_max);

    return true;
}

CK_RV km_mech_check_use(const struct km_mech *mech, const Kmw__CryptoRequest *use,
                        struct km_error *error)
{
    const struct check check = {mech, km_mech_use_function(use->operation), error};

    if (!check_use_fields(&check, use))
        return CKR_ARGUMENTS_BAD;
    if (!check_data_len(&check, use))
        return check.function == CKF_DECRYPT ? CKR_ENCRYPTED_DATA_LEN_RANGE : CKR_DATA_LEN_RANGE;

    if (check.function == CKF_VERIFY &&
        (use->signature.len == 0 || use->signature.len > SIGNATURE_MAX)) {
        refuse(&check, "signature must be 1 to %d bytes", SIGNATURE_MAX);
        return CKR_SIGNATURE_LEN_RANGE;
    }

    return CKR_OK;
}

/* --- CPU work --- */

/* Returns how many outputs of the pseudorandom function make up `output_len` bytes. */
static size_t count_blocks(const struct km_mech *mech, const Kmw__Mechanism *param,
                           size_t output_len)
{
    const struct km_hash *hash = km_kdf_hash(mech->scheme, param->kdf);
    size_t block_len = hash ? hash->len : KM_BLOCK; /* without a hash: AES-CMAC */

    return (output_len + block_len - 1) / block_len;
}

static bool check_pbkdf2_work(const struct check *check, const Kmw__Mechanism *param,
                              size_t output_len)
{
    size_t blocks = count_blocks(check->mech, param, output_len);

    if (param->iterations * blocks > KM_PBKDF2_WORK_MAX)
        return refuse(check,
                      "iterations times output blocks exceeds the limit of %u" KM_REMEDY
                      "use at most %zu iterations",
                      KM_PBKDF2_WORK_MAX, KM_PBKDF2_WORK_MAX / blocks);
    return true;
}

static bool check_sp800_work(const struct check *check, const Kmw__Mechanism *param,
                             size_t output_len)
{
    size_t blocks = count_blocks(check->mech, param, output_len);
    uint64_t input_len = 0;

    for (size_t i = 0; i < param->n_parts; i++) {
        const Kmw__KdfPart *part = param->parts[i];

        if (is_counter(check->mech, part) && part->bits < 32 && blocks >> part->bits != 0)
            return refuse(check, "the counter in parts is too narrow for %zu blocks", blocks);
        input_len += part->data.len;
    }

    if (input_len * blocks > KM_SP800_WORK_MAX)
        return refuse(check,
                      "bytes in parts times output blocks exceeds the limit of %u" KM_REMEDY
                      "shorten the input",
                      KM_SP800_WORK_MAX);
    return true;
}

CK_RV km_mech_check_work(const struct km_mech *mech, const Kmw__Mechanism *param, size_t output_len,
                         struct km_error *error)
{
    const struct check check = {.mech = mech, .error = error};
    bool is_sp800 = mech->param == KM_MP_SP800 || mech->param == KM_MP_SP800_FEEDBACK;

    if (output_len > KM_DERIVED_MAX) {
        refuse(&check, "CKA_VALUE_LEN exceeds the limit of %d bytes per request", KM_DERIVED_MAX);
        return CKR_KEY_SIZE_RANGE;
    }

    if (mech->param == KM_MP_PBKDF2 && !check_pbkdf2_work(&check, param, output_len))
        return CKR_MECHANISM_PARAM_INVALID;
    if (is_sp800 && !check_sp800_work(&check, param, output_len))
        return CKR_MECHANISM_PARAM_INVALID;

    return CKR_OK;
}
