/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes SoftHSMv2 behave as a profile describes. This layer is below the injected faults.
 */
#include "config.h"

/* Only a deprecated function removes OAEP padding without decrypting. */
#pragma GCC diagnostic ignored "-Wdeprecated-declarations"

#include "tests/support/fake_hsm/fake_hsm.h"

#include "common/util/array.h"
#include "common/util/try.h"

#include <openssl/evp.h>
#include <openssl/rsa.h>
#include <openssl/sha.h>

#include <assert.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

#define SOFTHSM_KWP 0x210a
#define ATTRS_MAX 48
#define HMAC_KEY_LEN 32
#define SHORT_ID_LEN 2
#define HANDLES_MAX 65536 /* SoftHSMv2 counts its handles from 1 */

static CK_FUNCTION_LIST *real;
static const struct fake_profile *profile;

/* The objects that existed at the login, and those that this process has created. */
static atomic_bool is_known[HANDLES_MAX];

/* The search and the signature that this thread has begun. */
static _Thread_local bool hides_unknown;
static _Thread_local bool is_bare_pkcs1;

/* The encryption that this thread has begun. */
static _Thread_local bool is_gcm;
static _Thread_local CK_BYTE own_iv[16];

/* The decryption that this thread has begun. */
static _Thread_local bool is_oaep_sha256;

static bool has_variable(const char *name, const char *value)
{
    const char *actual = getenv(name);

    return actual && strstr(actual, value);
}

/* --- mechanisms --- */

static bool is_offered(CK_MECHANISM_TYPE type)
{
    for (const CK_MECHANISM_TYPE *lacked = profile->lacks; *lacked; lacked++)
        if (*lacked == type)
            return false;
    return type != SOFTHSM_KWP || profile->kwp == SOFTHSM_KWP;
}

static CK_MECHANISM_TYPE real_type(CK_MECHANISM_TYPE type)
{
    if (!is_offered(type))
        return CK_UNAVAILABLE_INFORMATION;
    return profile->kwp && type == profile->kwp ? SOFTHSM_KWP : type;
}

/* SoftHSMv2 has OAEP only with SHA-1, which stands in for any hash. */
static CK_MECHANISM translate(const CK_MECHANISM *mechanism)
{
    static CK_RSA_PKCS_OAEP_PARAMS sha1 = {CKM_SHA_1, CKG_MGF1_SHA1, CKZ_DATA_SPECIFIED, NULL, 0};
    CK_MECHANISM result = *mechanism;

    result.mechanism = real_type(mechanism->mechanism);
    if (result.mechanism == CKM_RSA_PKCS_OAEP && !profile->has_only_oaep_sha1)
        result.pParameter = &sha1;
    return result;
}

static CK_RV list_mechanisms(CK_SLOT_ID slot, CK_MECHANISM_TYPE *ret, CK_ULONG *n)
{
    CK_ULONG n_offered = 0;

    CK_RV rv = real->C_GetMechanismList(slot, ret, n);
    if (rv != CKR_OK || !ret)
        return rv;

    for (CK_ULONG i = 0; i < *n; i++) {
        if (ret[i] == SOFTHSM_KWP && profile->kwp)
            ret[n_offered++] = profile->kwp;
        else if (is_offered(ret[i]))
            ret[n_offered++] = ret[i];
    }

    *n = n_offered;
    return CKR_OK;
}

static CK_RV describe_mechanism(CK_SLOT_ID slot, CK_MECHANISM_TYPE type, CK_MECHANISM_INFO *ret)
{
    return real->C_GetMechanismInfo(slot, real_type(type), ret);
}

static CK_RV describe_token(CK_SLOT_ID slot, CK_TOKEN_INFO *ret)
{
    KM_TRY(real->C_GetTokenInfo(slot, ret));

    if (profile->model) {
        memset(ret->model, ' ', sizeof(ret->model));
        memcpy(ret->model, profile->model, strlen(profile->model));
    }
    return CKR_OK;
}

/* --- existing objects --- */

/* Returns CK_UNAVAILABLE_INFORMATION if the object has no such attribute. */
static CK_ULONG read_number(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object,
                            CK_ATTRIBUTE_TYPE type)
{
    CK_ULONG value = CK_UNAVAILABLE_INFORMATION;

    real->C_GetAttributeValue(session, object, &(CK_ATTRIBUTE){type, &value, sizeof(value)}, 1);
    return value;
}

