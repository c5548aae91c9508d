/* SPDX-License-Identifier: Apache-2.0
 *
 * C_WrapKey and C_UnwrapKey inside the HSM. The service decides which key may be wrapped under
 * which; wrapping never returns a plaintext value. CKM_RSA_AES_KEY_WRAP, which cloud services
 * use for key import, is composed from its two underlying mechanisms, so the HSM need not
 * support it. Runs in the child process, on any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/pkcs11/attr.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <openssl/crypto.h>

#include <stdlib.h>
#include <string.h>

#define WRAPPED_MAX 16384
#define VALUE_MAX 4096 /* bytes of a readable key */
#define AES_256_LEN 32
#define TEST_KEY_LEN 24

/* --- wrapping --- */

bool km_p11_can_wrap_with(const struct km_mech *mech)
{
    return mech->scheme == KM_MS_KW || mech->scheme == KM_MS_KWP || mech->scheme == KM_MS_OAEP ||
           mech->scheme == KM_MS_PKCS1 || mech->scheme == KM_MS_RSA_AES_WRAP;
}

/* Imports an RSA public key from its record as a session object. */
static CK_RV import_public(const Kml__Object *object, struct km_hsm_object *ret)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(object);
    struct km_attrs attrs = {.n = 0};

    if (!metadata)
        return CKR_HOST_MEMORY;

    const Kml__Attr *n = km_metadata_find(metadata, CKA_MODULUS);
    const Kml__Attr *e = km_metadata_find(metadata, CKA_PUBLIC_EXPONENT);
    if (!n || !e)
        return CKR_WRAPPING_KEY_TYPE_INCONSISTENT;

    km_attrs_ulong(&attrs, CKA_CLASS, CKO_PUBLIC_KEY);
    km_attrs_ulong(&attrs, CKA_KEY_TYPE, CKK_RSA);
    km_attrs_bytes(&attrs, CKA_MODULUS, n->value.data, n->value.len);
    km_attrs_bytes(&attrs, CKA_PUBLIC_EXPONENT, e->value.data, e->value.len);
    km_attrs_bool(&attrs, CKA_TOKEN, false);
    km_attrs_bool(&attrs, CKA_WRAP, true);
    km_attrs_bool(&attrs, CKA_ENCRYPT, false);
    km_attrs_bool(&attrs, CKA_VERIFY, false);
    return km_library_create(&ret->p11->library, ret->session, attrs, &ret->handle);
}

/* Builds the template of the temporary AES key of CKM_RSA_AES_KEY_WRAP (PKCS#11 v3.2 6.1.23). */
static void describe_temporary(struct km_attrs *attrs, bool wraps)
{
    km_attrs_ulong(attrs, CKA_CLASS, CKO_SECRET_KEY);
    km_attrs_ulong(attrs, CKA_KEY_TYPE, CKK_AES);
    km_attrs_bool(attrs, CKA_TOKEN, false);
    km_attrs_bool(attrs, CKA_PRIVATE, true);
    km_attrs_bool(attrs, CKA_SENSITIVE, true);
    km_attrs_bool(attrs, CKA_EXTRACTABLE, wraps);
    km_attrs_bool(attrs, CKA_WRAP, wraps);
    km_attrs_bool(attrs, CKA_UNWRAP, true);
    km_attrs_bool(attrs, CKA_ENCRYPT, false);
    km_attrs_bool(attrs, CKA_DECRYPT, false);
    km_attrs_bool(attrs, CKA_SIGN, false);
    km_attrs_bool(attrs, CKA_VERIFY, false);
}

static CK_RV generate_temporary(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_ULONG len,
                                CK_OBJECT_HANDLE *ret)
{
    CK_MECHANISM generate = {CKM_AES_KEY_GEN, NULL, 0};
    struct km_attrs attrs = {.n = 0};

    describe_temporary(&attrs, true /* wraps */);
    km_attrs_ulong(&attrs, CKA_VALUE_LEN, len);
    return km_library_generate(&p11->library, session, &generate, attrs, ret);
}

static void describe_test_key(struct km_attrs *attrs)
{
    km_attrs_ulong(attrs, CKA_CLASS, CKO_SECRET_KEY);
    km_attrs_ulong(attrs, CKA_KEY_TYPE, CKK_GENERIC_SECRET);
    km_attrs_bool(attrs, CKA_TOKEN, false);
    km_attrs_bool(attrs, CKA_PRIVATE, true);
    km_attrs_bool(attrs, CKA_SENSITIVE, true);
}

