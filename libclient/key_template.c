/* SPDX-License-Identifier: Apache-2.0
 *
 * Builds templates from the options for a new key, and generates the key. A template sets every
 * usage, so that the defaults of attr.def cannot give a key a second purpose. No state.
 */
#include "libclient/key_template.h"

#include "common/pkcs11/mech.h"
#include "common/pkcs11/param_set.h"
#include "common/util/array.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <assert.h>
#include <ctype.h>
#include <openssl/rand.h>
#include <stdio.h>
#include <string.h>

#define RANDOM_ID_LEN 8
#define DEFAULT_SECRET_LEN 32
#define NAMES_SIZE 1024
#define NONE CK_UNAVAILABLE_INFORMATION

static const struct key_algorithm algorithms[] = {
#define KM_ALGORITHM(...) {__VA_ARGS__},
#include "common/policy/algorithm.def"
#undef KM_ALGORITHM
};

/* The values of --usage for each key type. The first is the default. */
static const struct key_purpose {
    CK_KEY_TYPE type;
    const char *name;
    CK_ATTRIBUTE_TYPE private_usage; /* a secret key has both usages */
    CK_ATTRIBUTE_TYPE public_usage;
    const char *mechanisms; /* the default of --mechanisms; NULL: any */
} purposes[] = {
    {CKK_AES, "encrypt", CKA_DECRYPT, CKA_ENCRYPT, "aes-gcm"},
    {CKK_AES, "decrypt", CKA_DECRYPT, NONE, "aes-gcm"},
    {CKK_AES, "wrap", CKA_UNWRAP, CKA_WRAP, "aes-key-wrap,aes-key-wrap-kwp"},
    {CKK_AES, "sign", CKA_SIGN, CKA_VERIFY, NULL},
    {CKK_AES, "derive", CKA_DERIVE, NONE, NULL},
    {CKK_AES_XTS, "encrypt", CKA_DECRYPT, CKA_ENCRYPT, NULL},
    {CKK_AES_XTS, "decrypt", CKA_DECRYPT, NONE, NULL},
    {CKK_CHACHA20, "encrypt", CKA_DECRYPT, CKA_ENCRYPT, NULL},
    {CKK_CHACHA20, "decrypt", CKA_DECRYPT, NONE, NULL},
    {CKK_GENERIC_SECRET, "sign", CKA_SIGN, CKA_VERIFY, NULL},
    {CKK_GENERIC_SECRET, "derive", CKA_DERIVE, NONE, NULL},
    {CKK_RSA, "sign", CKA_SIGN, CKA_VERIFY, NULL},
    {CKK_RSA, "decrypt", CKA_DECRYPT, CKA_ENCRYPT, NULL},
    {CKK_RSA, "encrypt", CKA_DECRYPT, CKA_ENCRYPT, NULL},
    {CKK_RSA, "wrap", CKA_UNWRAP, CKA_WRAP, "rsa-aes-key-wrap"}, /* separation excludes OAEP then */
    {CKK_EC, "sign", CKA_SIGN, CKA_VERIFY, NULL},
    {CKK_EC, "derive", CKA_DERIVE, CKA_DERIVE, NULL},
    {CKK_EC_EDWARDS, "sign", CKA_SIGN, CKA_VERIFY, NULL},
    {CKK_EC_MONTGOMERY, "derive", CKA_DERIVE, CKA_DERIVE, NULL},
    {CKK_ML_KEM, "wrap", CKA_DECAPSULATE, CKA_ENCAPSULATE, NULL},
    {CKK_ML_DSA, "sign", CKA_SIGN, CKA_VERIFY, NULL},
    {CKK_SLH_DSA, "sign", CKA_SIGN, CKA_VERIFY, NULL},
};
static_assert(KM_COUNT(purposes) <= 64, "new_key.purposes has one bit for each row");

static const CK_ATTRIBUTE_TYPE usages[] = {
    CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN,        CKA_VERIFY,      CKA_WRAP,
    CKA_UNWRAP,  CKA_DERIVE,  CKA_ENCAPSULATE, CKA_DECAPSULATE,
};

/* --- templates --- */

void key_template_init(struct key_template *template)
{
    kmw__template__init(&template->message);
    template->message.attrs = template->pointers;
}

