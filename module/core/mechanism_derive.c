/* SPDX-License-Identifier: Apache-2.0
 *
 * Readers for the parameters of key derivation and key wrapping mechanisms. Key handles inside a
 * parameter are left to the caller, which has the session. No state; any thread.
 */
#include "module/core/mechanism.h"

#include "module/core/check.h"

#include <stdlib.h>
#include <string.h>

#define POINT_MAX 512
#define DATA_MAX 65536 /* bytes of shared data, info or salt */
#define PARTS_MAX 64   /* data parameters of SP 800-108 */
#define PASSWORD_MAX 4096

bool km_param_bytes(ProtobufCBinaryData *to, const void *data, size_t len)
{
    if (len == 0)
        return true;

    to->data = malloc(len);
    if (!to->data)
        return false;

    memcpy(to->data, data, len);
    to->len = len;
    return true;
}

/* Copies an optional byte string of at most `max` bytes from the application. */
static CK_RV read_bytes(const void *data, CK_ULONG len, size_t max, ProtobufCBinaryData *ret)
{
    KM_REQUIRE(data || len == 0, CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(len <= max, CKR_MECHANISM_PARAM_INVALID);
    return km_param_bytes(ret, data, len) ? CKR_OK : CKR_HOST_MEMORY;
}

CK_RV km_read_ecdh(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_ECDH1_DERIVE_PARAMS *ecdh = p;

    (void)mech;
    KM_REQUIRE(ecdh->pPublicData && ecdh->ulPublicDataLen > 0, CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(ecdh->kdf != CKD_NULL || ecdh->ulSharedDataLen == 0, CKR_MECHANISM_PARAM_INVALID);
    param->kdf = ecdh->kdf;
    KM_TRY(read_bytes(ecdh->pPublicData, ecdh->ulPublicDataLen, POINT_MAX, &param->public_data));
    return read_bytes(ecdh->pSharedData, ecdh->ulSharedDataLen, DATA_MAX, &param->shared_data);
}

CK_RV km_read_hkdf(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_HKDF_PARAMS *hkdf = p;
    bool has_salt = hkdf->ulSaltType == CKF_HKDF_SALT_DATA;

    (void)mech;
    KM_REQUIRE(hkdf->bExtract || hkdf->bExpand, CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(!hkdf->bExtract || has_salt || hkdf->ulSaltType == CKF_HKDF_SALT_NULL ||
                   hkdf->ulSaltType == CKF_HKDF_SALT_KEY,
               CKR_MECHANISM_PARAM_INVALID);
    param->hash = hkdf->prfHashMechanism;
    param->kdf = hkdf->bExtract ? hkdf->ulSaltType : 0;
    param->extracts = hkdf->bExtract;
    param->expands = hkdf->bExpand;
    if (hkdf->bExtract && has_salt)
        KM_TRY(read_bytes(hkdf->pSalt, hkdf->ulSaltLen, DATA_MAX, &param->salt));
    return hkdf->bExpand ? read_bytes(hkdf->pInfo, hkdf->ulInfoLen, DATA_MAX, &param->shared_data)
                         : CKR_OK;
}

static CK_RV read_part(const CK_PRF_DATA_PARAM *from, Kmw__KdfPart *to)
{
    const CK_SP800_108_COUNTER_FORMAT *counter = from->pValue;
    const CK_SP800_108_DKM_LENGTH_FORMAT *length = from->pValue;

    to->type = from->type;
    switch (from->type) {
    case CK_SP800_108_BYTE_ARRAY:
        return read_bytes(from->pValue, from->ulValueLen, DATA_MAX, &to->data);
    case CK_SP800_108_DKM_LENGTH:
        KM_REQUIRE(length && from->ulValueLen == sizeof(*length), CKR_MECHANISM_PARAM_INVALID);
        KM_REQUIRE(length->ulWidthInBits <= 64, CKR_MECHANISM_PARAM_INVALID);
        to->bits = length->ulWidthInBits;
        to->is_little_endian = length->bLittleEndian;
        to->method = length->dkmLengthMethod;
        return to->method == CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS ||
                       to->method == CK_SP800_108_DKM_LENGTH_SUM_OF_SEGMENTS
                   ? CKR_OK
                   : CKR_MECHANISM_PARAM_INVALID;
    case CK_SP800_108_ITERATION_VARIABLE:
        if (!from->pValue && from->ulValueLen == 0)
            return CKR_OK; /* feedback and double pipeline modes use the previous block */
        break;
    case CK_SP800_108_COUNTER:
        break;
    default:
        return CKR_MECHANISM_PARAM_INVALID;
    }

    KM_REQUIRE(counter && from->ulValueLen == sizeof(*counter), CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(counter->ulWidthInBits <= 64, CKR_MECHANISM_PARAM_INVALID);
    to->bits = counter->ulWidthInBits;
    to->is_little_endian = counter->bLittleEndian;
    return CKR_OK;
}

static CK_RV read_parts(const CK_PRF_DATA_PARAM *parts, CK_ULONG n, Kmw__Mechanism *param)
{
    KM_REQUIRE(parts && n >= 1 && n <= PARTS_MAX, CKR_MECHANISM_PARAM_INVALID);
    param->parts = calloc(n, sizeof(param->parts[0]));
    KM_REQUIRE(param->parts, CKR_HOST_MEMORY);

    for (CK_ULONG i = 0; i < n; i++) {
        Kmw__KdfPart *part = malloc(sizeof(*part));
        KM_REQUIRE(part, CKR_HOST_MEMORY);
        kmw__kdf_part__init(part);
        param->parts[param->n_parts++] = part;
        KM_TRY(read_part(&parts[i], part));
    }

    return CKR_OK;
}

CK_RV km_read_sp800(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_SP800_108_KDF_PARAMS *kdf = p;

    (void)mech;
    param->kdf = kdf->prfType;
    return read_parts(kdf->pDataParams, kdf->ulNumberOfDataParams, param);
}

CK_RV km_read_sp800_feedback(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_SP800_108_FEEDBACK_KDF_PARAMS *kdf = p;

    (void)mech;
    param->kdf = kdf->prfType;
    KM_TRY(read_bytes(kdf->pIV, kdf->ulIVLen, DATA_MAX, &param->salt));
    return read_parts(kdf->pDataParams, kdf->ulNumberOfDataParams, param);
}

/* PKCS#11 v2.40 declares ulPasswordLen as a pointer by mistake; later versions store the length
 * itself in the same place. A value above PASSWORD_MAX is taken to be the pointer. */
CK_RV km_read_pbkdf2(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_PKCS5_PBKD2_PARAMS2 *kdf = p;
    CK_ULONG len = kdf->ulPasswordLen;

    (void)mech;
    if (len > PASSWORD_MAX)
        len = *((const CK_PKCS5_PBKD2_PARAMS *)p)->ulPasswordLen;
    KM_REQUIRE(kdf->saltSource == CKZ_SALT_SPECIFIED && kdf->iterations > 0,
               CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(!kdf->pPrfData && kdf->ulPrfDataLen == 0, CKR_MECHANISM_PARAM_INVALID);
    param->kdf = kdf->prf;
    param->iterations = kdf->iterations;
    KM_TRY(read_bytes(kdf->pSaltSourceData, kdf->ulSaltSourceDataLen, DATA_MAX, &param->salt));
    return read_bytes(kdf->pPassword, len, PASSWORD_MAX, &param->password);
}

CK_RV km_read_string(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_KEY_DERIVATION_STRING_DATA *string = p;

    (void)mech;
    return read_bytes(string->pData, string->ulLen, DATA_MAX, &param->shared_data);
}

CK_RV km_read_cbc_data(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_AES_CBC_ENCRYPT_DATA_PARAMS *data = p;

    (void)mech;
    KM_TRY(read_bytes(data->iv, sizeof(data->iv), sizeof(data->iv), &param->iv));
    return read_bytes(data->pData, data->length, DATA_MAX, &param->shared_data);
}

CK_RV km_read_bit(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    (void)mech;
    param->bits = *(const CK_EXTRACT_PARAMS *)p;
    return CKR_OK;
}

CK_RV km_read_rsa_aes(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_RSA_AES_KEY_WRAP_PARAMS *wrap = p;

    KM_REQUIRE(wrap->ulAESKeyBits == 128 || wrap->ulAESKeyBits == 192 || wrap->ulAESKeyBits == 256,
               CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(wrap->pOAEPParams, CKR_MECHANISM_PARAM_INVALID);
    param->bits = wrap->ulAESKeyBits;
    return km_read_oaep(mech, wrap->pOAEPParams, param);
}

/* Reads the parameter of CKM_RSA_PKCS_OAEP, which CKM_RSA_AES_KEY_WRAP also contains. */
CK_RV km_read_oaep(const struct km_mech *mech, const void *p, Kmw__Mechanism *param)
{
    const CK_RSA_PKCS_OAEP_PARAMS *oaep = p;

    (void)mech;

    /* pkcs11-provider 1.0 leaves both fields 0 if no hash was specified, which means the
     * defaults of RFC 8017 A.2.1. */
    bool is_default = oaep->hashAlg == 0 && oaep->mgf == 0;
    CK_MECHANISM_TYPE hash = is_default ? CKM_SHA_1 : oaep->hashAlg;
    CK_RSA_PKCS_MGF_TYPE mgf = is_default ? CKG_MGF1_SHA1 : oaep->mgf;

    KM_REQUIRE(km_mech_md(hash, NULL), CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(km_mech_mgf_md(mgf, NULL), CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(oaep->source == CKZ_DATA_SPECIFIED ||
                   (oaep->source == 0 && oaep->ulSourceDataLen == 0),
               CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(oaep->pSourceData || oaep->ulSourceDataLen == 0, CKR_MECHANISM_PARAM_INVALID);
    KM_REQUIRE(oaep->ulSourceDataLen <= 65536, CKR_MECHANISM_PARAM_INVALID);
    param->hash = hash;
    param->mgf = mgf;
    return km_param_bytes(&param->label, oaep->pSourceData, oaep->ulSourceDataLen)
               ? CKR_OK
               : CKR_HOST_MEMORY;
}