/* Wraps the first `len` bytes of a fixed value that ends with zeros. */
static CK_RV wrap_test_key(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE kek,
                           size_t len, uint8_t ret[TEST_KEY_LEN + KM_SEMIBLOCK])
{
    static const uint8_t value[TEST_KEY_LEN] = "keymoot length test";
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    CK_ULONG wrapped_len = TEST_KEY_LEN + KM_SEMIBLOCK;
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object key = {p11, session, KM_NO_OBJECT};
    struct km_attrs attrs = {.n = 0};

    describe_test_key(&attrs);
    km_attrs_bytes(&attrs, CKA_VALUE, value, len);
    km_attrs_bool(&attrs, CKA_EXTRACTABLE, true);

    KM_TRY(km_library_create(&p11->library, session, attrs, &key.handle));
    return p11->library.f->C_WrapKey(session, &kwp, kek, key.handle, ret, &wrapped_len);
}

/* RFC 5649 encodes the length, so a key and the same key with zeros appended give different results
 * unless the HSM pads. */
static CK_RV test_padding(struct km_p11 *p11, CK_SESSION_HANDLE session)
{
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object kek = {p11, session, KM_NO_OBJECT};
    uint8_t shorter[TEST_KEY_LEN + KM_SEMIBLOCK];
    uint8_t longer[TEST_KEY_LEN + KM_SEMIBLOCK];

    KM_TRY(generate_temporary(p11, session, AES_256_LEN, &kek.handle));
    KM_TRY(wrap_test_key(p11, session, kek.handle, TEST_KEY_LEN - 1, shorter));
    KM_TRY(wrap_test_key(p11, session, kek.handle, TEST_KEY_LEN, longer));
    return memcmp(shorter, longer, sizeof(longer)) == 0 ? CKR_KEY_SIZE_RANGE : CKR_OK;
}

bool km_p11_wraps_len(struct km_p11 *p11, size_t len)
{
    CK_SESSION_HANDLE session;

    if (len % KM_SEMIBLOCK == 0 || atomic_load(&p11->wraps_any_len))
        return true;
    if (km_library_session_take(&p11->library, &session) != CKR_OK)
        return false;

    CK_RV rv = test_padding(p11, session);
    km_library_session_release(&p11->library, session, rv);

    /* An HSM that cannot be tested is assumed to pad. */
    if (rv != CKR_OK)
        return false;

    atomic_store(&p11->wraps_any_len, true);
    return true;
}

/* `key` is NULL for a key of the built-in back end. */
static CK_RV check_len_to_wrap(struct km_p11 *p11, const Kmh__Request *request,
                               const struct km_loaded_key *key, struct km_error *error)
{
    size_t len = 0;

    if (!key)
        len = km_metadata_ulong(request->metadata, CKA_VALUE_LEN, 0);
    else if (key->class == CKO_SECRET_KEY)
        len = key->len;

    if (km_p11_wraps_len(p11, len))
        return CKR_OK;
    return km_fail_rv(error, CKR_KEY_SIZE_RANGE,
                      "the HSM pads the keys that it wraps" KM_REMEDY
                      "it can wrap only secret keys whose length is a multiple of 8 bytes");
}

static CK_RV wrap_rsa_aes(struct km_p11 *p11, CK_SESSION_HANDLE session,
                          struct km_p11_mechanism *oaep, CK_ULONG bits,
                          CK_OBJECT_HANDLE wrapping_key, CK_OBJECT_HANDLE key, uint8_t *ret,
                          CK_ULONG *ret_len)
{
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object kek = {p11, session, KM_NO_OBJECT};
    CK_FUNCTION_LIST *f = p11->library.f;
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    CK_ULONG head_len = *ret_len;

    KM_TRY(generate_temporary(p11, session, bits / 8, &kek.handle));
    KM_TRY(f->C_WrapKey(session, &oaep->mechanism, wrapping_key, kek.handle, ret, &head_len));

    CK_ULONG tail_len = *ret_len - head_len;
    KM_TRY(f->C_WrapKey(session, &kwp, kek.handle, key, ret + head_len, &tail_len));
    *ret_len = head_len + tail_len;
    return CKR_OK;
}

