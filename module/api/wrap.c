/* SPDX-License-Identifier: Apache-2.0
 *
 * C_WrapKey, C_UnwrapKey and their authenticated forms (PKCS#11 v3.2 5.18.4 to 5.18.7). The
 * length of a wrapped secret key follows from its attributes, so a size query needs no request;
 * for a private key it does. Runs under the session's lock.
 */
#include "common/crypto/symmetric.h"
#include "common/pkcs11/attr.h"
#include "module/api/guard.h"
#include "module/core/key_creation.h"
#include "module/core/mechanism.h"
#include "module/core/message_param.h"
#include "module/core/new_template.h"
#include "module/core/remote.h"
#include "common/crypto/mech_param.h"

#include <string.h>

#define SEMIBLOCK 8

/* The mechanism parameter of a wrap or unwrap request. */
struct wrap_param {
    Kmw__Mechanism *param;
    CK_BYTE *iv;    /* receives an IV that the server generates; NULL if the application chose it */
    CK_BYTE *tag;   /* the application's buffer, if the tag is not appended to the wrapped key */
    size_t tag_len; /* of that buffer, or 0 */
};

static CK_RV set_aad(Kmw__Mechanism *param, const void *aad, CK_ULONG len)
{
    KM_REQUIRE(aad || len == 0, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(len <= KM_AAD_MAX, CKR_DATA_LEN_RANGE);
    return km_param_bytes(&param->aad, aad, len);
}

/* Sets the application's IV, or requests a generated one. Only fully random IVs can be
 * generated. */
static CK_RV set_iv(struct wrap_param *w, CK_BYTE *iv, CK_ULONG len, CK_ULONG fixed_bits,
                    CK_GENERATOR_FUNCTION generator, bool is_wrap)
{
    KM_REQUIRE(iv && len >= 1 && len <= 128, CKR_MECHANISM_PARAM_INVALID);
    if (is_wrap && generator != CKG_NO_GENERATE) {
        KM_REQUIRE(km_param_is_server_iv(generator, len, fixed_bits), CKR_MECHANISM_PARAM_INVALID);
        w->param->generate_iv = true;
        w->iv = iv;
    }

    return km_param_bytes(&w->param->iv, iv, len);
}

static CK_RV read_gcm(const CK_GCM_WRAP_PARAMS *p, bool is_wrap, struct wrap_param *w)
{
    KM_REQUIRE(km_symmetric_is_gcm_tag(p->ulTagBits), CKR_MECHANISM_PARAM_INVALID);
    w->param->tag_bits = p->ulTagBits;
    KM_TRY(set_iv(w, p->pIv, p->ulIvLen, p->ulIvFixedBits, p->ivGenerator, is_wrap));
    return set_aad(w->param, p->pAAD, p->ulAADLen);
}

static CK_RV read_ccm(const CK_CCM_WRAP_PARAMS *p, bool is_wrap, struct wrap_param *w)
{
    KM_TRY(km_param_check_ccm(p->ulNonceLen, p->ulMACLen, 0 /* the key determines the length */));
    w->param->tag_bits = 8 * p->ulMACLen;
    KM_TRY(set_iv(w, p->pNonce, p->ulNonceLen, p->ulNonceFixedBits, p->nonceGenerator, is_wrap));
    return set_aad(w->param, p->pAAD, p->ulAADLen);
}

static void wrap_param_fini(struct wrap_param *w)
{
    kmw__mechanism__free_unpacked(w->param, NULL);
}

static CK_RV new_param(const struct km_mech *mech, struct wrap_param *w)
{
    w->param = malloc(sizeof(*w->param));
    KM_REQUIRE(w->param, CKR_HOST_MEMORY);
    kmw__mechanism__init(w->param);
    w->param->type = mech->type;
    return CKR_OK;
}

/* The size tells CK_GCM_WRAP_PARAMS and CK_CCM_WRAP_PARAMS from the parameters for encryption,
 * which are accepted too. */
static CK_RV read_param(const struct km_mech *mech, const CK_MECHANISM *mechanism, bool is_wrap,
                        struct wrap_param *w)
{
    bool is_gcm =
        mech->param == KM_MP_GCM && mechanism->ulParameterLen == sizeof(CK_GCM_WRAP_PARAMS);
    bool is_ccm =
        mech->param == KM_MP_CCM && mechanism->ulParameterLen == sizeof(CK_CCM_WRAP_PARAMS);

    if (!is_gcm && !is_ccm)
        return km_mechanism_read(mech, mechanism, &w->param);

    KM_REQUIRE(mechanism->pParameter, CKR_MECHANISM_PARAM_INVALID);
    KM_TRY(new_param(mech, w));
    if (is_gcm)
        return km_mechanism_explain(mech, read_gcm(mechanism->pParameter, is_wrap, w));
    return km_mechanism_explain(mech, read_ccm(mechanism->pParameter, is_wrap, w));
}

/* The authenticated functions take the parameters of C_EncryptMessage (PKCS#11 v3.2 6.13). */
static CK_RV read_message_param(const struct km_mech *mech, const CK_MECHANISM *mechanism,
                                bool is_wrap, const CK_BYTE *aad, CK_ULONG aad_len,
                                struct wrap_param *w)
{
    struct km_message_param p;

    KM_REQUIRE(mech->param == KM_MP_GCM || mech->param == KM_MP_CCM, CKR_MECHANISM_INVALID);
    KM_TRY(km_message_param_read(mech, mechanism->pParameter, mechanism->ulParameterLen, &p));
    KM_TRY(new_param(mech, w));

    w->tag = p.tag;
    w->tag_len = p.tag_len;
    w->param->tag_bits = (uint32_t)(8 * p.tag_len);
    KM_TRY(
        km_mechanism_explain(mech, set_iv(w, p.iv, p.iv_len, p.fixed_bits, p.generator, is_wrap)));
    return set_aad(w->param, aad, aad_len);
}

/* --- wrapping --- */

/* Returns the length in bytes of the wrapped key, or 0 if only a server can determine it. */
static size_t wrapped_len(const struct km_mech *mech, const struct wrap_param *w,
                          const struct km_cached_object *wrapping_key,
                          const struct km_cached_object *key)
{
    size_t len = km_attr_ulong(key->object->attrs, key->object->n_attrs, CKA_VALUE_LEN, 0);
    const ProtobufCBinaryData *modulus = km_attr_value_of(wrapping_key->object, CKA_MODULUS);

    if (key->class != CKO_SECRET_KEY || len == 0)
        return 0;

    switch (mech->scheme) {
    case KM_MS_PKCS1:
    case KM_MS_OAEP:
        return modulus ? modulus->len : 0;
    case KM_MS_ECB:
    case KM_MS_CBC:
        return (len + KM_BLOCK - 1) / KM_BLOCK * KM_BLOCK;
    case KM_MS_CBC_PAD:
        return (len / KM_BLOCK + 1) * KM_BLOCK;
    case KM_MS_GCM:
    case KM_MS_CCM:
        return len + w->param->tag_bits / 8 - w->tag_len;
    case KM_MS_KW_PKCS7:
        return (len / SEMIBLOCK + 1) * SEMIBLOCK + SEMIBLOCK;
    case KM_MS_KW:
    case KM_MS_KWP:
        return (len + SEMIBLOCK - 1) / SEMIBLOCK * SEMIBLOCK + SEMIBLOCK;
    default:
        return 0;
    }
}

static CK_RV wrap_remote(struct km_session *session, const struct km_input_key *wrapping_key,
                         const struct km_input_key *key, struct wrap_param *w, CK_BYTE *out,
                         CK_ULONG *out_len)
{
    Kmw__KeyWrap op = KMW__KEY_WRAP__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;
    size_t iv_len = w->param->generate_iv ? w->param->iv.len : 0;

    op.wrapping_key = (Kmw__Key *)&wrapping_key->key;
    op.key = (Kmw__Key *)&key->key;
    op.mechanism = w->param;
    request.export_id = km_session_export_id(session);
    KM_TRY(
        km_remote_call(session->token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_USE, &reply));

    const ProtobufCBinaryData *data = &reply->use->data; /* any generated IV, the key, any tag */
    KM_REQUIRE(data->len > iv_len + w->tag_len, CKR_DEVICE_ERROR);
    KM_TRY(km_copy_out(data->data + iv_len, data->len - iv_len - w->tag_len, out, out_len));
    if (out && w->tag)
        memcpy(w->tag, data->data + data->len - w->tag_len, w->tag_len);
    if (out && w->iv)
        memcpy(w->iv, data->data, iv_len);
    if (out)
        km_session_end_export(session);
    return CKR_OK;
}

static CK_RV wrap(CK_SESSION_HANDLE hSession, const CK_MECHANISM *mechanism,
                  CK_OBJECT_HANDLE wrapping_handle, CK_OBJECT_HANDLE handle, bool is_authenticated,
                  const CK_BYTE *aad, CK_ULONG aad_len, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_input_key_fini) struct km_input_key wrapping_key = {0};
    KM_CLEANUP(km_input_key_fini) struct km_input_key key = {0};
    KM_CLEANUP(wrap_param_fini) struct wrap_param w = {0};
    const struct km_mech *mech = NULL;

    KM_REQUIRE(out_len, CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(mechanism, CKF_WRAP, &mech));
    if (is_authenticated)
        KM_TRY(read_message_param(mech, mechanism, true /* wrap */, aad, aad_len, &w));
    else
        KM_TRY(read_param(mech, mechanism, true /* wrap */, &w));
    KM_TRY(km_input_key_init(session, wrapping_handle, CKR_WRAPPING_KEY_HANDLE_INVALID, CKA_WRAP,
                             &wrapping_key));
    KM_TRY(km_input_key_init(session, handle, CKR_KEY_HANDLE_INVALID, CKA_EXTRACTABLE, &key));

    size_t len = wrapped_len(mech, &w, wrapping_key.cached, key.cached);
    if (len > 0 && (!out || *out_len < len))
        return km_copy_out(NULL, len, out, out_len);
    return wrap_remote(session, &wrapping_key, &key, &w, out, out_len);
}

