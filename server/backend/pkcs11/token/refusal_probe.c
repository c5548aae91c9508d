/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the attribute for which an HSM refused to create a key. The call is repeated with a
 * throwaway key: first unchanged, which shows that the template is the cause, and then with ever
 * fewer attributes until it succeeds. Each result is destroyed at once. Any thread.
 */
#include "server/backend/pkcs11/token/refusal.h"

#include "common/pkcs11/attr.h"
#include "common/util/clock.h"
#include "common/util/random_id.h"
#include "common/util/try.h"

#include <stdlib.h>
#include <string.h>
#include <sys/param.h>

#define RESULTS_MAX 8
#define RESULT_MS 60000
#define SHORT_MS 500  /* well below the timeout of a key operation */
#define LONG_MS 20000 /* well below that of an import */
#define KEY_LEN 32
#define RSA_BITS 2048
#define P256_OID "\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07"

struct probe {
    CK_FUNCTION_LIST *f;
    CK_SESSION_HANDLE session;
    CK_MECHANISM mechanism;
    struct km_failed_call call; /* the type of an omitted attribute is KM_NO_ATTRIBUTE */

    /* For C_UnwrapKey: */
    CK_OBJECT_HANDLE kek;
    uint8_t wrapped[RSA_BITS];
    CK_ULONG wrapped_len;
};

CK_ULONG km_failed_call_ulong(const struct km_failed_call *call, CK_ATTRIBUTE_TYPE type,
                              CK_ULONG absent)
{
    for (size_t i = 0; i < call->n_attrs; i++)
        if (call->attrs[i].type == type)
            return call->attrs[i].value[0];
    return absent;
}

static void destroy(const struct probe *probe, CK_OBJECT_HANDLE key)
{
    if (key != KM_NO_OBJECT)
        probe->f->C_DestroyObject(probe->session, key);
}

/* Generates a KEK, or else a key that it can wrap. Returns KM_NO_OBJECT on failure. */
static CK_OBJECT_HANDLE generate(const struct probe *probe, CK_KEY_TYPE type, CK_ULONG len,
                                 bool is_kek)
{
    const struct km_mech *generator = km_mech_generator(type);
    struct km_attrs public = {.n = 0};
    struct km_attrs attrs = {.n = 0};
    CK_OBJECT_HANDLE public_key = KM_NO_OBJECT;
    CK_OBJECT_HANDLE key;
    CK_RV rv;

    if (!generator)
        return KM_NO_OBJECT;

    km_attrs_bool(&attrs, CKA_PRIVATE, true);
    km_attrs_bool(&attrs, CKA_SENSITIVE, true);
    km_attrs_bool(&attrs, is_kek ? CKA_WRAP : CKA_EXTRACTABLE, true);
    if (is_kek)
        km_attrs_bool(&attrs, CKA_UNWRAP, true);

    if (type == CKK_RSA) {
        km_attrs_ulong(&public, CKA_MODULUS_BITS, RSA_BITS);
        km_attrs_bytes(&public, CKA_PUBLIC_EXPONENT, "\x01\x00\x01", 3);
    } else if (type == CKK_EC) {
        km_attrs_bytes(&public, CKA_EC_PARAMS, P256_OID, sizeof(P256_OID) - 1);
    } else {
        km_attrs_ulong(&attrs, CKA_VALUE_LEN, len);
    }

    CK_MECHANISM mechanism = {generator->type, NULL, 0};
    if (public.n > 0)
        rv = probe->f->C_GenerateKeyPair(probe->session, &mechanism, public.list, public.n,
                                         attrs.list, attrs.n, &public_key, &key);
    else
        rv = probe->f->C_GenerateKey(probe->session, &mechanism, attrs.list, attrs.n, &key);
    if (rv != CKR_OK)
        return KM_NO_OBJECT;

    destroy(probe, public_key);
    return key;
}

static bool wrap_throwaway_key(struct probe *probe)
{
    CK_OBJECT_HANDLE key =
        generate(probe, km_failed_call_ulong(&probe->call, CKA_KEY_TYPE, CKK_AES),
                 km_failed_call_ulong(&probe->call, CKA_VALUE_LEN, KEY_LEN), false /* is_kek */);

    probe->kek = generate(probe, CKK_AES, KEY_LEN, true /* is_kek */);
    probe->wrapped_len = sizeof(probe->wrapped);
    CK_RV rv = probe->f->C_WrapKey(probe->session, &probe->mechanism, probe->kek, key,
                                   probe->wrapped, &probe->wrapped_len);

    destroy(probe, key);
    return rv == CKR_OK;
}