static enum fake_kind kind_of(CK_OBJECT_CLASS class, CK_KEY_TYPE type)
{
    if (class == CKO_PRIVATE_KEY)
        return type == CKK_RSA ? PRIVATE_RSA : CURVE;
    if (class == CKO_SECRET_KEY)
        return type == CKK_AES ? AES : HMAC;
    return PUBLIC;
}

static enum fake_kind kind_of_object(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object)
{
    return kind_of(read_number(session, object, CKA_CLASS),
                   read_number(session, object, CKA_KEY_TYPE));
}

/* Returns 0 if no object has the attribute. */
static CK_OBJECT_HANDLE find_object(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attr)
{
    CK_OBJECT_HANDLE object = 0;
    CK_ULONG n = 0;

    real->C_FindObjectsInit(session, attr, 1);
    real->C_FindObjects(session, &object, 1, &n);
    real->C_FindObjectsFinal(session);
    return object;
}

static CK_RV remember(CK_RV rv, const CK_OBJECT_HANDLE *object)
{
    if (rv == CKR_OK)
        is_known[*object % HANDLES_MAX] = true;
    return rv;
}

static void remember_all(CK_SESSION_HANDLE session)
{
    CK_OBJECT_HANDLE object;
    CK_ULONG n = 0;

    real->C_FindObjectsInit(session, NULL, 0);
    while (real->C_FindObjects(session, &object, 1, &n) == CKR_OK && n > 0)
        remember(CKR_OK, &object);
    real->C_FindObjectsFinal(session);
}

/* Counts as profile->objects_max does. */
static CK_ULONG count_objects(CK_SESSION_HANDLE session)
{
    CK_OBJECT_HANDLE object;
    CK_ULONG count = 0;
    CK_ULONG n = 0;

    real->C_FindObjectsInit(session, &(CK_ATTRIBUTE){CKA_TOKEN, &(CK_BBOOL){CK_TRUE}, 1}, 1);
    while (real->C_FindObjects(session, &object, 1, &n) == CKR_OK && n > 0) {
        CK_ATTRIBUTE id = {CKA_ID, NULL, 0};

        real->C_GetAttributeValue(session, object, &id, 1);
        count += id.ulValueLen > SHORT_ID_LEN ? 2 : 1;
    }

    real->C_FindObjectsFinal(session);
    return count;
}

static bool hides_new_objects(void)
{
    return profile->is_nshield && !has_variable("CKNFAST_ASSUME_SINGLE_PROCESS", "0");
}

static CK_RV login(CK_SESSION_HANDLE session, CK_USER_TYPE user, CK_BYTE *pin, CK_ULONG len)
{
    KM_TRY(real->C_Login(session, user, pin, len));

    if (hides_new_objects() || profile->reads_ids_at_login)
        remember_all(session);
    return CKR_OK;
}

static CK_RV begin_search(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    const CK_ATTRIBUTE *id = fake_attr_find(attrs, n, CKA_ID);

    if (profile->reads_ids_at_login && !fake_attr_find(attrs, n, CKA_CLASS))
        remember_all(session);

    hides_unknown =
        hides_new_objects() || (profile->reads_ids_at_login && id && id->ulValueLen > SHORT_ID_LEN);
    return real->C_FindObjectsInit(session, attrs, n);
}

static CK_RV find_objects(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE *ret, CK_ULONG max,
                          CK_ULONG *n)
{
    CK_ULONG n_visible = 0;

    CK_RV rv = real->C_FindObjects(session, ret, max, n);
    if (rv != CKR_OK || !hides_unknown)
        return rv;

    for (CK_ULONG i = 0; i < *n; i++)
        if (is_known[ret[i] % HANDLES_MAX])
            ret[n_visible++] = ret[i];
    *n = n_visible;
    return CKR_OK;
}

