/* SPDX-License-Identifier: Apache-2.0
 *
 * Records the failed calls to an HSM's library and turns them into messages. The recording sits
 * between keymoot and the library, so no call site can omit it. Any thread.
 */
#include "server/backend/pkcs11/token/refusal.h"

#include "common/pkcs11/attr.h"
#include "common/pkcs11/error_rv.h"

#include <assert.h>
#include <stdio.h>
#include <string.h>

/* Global, because PKCS#11 functions have no context argument. */
static CK_FUNCTION_LIST *real;
static _Thread_local struct km_failed_call last;

/* --- recording --- */

static bool is_recorded_with_value(const CK_ATTRIBUTE *attr)
{
    enum km_attr_kind kind = km_attr_kind(attr->type);

    if (attr->ulValueLen > sizeof(last.attrs[0].value))
        return false;
    return kind == KM_ATTR_BOOL || kind == KM_ATTR_ULONG || kind == KM_ATTR_MECHANISMS ||
           attr->type == CKA_EC_PARAMS || attr->type == CKA_PUBLIC_EXPONENT;
}

static void record_template(const CK_ATTRIBUTE *attrs, CK_ULONG n)
{
    assert(n <= KM_TEMPLATE_MAX);

    for (CK_ULONG i = 0; i < n; i++) {
        struct km_recorded_attr copy = {.type = attrs[i].type, .len = attrs[i].ulValueLen};

        if (copy.len > 0 && is_recorded_with_value(&attrs[i]))
            memcpy(copy.value, attrs[i].pValue, copy.len);
        else if (copy.len > 0 && copy.type != CKA_VALUE && copy.type != CKA_UNWRAP_TEMPLATE)
            continue;
        last.attrs[last.n_attrs++] = copy;
    }
}

static CK_RV record(CK_RV rv, const char *function, const CK_MECHANISM *mechanism,
                    const CK_ATTRIBUTE *public, CK_ULONG n_public, const CK_ATTRIBUTE *attrs,
                    CK_ULONG n)
{
    if (rv == CKR_OK)
        return rv;

    memset(&last, 0, sizeof(last));
    last.function = function;
    last.mechanism = mechanism ? mechanism->mechanism : CK_UNAVAILABLE_INFORMATION;
    last.rv = rv;
    record_template(public, n_public);
    last.n_public = last.n_attrs;
    record_template(attrs, n);
    return rv;
}

/* X(function, parameters, arguments, mechanism, public template and size, template and size) */
/* clang-format off */
#define INIT(X, function) \
    X(function, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG key), (s, m, key), m, NULL, 0, NULL, 0)
#define OPERATION(X, function) \
    X(function, (CK_ULONG s, CK_BYTE *in, CK_ULONG len, CK_BYTE *out, CK_ULONG *out_len), \
      (s, in, len, out, out_len), NULL, NULL, 0, NULL, 0)
#define FUNCTIONS(X) \
    INIT(X, C_SignInit) INIT(X, C_VerifyInit) INIT(X, C_EncryptInit) INIT(X, C_DecryptInit) \
    OPERATION(X, C_Sign) OPERATION(X, C_Encrypt) OPERATION(X, C_Decrypt) \
    X(C_CreateObject, (CK_ULONG s, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      (s, t, n, ret), NULL, NULL, 0, t, n) \
    X(C_GenerateKey, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      (s, m, t, n, ret), m, NULL, 0, t, n) \
    X(C_GenerateKeyPair, (CK_ULONG s, CK_MECHANISM *m, CK_ATTRIBUTE *public, CK_ULONG n_public, \
                          CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret_public, CK_ULONG *ret), \
      (s, m, public, n_public, t, n, ret_public, ret), m, public, n_public, t, n) \
    X(C_WrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_ULONG key, CK_BYTE *out, \
                  CK_ULONG *out_len), \
      (s, m, kek, key, out, out_len), m, NULL, 0, NULL, 0) \
    X(C_UnwrapKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG kek, CK_BYTE *in, CK_ULONG len, \
                    CK_ATTRIBUTE *t, CK_ULONG n, CK_ULONG *ret), \
      (s, m, kek, in, len, t, n, ret), m, NULL, 0, t, n) \
    X(C_DeriveKey, (CK_ULONG s, CK_MECHANISM *m, CK_ULONG base, CK_ATTRIBUTE *t, CK_ULONG n, \
                    CK_ULONG *ret), \
      (s, m, base, t, n, ret), m, NULL, 0, NULL, 0)