void key_template_add(struct key_template *template, CK_ATTRIBUTE_TYPE type, const void *value,
                      size_t len)
{
    assert(template->message.n_attrs < KEY_TEMPLATE_MAX);
    Kmw__Attr *attr = &template->attrs[template->message.n_attrs];

    kmw__attr__init(attr);
    attr->type = type;
    attr->value = km_bytes(value, len);
    template->pointers[template->message.n_attrs++] = attr;
}

void key_template_add_bool(struct key_template *template, CK_ATTRIBUTE_TYPE type, bool value)
{
    key_template_add(template, type, value ? "\1" : "\0", 1);
}

void key_template_add_ulong(struct key_template *template, CK_ATTRIBUTE_TYPE type, CK_ULONG value)
{
    uint8_t *number = template->numbers[template->message.n_attrs];

    key_template_add(template, type, number, sizeof(uint64_t));
    km_attr_put_u64(number, value);
}

/* --- options --- */

static void append_name(char names[NAMES_SIZE], const char *name)
{
    size_t len = strlen(names);

    snprintf(names + len, NAMES_SIZE - len, " %s", name);
}

const struct key_algorithm *key_algorithm_find(const char *name, struct km_error *error)
{
    char names[NAMES_SIZE] = "";

    for (size_t i = 0; i < KM_COUNT(algorithms); i++) {
        if (strcmp(algorithms[i].name, name) == 0)
            return &algorithms[i];
        if (!algorithms[i].is_legacy)
            append_name(names, algorithms[i].name);
    }

    km_error_set(error, "there is no algorithm '%s'" KM_REMEDY "choose one of:%s", name, names);
    return NULL;
}

static const struct key_purpose *find_purpose(CK_KEY_TYPE type, const char *name, size_t len,
                                              struct km_error *error)
{
    char names[NAMES_SIZE] = "";

    for (size_t i = 0; i < KM_COUNT(purposes); i++) {
        if (purposes[i].type != type)
            continue;
        if (strlen(purposes[i].name) == len && memcmp(purposes[i].name, name, len) == 0)
            return &purposes[i];

        append_name(names, purposes[i].name);
    }

    km_error_set(error, "--usage %.*s does not fit this algorithm" KM_REMEDY "choose one of:%s",
                 (int)len, name, names);
    return NULL;
}

/* Accepts "aes-gcm" as well as "CKM_AES_GCM". */
static const struct km_mech *find_mechanism(const char *text, size_t len)
{
    char name[64];
    size_t n = 0;
    const struct km_mech *mechs = km_mechs(&n);

    if (len >= sizeof(name))
        return NULL;

    for (size_t i = 0; i < len; i++)
        name[i] = text[i] == '-' ? '_' : (char)toupper((unsigned char)text[i]);
    name[len] = '\0';

    for (size_t i = 0; i < n; i++)
        if (strcmp(mechs[i].name, name) == 0 || strcmp(mechs[i].name + strlen("CKM_"), name) == 0)
            return &mechs[i];
    return NULL;
}

static enum km_err read_mechanisms(const char *list, struct new_key *key, struct km_error *error)
{
    if (!list || strcmp(list, "any") == 0)
        return KM_OK;

    for (;;) {
        size_t len = strcspn(list, ",");
        const struct km_mech *mech = find_mechanism(list, len);

        if (!mech ||
            (mech->key_type != KM_KEY_TYPE_ANY && !km_mech_accepts_key_type(mech, key->type)))
            return km_fail(error, KM_ERR_ARG,
                           "'%.*s' is not a mechanism for this algorithm" KM_REMEDY
                           "see docs/reference/mechanisms.md",
                           (int)len, list);
        if (key->mechanisms_len == sizeof(key->mechanisms))
            return km_fail(error, KM_ERR_ARG, "--mechanisms takes at most %d names",
                           KEY_MECHANISMS_MAX);

        const ProtobufCBinaryData listed = km_bytes(key->mechanisms, key->mechanisms_len);
        if (listed.len == 0 || !km_attr_allows(&listed, mech->type)) {
            km_attr_put_u64(&key->mechanisms[key->mechanisms_len], mech->type);
            key->mechanisms_len += sizeof(uint64_t);
        }

        if (list[len] == '\0')
            return KM_OK;
        list += len + 1 + strspn(list + len + 1, " ");
    }
}

/* Also sets the default mechanisms: those of all the usages, or any if one of them has no limit. */
static enum km_err read_usages(const char *list, struct new_key *key, struct km_error *error)
{
    bool is_limited = !key->options->mechanisms;