/* `kek` is NULL for a public key, and `key` for a key of the built-in back end, whose secret
 * attributes are in the request. Such keys are imported as temporary objects. */
static CK_RV wrap(struct km_p11 *p11, CK_SESSION_HANDLE session, const Kmh__Request *request,
                  const struct km_loaded_key *kek, const struct km_loaded_key *key,
                  ProtobufCBinaryData *ret, struct km_error *error)
{
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object imported = {p11, session, KM_NO_OBJECT};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object public = {p11, session, KM_NO_OBJECT};
    KM_CLEANUP(km_freep) uint8_t *out = malloc(WRAPPED_MAX);
    const struct km_mech *mech = km_mech(request->mechanism);
    struct km_p11_mechanism translated;
    CK_ULONG len = WRAPPED_MAX;

    if (!out)
        return CKR_HOST_MEMORY;
    if (!kek)
        KM_TRY(import_public(request->object, &public));
    if (!key)
        KM_TRY(km_p11_create(p11, session, request->metadata, request->data, KM_DISPOSITION_WRAP,
                             &imported.handle));

    KM_TRY(check_len_to_wrap(p11, request, key, error));
    KM_TRY(km_p11_translate_wrapping(p11->library.conf, mech, request->param, &translated, error));

    CK_OBJECT_HANDLE with = kek ? kek->handle : public.handle;
    CK_OBJECT_HANDLE target = key ? key->handle : imported.handle;
    if (mech->scheme == KM_MS_RSA_AES_WRAP)
        KM_TRY(
            wrap_rsa_aes(p11, session, &translated, request->param->bits, with, target, out, &len));
    else
        KM_TRY(p11->library.f->C_WrapKey(session, &translated.mechanism, with, target, out, &len));

    *ret = km_bytes(KM_TAKE(out), len);
    return CKR_OK;
}

enum km_backend_result km_p11_wrap(struct km_p11 *p11, Kmh__Request *request,
                                   struct km_p11_reply *ret, struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *kek = NULL;
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *key = NULL;
    CK_SESSION_HANDLE session;

    if (!km_p11_can_wrap_with(mech))
        return km_p11_refuse(CKR_MECHANISM_INVALID,
                             "HSM keys can be wrapped only with AES key wrap and RSA mechanisms",
                             error);

    /* Such an HSM would wrap any key. The record cannot decide, because it finds its key by id: it
     * may have been made for an extractable key whose id a clone has taken since. */
    if (request->other && km_hsm_is_native(request->other) &&
        p11->library.conf->quirks.clones_by_export)
        return km_p11_refuse(CKR_KEY_NOT_WRAPPABLE,
                             "keys in an HSM that clones by export cannot be wrapped" KM_REMEDY
                             "keep keys that must be exported in the built-in back end",
                             error);

    if (request->object->seal.len > 0) /* a public key has no seal */
        KM_TRY(km_p11_load(p11, request->object, &kek, error));
    if (request->other)
        KM_TRY(km_p11_load(p11, request->other, &key, error));

    CK_RV rv = km_library_session_take(&p11->library, &session);
    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "wrapping a key", KM_BE_UNAVAILABLE, error);

    rv = wrap(p11, session, request, kek, key, &ret->message.data, error);
    km_library_session_release(&p11->library, session, rv);
    return km_p11_map_error(p11, rv, "wrapping a key", KM_BE_REFUSED, error);
}

/* --- unwrapping --- */

/* Reads the value of a key that the application may read. */
static CK_RV read_value(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                        CK_KEY_TYPE type, ProtobufCBinaryData *ret)
{
    KM_CLEANUP(km_freep) uint8_t *buffer = malloc(VALUE_MAX);
    CK_ATTRIBUTE value = {CKA_VALUE, buffer, VALUE_MAX};

    if (!buffer)
        return CKR_HOST_MEMORY;

    KM_TRY(p11->library.f->C_GetAttributeValue(session, key, &value, 1));
    if (value.ulValueLen == 0)
        return CKR_WRAPPED_KEY_INVALID;
    if (!km_secret_len_is_valid(type, value.ulValueLen)) {
        km_wipe(buffer, VALUE_MAX);
        return CKR_WRAPPED_KEY_LEN_RANGE;
    }

    *ret = km_bytes(KM_TAKE(buffer), value.ulValueLen);
    return CKR_OK;
}

