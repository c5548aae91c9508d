/* SPDX-License-Identifier: Apache-2.0
 *
 * Key generation (PKCS#11 v2.40 5.15). A server generates the key. A session key is returned to
 * the module as a sealed blob that only the servers can open. Runs under the session's lock.
 */
#include "common/pkcs11/attr.h"
#include "common/util/secret.h"
#include "module/api/guard.h"
#include "module/core/mechanism.h"
#include "module/core/new_template.h"
#include "module/core/remote.h"

static bool is_on_token(const Kmw__Template *template)
{
    return km_attr_bool(template->attrs, template->n_attrs, CKA_TOKEN, false);
}

CK_RV C_GenerateKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_ATTRIBUTE *pTemplate,
                    CK_ULONG ulCount, CK_OBJECT_HANDLE_PTR phKey)
{
    KM_SESSION(session, hSession);
    const struct km_mech *mech = NULL;
    Kmw__KeyGenerate op = KMW__KEY_GENERATE__INIT;
    Kmw__Request request = km_request_of(&op.base);
    CK_RV rv;

    KM_REQUIRE(phKey, CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(pMechanism, CKF_GENERATE, &mech));
    KM_TRY(km_mechanism_read(mech, pMechanism, &op.mechanism));
    rv = km_new_template_read(pTemplate, ulCount, &op.template_);
    if (rv != CKR_OK)
        goto out;

    rv = km_session_check_writable(session, is_on_token(op.template_));
    if (rv != CKR_OK)
        goto out;

    rv = km_remote_create(session, &request, is_on_token(op.template_), 1, &phKey);

out:
    km_wipe(op.mechanism->password.data, op.mechanism->password.len);
    kmw__mechanism__free_unpacked(op.mechanism, NULL);
    kmw__template__free_unpacked(op.template_, NULL);
    return rv;
}

static CK_RV generate_pair(struct km_session *session, Kmw__KeyPairGenerate *op,
                           CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret_private)
{
    bool is_change = is_on_token(op->public_template) || is_on_token(op->private_template);
    Kmw__Request request = km_request_of(&op->base);

    KM_TRY(km_session_check_writable(session, is_change));
    return km_remote_create(session, &request, is_change, 2,
                            (CK_OBJECT_HANDLE *[]){ret_public, ret_private});
}

CK_RV C_GenerateKeyPair(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                        CK_ATTRIBUTE *pPublicKeyTemplate, CK_ULONG ulPublicKeyAttributeCount,
                        CK_ATTRIBUTE *pPrivateKeyTemplate, CK_ULONG ulPrivateKeyAttributeCount,
                        CK_OBJECT_HANDLE_PTR phPublicKey, CK_OBJECT_HANDLE_PTR phPrivateKey)
{
    KM_SESSION(session, hSession);
    const struct km_mech *mech = NULL;
    Kmw__KeyPairGenerate op = KMW__KEY_PAIR_GENERATE__INIT;
    CK_RV rv = CKR_OK;

    KM_REQUIRE(phPublicKey && phPrivateKey, CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(pMechanism, CKF_GENERATE_KEY_PAIR, &mech));
    KM_TRY(km_mechanism_read(mech, pMechanism, &op.mechanism));
    rv = km_new_template_read(pPublicKeyTemplate, ulPublicKeyAttributeCount, &op.public_template);
    if (rv == CKR_OK)
        rv = km_new_template_read(pPrivateKeyTemplate, ulPrivateKeyAttributeCount,
                                  &op.private_template);
    if (rv == CKR_OK)
        rv = generate_pair(session, &op, phPublicKey, phPrivateKey);

    kmw__mechanism__free_unpacked(op.mechanism, NULL);
    kmw__template__free_unpacked(op.public_template, NULL);
    kmw__template__free_unpacked(op.private_template, NULL);
    return rv;
}