    for (;;) {
        size_t len = strcspn(list, ",");
        const struct key_purpose *purpose = find_purpose(key->type, list, len, error);

        if (!purpose || read_mechanisms(purpose->mechanisms, key, error) != KM_OK)
            return KM_ERR_ARG;

        key->purposes |= UINT64_C(1) << (purpose - purposes);
        is_limited &= purpose->mechanisms != NULL;

        if (list[len] == '\0')
            break;
        list += len + 1 + strspn(list + len + 1, " ");
    }

    if (!is_limited)
        key->mechanisms_len = 0;
    return KM_OK;
}

static enum km_err choose_id(const char *text, struct new_key *key, struct km_error *error)
{
    if (text)
        return key_read_id(text, key->id, &key->id_len, error) ? KM_OK : KM_ERR_ARG;

    key->id_len = RANDOM_ID_LEN;
    if (RAND_bytes(key->id, RANDOM_ID_LEN) != 1)
        return km_fail(error, KM_ERR_CRYPTO, "cannot generate random bytes");
    return KM_OK;
}

/* Returns the template attribute without which an application could repeat a derivation or an
 * unwrapping, and ask for a readable result. Returns 0 if the key needs none, or if none would help
 * because a second purpose computes the same results. */
static CK_ATTRIBUTE_TYPE imposed_type_of(const struct new_key *key)
{
    if (key->options->is_readable || __builtin_popcountll(key->purposes) != 1)
        return 0;

    CK_ATTRIBUTE_TYPE usage = purposes[__builtin_ctzll(key->purposes)].private_usage;

    /* Protocols must read the result of a key agreement. */
    if (usage == CKA_DERIVE && !km_key_type_is_asymmetric(key->type))
        return CKA_DERIVE_TEMPLATE;

    /* The servers protect what a generated wrapping key unwraps. */
    return usage == CKA_UNWRAP && key->options->is_imported ? CKA_UNWRAP_TEMPLATE : 0;
}

static enum km_err restrict_results(struct new_key *key, struct km_error *error)
{
    struct key_template imposed;

    key->imposed_type = imposed_type_of(key);
    if (key->options->has_readable_results && key->imposed_type == 0)
        return km_fail(error, KM_ERR_ARG,
                       "--readable-results is only for a secret key with --usage derive, or an "
                       "imported key with --usage wrap" KM_REMEDY "leave it out");
    if (key->options->has_readable_results || key->imposed_type == 0)
        return KM_OK;

    key_template_init(&imposed);
    key_template_add_bool(&imposed, CKA_SENSITIVE, true);
    if (key->imposed_type == CKA_DERIVE_TEMPLATE && !key->options->is_extractable)
        key_template_add_bool(&imposed, CKA_EXTRACTABLE, false);

    assert(kmw__template__get_packed_size(&imposed.message) <= sizeof(key->imposed));
    key->imposed_len = kmw__template__pack(&imposed.message, key->imposed);
    return KM_OK;
}

enum km_err new_key_try_init(const struct new_key_options *options, CK_KEY_TYPE type,
                             struct new_key *ret, struct km_error *error)
{
    *ret = (struct new_key){.options = options, .type = type};

    if (!km_is_printable(options->label))
        return km_fail(error, KM_ERR_ARG, "a label takes UTF-8 without control characters");
    if (options->is_readable && km_key_type_is_asymmetric(type))
        return km_fail(error, KM_ERR_ARG, "--readable is only for secret keys, such as aes-256");

    ret->usage = options->usage;
    for (size_t i = 0; !ret->usage && i < KM_COUNT(purposes); i++)
        if (purposes[i].type == type)
            ret->usage = purposes[i].name;
    assert(ret->usage);

    KM_TRY(read_usages(ret->usage, ret, error));
    KM_TRY(read_mechanisms(options->mechanisms, ret, error));
    KM_TRY(restrict_results(ret, error));
    return choose_id(options->id, ret, error);
}

/* --- new keys --- */

static bool grants(const struct new_key *key, CK_OBJECT_CLASS class, CK_ATTRIBUTE_TYPE usage)
{
    for (size_t i = 0; i < KM_COUNT(purposes); i++) {
        if (!(key->purposes & (UINT64_C(1) << i)))
            continue;
        if ((class != CKO_PUBLIC_KEY && usage == purposes[i].private_usage) ||
            (class != CKO_PRIVATE_KEY && usage == purposes[i].public_usage))
            return true;
    }

    return false;
}