CK_RV C_WrapKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_OBJECT_HANDLE hWrappingKey,
                CK_OBJECT_HANDLE hKey, CK_BYTE_PTR pWrappedKey, CK_ULONG_PTR pulWrappedKeyLen)
{
    return wrap(hSession, pMechanism, hWrappingKey, hKey, false /* is_authenticated */, NULL, 0,
                pWrappedKey, pulWrappedKeyLen);
}

CK_RV C_WrapKeyAuthenticated(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                             CK_OBJECT_HANDLE hWrappingKey, CK_OBJECT_HANDLE hKey,
                             CK_BYTE_PTR pAssociatedData, CK_ULONG ulAssociatedDataLen,
                             CK_BYTE_PTR pWrappedKey, CK_ULONG_PTR pulWrappedKeyLen)
{
    return wrap(hSession, pMechanism, hWrappingKey, hKey, true /* is_authenticated */,
                pAssociatedData, ulAssociatedDataLen, pWrappedKey, pulWrappedKeyLen);
}

/* --- unwrapping --- */

static CK_RV unwrap(CK_SESSION_HANDLE hSession, const CK_MECHANISM *mechanism,
                    CK_OBJECT_HANDLE unwrapping_handle, const CK_BYTE *wrapped,
                    CK_ULONG wrapped_size, const CK_ATTRIBUTE *template, CK_ULONG n,
                    bool is_authenticated, const CK_BYTE *aad, CK_ULONG aad_len,
                    CK_OBJECT_HANDLE *ret)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_input_key_fini) struct km_input_key wrapping_key = {0};
    KM_CLEANUP(wrap_param_fini) struct wrap_param w = {0};
    KM_CLEANUP(km_message_freep) Kmw__Template *attributes = NULL;
    KM_CLEANUP(km_buffer_free) struct km_buffer with_tag = {0};
    Kmw__KeyUnwrap op = KMW__KEY_UNWRAP__INIT;
    Kmw__Request request = km_request_of(&op.base);
    const struct km_mech *mech = NULL;
    bool is_on_token = false;

    KM_REQUIRE(ret && wrapped && (template || n == 0), CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(mechanism, CKF_UNWRAP, &mech));
    KM_REQUIRE(wrapped_size > 0 && wrapped_size <= KM_ATTR_VALUE_MAX, CKR_WRAPPED_KEY_LEN_RANGE);
    if (is_authenticated)
        KM_TRY(read_message_param(mech, mechanism, false /* wrap */, aad, aad_len, &w));
    else
        KM_TRY(read_param(mech, mechanism, false /* wrap */, &w));
    KM_TRY(km_new_template_read(template, n, &attributes));
    KM_TRY(km_key_creation_check_destination(session, attributes, &is_on_token));
    KM_TRY(km_input_key_init(session, unwrapping_handle, CKR_UNWRAPPING_KEY_HANDLE_INVALID,
                             CKA_UNWRAP, &wrapping_key));

    KM_TRY(km_buffer_add(&with_tag, wrapped, wrapped_size, wrapped_size));
    KM_TRY(km_buffer_add(&with_tag, w.tag, w.tag_len, wrapped_size + w.tag_len));

    op.template_ = attributes;
    op.unwrapping_key = &wrapping_key.key;
    op.mechanism = w.param;
    op.wrapped = km_bytes(with_tag.data, with_tag.len);
    return km_key_creation_call(session, &request, is_on_token, CKR_UNWRAPPING_KEY_HANDLE_INVALID,
                                1, &ret);
}

