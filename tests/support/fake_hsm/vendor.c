/* SPDX-License-Identifier: Apache-2.0
 *
 * Makes SoftHSMv2 behave as a profile describes. This layer is below the injected faults.
 */
#include "config.h"

#define OPENSSL_SUPPRESS_DEPRECATED /* nothing else only removes OAEP padding */
#include "tests/support/fake_hsm/fake_hsm.h"

#include <openssl/evp.h>
#include <openssl/rsa.h>

#include <assert.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

#define SOFTHSM_KWP 0x210a
#define ATTRS_MAX 32
#define HANDLES_MAX 65536 /* SoftHSMv2 counts its handles from 1 */

static CK_FUNCTION_LIST *real;
static const struct fake_profile *profile;

/* The objects that existed at the login, and those that this process has created. */
static atomic_bool is_known[HANDLES_MAX];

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

/* --- objects --- */

static CK_ATTRIBUTE *find(CK_ATTRIBUTE *attrs, CK_ULONG n, CK_ATTRIBUTE_TYPE type)
{
    for (CK_ULONG i = 0; i < n; i++)
        if (attrs[i].type == type)
            return &attrs[i];
    return NULL;
}

static bool is_true(CK_ATTRIBUTE *attrs, CK_ULONG n, CK_ATTRIBUTE_TYPE type)
{
    const CK_ATTRIBUTE *attr = find(attrs, n, type);

    return attr && *(CK_BBOOL *)attr->pValue;
}

static bool has_class(CK_ATTRIBUTE *attrs, CK_ULONG n, CK_OBJECT_CLASS class)
{
    const CK_ATTRIBUTE *attr = find(attrs, n, CKA_CLASS);

    return attr && *(CK_OBJECT_CLASS *)attr->pValue == class;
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

/* Applies the rules for every new object. */
static CK_RV admit(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    CK_ATTRIBUTE *id = find(attrs, n, CKA_ID);
    CK_ATTRIBUTE *allowed = find(attrs, n, CKA_ALLOWED_MECHANISMS);

    if (allowed)
        *(CK_MECHANISM_TYPE *)allowed->pValue = real_type(*(CK_MECHANISM_TYPE *)allowed->pValue);

    if (!is_true(attrs, n, CKA_TOKEN))
        return CKR_OK;
    if (profile->needs_unique_ids && id && find_object(session, id))
        return CKR_ATTRIBUTE_VALUE_INVALID;
    if (profile->is_nshield && is_true(attrs, n, CKA_EXTRACTABLE) &&
        !has_variable("CKNFAST_OVERRIDE_SECURITY_ASSURANCES", "tokenkeys"))
        return CKR_TEMPLATE_INCONSISTENT;

    if (profile->loses) {
        CK_ATTRIBUTE label = {CKA_LABEL, (void *)profile->loses, strlen(profile->loses)};

        real->C_DestroyObject(session, find_object(session, &label));
    }

    return CKR_OK;
}

static CK_RV remember(CK_RV rv, const CK_OBJECT_HANDLE *object)
{
    if (rv == CKR_OK)
        is_known[*object % HANDLES_MAX] = true;
    return rv;
}

static bool hides_new_objects(void)
{
    return profile->is_nshield && !has_variable("CKNFAST_ASSUME_SINGLE_PROCESS", "0");
}

static CK_RV login(CK_SESSION_HANDLE session, CK_USER_TYPE user, CK_BYTE *pin, CK_ULONG len)
{
    CK_OBJECT_HANDLE object;
    CK_ULONG n = 0;

    CK_RV rv = real->C_Login(session, user, pin, len);
    if (rv != CKR_OK || !hides_new_objects())
        return rv;

    real->C_FindObjectsInit(session, NULL, 0);
    while (real->C_FindObjects(session, &object, 1, &n) == CKR_OK && n > 0)
        remember(CKR_OK, &object);
    return real->C_FindObjectsFinal(session);
}

static CK_RV find_objects(CK_SESSION_HANDLE session, CK_OBJECT_HANDLE *ret, CK_ULONG max,
                          CK_ULONG *n)
{
    CK_ULONG n_visible = 0;

    CK_RV rv = real->C_FindObjects(session, ret, max, n);
    if (rv != CKR_OK || !hides_new_objects())
        return rv;

    for (CK_ULONG i = 0; i < *n; i++)
        if (is_known[ret[i] % HANDLES_MAX])
            ret[n_visible++] = ret[i];
    *n = n_visible;
    return CKR_OK;
}

static CK_RV create_object(CK_SESSION_HANDLE session, CK_ATTRIBUTE *attrs, CK_ULONG n,
                           CK_OBJECT_HANDLE *ret)
{
    if (profile->refuses_clear_keys && !has_class(attrs, n, CKO_PUBLIC_KEY))
        return CKR_TEMPLATE_INCONSISTENT;

    CK_RV rv = admit(session, attrs, n);
    if (rv == CKR_OK)
        rv = real->C_CreateObject(session, attrs, n, ret);
    return remember(rv, ret);
}

static CK_RV generate_key(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *attrs,
                          CK_ULONG n, CK_OBJECT_HANDLE *ret)
{
    CK_MECHANISM translated = translate(mechanism);

    CK_RV rv = admit(session, attrs, n);
    if (rv == CKR_OK)
        rv = real->C_GenerateKey(session, &translated, attrs, n, ret);
    return remember(rv, ret);
}

static CK_RV generate_pair(CK_SESSION_HANDLE session, CK_MECHANISM *mechanism, CK_ATTRIBUTE *public,
                           CK_ULONG n_public, CK_ATTRIBUTE *private, CK_ULONG n,
                           CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret)
{
    CK_RV rv = admit(session, private, n);

    if (rv == CKR_OK)
        rv = real->C_GenerateKeyPair(session, mechanism, public, n_public, private, n, ret_public,
                                     ret);
    return remember(rv, ret);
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
    CK_ATTRIBUTE copy[ATTRS_MAX];

    assert(n <= ATTRS_MAX);
    memcpy(copy, attrs, n * sizeof(*attrs));

    if (profile->needs_value_len && has_class(attrs, n, CKO_SECRET_KEY)) {
        CK_ATTRIBUTE *value_len = find(copy, n, CKA_VALUE_LEN);
        if (!value_len)
            return CKR_TEMPLATE_INCOMPLETE;
        *value_len = copy[--n]; /* SoftHSMv2 refuses it */
    }

    CK_RV rv = admit(session, copy, n);
    if (rv == CKR_OK)
        rv = real->C_UnwrapKey(session, &translated, kek, wrapped, len, copy, n, ret);
    return remember(rv, ret);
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
    list.C_Login = login;
    list.C_FindObjects = find_objects;
    list.C_CreateObject = create_object;
    list.C_GenerateKey = generate_key;
    list.C_GenerateKeyPair = generate_pair;
    list.C_WrapKey = wrap_key;
    list.C_UnwrapKey = unwrap_key;
    list.C_EncryptInit = encrypt_init;
    list.C_Encrypt = encrypt_data;
    list.C_DecryptInit = decrypt_init;
    list.C_Decrypt = decrypt_data;
    return &list;
}