void new_key_template(const struct new_key *key, CK_OBJECT_CLASS class, struct key_template *ret)
{
    const struct new_key_options *options = key->options;

    key_template_init(ret);
    key_template_add_ulong(ret, CKA_CLASS, class);
    key_template_add_bool(ret, CKA_TOKEN, true);
    key_template_add(ret, CKA_LABEL, options->label, strlen(options->label));
    key_template_add(ret, CKA_ID, key->id, key->id_len);
    if (class == CKO_CERTIFICATE)
        return;

    key_template_add_ulong(ret, CKA_KEY_TYPE, key->type);
    if (key->mechanisms_len > 0)
        key_template_add(ret, CKA_ALLOWED_MECHANISMS, key->mechanisms, key->mechanisms_len);

    for (size_t i = 0; i < KM_COUNT(usages); i++)
        if (km_attr_row(usages[i], class, key->type))
            key_template_add_bool(ret, usages[i], grants(key, class, usages[i]));

    if (class != CKO_PUBLIC_KEY) {
        key_template_add_bool(ret, CKA_PRIVATE, true);
        key_template_add_bool(ret, CKA_SENSITIVE, !options->is_readable);
        key_template_add_bool(ret, CKA_EXTRACTABLE,
                              options->is_readable || options->is_extractable);
        if (key->imposed_type != 0)
            key_template_add(ret, key->imposed_type, key->imposed, key->imposed_len);
    }
}

/* --- generating --- */

struct generation {
    Kmw__Request request;
    Kmw__KeyGenerate secret;
    Kmw__KeyPairGenerate pair;
    Kmw__Mechanism mechanism;
    struct key_template template; /* of the secret or private key */
    struct key_template public_template;
};

static void add_param_set(const struct key_algorithm *algorithm, struct key_template *template)
{
    size_t n = 0;
    const struct km_param_set *sets = km_param_sets(&n);

    for (const struct km_param_set *set = sets; set < sets + n; set++) {
        if (strcmp(set->name, algorithm->param_set) != 0)
            continue;

        if (set->ckp != 0)
            key_template_add_ulong(template, CKA_PARAMETER_SET, set->ckp);
        else
            key_template_add(template, CKA_EC_PARAMS, set->oid, set->oid_len);
        return;
    }
}

static void request_pair(const struct new_key *key, const struct key_algorithm *algorithm,
                         struct generation *ret)
{
    new_key_template(key, CKO_PRIVATE_KEY, &ret->template);
    new_key_template(key, CKO_PUBLIC_KEY, &ret->public_template);
    if (key->type == CKK_RSA)
        key_template_add_ulong(&ret->public_template, CKA_MODULUS_BITS, algorithm->bits);
    else
        add_param_set(algorithm, &ret->public_template);

    kmw__key_pair_generate__init(&ret->pair);
    ret->pair.mechanism = &ret->mechanism;
    ret->pair.public_template = &ret->public_template.message;
    ret->pair.private_template = &ret->template.message;
    ret->pair.needs_unused_label = true;

    ret->request = km_request_of(&ret->pair.base);
}

static void request_secret(const struct new_key *key, const struct key_algorithm *algorithm,
                           struct generation *ret)
{
    new_key_template(key, CKO_SECRET_KEY, &ret->template);
    key_template_add_ulong(&ret->template, CKA_VALUE_LEN,
                           algorithm->bits > 0 ? algorithm->bits / 8 : DEFAULT_SECRET_LEN);

    kmw__key_generate__init(&ret->secret);
    ret->secret.mechanism = &ret->mechanism;
    ret->secret.template_ = &ret->template.message;
    ret->secret.needs_unused_label = true;

    ret->request = km_request_of(&ret->secret.base);
}

enum km_err new_key_generate(struct login *login, const struct new_key *key,
                             const struct key_algorithm *algorithm, struct km_error *error)
{
    struct generation generation = {.mechanism = KMW__MECHANISM__INIT};

    generation.mechanism.type = km_mech_generator(key->type)->type;
    if (km_key_type_is_asymmetric(key->type))
        request_pair(key, algorithm, &generation);
    else
        request_secret(key, algorithm, &generation);

    return login_try_call(login, &generation.request, true /* is_change */, NULL, error);
}