static CK_RV get_attributes(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, CK_ATTRIBUTE *attrs,
                            CK_ULONG n)
{
    bool asks_for_template_len =
        n == 1 && !attrs->pValue &&
        (attrs->type == CKA_UNWRAP_TEMPLATE || attrs->type == CKA_DERIVE_TEMPLATE);

    if (profile->hides_hmac_type && fake_attr_find(attrs, n, CKA_KEY_TYPE) &&
        read_number(session, object, CKA_KEY_TYPE) == CKK_SHA256_HMAC)
        return CKR_FUNCTION_FAILED;

    CK_RV rv = real->C_GetAttributeValue(session, object, attrs, n);
    if (!profile->has_one_byte_templates || !asks_for_template_len ||
        (rv == CKR_OK && attrs->ulValueLen > 0) ||
        read_number(session, object, CKA_CLASS) != CKO_PRIVATE_KEY)
        return rv;

    attrs->ulValueLen = 1;
    return CKR_OK;
}

static CK_RV set_attributes(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, CK_ATTRIBUTE *attrs,
                            CK_ULONG n)
{
    KM_TRY(fake_template_check(profile->family, SET, kind_of_object(session, object), attrs, n));
    return real->C_SetAttributeValue(session, object, attrs, n);
}

/* --- new objects --- */

/* A template as SoftHSMv2 gets it. */
struct attrs {
    CK_ATTRIBUTE list[ATTRS_MAX];
    CK_ULONG n;
};

static CK_ATTRIBUTE *find(struct attrs *attrs, CK_ATTRIBUTE_TYPE type)
{
    return fake_attr_find(attrs->list, attrs->n, type);
}

static void omit(struct attrs *attrs, CK_ATTRIBUTE_TYPE type)
{
    CK_ATTRIBUTE *attr = find(attrs, type);

    if (attr)
        *attr = attrs->list[--attrs->n];
}

static void put(struct attrs *attrs, CK_ATTRIBUTE_TYPE type, const void *value, CK_ULONG len)
{
    omit(attrs, type);
    assert(attrs->n < ATTRS_MAX);
    attrs->list[attrs->n++] = (CK_ATTRIBUTE){type, (void *)value, len};
}

static bool is_true(struct attrs *attrs, CK_ATTRIBUTE_TYPE type)
{
    const CK_ATTRIBUTE *attr = find(attrs, type);

    return attr && *(CK_BBOOL *)attr->pValue;
}

static CK_ULONG number_in(CK_ATTRIBUTE *attrs, CK_ULONG n, CK_ATTRIBUTE_TYPE type)
{
    const CK_ATTRIBUTE *attr = fake_attr_find(attrs, n, type);

    return attr ? *(CK_ULONG *)attr->pValue : CK_UNAVAILABLE_INFORMATION;
}

static enum fake_kind kind_of_template(CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    return kind_of(number_in(attrs, n, CKA_CLASS), number_in(attrs, n, CKA_KEY_TYPE));
}

static void deny_other_uses(enum fake_kind kind, struct attrs *attrs)
{
    static const CK_BBOOL no = CK_FALSE;
    static const struct {
        CK_ATTRIBUTE_TYPE type;
        unsigned kinds;
    } uses[] = {
        {CKA_SIGN, ~PUBLIC},
        {CKA_DECRYPT, ~PUBLIC},
        {CKA_UNWRAP, ~PUBLIC},
        {CKA_VERIFY, PUBLIC | AES | HMAC},
        {CKA_ENCRYPT, PUBLIC | AES | HMAC},
        {CKA_WRAP, PUBLIC | AES | HMAC},
    };

    for (size_t i = 0; i < KM_COUNT(uses); i++)
        if ((uses[i].kinds & kind) && !find(attrs, uses[i].type))
            put(attrs, uses[i].type, &no, sizeof(no));
}

/* Replaces what only the family understands. */
static void translate_template(enum fake_kind kind, struct attrs *attrs)
{
    static const char gnupg_ed25519[] = "\x06\x09\x2b\x06\x01\x04\x01\xda\x47\x0f\x01";
    static const char ed25519[] = "\x06\x03\x2b\x65\x70";
    CK_ATTRIBUTE *allowed = find(attrs, CKA_ALLOWED_MECHANISMS);
    const CK_ATTRIBUTE *curve = find(attrs, CKA_EC_PARAMS);

    if (allowed)
        *(CK_MECHANISM_TYPE *)allowed->pValue = real_type(*(CK_MECHANISM_TYPE *)allowed->pValue);
    if (curve && curve->ulValueLen == strlen(gnupg_ed25519) &&
        memcmp(curve->pValue, gnupg_ed25519, curve->ulValueLen) == 0)
        put(attrs, CKA_EC_PARAMS, ed25519, strlen(ed25519));

    if (profile->unwrap_makes_wrap_key && kind == PRIVATE_RSA && find(attrs, CKA_UNWRAP)) {
        omit(attrs, CKA_SIGN);
        omit(attrs, CKA_DECRYPT);
        omit(attrs, CKA_ID);
        omit(attrs, CKA_LABEL);
    }
}

