/* SPDX-License-Identifier: Apache-2.0
 *
 * Checks every attribute of every kind of object against attr_rules.def: its default, and its
 * behavior on creation, generation, modification and copying, for token and session objects.
 * Also checks that every row of attr.def has a rule.
 */
#include "tests/module/loop/loop.h"

#include "common/pkcs11/attr.h"

#include <openssl/core_names.h>
#include <openssl/evp.h>
#include <openssl/rsa.h>
#include <stdio.h>
#include <stdlib.h>

enum kind {
    DATA = 1 << 0,
    X509_CERT = 1 << 1,
    ATTR_CERT = 1 << 2,
    WTLS = 1 << 3,
    RSA_PUBLIC = 1 << 4,
    EC_PUBLIC = 1 << 5,
    RSA_PRIVATE = 1 << 6,
    EC_PRIVATE = 1 << 7,
    AES = 1 << 8,
    GENERIC = 1 << 9,
    CERTS = X509_CERT | ATTR_CERT | WTLS,
    PUBLICS = RSA_PUBLIC | EC_PUBLIC,
    PRIVATES = RSA_PRIVATE | EC_PRIVATE,
    SECRETS = AES | GENERIC,
    KEYS = PUBLICS | PRIVATES | SECRETS,
    EVERY = DATA | CERTS | KEYS,
};
#define KINDS 10