/* Adds the public key to `metadata`, after confirming it with signatures by `key`. The template
 * must not contradict it. */
static CK_RV describe_private(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                              Kml__Metadata *metadata, struct km_error *error)
{
    KM_CLEANUP(km_message_freep)
    Kml__Metadata *public = km_p11_metadata_new(CKO_PUBLIC_KEY, metadata->key_type);
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = NULL;

    if (!public)
        return CKR_HOST_MEMORY;

    if (metadata->key_type == CKK_RSA) {
        KM_TRY(km_p11_copy_attr(p11, session, key, CKA_MODULUS, public));
        KM_TRY(km_p11_copy_attr(p11, session, key, CKA_PUBLIC_EXPONENT, public));
        KM_TRY(km_pubkey_load(public, &pkey, error));
        KM_TRY(km_rsa_check_unwrapped(pkey, error));
        KM_TRY(km_p11_check_rsa_pair(p11, key, pkey, error));
        return km_pubkey_describe(pkey, metadata, error);
    }

    KM_TRY(km_p11_copy_attr(p11, session, key, CKA_EC_PARAMS, public));
    const struct km_param_set *param_set = km_metadata_param_set(public);
    if (!param_set || param_set->key_type != CKK_EC)
        return km_param_set_refuse_curve(error, CKR_CURVE_NOT_SUPPORTED, CKK_EC);

    KM_TRY(km_p11_ec_point(p11, key, param_set, public, error));
    KM_TRY(km_pubkey_load(public, &pkey, error));
    return km_pubkey_describe(pkey, metadata, error);
}

static CK_RV describe_secret(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                             CK_ULONG len, Kml__Metadata *metadata, struct km_error *error)
{
    if (len == 0) {
        km_error_set(error, "the HSM does not report the length of the unwrapped key" KM_REMEDY
                            "add CKA_VALUE_LEN to the template");
        return CKR_TEMPLATE_INCOMPLETE;
    }

    if (km_metadata_ulong(metadata, CKA_VALUE_LEN, len) != len)
        return km_attr_refuse(error, CKR_TEMPLATE_INCONSISTENT, CKA_VALUE_LEN,
                              KM_ATTR_MISMATCHES_KEY);
    if (!km_secret_len_is_valid(metadata->key_type, len))
        return km_secret_len_refuse(error, CKR_WRAPPED_KEY_LEN_RANGE, metadata->key_type, len);
    if (km_metadata_put_ulong(metadata, CKA_VALUE_LEN, len) != KM_OK)
        return CKR_HOST_MEMORY;

    return km_p11_describe_secret(p11, session, key, metadata, error);
}

/* Returns the length in bytes of a secret key, or 0 if the HSM does not report it. */
static CK_ULONG reported_len(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key)
{
    CK_ULONG len = 0;
    CK_ATTRIBUTE attr = {CKA_VALUE_LEN, &len, sizeof(len)};

    return p11->library.f->C_GetAttributeValue(session, key, &attr, 1) == CKR_OK ? len : 0;
}

/* Returns the number of zeros by which `padded` is longer than `key`, or 0 if the HSM cannot hash
 * keys. */
static size_t count_padding(struct km_p11 *p11, CK_OBJECT_HANDLE key, CK_OBJECT_HANDLE padded)
{
    uint8_t expected[SHA_DIGEST_LENGTH];
    uint8_t actual[SHA_DIGEST_LENGTH];
    bool is_equal = false;
    size_t n = 0;

    if (km_p11_digest_key(p11, padded, 0, expected) != CKR_OK)
        return 0;

    for (; n < KM_SEMIBLOCK && km_p11_digest_key(p11, key, n, actual) == CKR_OK; n++) {
        is_equal = CRYPTO_memcmp(actual, expected, sizeof(expected)) == 0;
        if (is_equal)
            break;
    }

    km_wipe(expected, sizeof(expected));
    km_wipe(actual, sizeof(actual));
    return is_equal ? n : 0;
}

/* Determines the length in bytes of an extractable secret key. Wrapping it gives the length rounded
 * up to a multiple of 8 bytes, and unwrapping it again shows how much the HSM has added. */