static CK_RV admit_token_object(CK_SESSION_HANDLE session, struct attrs *attrs)
{
    CK_ATTRIBUTE *id = find(attrs, CKA_ID);

    if (profile->needs_unique_ids && id && find_object(session, id))
        return CKR_ATTRIBUTE_VALUE_INVALID;
    if (profile->is_nshield && is_true(attrs, CKA_EXTRACTABLE) &&
        !has_variable("CKNFAST_OVERRIDE_SECURITY_ASSURANCES", "tokenkeys"))
        return CKR_TEMPLATE_INCONSISTENT;
    if (profile->objects_max && count_objects(session) + 2 > profile->objects_max)
        return CKR_DEVICE_MEMORY;

    if (profile->loses) {
        CK_ATTRIBUTE label = {CKA_LABEL, (void *)profile->loses, strlen(profile->loses)};

        real->C_DestroyObject(session, find_object(session, &label));
    }

    return CKR_OK;
}

/* Applies the rules for every new object, and writes the template for SoftHSMv2 to `ret`. */
static CK_RV admit(CK_SESSION_HANDLE session, enum fake_call call, enum fake_kind kind,
                   CK_ATTRIBUTE *attrs, CK_ULONG n, struct attrs *ret)
{
    KM_TRY(fake_template_check(profile->family, call, kind, attrs, n));

    ret->n = 0;
    for (CK_ULONG i = 0; i < n; i++)
        put(ret, attrs[i].type, attrs[i].pValue, attrs[i].ulValueLen);

    translate_template(kind, ret);
    if (profile->uses_default_to_false && call != COPY)
        deny_other_uses(kind, ret);
    return is_true(ret, CKA_TOKEN) ? admit_token_object(session, ret) : CKR_OK;
}

static CK_RV create_object(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n,
                           CK_OBJECT_HANDLE *ret)
{
    struct attrs t;

    KM_TRY(admit(session, CREATE, kind_of_template(attrs, n), attrs, n, &t));
    return remember(real->C_CreateObject(session, t.list, t.n, ret), ret);
}

static CK_RV copy_object(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE object, CK_ATTRIBUTE *attrs,
                         CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    struct attrs t;

    KM_TRY(admit(session, COPY, kind_of_object(session, object), attrs, n, &t));
    return remember(real->C_CopyObject(session, object, t.list, t.n, ret), ret);
}

/* SoftHSMv2 can import keys of the type CKK_SHA256_HMAC, but cannot generate them. */
static CK_RV generate_hmac_key(CK_SESSION_HANDLE session, CK_MECHANISM_TYPE generator,
                               struct attrs attrs, CK_OBJECT_HANDLE *ret)
{
    CK_BYTE value[HMAC_KEY_LEN];

    if (generator !=
        (profile->hmac_generator ? profile->hmac_generator : CKM_GENERIC_SECRET_KEY_GEN))
        return CKR_TEMPLATE_INCONSISTENT;
    if (!is_offered(generator))
        return CKR_MECHANISM_INVALID;
    if (getrandom(value, sizeof(value), 0) != sizeof(value))
        return CKR_DEVICE_ERROR;

    omit(&attrs, CKA_VALUE_LEN);
    put(&attrs, CKA_VALUE, value, sizeof(value));
    return real->C_CreateObject(session, attrs.list, attrs.n, ret);
}

static CK_RV generate_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *attrs,
                          CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    CK_MECHANISM translated = translate(mechanism);
    enum fake_kind kind = mechanism->mechanism == CKM_AES_KEY_GEN ? AES : HMAC;
    struct attrs t;

    KM_TRY(admit(session, GENERATE, kind, attrs, n, &t));
    if (number_in(attrs, n, CKA_KEY_TYPE) == CKK_SHA256_HMAC)
        return remember(generate_hmac_key(session, mechanism->mechanism, t, ret), ret);
    return remember(real->C_GenerateKey(session, &translated, t.list, t.n, ret), ret);
}