static const struct rule {
    unsigned kinds;
    CK_ATTRIBUTE_TYPE type;
    const char *name;
    char init;
    char create;
    char generate;
    char set;
    char copy;
} rules[] = {
#define RULE(kinds, type, init, create, generate, set, copy) \
    {kinds, type, #type, #init[0], #create[0], #generate[0], #set[0], #copy[0]},
#include "tests/module/loop/attr_rules.def"
#undef RULE
};
#define N_RULES (sizeof(rules) / sizeof(rules[0]))

static const struct row {
    CK_ATTRIBUTE_TYPE type;
    const char *name;
    enum km_attr_kind kind;
    unsigned classes;
    CK_KEY_TYPE subtype;
} rows[] = {
#define KM_ATTR(type, kind, classes, key_type, flags, init) \
    {type, #type, KM_ATTR_##kind, KM_AC_##classes, key_type},
#include "common/pkcs11/attr.def"
#undef KM_ATTR
};
#define N_ROWS (sizeof(rows) / sizeof(rows[0]))

static const struct {
    const char *name;
    unsigned class; /* enum km_attr_class */
    CK_OBJECT_CLASS cko;
    CK_ULONG subtype;
} kinds[KINDS] = {
    {"data", KM_AC_DATA, CKO_DATA, 0},
    {"X.509 certificate", KM_AC_CERT, CKO_CERTIFICATE, CKC_X_509},
    {"attribute certificate", KM_AC_CERT, CKO_CERTIFICATE, CKC_X_509_ATTR_CERT},
    {"WTLS certificate", KM_AC_CERT, CKO_CERTIFICATE, CKC_WTLS},
    {"RSA public key", KM_AC_PUBLIC, CKO_PUBLIC_KEY, CKK_RSA},
    {"EC public key", KM_AC_PUBLIC, CKO_PUBLIC_KEY, CKK_EC},
    {"RSA private key", KM_AC_PRIVATE, CKO_PRIVATE_KEY, CKK_RSA},
    {"EC private key", KM_AC_PRIVATE, CKO_PRIVATE_KEY, CKK_EC},
    {"AES key", KM_AC_SECRET, CKO_SECRET_KEY, CKK_AES},
    {"generic secret", KM_AC_SECRET, CKO_SECRET_KEY, CKK_GENERIC_SECRET},
};

static CK_SESSION_HANDLE s;
static CK_BBOOL is_token; /* whether the current pass creates token or session objects */
static const struct rule *current_rule;
static int current_kind;

static void expect(CK_RV rv, CK_RV expected, const char *phase)
{
    if (rv != expected)
        fail_msg("%s of a %s %s, %s: 0x%lx instead of 0x%lx", current_rule->name,
                 is_token ? "token" : "session", kinds[current_kind].name, phase, rv, expected);
}

/* --- objects --- */

#define ATTRS_MAX 16
struct template
{
    CK_ATTRIBUTE attrs[ATTRS_MAX];
    CK_ULONG n;
};

static void put(struct template *t, CK_ATTRIBUTE_TYPE type, const void *value, CK_ULONG len)
{
    assert_true(t->n < ATTRS_MAX);
    t->attrs[t->n++] = (CK_ATTRIBUTE){type, (void *)value, len};
}

static void drop(struct template *t, CK_ATTRIBUTE_TYPE type)
{
    for (CK_ULONG i = 0; i < t->n; i++)
        if (t->attrs[i].type == type)
            t->attrs[i] = t->attrs[--t->n];
}

static CK_BYTE p256[] = {0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07};
static CK_BYTE scalar[32] = {[31] = 5};
static CK_BYTE point[67] = {0x04, 65};
static struct {
    CK_BYTE n[512];
    CK_BYTE e[8];
    CK_BYTE d[512];
    CK_ULONG n_len;
    CK_ULONG e_len;
    CK_ULONG d_len;
} rsa;

static CK_ULONG bytes_of(const EVP_PKEY *key, const char *name, CK_BYTE *to)
{
    BIGNUM *bn = NULL;
    int len;

    assert_int_equal(EVP_PKEY_get_bn_param(key, name, &bn), 1);
    len = BN_bn2bin(bn, to);
    BN_free(bn);
    return (CK_ULONG)len;
}

static void create_key_material(void)
{
    EVP_PKEY *key = EVP_RSA_gen(2048);
    CK_OBJECT_HANDLE h = 0;
    CK_ATTRIBUTE get = {CKA_EC_POINT, point, sizeof(point)};
    CK_OBJECT_CLASS class = CKO_PRIVATE_KEY;
    CK_KEY_TYPE type = CKK_EC;
    CK_ATTRIBUTE ec[] = {{CKA_CLASS, &class, sizeof(class)},
                         {CKA_KEY_TYPE, &type, sizeof(type)},
                         {CKA_EC_PARAMS, p256, sizeof(p256)},
                         {CKA_VALUE, scalar, sizeof(scalar)}};

    rsa.n_len = bytes_of(key, OSSL_PKEY_PARAM_RSA_N, rsa.n);
    rsa.e_len = bytes_of(key, OSSL_PKEY_PARAM_RSA_E, rsa.e);
    rsa.d_len = bytes_of(key, OSSL_PKEY_PARAM_RSA_D, rsa.d);
    EVP_PKEY_free(key);
    OK(C_CreateObject(s, ec, 4, &h));
    OK(C_GetAttributeValue(s, h, &get, 1));
    assert_int_equal(get.ulValueLen, 67);
}

/* Returns the minimal C_CreateObject template for an object of this kind. */
static struct template base(int kind)
{
    struct template t = {.n = 0};

    put(&t, CKA_CLASS, &kinds[kind].cko, sizeof(CK_ULONG));
    put(&t, CKA_TOKEN, &is_token, 1);

    switch (1u << kind) {
    case DATA:
        return t;
    case ATTR_CERT:
        put(&t, CKA_OWNER, "owner", 5);
        break;
    case X509_CERT:
    case WTLS:
        put(&t, CKA_SUBJECT, "subject", 7);
        break;
    case RSA_PUBLIC:
    case RSA_PRIVATE:
        put(&t, CKA_MODULUS, rsa.n, rsa.n_len);
        put(&t, CKA_PUBLIC_EXPONENT, rsa.e, rsa.e_len);
        break;
    case EC_PUBLIC:
    case EC_PRIVATE:
        put(&t, CKA_EC_PARAMS, p256, sizeof(p256));
        break;
    default:
        put(&t, CKA_VALUE, "0123456789abcdef", 16);
    }

    if ((1u << kind) & CERTS)
        put(&t, CKA_VALUE, "certificate", 11);
    put(&t, (1u << kind) & CERTS ? CKA_CERTIFICATE_TYPE : CKA_KEY_TYPE, &kinds[kind].subtype,
        sizeof(CK_ULONG));
    if (1u << kind == RSA_PRIVATE)
        put(&t, CKA_PRIVATE_EXPONENT, rsa.d, rsa.d_len);
    if (1u << kind == EC_PRIVATE)
        put(&t, CKA_VALUE, scalar, sizeof(scalar));
    if (1u << kind == EC_PUBLIC)
        put(&t, CKA_EC_POINT, point, sizeof(point));
    return t;
}

static CK_RV create(struct template *t, CK_OBJECT_HANDLE *ret)
{
    return F->C_CreateObject(s, t->attrs, t->n, ret);
}

static CK_MECHANISM_TYPE generation_mechanism(CK_KEY_TYPE type)
{
    switch (type) {
    case CKK_RSA:
        return CKM_RSA_PKCS_KEY_PAIR_GEN;
    case CKK_EC:
        return CKM_EC_KEY_PAIR_GEN;
    case CKK_AES:
        return CKM_AES_KEY_GEN;
    default:
        return CKM_GENERIC_SECRET_KEY_GEN;
    }
}

static CK_RV generate(int kind, struct template *public, struct template *private,
                      CK_OBJECT_HANDLE *ret)
{
    bool is_public = (1u << kind) & PUBLICS;
    CK_MECHANISM m = {generation_mechanism(kinds[kind].subtype), NULL, 0};
    CK_OBJECT_HANDLE other;

    if ((1u << kind) & SECRETS)
        return F->C_GenerateKey(s, &m, private->attrs, private->n, ret);
    return F->C_GenerateKeyPair(s, &m, public->attrs, public->n, private->attrs, private->n,
                                is_public ? ret : &other, is_public ? &other : ret);
}

/* --- values --- */

static enum km_attr_kind value_kind(CK_ATTRIBUTE_TYPE type)
{
    for (size_t i = 0; i < N_ROWS; i++)
        if (rows[i].type == type)
            return rows[i].kind;

    fail_msg("attribute 0x%lx is not in attr.def", type);
    return KM_ATTR_BYTES;
}

/* Returns a well-formed value that differs from the attribute's default. */
static CK_ATTRIBUTE sample(CK_ATTRIBUTE_TYPE type)
{
    static CK_BBOOL yes = CK_TRUE;
    static CK_ULONG number = 0x55; /* not the default of any attribute */
    static CK_MECHANISM_TYPE mechanisms[] = {CKM_ECDSA, CKM_AES_GCM};
    static CK_ATTRIBUTE nested[] = {{CKA_LABEL, "inner", 5}, {CKA_EXTRACTABLE, &yes, 1}};

    switch (value_kind(type)) {
    case KM_ATTR_BOOL:
        return (CK_ATTRIBUTE){type, &yes, 1};
    case KM_ATTR_ULONG:
        return (CK_ATTRIBUTE){type, &number, sizeof(number)};
    case KM_ATTR_DATE:
        return (CK_ATTRIBUTE){type, type == CKA_START_DATE ? "20240229" : "20991231", 8};
    case KM_ATTR_TEMPLATE:
        return (CK_ATTRIBUTE){type, nested, sizeof(nested)};
    case KM_ATTR_MECHANISMS:
        return (CK_ATTRIBUTE){type, mechanisms, sizeof(mechanisms)};
    case KM_ATTR_BYTES:
        break;
    }

    return (CK_ATTRIBUTE){type, "sample", 6};
}

static CK_ATTRIBUTE bool_attribute(CK_ATTRIBUTE_TYPE type, bool value)
{
    static CK_BBOOL values[] = {CK_FALSE, CK_TRUE};

    return (CK_ATTRIBUTE){type, &values[value], 1};
}

static bool read_bool(CK_OBJECT_HANDLE h, const char *phase)
{
    CK_BBOOL value = 2;
    CK_ATTRIBUTE get = {current_rule->type, &value, 1};

    expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_OK, phase);
    assert_true(value <= 1);
    return value;
}

/* Asserts that the object has the value `wanted`. Also checks length queries and, for a nested
 * template, the types and values of its elements. */
static void assert_attribute(CK_OBJECT_HANDLE h, const CK_ATTRIBUTE *wanted, const char *phase)
{
    CK_BYTE buffer[64];
    CK_BYTE inner[2][8];
    CK_ATTRIBUTE get = {wanted->type, NULL, 0};
    CK_ATTRIBUTE elements[2] = {{0, NULL, 0}, {0, NULL, 0}};

    expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_OK, phase);
    if (get.ulValueLen != wanted->ulValueLen)
        fail_msg("%s of a %s: %lu bytes instead of %lu", current_rule->name,
                 kinds[current_kind].name, get.ulValueLen, wanted->ulValueLen);
    if (value_kind(wanted->type) != KM_ATTR_TEMPLATE) {
        get.pValue = buffer;
        get.ulValueLen = sizeof(buffer);
        expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_OK, phase);
        assert_memory_equal(buffer, wanted->pValue, wanted->ulValueLen);
        return;
    }

    get.pValue = elements;
    expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_OK, phase);
    assert_true(elements[0].type == CKA_LABEL && elements[0].ulValueLen == 5);
    assert_true(elements[1].type == CKA_EXTRACTABLE && elements[1].ulValueLen == 1);
    elements[0].pValue = inner[0];
    elements[1].pValue = inner[1];
    expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_OK, phase);
    assert_memory_equal(inner[0], "inner", 5);
    assert_int_equal(inner[1][0], CK_TRUE);
    elements[0].ulValueLen = 4;
    expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_BUFFER_TOO_SMALL, phase);
    get.ulValueLen = sizeof(CK_ATTRIBUTE);
    expect(F->C_GetAttributeValue(s, h, &get, 1), CKR_BUFFER_TOO_SMALL, phase);
    assert_true(get.ulValueLen == CK_UNAVAILABLE_INFORMATION);
}