CK_RV C_UnwrapKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                  CK_OBJECT_HANDLE hUnwrappingKey, CK_BYTE_PTR pWrappedKey,
                  CK_ULONG ulWrappedKeyLen, CK_ATTRIBUTE *pTemplate, CK_ULONG ulAttributeCount,
                  CK_OBJECT_HANDLE_PTR phKey)
{
    return unwrap(hSession, pMechanism, hUnwrappingKey, pWrappedKey, ulWrappedKeyLen, pTemplate,
                  ulAttributeCount, false /* is_authenticated */, NULL, 0, phKey);
}

CK_RV C_UnwrapKeyAuthenticated(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                               CK_OBJECT_HANDLE hUnwrappingKey, CK_BYTE_PTR pWrappedKey,
                               CK_ULONG ulWrappedKeyLen, CK_ATTRIBUTE *pTemplate,
                               CK_ULONG ulAttributeCount, CK_BYTE_PTR pAssociatedData,
                               CK_ULONG ulAssociatedDataLen, CK_OBJECT_HANDLE_PTR phKey)
{
    return unwrap(hSession, pMechanism, hUnwrappingKey, pWrappedKey, ulWrappedKeyLen, pTemplate,
                  ulAttributeCount, true /* is_authenticated */, pAssociatedData,
                  ulAssociatedDataLen, phKey);
}