static CK_RV generate_pair(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *public,
                           CK_ULONG n_public, CK_ATTRIBUTE *private, CK_ULONG n,
                           CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret)
{
    enum fake_kind kind = mechanism->mechanism == CKM_RSA_PKCS_KEY_PAIR_GEN ? PRIVATE_RSA : CURVE;
    struct attrs of_public;
    struct attrs of_private;

    KM_TRY(admit(session, GENERATE, PUBLIC, public, n_public, &of_public));
    KM_TRY(admit(session, GENERATE, kind, private, n, &of_private));
    return remember(real->C_GenerateKeyPair(session, mechanism, of_public.list, of_public.n,
                                            of_private.list, of_private.n, ret_public, ret),
                    ret);
}

static CK_RV wrap_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE kek,
                      CK_OBJECT_HANDLE key, CK_BYTE *wrapped, CK_ULONG *len)
{
    CK_MECHANISM translated = translate(mechanism);

    return real->C_WrapKey(session, &translated, kek, key, wrapped, len);
}

static CK_RV unwrap_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE kek,
                        CK_BYTE *wrapped, CK_ULONG len, CK_ATTRIBUTE *attrs, CK_ULONG n,
                        CK_OBJECT_HANDLE *ret)
{
    CK_MECHANISM translated = translate(mechanism);
    struct attrs t;

    KM_TRY(admit(session, UNWRAP, kind_of_template(attrs, n), attrs, n, &t));
    if (profile->takes_value_len)
        omit(&t, CKA_VALUE_LEN); /* SoftHSMv2 refuses it */
    return remember(real->C_UnwrapKey(session, &translated, kek, wrapped, len, t.list, t.n, ret),
                    ret);
}

/* A raw point also begins with 4, but its second byte is not its length. */
static bool is_der(const CK_BYTE *point, CK_ULONG len)
{
    return len > 3 && point[0] == 4 &&
           (point[1] == len - 2 || (point[1] == 0x81 && point[2] == len - 3));
}

static CK_RV derive_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE base,
                        CK_ATTRIBUTE *attrs, CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    CK_MECHANISM translated = translate(mechanism);
    const CK_ECDH1_DERIVE_PARAMS *ecdh = mechanism->pParameter;
    struct attrs t;

    if (mechanism->mechanism == CKM_ECDH1_DERIVE &&
        ((profile->needs_kdf && ecdh->kdf == CKD_NULL) ||
         (profile->needs_der_point && !is_der(ecdh->pPublicData, ecdh->ulPublicDataLen))))
        return CKR_MECHANISM_PARAM_INVALID;

    KM_TRY(admit(session, DERIVE, kind_of_template(attrs, n), attrs, n, &t));
    return remember(real->C_DeriveKey(session, &translated, base, t.list, t.n, ret), ret);
}

/* --- signatures --- */

static CK_RV sign_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    if (profile->hmac_generator && read_number(session, key, CKA_KEY_TYPE) == CKK_GENERIC_SECRET)
        return CKR_KEY_TYPE_INCONSISTENT;

    is_bare_pkcs1 = mechanism->mechanism == CKM_RSA_PKCS;
    return real->C_SignInit(session, mechanism, key);
}

static CK_RV sign_data(CK_SESSION_HANDLE session, CK_BYTE *data, CK_ULONG len, CK_BYTE *ret,
                       CK_ULONG *ret_len)
{
    static const char header[] = "\x30\x31\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01"
                                 "\x05\x00\x04\x20";
    CK_BYTE info[sizeof(header) - 1 + SHA256_DIGEST_LENGTH];

    if (!profile->adds_digest_info || !is_bare_pkcs1 || len != SHA256_DIGEST_LENGTH)
        return real->C_Sign(session, data, len, ret, ret_len);

    memcpy(mempcpy(info, header, sizeof(header) - 1), data, len);
    return real->C_Sign(session, info, sizeof(info), ret, ret_len);
}

/* --- encryption --- */