static CK_RV measure(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                     CK_ULONG *ret)
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object kek = {p11, session, KM_NO_OBJECT};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object padded = {p11, session, KM_NO_OBJECT};
    struct km_attrs attrs = {.n = 0};
    uint8_t wrapped[VALUE_MAX];
    CK_ULONG len = sizeof(wrapped);

    describe_test_key(&attrs);
    km_attrs_bool(&attrs, CKA_EXTRACTABLE, false);

    KM_TRY(generate_temporary(p11, session, AES_256_LEN, &kek.handle));
    KM_TRY(f->C_WrapKey(session, &kwp, kek.handle, key, wrapped, &len));
    *ret = len - KM_SEMIBLOCK;

    struct km_wrapped_key again = {wrapped, len, *ret};
    if (km_library_unwrap(&p11->library, session, &kwp, kek.handle, again, attrs, &padded.handle) ==
        CKR_OK)
        *ret -= count_padding(p11, key, padded.handle);
    return CKR_OK;
}

static CK_RV describe_wrapped(struct km_p11 *p11, CK_SESSION_HANDLE session, CK_OBJECT_HANDLE key,
                              Kml__Metadata *metadata, struct km_error *error)
{
    if (metadata->class_ == CKO_PRIVATE_KEY)
        return describe_private(p11, session, key, metadata, error);

    CK_ULONG len = reported_len(p11, session, key);
    if (len == 0)
        KM_TRY(measure(p11, session, key, &len));

    KM_TRY(describe_secret(p11, session, key, len, metadata, error));
    return km_p11_can_store(p11, metadata, error) ? CKR_OK : error->rv;
}

/* The arguments of an application's C_UnwrapKey. */
struct unwrapping {
    const struct km_mech *mech;
    const struct km_loaded_key *wrapping_key;
    Kmh__Request *request;
    CK_SESSION_HANDLE session;
    struct km_p11_reply *reply;
};

/* Returns the bytes of plaintext, with any padding, in an AES key wrap. 0 for other mechanisms. */
static CK_ULONG payload_len(const struct unwrapping *u)
{
    size_t overhead = KM_SEMIBLOCK;

    if (u->mech->scheme == KM_MS_RSA_AES_WRAP)
        overhead += u->wrapping_key->len;
    else if (u->mech->scheme != KM_MS_KW && u->mech->scheme != KM_MS_KWP)
        return 0;

    return u->request->data.len > overhead ? u->request->data.len - overhead : 0;
}

/* Returns the length in bytes of a secret key as it follows from the wrapped key, else from the
 * template. 0 if it is unknown. */
static CK_ULONG expected_len(const struct unwrapping *u)
{
    bool is_unpadded = u->mech->scheme == KM_MS_KW || u->request->metadata->key_type == CKK_AES;

    if (u->request->metadata->class_ != CKO_SECRET_KEY)
        return 0;
    if (is_unpadded && payload_len(u) > 0)
        return payload_len(u);

    return km_metadata_ulong(u->request->metadata, CKA_VALUE_LEN, 0);
}

/* Returns the CKA_VALUE_LEN for an HSM that needs one, or 0. The HSM may truncate the key to it,
 * and a choice of lengths would reveal the key byte by byte. Each wrapped key therefore has only
 * one: the whole payload, or that of AES-256 where RSA hides the length. */
static CK_ULONG permitted_len(const struct unwrapping *u)
{
    CK_ULONG only = payload_len(u) > 0 ? payload_len(u) : AES_256_LEN;

    return expected_len(u) == only ? only : 0;
}

static CK_RV unwrap_rsa_aes(struct km_p11 *p11, CK_SESSION_HANDLE session,
                            struct km_p11_mechanism *oaep, const struct unwrapping *u,
                            struct km_attrs *attrs, CK_OBJECT_HANDLE *ret)
{
    const ProtobufCBinaryData *both = &u->request->data;

    if (both->len < u->wrapping_key->len + 2 * KM_SEMIBLOCK)
        return CKR_WRAPPED_KEY_LEN_RANGE;

    struct km_wrapped_key head = {both->data, u->wrapping_key->len, u->request->param->bits / 8};
    struct km_wrapped_key tail = {both->data + head.len, both->len - head.len, permitted_len(u)};
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object kek = {p11, session, KM_NO_OBJECT};
    struct km_attrs kek_attrs = {.n = 0};

