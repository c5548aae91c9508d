/* SPDX-License-Identifier: Apache-2.0
 *
 * The PKCS#11 operations that keymoot-bench repeats, and their keys. Each is a row of a table.
 */
#include "tests/bench/operations.h"

#include "common/util/array.h"
#include "common/util/try.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define ATTRIBUTE(type, variable) {type, &(variable), sizeof(variable)}

enum { OVERHEAD_MAX = 512 }; /* a result is at most this much longer than its message */

struct caller {
    const struct bench *bench;
    CK_FUNCTION_LIST *p11;
    CK_SESSION_HANDLE session;
    CK_MECHANISM mechanism;
    CK_OBJECT_HANDLE key;   /* secret or private */
    CK_OBJECT_HANDLE other; /* the public key, or the key to wrap */
    CK_BYTE iv[16];
    union {
        CK_GCM_PARAMS gcm;
        CK_RSA_PKCS_PSS_PARAMS pss;
        CK_RSA_PKCS_OAEP_PARAMS oaep;
    };
    uint64_t n_calls;
    CK_ULONG size;
    CK_BYTE *result;
    CK_ULONG result_len;
    CK_BYTE message[]; /* and after it the result, each with size + OVERHEAD_MAX bytes */
};

struct operation {
    const char *name;
    CK_RV (*run)(struct caller *c);
    const struct key *key;
    CK_MECHANISM_TYPE mechanism;
    CK_ULONG size;
    CK_RV (*prepare)(struct caller *c); /* runs once, to make the input of `run` */
};

void require_ok(CK_RV rv, const char *what)
{
    if (rv == CKR_OK)
        return;

    fprintf(stderr, "keymoot-bench: %s: CKR 0x%lx\n", what, rv);
    exit(1);
}

uint64_t now_ns(void)
{
    struct timespec ts;
    clock_gettime(CLOCK_MONOTONIC, &ts);
    return (uint64_t)ts.tv_sec * 1000000000u + (uint64_t)ts.tv_nsec;
}

/* --- Keys --- */

static CK_BBOOL yes = CK_TRUE;
static CK_BBOOL no = CK_FALSE;
static CK_ULONG secret_len = 32;
static CK_ULONG rsa_bits = 2048;
static CK_BYTE rsa_exponent[] = {1, 0, 1};
static CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
static CK_BYTE p384[] = {0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22};
static CK_BYTE ed25519[] = {0x06, 0x03, 0x2b, 0x65, 0x70};
static CK_OBJECT_CLASS secret_class = CKO_SECRET_KEY;
static CK_KEY_TYPE aes_type = CKK_AES;

/* The keys up to AES come from operations_make_keys(). The others are generated on first use. */
enum { ECDSA, RSA_PAIR, AES, P384, ED25519, ECDH, OAEP, HMAC, CMAC, KEK };

static const struct key {
    char *label;
    CK_MECHANISM_TYPE generator;
    CK_ATTRIBUTE_TYPE use;
    CK_ATTRIBUTE_TYPE inverse_use; /* of a pair, that of the public key */
    CK_ATTRIBUTE size;
} keys[] = {
// clang-format off
#define CURVE(oid) ATTRIBUTE(CKA_EC_PARAMS, oid)
#define BITS ATTRIBUTE(CKA_MODULUS_BITS, rsa_bits)
#define BYTES ATTRIBUTE(CKA_VALUE_LEN, secret_len)
    [ECDSA] = {"bench-ecdsa", CKM_EC_KEY_PAIR_GEN, CKA_SIGN, CKA_VERIFY, CURVE(p256)},
    [RSA_PAIR] = {"bench-rsa", CKM_RSA_PKCS_KEY_PAIR_GEN, CKA_SIGN, CKA_VERIFY, BITS},
    [AES] = {"bench-aes", CKM_AES_KEY_GEN, CKA_ENCRYPT, CKA_DECRYPT, BYTES},
    [P384] = {"bench-p384", CKM_EC_KEY_PAIR_GEN, CKA_SIGN, CKA_VERIFY, CURVE(p384)},
    [ED25519] = {"bench-ed", CKM_EC_EDWARDS_KEY_PAIR_GEN, CKA_SIGN, CKA_VERIFY, CURVE(ed25519)},
    [ECDH] = {"bench-ecdh", CKM_EC_KEY_PAIR_GEN, CKA_DERIVE, CKA_DERIVE, CURVE(p256)},
    [OAEP] = {"bench-oaep", CKM_RSA_PKCS_KEY_PAIR_GEN, CKA_DECRYPT, CKA_ENCRYPT, BITS},
    [HMAC] = {"bench-hmac", CKM_GENERIC_SECRET_KEY_GEN, CKA_SIGN, CKA_VERIFY, BYTES},
    [CMAC] = {"bench-cmac", CKM_AES_KEY_GEN, CKA_SIGN, CKA_VERIFY, BYTES},
    [KEK] = {"bench-kek", CKM_AES_KEY_GEN, CKA_WRAP, CKA_UNWRAP, BYTES},
    // clang-format on
};