/* --- phases --- */

static void try_default(CK_OBJECT_HANDLE h)
{
    CK_BYTE buffer[1024];
    CK_ATTRIBUTE get = {current_rule->type, buffer, sizeof(buffer)};
    CK_RV rv;

    if (current_rule->init == 'X')
        return;

    rv = F->C_GetAttributeValue(s, h, &get, 1);
    if (current_rule->init == 'H') {
        expect(rv, CKR_ATTRIBUTE_SENSITIVE, "default");
        assert_true(get.ulValueLen == CK_UNAVAILABLE_INFORMATION);
        return;
    }

    expect(rv, CKR_OK, "default");
    if (current_rule->init == 'F' || current_rule->init == 'T') {
        if (get.ulValueLen != 1 || buffer[0] != (current_rule->init == 'T'))
            fail_msg("%s of a %s is not %c by default", current_rule->name,
                     kinds[current_kind].name, current_rule->init);
        return;
    }

    if (current_rule->init == 'S')
        assert_memory_equal(buffer, &(CK_ULONG){CKM_SHA_1}, sizeof(CK_ULONG));
    if (current_rule->init == 'C' && get.ulValueLen == 0)
        fail_msg("%s of a %s is empty", current_rule->name, kinds[current_kind].name);

    for (CK_ULONG i = 0; current_rule->init == 'E' && i < get.ulValueLen; i++)
        if (buffer[i] != 0)
            fail_msg("%s of a %s is not empty by default", current_rule->name,
                     kinds[current_kind].name);
}