    describe_temporary(&kek_attrs, false /* wraps */);
    KM_TRY(km_library_unwrap(&p11->library, session, &oaep->mechanism, u->wrapping_key->handle,
                             head, kek_attrs, &kek.handle));
    return km_library_unwrap(&p11->library, session, &kwp, kek.handle, tail, *attrs, ret);
}

static CK_RV unwrap_in_hsm(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct unwrapping *u, enum km_key_disposition disposition,
                           CK_OBJECT_HANDLE *ret, struct km_error *error)
{
    struct km_wrapped_key wrapped = {u->request->data.data, u->request->data.len, permitted_len(u)};
    struct km_attrs attrs = {.n = 0};
    struct km_p11_mechanism translated;
    CK_RV rv;

    KM_TRY(km_p11_translate_wrapping(p11->library.conf, u->mech, u->request->param, &translated,
                                     error));

    km_key_template(p11->library.conf, u->request->metadata,
                    disposition == KM_DISPOSITION_KEEP /* token */, disposition, &attrs);

    km_p11_lock_objects(p11);
    if (u->mech->scheme == KM_MS_RSA_AES_WRAP)
        rv = unwrap_rsa_aes(p11, session, &translated, u, &attrs, ret);
    else
        rv = km_library_unwrap(&p11->library, session, &translated.mechanism,
                               u->wrapping_key->handle, wrapped, attrs, ret);
    km_p11_unlock_objects(p11);
    return rv;
}

/* Returns the length in bytes of a native secret key: as the HSM reports it, else as measured on a
 * temporary copy, else as expected. 0 if it is unknown. */
static CK_ULONG native_len(struct km_p11 *p11, CK_SESSION_HANDLE session,
                           const struct unwrapping *u, CK_OBJECT_HANDLE key)
{
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object copy = {p11, session, KM_NO_OBJECT};
    struct km_error ignored = {0};
    CK_ULONG len = reported_len(p11, session, key);

    /* If measure fails, it leaves `len` unchanged. */
    if (len == 0 &&
        unwrap_in_hsm(p11, session, u, KM_DISPOSITION_WRAP, &copy.handle, &ignored) == CKR_OK)
        measure(p11, session, copy.handle, &len);
    return len > 0 ? len : expected_len(u);
}

static CK_RV describe_native(struct km_p11 *p11, CK_SESSION_HANDLE session,
                             const struct unwrapping *u, CK_OBJECT_HANDLE key,
                             struct km_error *error)
{
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object signer = {p11, session, KM_NO_OBJECT};
    Kml__Metadata *metadata = u->request->metadata;

    if (metadata->class_ != CKO_PRIVATE_KEY)
        return describe_secret(p11, session, key, native_len(p11, session, u, key), metadata,
                               error);
    if (km_metadata_bool(metadata, CKA_SIGN, false))
        return describe_private(p11, session, key, metadata, error);

    /* The stored key may not sign, so unwrap a temporary copy that may. */
    KM_TRY(unwrap_in_hsm(p11, session, u, KM_DISPOSITION_TEST_AND_WRAP, &signer.handle, error));
    return describe_private(p11, session, signer.handle, metadata, error);
}

static CK_RV unwrap_into_record(struct km_p11 *p11, CK_SESSION_HANDLE session,
                                const struct unwrapping *u, CK_OBJECT_HANDLE key, Kml__Object *ret,
                                struct km_error *error)
{
    struct km_keyset set;

    if (!km_p11_get_keyset(p11, u->request->number, &set))
        return CKR_WRAPPING_KEY_HANDLE_INVALID;

    if (km_p11_is_native(p11))
        KM_TRY(describe_native(p11, session, u, key, error));
    else
        KM_TRY(describe_wrapped(p11, session, key, u->request->metadata, error));
    return km_p11_seal_and_test(p11, session, &set, u->request->metadata, key, ret);
}

static enum km_key_disposition disposition_of(const struct km_p11 *p11,
                                              const Kml__Metadata *metadata)
{
    if (km_p11_is_readable(metadata))
        return KM_DISPOSITION_READ;
    return km_p11_is_native(p11) ? KM_DISPOSITION_KEEP : KM_DISPOSITION_TEST_AND_WRAP;
}