enum storage { ON_TOKEN, IN_SESSION, READABLE };

static bool is_pair(const struct key *key)
{
    return key->size.type != CKA_VALUE_LEN;
}

/* Sets c->key, and for a pair c->other. */
static CK_RV generate(struct caller *c, const struct key *key, enum storage storage)
{
    CK_MECHANISM mechanism = {key->generator, NULL, 0};
    CK_BYTE id_value[] = {0xbe, (CK_BYTE)(key - keys + 1)};
    CK_ATTRIBUTE id = ATTRIBUTE(CKA_ID, id_value);
    CK_ATTRIBUTE label = {CKA_LABEL, key->label, strlen(key->label)};
    CK_ATTRIBUTE token = {CKA_TOKEN, storage == ON_TOKEN ? &yes : &no, 1};
    CK_ATTRIBUTE sensitive = {CKA_SENSITIVE, storage == READABLE ? &no : &yes, 1};
    CK_ATTRIBUTE use = ATTRIBUTE(key->use, yes);
    CK_ATTRIBUTE inverse_use = ATTRIBUTE(key->inverse_use, yes);

    if (!is_pair(key)) {
        CK_ATTRIBUTE secret[] = {token, id,          label,     sensitive,
                                 use,   inverse_use, key->size, ATTRIBUTE(CKA_EXTRACTABLE, yes)};
        CK_ULONG n = KM_COUNT(secret) - (storage == ON_TOKEN);
        return c->p11->C_GenerateKey(c->session, &mechanism, secret, n, &c->key);
    }

    CK_ATTRIBUTE exponent = ATTRIBUTE(CKA_PUBLIC_EXPONENT, rsa_exponent);
    CK_ATTRIBUTE public[] = {token, id, label, inverse_use, key->size, exponent};
    CK_ATTRIBUTE private[] = {token, id, label, sensitive, use, ATTRIBUTE(CKA_PRIVATE, yes)};
    CK_ULONG n_public = KM_COUNT(public) - (key->size.type != CKA_MODULUS_BITS);

    return c->p11->C_GenerateKeyPair(c->session, &mechanism, public, n_public, private,
                                     KM_COUNT(private), &c->other, &c->key);
}

static CK_RV find_object(struct caller *c, CK_OBJECT_CLASS class, char *label,
                         CK_OBJECT_HANDLE *ret)
{
    CK_ATTRIBUTE wanted[] = {ATTRIBUTE(CKA_CLASS, class), {CKA_LABEL, label, strlen(label)}};
    CK_ULONG n = 0;

    KM_TRY(c->p11->C_FindObjectsInit(c->session, wanted, KM_COUNT(wanted)));
    CK_RV rv = c->p11->C_FindObjects(c->session, ret, 1, &n);
    c->p11->C_FindObjectsFinal(c->session);

    return rv == CKR_OK && n == 0 ? CKR_KEY_HANDLE_INVALID : rv;
}

static CK_RV find_key(struct caller *c, const struct key *key)
{
    return find_object(c, is_pair(key) ? CKO_PRIVATE_KEY : CKO_SECRET_KEY, key->label, &c->key);
}

static CK_RV find_public_key(struct caller *c)
{
    return find_object(c, CKO_PUBLIC_KEY, c->bench->operation->key->label, &c->other);
}

static CK_RV provide_key(struct caller *c, const struct key *key)
{
    CK_RV rv = find_key(c, key);
    return rv == CKR_KEY_HANDLE_INVALID ? generate(c, key, ON_TOKEN) : rv;
}