/* Checks the result `rv` of creating or generating an object with the attribute `given` against
 * the rule `code`. `h` is the new object if the call succeeded. */
static void check_new_object(char code, CK_RV rv, CK_OBJECT_HANDLE h, const CK_ATTRIBUTE *given,
                             const char *phase)
{
    switch (code) {
    case 'Y':
        expect(rv, CKR_OK, phase);
        assert_attribute(h, given, phase);
        break;
    case 'N':
    case 'S':
        expect(rv, CKR_ATTRIBUTE_READ_ONLY, phase);
        break;
    case 'M':
        expect(rv, CKR_ATTRIBUTE_VALUE_INVALID, phase);
        break;
    case 'I':
        expect(rv, CKR_TEMPLATE_INCONSISTENT, phase);
        break;
    case 'R':
        expect(rv, CKR_TEMPLATE_INCOMPLETE, phase);
        break;
    default:
        fail_msg("no rule %c", code);
    }
}

static void try_create(int kind)
{
    struct template t = base(kind);
    CK_ATTRIBUTE given = sample(current_rule->type);
    CK_OBJECT_HANDLE h = 0;
    CK_RV rv;

    if (current_rule->create == 'X')
        return;

    drop(&t, current_rule->type);
    if (current_rule->create != 'R')
        put(&t, given.type, given.pValue, given.ulValueLen);
    rv = create(&t, &h);
    check_new_object(current_rule->create, rv, h, &given, "C_CreateObject");
    if (current_rule->create == 'S' ||
        (current_rule->create == 'Y' && value_kind(current_rule->type) == KM_ATTR_BOOL)) {
        given = bool_attribute(current_rule->type, false);
        t.attrs[t.n - 1] = given;
        expect(create(&t, &h), CKR_OK, "C_CreateObject with false");
        assert_attribute(h, &given, "C_CreateObject with false");
    }
}