/* Repeats the call, with `value_len` as CKA_VALUE_LEN unless it is 0, and destroys its result. */
static CK_RV repeat(struct probe *probe, CK_ULONG value_len)
{
    static const uint8_t value[KM_GENERIC_SECRET_MAX] = "\x01keymoot probe";
    const struct km_failed_call *call = &probe->call;
    struct km_attrs nested = {.n = 0};
    struct km_attrs public = {.n = 0};
    struct km_attrs attrs = {.n = 0};
    CK_OBJECT_HANDLE public_key = KM_NO_OBJECT;
    CK_OBJECT_HANDLE key = KM_NO_OBJECT;
    bool is_token = false;
    uint64_t id = km_random_id();

    km_attrs_bool(&nested, CKA_SENSITIVE, true);
    for (size_t i = 0; i < call->n_attrs; i++) {
        const struct km_recorded_attr *attr = &call->attrs[i];
        struct km_attrs *to = i < call->n_public ? &public : &attrs;

        is_token |= attr->type == CKA_TOKEN && attr->value[0] != 0;
        if (attr->type == CKA_UNWRAP_TEMPLATE)
            km_attrs_bytes(to, attr->type, nested.list, sizeof(nested.list[0]));
        else if (attr->type == CKA_VALUE)
            km_attrs_bytes(to, attr->type, value, MIN(attr->len, sizeof(value)));
        else if (attr->type != KM_NO_ATTRIBUTE)
            km_attrs_bytes(to, attr->type, attr->value, attr->len);
    }

    /* Some attributes are refused only for token objects. Those need an id of their own, because
     * NSS replaces an object that has the same one. */
    if (is_token) {
        km_attrs_bytes(&attrs, CKA_ID, &id, sizeof(id));
        km_attrs_bytes(&attrs, CKA_LABEL, KM_PROBE_LABEL, strlen(KM_PROBE_LABEL));
    }
    if (value_len > 0)
        km_attrs_ulong(&attrs, CKA_VALUE_LEN, value_len);

    if (probe->kek != KM_NO_OBJECT)
        KM_TRY(probe->f->C_UnwrapKey(probe->session, &probe->mechanism, probe->kek, probe->wrapped,
                                     probe->wrapped_len, attrs.list, attrs.n, &key));
    else if (call->mechanism == CK_UNAVAILABLE_INFORMATION)
        KM_TRY(probe->f->C_CreateObject(probe->session, attrs.list, attrs.n, &key));
    else if (call->n_public > 0)
        KM_TRY(probe->f->C_GenerateKeyPair(probe->session, &probe->mechanism, public.list, public.n,
                                           attrs.list, attrs.n, &public_key, &key));
    else
        KM_TRY(
            probe->f->C_GenerateKey(probe->session, &probe->mechanism, attrs.list, attrs.n, &key));

    destroy(probe, public_key);
    destroy(probe, key);
    return CKR_OK;
}

static bool defines_the_key(CK_ATTRIBUTE_TYPE type, bool is_unwrap)
{
    return type == CKA_CLASS || type == CKA_KEY_TYPE || type == CKA_VALUE ||
           type == CKA_EC_PARAMS || type == CKA_MODULUS_BITS || type == CKA_PUBLIC_EXPONENT ||
           (type == CKA_VALUE_LEN && !is_unwrap);
}

static CK_ATTRIBUTE_TYPE search(struct probe *probe, bool is_unwrap, int64_t deadline_ms)
{
    struct km_failed_call *call = &probe->call;

    if ((is_unwrap && !wrap_throwaway_key(probe)) || repeat(probe, 0) != call->rv)
        return KM_NO_ATTRIBUTE;
    if (is_unwrap && km_failed_call_ulong(call, CKA_VALUE_LEN, 0) == 0 &&
        repeat(probe, KEY_LEN) == CKR_OK)
        return CKA_VALUE_LEN;

    /* Optional attributes come last. They stay omitted, because the HSM may refuse several. */
    for (size_t i = call->n_attrs; i-- > 0 && km_now_ms() < deadline_ms;) {
        CK_ATTRIBUTE_TYPE type = call->attrs[i].type;
        if (defines_the_key(type, is_unwrap) || !km_attr_name(type))
            continue;

        call->attrs[i].type = KM_NO_ATTRIBUTE;
        if (repeat(probe, 0) == CKR_OK)
            return type;
    }

    return KM_NO_ATTRIBUTE;
}

static CK_ATTRIBUTE_TYPE run_probes(struct km_library *library, const struct km_failed_call *call,
                                    bool can_wait)
{
    struct probe probe = {.f = library->f, .mechanism.mechanism = call->mechanism, .call = *call};
    bool is_unwrap = strcmp(call->function, "C_UnwrapKey") == 0;

    if (is_unwrap)
        probe.mechanism.mechanism = library->conf->quirks.wrap_mechanism;
    if (km_library_session_take(library, &probe.session) != CKR_OK)
        return KM_NO_ATTRIBUTE;

    CK_ATTRIBUTE_TYPE type =
        search(&probe, is_unwrap, km_now_ms() + (can_wait ? LONG_MS : SHORT_MS));
    destroy(&probe, probe.kek);
    km_library_session_release(library, probe.session, CKR_OK);
    return type;
}

CK_ATTRIBUTE_TYPE km_refusal_probe(struct km_library *library, const struct km_failed_call *call,
                                   bool can_wait)
{
    static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
    static struct result {
        struct km_failed_call call;
        CK_ATTRIBUTE_TYPE type;
        int64_t expires_ms;
    } results[RESULTS_MAX];

    struct result *known = NULL;
    struct result *unused = NULL;
    bool is_too_slow = !can_wait && km_failed_call_ulong(call, CKA_KEY_TYPE, CKK_AES) == CKK_RSA;

    /* Probes would fill a TPM. A request does not wait for the probes of another. */
    if (call->n_attrs == 0 || library->conf->quirks.is_tpm || pthread_mutex_trylock(&lock) != 0)
        return KM_NO_ATTRIBUTE;

    for (size_t i = 0; i < RESULTS_MAX; i++) {
        if (results[i].expires_ms <= km_now_ms())
            unused = &results[i];
        else if (memcmp(&results[i].call, call, sizeof(*call)) == 0)
            known = &results[i];
    }

    if (!known && unused && !is_too_slow) {
        known = unused;
        known->call = *call;
        known->type = run_probes(library, call, can_wait);
        known->expires_ms = km_now_ms() + RESULT_MS;
    }

    CK_ATTRIBUTE_TYPE type = known ? known->type : KM_NO_ATTRIBUTE;
    pthread_mutex_unlock(&lock);
    return type;
}
