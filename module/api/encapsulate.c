/* SPDX-License-Identifier: Apache-2.0
 *
 * C_EncapsulateKey and C_DecapsulateKey (PKCS#11 v3.2 5.18.8, 5.18.9). An encapsulated token key
 * is created as a session object and then copied to the token. If it were created directly and
 * the reply were lost, a retry could not return the ciphertext. Runs under the session's lock.
 */
#include "common/pkcs11/attr.h"
#include "module/api/guard.h"
#include "module/core/key_creation.h"
#include "module/core/mechanism.h"
#include "module/core/new_template.h"
#include "module/core/remote.h"
#include "module/core/session_object.h"

#include <stdlib.h>

/* Returns the length in bytes of an ML-KEM ciphertext (FIPS 203, table 3), or 0 for other keys. */
static size_t ciphertext_len(const struct km_cached_object *key)
{
    switch (km_attr_ulong(key->object->attrs, key->object->n_attrs, CKA_PARAMETER_SET, 0)) {
    case CKP_ML_KEM_512:
        return 768;
    case CKP_ML_KEM_768:
        return 1088;
    case CKP_ML_KEM_1024:
        return 1568;
    default:
        return 0;
    }
}

static CK_RV set_bool(Kmw__Template *t, CK_ATTRIBUTE_TYPE type, CK_BBOOL value)
{
    return km_attr_put(&t->attrs, &t->n_attrs, type, &value, sizeof(value));
}

/* Copies the new session key to the token, applying the defaults of token keys. */
static CK_RV move_to_token(struct km_session *session, Kmw__Object *created, bool is_sensitive,
                           bool is_extractable, CK_OBJECT_HANDLE *ret)
{
    KM_CLEANUP(km_message_freep) Kmw__Template *changes = malloc(sizeof(*changes));
    Kmw__Key key = KMW__KEY__INIT;
    Kmw__ObjectCopy op = KMW__OBJECT_COPY__INIT;
    Kmw__Request request = km_request_of(&op.base);

    KM_REQUIRE(changes, CKR_HOST_MEMORY);
    kmw__template__init(changes);
    KM_TRY(set_bool(changes, CKA_TOKEN, true));
    if (is_sensitive)
        KM_TRY(set_bool(changes, CKA_SENSITIVE, true));
    if (!is_extractable)
        KM_TRY(set_bool(changes, CKA_EXTRACTABLE, false));

    key.sealed = created->sealed;
    op.source = &key;
    op.template_ = changes;
    return km_key_creation_call(session, &request, true /* on token */, CKR_KEY_HANDLE_INVALID, 1,
                                &ret);
}

static bool given_or_default(const Kmw__Template *template, CK_ATTRIBUTE_TYPE type)
{
    const struct km_attr_row *row = km_attr_row(type, CKO_SECRET_KEY, KM_KEY_TYPE_ANY);
    uint8_t value[8];

    km_attr_default(row, template, false /* is_unwrapped */, value);
    return km_attr_bool(template->attrs, template->n_attrs, type, value[0]);
}

static CK_RV encapsulate(struct km_session *session, const struct km_input_key *kem_key,
                         Kmw__Mechanism *param, Kmw__Template *template, bool is_on_token,
                         CK_BYTE *out, CK_ULONG *out_len, CK_OBJECT_HANDLE *ret)
{
    bool is_sensitive = given_or_default(template, CKA_SENSITIVE);
    bool is_extractable = given_or_default(template, CKA_EXTRACTABLE);
    Kmw__KeyEncapsulate op = KMW__KEY_ENCAPSULATE__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    if (is_on_token)
        KM_TRY(set_bool(template, CKA_TOKEN, false));
    op.public_key = (Kmw__Key *)&kem_key->key;
    op.mechanism = param;
    op.template_ = template;
    KM_TRY(km_remote_call(session->token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_OBJECTS,
                          &reply));
    KM_REQUIRE(reply->objects->n_objects == 1, CKR_DEVICE_ERROR);
    KM_TRY(
        km_copy_out(reply->objects->ciphertext.data, reply->objects->ciphertext.len, out, out_len));
    if (is_on_token)
        return move_to_token(session, reply->objects->objects[0], is_sensitive, is_extractable,
                             ret);
    return km_remote_add_objects(session, reply, 1, &ret);
}

CK_RV C_EncapsulateKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                       CK_OBJECT_HANDLE hPublicKey, CK_ATTRIBUTE *pTemplate,
                       CK_ULONG ulAttributeCount, CK_BYTE_PTR pCiphertext,
                       CK_ULONG_PTR pulCiphertextLen, CK_OBJECT_HANDLE_PTR phKey)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_input_key_fini) struct km_input_key kem_key = {0};
    const struct km_mech *mech = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Mechanism *param = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *template = NULL;
    bool is_on_token = false;

    KM_REQUIRE(pulCiphertextLen && (pTemplate || ulAttributeCount == 0), CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(pMechanism, CKF_ENCAPSULATE, &mech));
    KM_TRY(km_mechanism_read(mech, pMechanism, &param));
    KM_TRY(
        km_input_key_init(session, hPublicKey, CKR_KEY_HANDLE_INVALID, CKA_ENCAPSULATE, &kem_key));
    if (!pCiphertext || *pulCiphertextLen < ciphertext_len(kem_key.cached))
        return km_copy_out(NULL, ciphertext_len(kem_key.cached), pCiphertext, pulCiphertextLen);

    KM_REQUIRE(phKey, CKR_ARGUMENTS_BAD);
    KM_TRY(km_new_template_read(pTemplate, ulAttributeCount, &template));
    KM_TRY(km_key_creation_check_destination(session, template, &is_on_token));
    return encapsulate(session, &kem_key, param, template, is_on_token, pCiphertext,
                       pulCiphertextLen, phKey);
}

CK_RV C_DecapsulateKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                       CK_OBJECT_HANDLE hPrivateKey, CK_ATTRIBUTE *pTemplate,
                       CK_ULONG ulAttributeCount, CK_BYTE_PTR pCiphertext, CK_ULONG ulCiphertextLen,
                       CK_OBJECT_HANDLE_PTR phKey)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(km_input_key_fini) struct km_input_key kem_key = {0};
    KM_CLEANUP(km_message_freep) Kmw__Mechanism *param = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *template = NULL;
    Kmw__KeyDecapsulate op = KMW__KEY_DECAPSULATE__INIT;
    Kmw__Request request = km_request_of(&op.base);
    const struct km_mech *mech = NULL;
    bool is_on_token = false;

    KM_REQUIRE(phKey && pCiphertext && (pTemplate || ulAttributeCount == 0), CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(pMechanism, CKF_DECAPSULATE, &mech));
    KM_REQUIRE(ulCiphertextLen <= KM_ATTR_VALUE_MAX, CKR_WRAPPED_KEY_LEN_RANGE);
    KM_TRY(km_mechanism_read(mech, pMechanism, &param));
    KM_TRY(km_input_key_init(session, hPrivateKey, CKR_UNWRAPPING_KEY_HANDLE_INVALID,
                             CKA_DECAPSULATE, &kem_key));
    KM_TRY(km_new_template_read(pTemplate, ulAttributeCount, &template));
    KM_TRY(km_key_creation_check_destination(session, template, &is_on_token));

    op.private_key = &kem_key.key;
    op.mechanism = param;
    op.template_ = template;
    op.ciphertext = km_bytes(pCiphertext, ulCiphertextLen);
    return km_key_creation_call(session, &request, is_on_token, CKR_UNWRAPPING_KEY_HANDLE_INVALID,
                                1, &phKey);
}