static CK_RV unwrap(struct km_p11 *p11, void *arg)
{
    const struct unwrapping *u = arg;
    CK_SESSION_HANDLE session = u->session;
    struct km_p11_reply *ret = u->reply;
    struct km_error *error = &ret->error;
    enum km_key_disposition disposition = disposition_of(p11, u->request->metadata);
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object key = {p11, session, KM_NO_OBJECT};

    KM_TRY(unwrap_in_hsm(p11, session, u, disposition, &key.handle, error));
    if (disposition == KM_DISPOSITION_READ)
        return read_value(p11, session, key.handle, u->request->metadata->key_type,
                          &ret->message.data);

    KM_TRY(unwrap_into_record(p11, session, u, key.handle, &ret->object, error));
    if (disposition == KM_DISPOSITION_KEEP)
        key.handle = KM_NO_OBJECT; /* the record refers to it, so it is not destroyed */
    return CKR_OK;
}

/* The control for unwrap: wraps and unwraps a temporary key. */
static CK_RV unwrap_valid_key(struct km_p11 *p11, void *arg)
{
    CK_SESSION_HANDLE session = ((const struct unwrapping *)arg)->session;
    CK_MECHANISM kwp = {p11->library.conf->quirks.wrap_mechanism, NULL, 0};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object kek = {p11, session, KM_NO_OBJECT};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object key = {p11, session, KM_NO_OBJECT};
    KM_CLEANUP(km_temporary_destroy) struct km_hsm_object copy = {p11, session, KM_NO_OBJECT};
    uint8_t wrapped[AES_256_LEN + 2 * KM_SEMIBLOCK];
    CK_ULONG len = sizeof(wrapped);
    struct km_attrs attrs = {.n = 0};

    KM_TRY(generate_temporary(p11, session, AES_256_LEN, &kek.handle));
    KM_TRY(generate_temporary(p11, session, AES_256_LEN, &key.handle));
    KM_TRY(p11->library.f->C_WrapKey(session, &kwp, kek.handle, key.handle, wrapped, &len));

    describe_temporary(&attrs, false /* wraps */);
    return km_library_unwrap(&p11->library, session, &kwp, kek.handle,
                             (struct km_wrapped_key){wrapped, len, AES_256_LEN}, attrs,
                             &copy.handle);
}

enum km_backend_result km_p11_unwrap(struct km_p11 *p11, Kmh__Request *request,
                                     struct km_p11_reply *ret, struct km_error *error)
{
    const struct km_mech *mech = km_mech(request->mechanism);
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *wrapping_key = NULL;
    CK_SESSION_HANDLE session;

    /* describe_private finds the public key only for these types. */
    if (request->metadata->class_ == CKO_PRIVATE_KEY && request->metadata->key_type != CKK_RSA &&
        request->metadata->key_type != CKK_EC)
        return km_p11_refuse(CKR_TEMPLATE_INCONSISTENT,
                             "only RSA and EC private keys can be unwrapped into an HSM" KM_REMEDY
                             "use an unwrapping key of the built-in back end, or keymoot hsm adopt",
                             error);

    if (km_p11_is_readable(request->metadata) && p11->library.conf->quirks.is_always_sensitive)
        return km_p11_refuse(
            CKR_TEMPLATE_INCONSISTENT,
            "this HSM reveals no key's value, so it cannot unwrap a readable key" KM_REMEDY
            "set CKA_SENSITIVE, or use an unwrapping key of the built-in back end",
            error);
    if (!km_p11_is_readable(request->metadata) && !km_p11_can_store(p11, request->metadata, error))
        return KM_BE_UNSUPPORTED;

    KM_TRY(km_p11_load(p11, request->object, &wrapping_key, error));

    CK_RV rv = km_library_session_take(&p11->library, &session);
    if (rv != CKR_OK)
        return km_p11_map_error(p11, rv, "unwrapping a key", KM_BE_UNAVAILABLE, error);

    /* The trial covers the steps after the decryption too. Their errors depend on the plaintext, so
     * they must look like any other invalid input. */
    struct unwrapping u = {mech, wrapping_key, request, session, ret};
    rv = km_p11_try(p11,
                    &(struct km_p11_trial){unwrap, unwrap_valid_key, &u, CKR_WRAPPED_KEY_INVALID});
    km_library_session_release(&p11->library, session, rv);
    return km_p11_map_error(p11, rv, "unwrapping a key", KM_BE_REFUSED, error);
}
