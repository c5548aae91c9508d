/* SPDX-License-Identifier: Apache-2.0
 *
 * C_DeriveKey (PKCS#11 v3.2 5.18.6). Key handles inside the mechanism parameter are resolved
 * here. An SP 800-108 parameter may request additional keys, each with its own template and
 * handle. Runs under the session's lock.
 */
#include "common/pkcs11/attr.h"
#include "module/api/guard.h"
#include "module/core/key_creation.h"
#include "module/core/mechanism.h"
#include "module/core/new_template.h"
#include "common/wire/message.h"

#define KEYS_MAX 16

struct derivation {
    const struct km_mech *mech;
    const CK_MECHANISM *mechanism;
    Kmw__Template *templates[KEYS_MAX];
    CK_OBJECT_HANDLE *handles[KEYS_MAX];
    size_t n;
    Kmw__Mechanism *param;
};

static void derivation_fini(struct derivation *d)
{
    for (size_t i = 0; i < d->n; i++)
        kmw__template__free_unpacked(d->templates[i], NULL);
    kmw__mechanism__free_unpacked(d->param, NULL);
}

/* Returns the key handle inside the parameter, or CK_INVALID_HANDLE. */
static CK_OBJECT_HANDLE other_handle(const struct derivation *d)
{
    const CK_HKDF_PARAMS *hkdf = d->mechanism->pParameter;

    if (d->mech->param == KM_MP_HANDLE)
        return *(const CK_OBJECT_HANDLE *)d->mechanism->pParameter;
    if (d->mech->param == KM_MP_HKDF && hkdf->bExtract && hkdf->ulSaltType == CKF_HKDF_SALT_KEY)
        return hkdf->hSaltKey;

    return CK_INVALID_HANDLE;
}

static bool is_zero_length(const Kmw__Attr *attr)
{
    return attr->type == CKA_VALUE_LEN && km_attr_get_u64(attr->value.data) == 0;
}

static CK_RV add_key(struct derivation *d, const CK_ATTRIBUTE *template, CK_ULONG n,
                     CK_OBJECT_HANDLE *handle)
{
    KM_REQUIRE(template || n == 0, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(handle, CKR_ARGUMENTS_BAD);
    KM_REQUIRE(d->n < KEYS_MAX, CKR_MECHANISM_PARAM_INVALID);
    KM_TRY(km_new_template_read(template, n, &d->templates[d->n]));

    /* In SoftHSMv2, a length of 0 asks for the whole shared secret. */
    if (d->mech->param == KM_MP_ECDH)
        km_template_remove_if(d->templates[d->n], is_zero_length);

    d->handles[d->n++] = handle;
    return CKR_OK;
}

/* Adds the additional keys that an SP 800-108 parameter requests. */
static CK_RV add_additional_keys(struct derivation *d)
{
    const CK_SP800_108_KDF_PARAMS *kdf = d->mechanism->pParameter;
    const CK_SP800_108_FEEDBACK_KDF_PARAMS *feedback = d->mechanism->pParameter;
    const CK_DERIVED_KEY *more = NULL;
    CK_ULONG n = 0;

    if (d->mech->param == KM_MP_SP800) {
        more = kdf->pAdditionalDerivedKeys;
        n = kdf->ulAdditionalDerivedKeys;
    } else if (d->mech->param == KM_MP_SP800_FEEDBACK) {
        more = feedback->pAdditionalDerivedKeys;
        n = feedback->ulAdditionalDerivedKeys;
    }

    KM_REQUIRE(more || n == 0, CKR_MECHANISM_PARAM_INVALID);
    for (CK_ULONG i = 0; i < n; i++)
        KM_TRY(add_key(d, more[i].pTemplate, more[i].ulAttributeCount, more[i].phKey));
    return CKR_OK;
}

static CK_RV derive(struct km_session *session, struct derivation *d, CK_OBJECT_HANDLE base_handle)
{
    KM_CLEANUP(km_input_key_fini) struct km_input_key base = {0};
    KM_CLEANUP(km_input_key_fini) struct km_input_key other = {0};
    Kmw__Mechanism param = *d->param; /* a shallow copy, which may borrow `other` */
    Kmw__KeyDerive op = KMW__KEY_DERIVE__INIT;
    Kmw__Request request = km_request_of(&op.base);
    bool is_on_token = false;

    KM_TRY(km_input_key_init(session, base_handle, CKR_KEY_HANDLE_INVALID, CKA_DERIVE, &base));
    KM_TRY(km_key_creation_check_destination(session, d->templates[0], &is_on_token));
    if (d->mech->param == KM_MP_HANDLE || other_handle(d) != CK_INVALID_HANDLE) {
        KM_TRY(km_input_key_init(session, other_handle(d), CKR_KEY_HANDLE_INVALID, CKA_DERIVE,
                                 &other));
        param.other = &other.key;
    }

    op.base_key = &base.key;
    op.mechanism = &param;
    op.templates = d->templates;
    op.n_templates = d->n;
    request.export_id = km_session_export_id(session); /* the result may reveal the key */
    KM_TRY(km_key_creation_call(session, &request, is_on_token, CKR_KEY_HANDLE_INVALID, d->n,
                                d->handles));
    km_session_end_export(session);
    return CKR_OK;
}

CK_RV C_DeriveKey(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism, CK_OBJECT_HANDLE hBaseKey,
                  CK_ATTRIBUTE *pTemplate, CK_ULONG ulAttributeCount, CK_OBJECT_HANDLE_PTR phKey)
{
    KM_SESSION(session, hSession);
    KM_CLEANUP(derivation_fini) struct derivation d = {.mechanism = pMechanism};

    KM_TRY(km_mechanism_find(pMechanism, CKF_DERIVE, &d.mech));

    /* This validates the parameter, so it must precede every other access to it. */
    KM_TRY(km_mechanism_read(d.mech, pMechanism, &d.param));
    KM_TRY(add_key(&d, pTemplate, ulAttributeCount, phKey));
    KM_TRY(add_additional_keys(&d));
    return derive(session, &d, hBaseKey);
}