static CK_RV open_session(struct caller *c, CK_SESSION_HANDLE *ret)
{
    CK_FLAGS flags = CKF_SERIAL_SESSION | CKF_RW_SESSION;
    return c->p11->C_OpenSession(c->bench->slot, flags, NULL, NULL, ret);
}

void operations_make_keys(const struct bench *bench)
{
    struct caller c = {.bench = bench, .p11 = bench->p11};

    require_ok(open_session(&c, &c.session), "C_OpenSession");
    for (int i = 0; i <= AES; i++)
        require_ok(provide_key(&c, &keys[i]), keys[i].label);
    c.p11->C_CloseSession(c.session);
}

/* --- Messages --- */

/* Empties the result, and returns the place for its length. */
static CK_ULONG *result_room(struct caller *c)
{
    c->result_len = c->size + OVERHEAD_MAX;
    return &c->result_len;
}

static CK_ULONG part_len(const struct caller *c, CK_ULONG at)
{
    return c->size - at < c->bench->part ? c->size - at : c->bench->part;
}

static CK_RV sign(struct caller *c)
{
    KM_TRY(c->p11->C_SignInit(c->session, &c->mechanism, c->key));
    if (!c->bench->part)
        return c->p11->C_Sign(c->session, c->message, c->size, c->result, result_room(c));

    for (CK_ULONG at = 0; at < c->size; at += c->bench->part)
        KM_TRY(c->p11->C_SignUpdate(c->session, c->message + at, part_len(c, at)));
    return c->p11->C_SignFinal(c->session, c->result, result_room(c));
}

static CK_RV prepare_verify(struct caller *c)
{
    KM_TRY(find_public_key(c));
    return sign(c);
}

static CK_RV verify(struct caller *c)
{
    KM_TRY(c->p11->C_VerifyInit(c->session, &c->mechanism, c->other));
    return c->p11->C_Verify(c->session, c->message, c->size, c->result, c->result_len);
}

static CK_RV encrypt_with(struct caller *c, CK_OBJECT_HANDLE key)
{
    memcpy(c->iv, &c->n_calls, 8);
    memcpy(c->iv + 8, &c->session, 4);

    KM_TRY(c->p11->C_EncryptInit(c->session, &c->mechanism, key));
    if (!c->bench->part)
        return c->p11->C_Encrypt(c->session, c->message, c->size, c->result, result_room(c));

    for (CK_ULONG at = 0; at < c->size; at += c->bench->part)
        KM_TRY(c->p11->C_EncryptUpdate(c->session, c->message + at, part_len(c, at), c->result,
                                       result_room(c)));
    return c->p11->C_EncryptFinal(c->session, c->result, result_room(c));
}

static CK_RV encrypt(struct caller *c)
{
    return encrypt_with(c, c->key);
}

static CK_RV encrypt_to_public_key(struct caller *c)
{
    KM_TRY(find_public_key(c));
    return encrypt_with(c, c->other);
}

static CK_RV decrypt(struct caller *c)
{
    CK_ULONG len = c->size + OVERHEAD_MAX;

    KM_TRY(c->p11->C_DecryptInit(c->session, &c->mechanism, c->key));
    return c->p11->C_Decrypt(c->session, c->result, c->result_len, c->message, &len);
}

static CK_RV digest(struct caller *c)
{
    KM_TRY(c->p11->C_DigestInit(c->session, &c->mechanism));
    return c->p11->C_Digest(c->session, c->message, c->size, c->result, result_room(c));
}

static CK_RV generate_random(struct caller *c)
{
    return c->p11->C_GenerateRandom(c->session, c->result, c->size);
}

/* --- Session keys. Each operation destroys what it has created. --- */

static CK_RV generate_aes(struct caller *c)
{
    KM_TRY(generate(c, &keys[AES], IN_SESSION));
    return c->p11->C_DestroyObject(c->session, c->key);
}

static CK_RV generate_pair(struct caller *c)
{
    KM_TRY(generate(c, &keys[ECDSA], IN_SESSION));
    KM_TRY(c->p11->C_DestroyObject(c->session, c->other));
    return c->p11->C_DestroyObject(c->session, c->key);
}