/* clang-format on */

#define DEFINE(function, parameters, arguments, ...)                     \
    static CK_RV recording_##function parameters                         \
    {                                                                    \
        return record(real->function arguments, #function, __VA_ARGS__); \
    }
FUNCTIONS(DEFINE)

CK_FUNCTION_LIST *km_refusal_record_calls(CK_FUNCTION_LIST *functions)
{
    static CK_FUNCTION_LIST recording;

    km_refusal_clear();
    real = functions;
    recording = *functions;
#define INSTALL(function, ...) recording.function = recording_##function;
    FUNCTIONS(INSTALL)
    return &recording;
}

void km_refusal_clear(void)
{
    last.rv = CKR_OK;
}

CK_RV km_refusal_last_rv(void)
{
    return last.rv;
}

/* --- explaining --- */

static const char *remedy_for(const struct km_failed_call *call, CK_ATTRIBUTE_TYPE attribute,
                              bool is_missing)
{
    if (attribute == CKA_ALLOWED_MECHANISMS)
        return "set allowed_mechanisms = no in [hsm]";
    if (attribute == CKA_UNWRAP_TEMPLATE)
        return "set unwrap_template = no in [hsm]";
    if (attribute == CKA_WRAP_WITH_TRUSTED)
        return "set trusted = no in [hsm]";
    if (attribute == CKA_VALUE_LEN)
        return is_missing ? "set value_len = yes in [hsm]" : "set value_len = no in [hsm]";
    if (attribute != KM_NO_ATTRIBUTE)
        return "permit it in the HSM, or run keymoot hsm check";

    if (call->mechanism == CKM_RSA_PKCS_OAEP &&
        (call->rv == CKR_ARGUMENTS_BAD || call->rv == CKR_MECHANISM_PARAM_INVALID))
        return "set oaep_hash in [hsm] to a hash that the HSM supports; if it encrypts the master "
               "key, restart no server before `keymoot master-key protect` succeeds";

    return "run keymoot hsm check for this HSM";
}

void km_refusal_explain(struct km_library *library, CK_RV rv, const char *action, bool can_wait,
                        struct km_error *error)
{
    const struct km_failed_call call = last; /* probes overwrite it */
    const struct km_mech *mech = km_mech(call.mechanism);
    char mechanism[64] = "";
    char cause[64] = "";

    if (!error)
        return;

    if (rv != call.rv || !km_fault_may_be_refusal(rv)) {
        error->hsm = (struct km_hsm_failure){.kind = KM_HSM_FAULT};
        if (rv == KM_CKR_BUSY)
            km_error_set(error,
                         "%s: the HSM keeps returning CKR_FUNCTION_FAILED, as it does when it is "
                         "busy" KM_REMEDY "try again, or see the library's log",
                         action);
        else
            km_error_set(error, "%s: the HSM returned %s", action, KM_RV_NAME(rv));
        return;
    }

    if (mech)
        snprintf(mechanism, sizeof(mechanism), " (%s)", mech->name);
    else if (call.mechanism != CK_UNAVAILABLE_INFORMATION)
        snprintf(mechanism, sizeof(mechanism), " (mechanism 0x%lx)", call.mechanism);

    CK_ATTRIBUTE_TYPE attribute = km_refusal_probe(library, &call, can_wait);
    bool is_missing = attribute == CKA_VALUE_LEN && km_failed_call_ulong(&call, attribute, 0) == 0;
    if (attribute != KM_NO_ATTRIBUTE)
        snprintf(cause, sizeof(cause), " %s %s", is_missing ? "without" : "with",
                 km_attr_name(attribute));

    const char *remedy = remedy_for(&call, attribute, is_missing);
    if (is_missing && library->conf->quirks.wants_value_len)
        remedy = "give the length: 32 under RSA alone, else a multiple of 8";

    error->hsm = (struct km_hsm_failure){
        .kind = KM_HSM_REFUSAL,
        .mechanism = mech ? mech->type : 0,
        .attribute = attribute != KM_NO_ATTRIBUTE ? attribute : 0,
        .is_missing = is_missing,
    };
    km_error_set(error, "%s: the HSM refuses %s%s%s: %s" KM_REMEDY "%s", action, call.function,
                 mechanism, cause, KM_RV_NAME(rv), remedy);
}