static void try_generate(int kind)
{
    struct template public = {.n = 0};
    struct template private = {.n = 0};
    struct template *tested = (1u << kind) & PUBLICS ? &public : &private;
    CK_ATTRIBUTE given = sample(current_rule->type);
    CK_ULONG bits = 2048;
    CK_ULONG len = 16;
    CK_OBJECT_HANDLE h = 0;
    CK_RV rv;

    /* RSA key generation is slow, so RSA is tested only where the template is rejected. */
    if (current_rule->generate == 'X' || !((1u << kind) & KEYS) ||
        (kinds[kind].subtype == CKK_RSA && current_rule->generate == 'Y'))
        return;

    put(&public, CKA_TOKEN, &is_token, 1);
    put(&private, CKA_TOKEN, &is_token, 1);
    if (kinds[kind].subtype == CKK_RSA)
        put(&public, CKA_MODULUS_BITS, &bits, sizeof(bits));
    else
        put(&public, CKA_EC_PARAMS, p256, sizeof(p256));
    if ((1u << kind) & SECRETS)
        put(&private, CKA_VALUE_LEN, &len, sizeof(len));

    drop(tested, current_rule->type);
    if (current_rule->generate != 'R')
        put(tested, given.type, given.pValue, given.ulValueLen);
    rv = generate(kind, &public, &private, &h);
    check_new_object(current_rule->generate, rv, h, &given, "C_GenerateKey");
}

/* Creates an object with default attributes and, unless it is NULL, the attribute `start`. */
static CK_OBJECT_HANDLE create_object(int kind, const CK_ATTRIBUTE *start)
{
    struct template t = base(kind);
    CK_OBJECT_HANDLE h = 0;

    if (start != NULL) {
        drop(&t, start->type);
        put(&t, start->type, start->pValue, start->ulValueLen);
    }

    expect(create(&t, &h), CKR_OK, "an object to change");
    return h;
}

typedef CK_RV change_fn(CK_OBJECT_HANDLE *h, const CK_ATTRIBUTE *to);

