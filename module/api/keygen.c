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

/* For KM_CLEANUP: frees a parameter that may contain the password of PBKDF2. */
static void secret_param_freep(Kmw__Mechanism **param)
{
    if (*param)
        km_wipe((*param)->password.data, (*param)->password.len);
    kmw__mechanism__free_unpacked(*param, NULL);
}

CK_RV C_GenerateKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_ATTRIBUTE *pTemplate,
                    CK_ULONG ulCount, CK_OBJECT_HANDLE_PTR phKey)
{
    KM_SESSION(session, hSession);
    const struct km_mech *mech = NULL;
    KM_CLEANUP(secret_param_freep) Kmw__Mechanism *param = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *template = NULL;
    Kmw__KeyGenerate op = KMW__KEY_GENERATE__INIT;
    Kmw__Request request = km_request_of(&op.base);

    KM_REQUIRE(phKey, CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(pMechanism, CKF_GENERATE, &mech));
    KM_TRY(km_mechanism_read(mech, pMechanism, &param));
    KM_TRY(km_new_template_read(pTemplate, ulCount, &template));
    KM_TRY(km_session_check_writable(session, is_on_token(template)));

    op.mechanism = param;
    op.template_ = template;
    return km_remote_create(session, &request, is_on_token(template), 1, &phKey);
}

CK_RV C_GenerateKeyPair(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism,
                        CK_ATTRIBUTE *pPublicKeyTemplate, CK_ULONG ulPublicKeyAttributeCount,
                        CK_ATTRIBUTE *pPrivateKeyTemplate, CK_ULONG ulPrivateKeyAttributeCount,
                        CK_OBJECT_HANDLE_PTR phPublicKey, CK_OBJECT_HANDLE_PTR phPrivateKey)
{
    KM_SESSION(session, hSession);
    const struct km_mech *mech = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Mechanism *param = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *public = NULL;
    KM_CLEANUP(km_message_freep) Kmw__Template *private = NULL;
    Kmw__KeyPairGenerate op = KMW__KEY_PAIR_GENERATE__INIT;
    Kmw__Request request = km_request_of(&op.base);

    KM_REQUIRE(phPublicKey && phPrivateKey, CKR_ARGUMENTS_BAD);
    KM_TRY(km_mechanism_find(pMechanism, CKF_GENERATE_KEY_PAIR, &mech));
    KM_TRY(km_mechanism_read(mech, pMechanism, &param));
    KM_TRY(km_new_template_read(pPublicKeyTemplate, ulPublicKeyAttributeCount, &public));
    KM_TRY(km_new_template_read(pPrivateKeyTemplate, ulPrivateKeyAttributeCount, &private));

    bool is_change = is_on_token(public) || is_on_token(private);
    KM_TRY(km_session_check_writable(session, is_change));

    op.mechanism = param;
    op.public_template = public;
    op.private_template = private;
    return km_remote_create(session, &request, is_change, 2,
                            (CK_OBJECT_HANDLE *[]){phPublicKey, phPrivateKey});
}