static CK_RV import_and_encrypt(struct caller *c)
{
    CK_BYTE value[32] = {1};
    CK_ATTRIBUTE secret[] = {ATTRIBUTE(CKA_CLASS, secret_class), ATTRIBUTE(CKA_KEY_TYPE, aes_type),
                             ATTRIBUTE(CKA_SENSITIVE, no),       ATTRIBUTE(CKA_EXTRACTABLE, yes),
                             ATTRIBUTE(CKA_ENCRYPT, yes),        ATTRIBUTE(CKA_VALUE, value)};

    memcpy(value + 1, &c->n_calls, sizeof(c->n_calls));
    KM_TRY(c->p11->C_CreateObject(c->session, secret, KM_COUNT(secret), &c->key));
    KM_TRY(encrypt(c));
    return c->p11->C_DestroyObject(c->session, c->key);
}

static CK_RV wrap(struct caller *c)
{
    return c->p11->C_WrapKey(c->session, &c->mechanism, c->key, c->other, c->result,
                             result_room(c));
}

static CK_RV prepare_wrap(struct caller *c)
{
    CK_OBJECT_HANDLE wrapping_key = c->key;

    KM_TRY(generate(c, &keys[AES], IN_SESSION));
    c->other = c->key;
    c->key = wrapping_key;
    return wrap(c);
}

static CK_RV unwrap(struct caller *c)
{
    CK_ATTRIBUTE secret[] = {ATTRIBUTE(CKA_CLASS, secret_class), ATTRIBUTE(CKA_KEY_TYPE, aes_type),
                             ATTRIBUTE(CKA_SENSITIVE, yes), ATTRIBUTE(CKA_ENCRYPT, yes)};

    KM_TRY(c->p11->C_UnwrapKey(c->session, &c->mechanism, c->key, c->result, c->result_len, secret,
                               KM_COUNT(secret), &c->other));
    return c->p11->C_DestroyObject(c->session, c->other);
}

/* Reads the length of an attribute of c->other, and then its value, into the result. */
static CK_RV read_attribute(struct caller *c, CK_ATTRIBUTE_TYPE type)
{
    CK_ATTRIBUTE attribute = {type, NULL, 0};

    KM_TRY(c->p11->C_GetAttributeValue(c->session, c->other, &attribute, 1));
    attribute = (CK_ATTRIBUTE){type, c->result, *result_room(c)};
    KM_TRY(c->p11->C_GetAttributeValue(c->session, c->other, &attribute, 1));

    c->result_len = attribute.ulValueLen;
    return CKR_OK;
}

/* Makes a session pair, whose public point becomes the message. */
static CK_RV prepare_derive(struct caller *c)
{
    KM_TRY(generate(c, &keys[ECDH], IN_SESSION));
    KM_TRY(read_attribute(c, CKA_EC_POINT));

    memcpy(c->message, c->result + c->result_len - c->size, c->size); /* without DER's header */
    return CKR_OK;
}

static CK_RV derive(struct caller *c)
{
    CK_ECDH1_DERIVE_PARAMS parameters = {CKD_NULL, 0, NULL, c->size, c->message};
    CK_MECHANISM mechanism = {c->mechanism.mechanism, &parameters, sizeof(parameters)};
    CK_KEY_TYPE type = CKK_GENERIC_SECRET;
    CK_ATTRIBUTE secret[] = {ATTRIBUTE(CKA_CLASS, secret_class), ATTRIBUTE(CKA_KEY_TYPE, type),
                             ATTRIBUTE(CKA_SENSITIVE, no), ATTRIBUTE(CKA_EXTRACTABLE, yes)};

    KM_TRY(
        c->p11->C_DeriveKey(c->session, &mechanism, c->key, secret, KM_COUNT(secret), &c->other));
    KM_TRY(read_attribute(c, CKA_VALUE));
    return c->p11->C_DestroyObject(c->session, c->other);
}

/* --- Token objects --- */

/* Without a label if it is NULL. */
static CK_RV generate_token_key(struct caller *c, char *label)
{
    CK_MECHANISM mechanism = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ATTRIBUTE secret[] = {ATTRIBUTE(CKA_TOKEN, yes),
                             ATTRIBUTE(CKA_VALUE_LEN, secret_len),
                             ATTRIBUTE(CKA_SENSITIVE, yes),
                             {CKA_LABEL, label, label ? strlen(label) : 0}};

    return c->p11->C_GenerateKey(c->session, &mechanism, secret, KM_COUNT(secret) - !label,
                                 &c->key);
}