static CK_RV set(CK_OBJECT_HANDLE *h, const CK_ATTRIBUTE *to)
{
    return F->C_SetAttributeValue(s, *h, (CK_ATTRIBUTE *)to, 1);
}

static CK_RV copy(CK_OBJECT_HANDLE *h, const CK_ATTRIBUTE *to)
{
    return F->C_CopyObject(s, *h, (CK_ATTRIBUTE *)to, 1, h);
}

static void try_change(int kind, char code, change_fn *change, const char *phase)
{
    bool is_bool = value_kind(current_rule->type) == KM_ATTR_BOOL;
    bool is_up = code == 'U' || code == 'S';
    CK_ATTRIBUTE to = sample(current_rule->type);
    CK_ATTRIBUTE back = bool_attribute(current_rule->type, !is_up);
    CK_OBJECT_HANDLE h;

    if (code == 'X')
        return;
    if (code == 'U' || code == 'D') {
        h = create_object(kind, &back);
        to = bool_attribute(current_rule->type, is_up);
        expect(change(&h, &back), CKR_OK, phase); /* the current value is accepted */
        expect(change(&h, &to), CKR_OK, phase);
        assert_attribute(h, &to, phase);
        expect(change(&h, &back), CKR_ATTRIBUTE_READ_ONLY, "back");
        return;
    }

    h = create_object(kind, NULL);
    if (is_bool && code != 'S')
        to = bool_attribute(current_rule->type, !read_bool(h, phase));
    expect(change(&h, &to), code == 'Y' ? CKR_OK : CKR_ATTRIBUTE_READ_ONLY, phase);
    if (code == 'Y')
        assert_attribute(h, &to, phase);
}

/* --- tests --- */

static void every_attribute_has_a_rule(void **state)
{
    (void)state;
    for (size_t i = 0; i < N_ROWS; i++) {
        for (int kind = 0; kind < KINDS; kind++) {
            bool has_rule =
                !(rows[i].classes & kinds[kind].class) ||
                (rows[i].subtype != KM_KEY_TYPE_ANY && rows[i].subtype != kinds[kind].subtype);
            for (size_t k = 0; k < N_RULES; k++)
                has_rule |= rules[k].type == rows[i].type && (rules[k].kinds & 1u << kind);
            if (!has_rule)
                fail_msg("tests/module/loop/attr_rules.def has no rule for %s of a %s",
                         rows[i].name, kinds[kind].name);
        }
    }
}

static void every_rule_holds(bool on_token)
{
    CK_OBJECT_HANDLE h;

    is_token = on_token;
    for (current_kind = 0; current_kind < KINDS; current_kind++) {
        current_rule = &rules[0];
        h = create_object(current_kind, NULL);
        for (current_rule = rules; current_rule < rules + N_RULES; current_rule++) {
            if (!(current_rule->kinds & 1u << current_kind))
                continue;

            try_default(h);
            /* RSA import is slow. Rules that also apply to EC keys are tested on those. */
            if (1u << current_kind == RSA_PRIVATE && (current_rule->kinds & EC_PRIVATE))
                continue;

            try_create(current_kind);
            try_generate(current_kind);
            try_change(current_kind, current_rule->set, set, "C_SetAttributeValue");
            try_change(current_kind, current_rule->copy, copy, "C_CopyObject");
        }
    }
}

static void every_rule_holds_on_the_token(void **state)
{
    (void)state;
    every_rule_holds(true);
}

static void every_rule_holds_in_the_session(void **state)
{
    (void)state;
    every_rule_holds(false);
}

static CK_BBOOL trusted(CK_OBJECT_HANDLE h)
{
    CK_BBOOL value = 2;
    CK_ATTRIBUTE get = {CKA_TRUSTED, &value, 1};

    OK(C_GetAttributeValue(s, h, &get, 1));
    return value;
}