static CK_RV encrypt_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    static const CK_BYTE zeros[12];
    CK_MECHANISM translated = translate(mechanism);

    is_gcm = translated.mechanism == CKM_AES_GCM;
    if (!is_gcm)
        return real->C_EncryptInit(session, &translated, key);

    CK_GCM_PARAMS gcm = *(CK_GCM_PARAMS *)mechanism->pParameter;
    if (getrandom(own_iv, sizeof(own_iv), 0) != sizeof(own_iv))
        return CKR_DEVICE_ERROR;

    if (profile->overwrites_iv) {
        if (gcm.ulIvLen != sizeof(zeros) || memcmp(gcm.pIv, zeros, sizeof(zeros)) != 0)
            return CKR_MECHANISM_PARAM_INVALID;
        memcpy(gcm.pIv, own_iv, sizeof(zeros));
    } else if (profile->appends_iv) {
        if (gcm.ulIvLen != 0)
            return CKR_MECHANISM_PARAM_INVALID;
        gcm.pIv = own_iv;
        gcm.ulIvLen = sizeof(own_iv);
    }

    translated.pParameter = &gcm;
    return real->C_EncryptInit(session, &translated, key);
}

static CK_RV encrypt_data(CK_SESSION_HANDLE session, CK_BYTE *data, CK_ULONG len, CK_BYTE *ret,
                          CK_ULONG *ret_len)
{
    CK_ULONG capacity = *ret_len;

    CK_RV rv = real->C_Encrypt(session, data, len, ret, ret_len);
    if (rv != CKR_OK || !is_gcm)
        return rv;
    if (profile->gcm_len_max && len > profile->gcm_len_max)
        return CKR_DATA_LEN_RANGE;

    if (profile->appends_iv) {
        assert(ret && *ret_len + sizeof(own_iv) <= capacity);
        memcpy(ret + *ret_len, own_iv, sizeof(own_iv));
        *ret_len += sizeof(own_iv);
    }

    return CKR_OK;
}

static CK_RV decrypt_init(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_OBJECT_HANDLE key)
{
    CK_MECHANISM translated = translate(mechanism);
    const CK_RSA_PKCS_OAEP_PARAMS *oaep = mechanism->pParameter;

    /* The ciphertext comes from outside the HSM, so SHA-1 cannot stand in here. */
    is_oaep_sha256 = mechanism->mechanism == CKM_RSA_PKCS_OAEP && !profile->has_only_oaep_sha1 &&
                     oaep->hashAlg == CKM_SHA256;
    if (is_oaep_sha256)
        translated = (CK_MECHANISM){CKM_RSA_X_509, NULL, 0};
    return real->C_DecryptInit(session, &translated, key);
}

static CK_RV decrypt_data(CK_SESSION_HANDLE session, CK_BYTE *data, CK_ULONG len, CK_BYTE *ret,
                          CK_ULONG *ret_len)
{
    CK_RV rv = real->C_Decrypt(session, data, len, ret, ret_len);
    if (rv != CKR_OK || !ret || !is_oaep_sha256)
        return rv;

    int n = RSA_padding_check_PKCS1_OAEP_mgf1(ret, (int)*ret_len, ret, (int)*ret_len, (int)len,
                                              NULL, 0, EVP_sha256(), EVP_sha256());
    if (n < 0)
        return CKR_ENCRYPTED_DATA_INVALID;

    *ret_len = (CK_ULONG)n;
    return CKR_OK;
}

CK_FUNCTION_LIST *fake_vendor_install(const char *family, CK_FUNCTION_LIST *softhsm)
{
    static CK_FUNCTION_LIST list;

    profile = fake_profile_find(family);
    real = softhsm;

    list = *real;
    list.C_GetMechanismList = list_mechanisms;
    list.C_GetMechanismInfo = describe_mechanism;
    list.C_GetTokenInfo = describe_token;
    list.C_Login = login;
    list.C_FindObjectsInit = begin_search;
    list.C_FindObjects = find_objects;
    list.C_GetAttributeValue = get_attributes;
    list.C_SetAttributeValue = set_attributes;
    list.C_CreateObject = create_object;
    list.C_CopyObject = copy_object;
    list.C_GenerateKey = generate_key;
    list.C_GenerateKeyPair = generate_pair;
    list.C_WrapKey = wrap_key;
    list.C_UnwrapKey = unwrap_key;
    list.C_DeriveKey = derive_key;
    list.C_SignInit = sign_init;
    list.C_Sign = sign_data;
    list.C_EncryptInit = encrypt_init;
    list.C_Encrypt = encrypt_data;
    list.C_DecryptInit = decrypt_init;
    list.C_Decrypt = decrypt_data;
    return &list;
}