static CK_RV change(struct caller *c)
{
    KM_TRY(generate_token_key(c, NULL));
    return c->p11->C_DestroyObject(c->session, c->key);
}

/* The key has a unique label. */
static CK_RV create(struct caller *c)
{
    char label[64];

    snprintf(label, sizeof(label), "create-%" PRIx64 "-%lx", now_ns(), c->session);
    CK_RV rv = generate_token_key(c, label);

    if (c->bench->acked && fprintf(c->bench->acked, "%s %lx\n", label, rv) < 0)
        require_ok(CKR_GENERAL_ERROR, "writing the acknowledgements");
    return rv;
}

static CK_RV find(struct caller *c)
{
    return find_key(c, &keys[ECDSA]);
}

static CK_RV find_then_create(struct caller *c)
{
    CK_RV rv = find_object(c, CKO_SECRET_KEY, "absent", &c->key);
    return rv == CKR_KEY_HANDLE_INVALID ? create(c) : rv;
}

static CK_RV read_label(struct caller *c)
{
    return read_attribute(c, CKA_LABEL);
}

static CK_RV set_label(struct caller *c)
{
    char text[32];
    int len = snprintf(text, sizeof(text), "label-%" PRIx64, now_ns());
    CK_ATTRIBUTE label = {CKA_LABEL, text, (CK_ULONG)len};

    return c->p11->C_SetAttributeValue(c->session, c->key, &label, 1);
}

/* --- Sessions. "login" and "start" are for one thread only. --- */

static CK_RV open_and_close(struct caller *c)
{
    CK_SESSION_HANDLE session;

    KM_TRY(open_session(c, &session));
    return c->p11->C_CloseSession(session);
}

static CK_RV log_in(struct caller *c)
{
    return c->p11->C_Login(c->session, CKU_USER, (CK_BYTE *)c->bench->pin, strlen(c->bench->pin));
}

static CK_RV log_out_and_in(struct caller *c)
{
    KM_TRY(c->p11->C_Logout(c->session));
    return log_in(c);
}

/* Initializes, logs in and finds a key, as a short-lived process does. */
static CK_RV start(struct caller *c)
{
    c->p11->C_Finalize(NULL);
    KM_TRY(c->p11->C_Initialize(&(CK_C_INITIALIZE_ARGS){.flags = CKF_OS_LOCKING_OK}));
    KM_TRY(open_session(c, &c->session));
    KM_TRY(log_in(c));
    return find(c);
}

/* --- The table --- */

static const struct operation operations[] = {
    {"ecdsa", sign, &keys[ECDSA], CKM_ECDSA, 32, NULL},
    {"p384", sign, &keys[P384], CKM_ECDSA, 48, NULL},
    {"ed25519", sign, &keys[ED25519], CKM_EDDSA, 32, NULL},
    {"rsa", sign, &keys[RSA_PAIR], CKM_RSA_PKCS, 51, NULL},
    {"pss", sign, &keys[RSA_PAIR], CKM_SHA256_RSA_PKCS_PSS, 32, NULL},
    {"hmac", sign, &keys[HMAC], CKM_SHA256_HMAC, 32, NULL},
    {"cmac", sign, &keys[CMAC], CKM_AES_CMAC, 32, NULL},
    {"ecdsa-verify", verify, &keys[ECDSA], CKM_ECDSA, 32, prepare_verify},
    {"rsa-verify", verify, &keys[RSA_PAIR], CKM_RSA_PKCS, 51, prepare_verify},
    {"gcm", encrypt, &keys[AES], CKM_AES_GCM, 16384, NULL},
    {"cbc", encrypt, &keys[AES], CKM_AES_CBC_PAD, 16384, NULL},
    {"gcm-decrypt", decrypt, &keys[AES], CKM_AES_GCM, 16384, encrypt},
    {"oaep-decrypt", decrypt, &keys[OAEP], CKM_RSA_PKCS_OAEP, 32, encrypt_to_public_key},
    {"digest", digest, NULL, CKM_SHA256, 32, NULL},
    {.name = "random", .run = generate_random, .size = 32},
    {.name = "generate-aes", .run = generate_aes},
    {.name = "generate-pair", .run = generate_pair},
    {"import", import_and_encrypt, NULL, CKM_AES_GCM, 64, NULL},
    {"wrap", wrap, &keys[KEK], CKM_AES_KEY_WRAP, 0, prepare_wrap},
    {"unwrap", unwrap, &keys[KEK], CKM_AES_KEY_WRAP, 0, prepare_wrap},
    {"ecdh", derive, NULL, CKM_ECDH1_DERIVE, 65, prepare_derive},
    {.name = "change", .run = change},
    {.name = "create", .run = create},
    {.name = "find", .run = find},
    {.name = "find-create", .run = find_then_create},
    {.name = "read-label", .run = read_label, .key = &keys[ECDSA], .prepare = find_public_key},
    {.name = "set-label", .run = set_label, .prepare = create},
    {.name = "session", .run = open_and_close},
    {.name = "login", .run = log_out_and_in},
    {.name = "start", .run = start},
};