static void only_the_so_can_set_cka_trusted(void **state)
{
    CK_ATTRIBUTE yes = bool_attribute(CKA_TRUSTED, true);
    CK_ATTRIBUTE no = bool_attribute(CKA_TRUSTED, false);
    const char *so_pin = getenv("KEYMOOT_SO_PIN");
    CK_OBJECT_HANDLE made[2];
    CK_OBJECT_HANDLE later[2];

    (void)state;

    if (so_pin == NULL)
        skip();
    is_token = CK_TRUE;

    for (int i = 0; i < 2; i++) {
        struct template t = base(i == 0 ? 1 : 5);
        OK(C_CreateObject(s, t.attrs, t.n, &later[i]));
        RV(C_SetAttributeValue(s, later[i], &yes, 1), CKR_ATTRIBUTE_READ_ONLY);
    }

    OK(C_Logout(s));
    OK(C_Login(s, CKU_SO, (CK_UTF8CHAR *)so_pin, strlen(so_pin)));

    for (int i = 0; i < 2; i++) {
        struct template t = base(i == 0 ? 1 : 5);
        put(&t, CKA_TRUSTED, yes.pValue, 1);
        OK(C_CreateObject(s, t.attrs, t.n, &made[i]));
        OK(C_SetAttributeValue(s, later[i], &yes, 1));
    }

    OK(C_Logout(s));
    OK(C_Login(s, CKU_USER, loop_pin(), loop_pin_len()));

    for (int i = 0; i < 2; i++) {
        assert_true(trusted(made[i]) && trusted(later[i]));
        OK(C_SetAttributeValue(s, made[i], &no, 1)); /* the user may clear the flag */
        RV(C_SetAttributeValue(s, made[i], &yes, 1), CKR_ATTRIBUTE_READ_ONLY);
    }
}

/* $KEYMOOT_BACKEND is the expected back end of this token's keys (default "builtin"). Readable
 * keys always use the built-in back end. */
static void a_key_reports_its_backend(void **state)
{
    const char *backend = getenv("KEYMOOT_BACKEND") != NULL ? getenv("KEYMOOT_BACKEND") : "builtin";
    CK_MECHANISM aes = {CKM_AES_KEY_GEN, NULL, 0};
    CK_ULONG len = 16;
    CK_ATTRIBUTE session_key = {CKA_VALUE_LEN, &len, sizeof(len)};
    CK_OBJECT_HANDLE public;
    CK_OBJECT_HANDLE private;
    CK_OBJECT_HANDLE readable;
    char text[16];
    CK_ATTRIBUTE get = {CKA_KEYMOOT_BACKEND, text, sizeof(text)};

    (void)state;

    loop_ec_pair(s, "home", true, &public, &private);
    OK(C_GetAttributeValue(s, private, &get, 1));
    assert_int_equal(get.ulValueLen, strlen(backend));
    assert_memory_equal(text, backend, strlen(backend));
    RV(C_GetAttributeValue(s, public, &get, 1), CKR_ATTRIBUTE_TYPE_INVALID);
    OK(C_GenerateKey(s, &aes, &session_key, 1, &readable));
    get.ulValueLen = sizeof(text);
    OK(C_GetAttributeValue(s, readable, &get, 1));
    assert_int_equal(get.ulValueLen, 7);
    assert_memory_equal(text, "builtin", 7);
}

static int setup(void **state)
{
    int rv = loop_setup(state);

    s = loop_login();
    create_key_material();
    return rv;
}

int main(void)
{
    const struct CMUnitTest tests[] = {
        cmocka_unit_test(every_attribute_has_a_rule),
        cmocka_unit_test(every_rule_holds_in_the_session),
        cmocka_unit_test(every_rule_holds_on_the_token),
        cmocka_unit_test(a_key_reports_its_backend),
        cmocka_unit_test(only_the_so_can_set_cka_trusted),
    };

    /* tests/system/hsm/run selects one test, because the others are slow on an HSM. */
    cmocka_set_test_filter(getenv("KEYMOOT_ONLY"));
    return cmocka_run_group_tests(tests, setup, loop_teardown);
}