const struct operation *operation_named(const char *name)
{
    for (size_t i = 0; i < KM_COUNT(operations); i++)
        if (!strcmp(operations[i].name, name))
            return &operations[i];
    return NULL;
}

void operations_print(FILE *out)
{
    for (size_t i = 0; i < KM_COUNT(operations); i++)
        fprintf(out, "%s %s", i % 6 ? "" : "\n ", operations[i].name);
    fputc('\n', out);
}

static CK_MECHANISM mechanism_of(struct caller *c, CK_MECHANISM_TYPE type)
{
    switch (type) {
    case CKM_AES_GCM:
        c->gcm = (CK_GCM_PARAMS){c->iv, 12, 96, NULL, 0, 128};
        return (CK_MECHANISM){type, &c->gcm, sizeof(c->gcm)};
    case CKM_AES_CBC_PAD:
        return (CK_MECHANISM){type, c->iv, sizeof(c->iv)};
    case CKM_SHA256_RSA_PKCS_PSS:
        c->pss = (CK_RSA_PKCS_PSS_PARAMS){CKM_SHA256, CKG_MGF1_SHA256, 32};
        return (CK_MECHANISM){type, &c->pss, sizeof(c->pss)};
    case CKM_RSA_PKCS_OAEP: /* SoftHSMv2 offers no other hash */
        c->oaep = (CK_RSA_PKCS_OAEP_PARAMS){CKM_SHA_1, CKG_MGF1_SHA1, CKZ_DATA_SPECIFIED, NULL, 0};
        return (CK_MECHANISM){type, &c->oaep, sizeof(c->oaep)};
    default:
        return (CK_MECHANISM){type, NULL, 0};
    }
}

static CK_RV get_key(struct caller *c, const struct key *key)
{
    if (c->bench->is_readable)
        return generate(c, key, READABLE);
    return key <= &keys[AES] ? find_key(c, key) : provide_key(c, key);
}

struct caller *caller_new(const struct bench *bench)
{
    /* CKM_RSA_PKCS signs a DigestInfo. For other mechanisms, these are just some bytes. */
    static const CK_BYTE sha256_info[] = {0x30, 0x31, 0x30, 0x0d, 0x06, 0x09, 0x60,
                                          0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02,
                                          0x01, 0x05, 0x00, 0x04, 0x20};
    const struct operation *operation = bench->operation;
    CK_ULONG size = bench->size ? bench->size : operation->size;
    struct caller *c = calloc(1, sizeof(*c) + 2 * (size + OVERHEAD_MAX));

    if (!c)
        require_ok(CKR_HOST_MEMORY, "the messages");
    c->bench = bench;
    c->p11 = bench->p11;
    c->size = size;
    c->result = c->message + size + OVERHEAD_MAX;
    c->mechanism = mechanism_of(c, operation->mechanism);
    memcpy(c->message, sha256_info, sizeof(sha256_info));

    require_ok(open_session(c, &c->session), "C_OpenSession");
    if (operation->key)
        require_ok(get_key(c, operation->key), "finding the key (run with --setup first)");
    if (operation->prepare)
        require_ok(operation->prepare(c), "preparing the input");
    return c;
}

CK_RV caller_run(struct caller *caller)
{
    caller->n_calls++;
    return caller->bench->operation->run(caller);
}
