/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests a new record before it leaves the child process, because the original key or the old
 * record is destroyed afterwards. A private key signs and its public key verifies. A secret key
 * must compute the same result as the original. If the HSM cannot do that with the key, it is
 * only loaded; RFC 5649 unwrapping checks its integrity. On request, also checks that a stored
 * record works in this HSM. Any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/object/metadata.h"

#include <openssl/crypto.h>
#include <openssl/rand.h>

#define CHALLENGE_LEN 32

struct test_key {
    struct km_p11 *p11;
    CK_OBJECT_HANDLE handle;
    bool is_temporary;
};

struct response {
    uint8_t data[KM_RSA_BITS_MAX / 8];
    CK_ULONG len;
};

/* True if the public key in `metadata` verifies `signature` over the data of `signed_use`. */
static bool verifies(struct km_p11 *p11, const Kml__Metadata *metadata, const struct km_mech *mech,
                     const Kmw__CryptoRequest *signed_use, const ProtobufCBinaryData *signature)
{
    KM_CLEANUP(km_loaded_key_releasep) struct km_loaded_key *public = NULL;
    Kmw__CryptoRequest use = *signed_use;

    if (km_public_key_load(metadata, &public) != KM_OK)
        return false;

    use.operation = KMW__CRYPTO_REQUEST__OPERATION__VERIFY;
    use.signature = *signature;

    if (metadata->key_type == CKK_RSA)
        return km_rsa_use(&p11->crypto, public, mech, &use, NULL, NULL) == CKR_OK;
    if (metadata->key_type == CKK_EC)
        return km_ec_use(&p11->crypto, public, mech, &use, NULL, NULL) == CKR_OK;
    return km_message_use(&p11->crypto, public, mech, &use, NULL, NULL) == CKR_OK;
}

/* --- testing a new record --- */

/* Returns 0 for a key that can only be loaded. */
static CK_MECHANISM_TYPE test_mechanism(const Kml__Metadata *metadata)
{
    switch (metadata->key_type) {
    case CKK_AES:
        return CKM_AES_ECB;
    case CKK_RSA:
        return CKM_RSA_PKCS;
    case CKK_EC:
        return CKM_ECDSA;
    case CKK_EC_EDWARDS:
        return CKM_EDDSA;
    default:
        return metadata->class_ == CKO_SECRET_KEY ? CKM_SHA256_HMAC : 0;
    }
}

/* True if `rv` means that the HSM does not offer or permit the test for such a key. */
static bool is_untestable(CK_RV rv)
{
    return rv == CKR_KEY_FUNCTION_NOT_PERMITTED || rv == CKR_KEY_SIZE_RANGE ||
           rv == CKR_KEY_TYPE_INCONSISTENT || km_fault_of(rv) == KM_FAULT_UNSUPPORTED ||
           km_fault_of(rv) == KM_FAULT_DENIED;
}

static void unload(const struct test_key *key)
{
    if (key->is_temporary)
        km_object_destroy(&key->p11->library, key->handle);
}

/* Unwraps the key again, permitting only the test's operation. Keeps `key` if the HSM refuses. */
static void permit_test(struct km_p11 *p11, const struct km_keyset *set, Kml__Metadata *metadata,
                        const Kmh__Seal *seal, struct test_key *key)
{
    static const CK_ATTRIBUTE_TYPE uses[] = {CKA_DECRYPT, CKA_SIGN,   CKA_VERIFY,
                                             CKA_WRAP,    CKA_UNWRAP, CKA_DERIVE};
    static const CK_BBOOL yes = CK_TRUE;
    CK_OBJECT_HANDLE handle;

    for (size_t i = 0; i < KM_COUNT(uses); i++)
        km_metadata_remove(metadata, uses[i]);
    if (km_metadata_put(metadata, km_key_test_use(metadata), &yes, sizeof(yes)) != KM_OK ||
        km_p11_fetch(p11, set, metadata, seal, &handle) != CKR_OK)
        return;

    unload(key);
    key->handle = handle;
}

/* Verifies the record's tag. The caller frees `*ret_seal`. */
static CK_RV authenticate(struct km_p11 *p11, const Kml__Object *record, Kmh__Seal **ret_seal,
                          struct km_keyset *ret_set)
{
    struct km_error error = {.rv = KM_CKR_RECORD_FAILED};

    return km_record_open(p11, record, ret_seal, ret_set, &error) == KM_BE_OK ? CKR_OK : error.rv;
}

static CK_RV load(struct km_p11 *p11, const Kml__Object *record, struct test_key *ret)
{
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    struct km_keyset set;

    KM_TRY(authenticate(p11, record, &seal, &set));

    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(record);
    if (!metadata)
        return CKR_HOST_MEMORY;

    KM_TRY(km_p11_fetch(p11, &set, metadata, seal, &ret->handle));
    if (ret->handle == KM_NO_OBJECT)
        return KM_CKR_RECORD_FAILED;

    ret->is_temporary = seal->form == KMH__SEAL__FORM__RFC5649;
    if (ret->is_temporary && test_mechanism(metadata) != 0 &&
        !km_metadata_bool(metadata, km_key_test_use(metadata), false))
        permit_test(p11, &set, metadata, seal, ret);
    return CKR_OK;
}

static CK_RV respond(struct km_p11 *p11, const Kml__Metadata *metadata, CK_OBJECT_HANDLE key,
                     uint8_t *challenge, struct response *ret)
{
    ret->len = sizeof(ret->data);
    return km_p11_compute(p11, km_key_test_use(metadata), test_mechanism(metadata), key,
                          km_bytes(challenge, CHALLENGE_LEN), ret->data, &ret->len);
}

static CK_RV test_secret(struct km_p11 *p11, const Kml__Metadata *metadata, CK_OBJECT_HANDLE key,
                         CK_OBJECT_HANDLE original, uint8_t *challenge)
{
    struct response expected;
    struct response actual;

    CK_RV rv = respond(p11, metadata, original, challenge, &expected);

    if (rv != CKR_OK)
        return is_untestable(rv) ? CKR_OK : rv;

    KM_TRY(respond(p11, metadata, key, challenge, &actual));
    if (actual.len != expected.len || CRYPTO_memcmp(actual.data, expected.data, actual.len) != 0)
        return KM_CKR_RECORD_FAILED;

    return CKR_OK;
}

static CK_RV test_private(struct km_p11 *p11, const Kml__Metadata *metadata, CK_OBJECT_HANDLE key,
                          uint8_t *challenge)
{
    Kmw__Mechanism param = KMW__MECHANISM__INIT;
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    struct response response;

    CK_RV rv = respond(p11, metadata, key, challenge, &response);

    if (rv != CKR_OK)
        return is_untestable(rv) ? CKR_OK : rv;

    const ProtobufCBinaryData signature = km_bytes(response.data, response.len);
    use.mechanism = &param;
    use.data = km_bytes(challenge, CHALLENGE_LEN);
    return verifies(p11, metadata, km_mech(test_mechanism(metadata)), &use, &signature)
               ? CKR_OK
               : KM_CKR_RECORD_FAILED;
}

static CK_RV compare(struct km_p11 *p11, const Kml__Object *record, const Kml__Object *predecessor,
                     CK_OBJECT_HANDLE original)
{
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(record);
    KM_CLEANUP(unload) struct test_key old = {.p11 = p11, .handle = original};
    KM_CLEANUP(unload) struct test_key key = {.p11 = p11};
    uint8_t challenge[CHALLENGE_LEN];

    if (!metadata || RAND_bytes(challenge, sizeof(challenge)) != 1)
        return CKR_HOST_MEMORY;

    KM_TRY(load(p11, record, &key));
    if (test_mechanism(metadata) == 0)
        return CKR_OK;
    /* A native record refers to the original object itself, so there is nothing to compare. */
    if (!key.is_temporary && key.handle == original)
        return CKR_OK;
    if (metadata->class_ == CKO_PRIVATE_KEY)
        return test_private(p11, metadata, key.handle, challenge);

    if (predecessor)
        KM_TRY(load(p11, predecessor, &old));
    return test_secret(p11, metadata, key.handle, old.handle, challenge);
}

CK_RV km_record_test(struct km_p11 *p11, Kml__Object *record, const Kml__Object *predecessor,
                     CK_OBJECT_HANDLE original)
{
    bool has_new_key_bytes = predecessor || original != KM_NO_OBJECT;
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    struct km_keyset set;
    CK_RV rv;

    if (has_new_key_bytes)
        rv = compare(p11, record, predecessor, original);
    else
        rv = authenticate(p11, record, &seal, &set);
    if (rv == CKR_OK)
        return CKR_OK;

    km_object_clear(record);

    /* km_p11_map_error names the last failed call, which must not be an unrelated one. */
    if (rv != km_refusal_last_rv())
        km_refusal_clear();

    bool is_refused = km_fault_of(rv) == KM_FAULT_INPUT ||
                      (km_fault_of(rv) == KM_FAULT_AMBIGUOUS && km_p11_is_healthy(p11));
    return is_refused ? KM_CKR_RECORD_FAILED : rv;
}

/* --- checking a stored record --- */

/* Returns the mechanism with which the key signs a nonce, or NULL if it can only be loaded. */
static const struct km_mech *signing_mech(const Kml__Metadata *metadata)
{
    if (metadata->class_ != CKO_PRIVATE_KEY || !km_metadata_bool(metadata, CKA_SIGN, false))
        return NULL;
    if (metadata->key_type == CKK_RSA)
        return km_mech(CKM_SHA256_RSA_PKCS);
    return km_mech(metadata->key_type == CKK_EC ? CKM_ECDSA_SHA256 : CKM_EDDSA);
}

enum km_backend_result km_p11_check_key(struct km_p11 *p11, Kmh__Request *request,
                                        struct km_p11_reply *ret, struct km_error *error)
{
    static Kmw__Mechanism plain = KMW__MECHANISM__INIT;
    KM_CLEANUP(km_message_freep) Kml__Metadata *metadata = km_metadata_unpack(request->object);
    struct km_loaded_key *key = NULL;
    Kmw__CryptoRequest use = KMW__CRYPTO_REQUEST__INIT;
    uint8_t nonce[CHALLENGE_LEN];

    if (!metadata)
        return KM_BE_NO_MEMORY;

    km_key_cache_evict(p11->cache, request->object); /* the record must be loaded afresh */
    KM_TRY(km_p11_load(p11, request->object, &key, error));
    km_loaded_key_release(key);

    /* Loading an adopted key has already verified its content. */
    const struct km_mech *mech = signing_mech(metadata);
    if (!mech || km_hsm_is_adopted(request->object) || RAND_bytes(nonce, sizeof(nonce)) != 1)
        return KM_BE_OK;

    use.mechanism = &plain;
    use.data = km_bytes(nonce, sizeof(nonce));
    request->use = &use;
    request->mechanism = mech->type;
    enum km_backend_result result = km_p11_use(p11, request, ret, error);
    request->use = NULL;

    /* The input is valid, so this is a refusal, unless a native key is still being cloned. */
    if (result == KM_BE_ARG && !km_p11_is_native(p11))
        return km_p11_report_refusal(p11, km_refusal_last_rv(), "using a key", false /* can_wait */,
                                     error);
    if (result != KM_BE_OK || verifies(p11, metadata, mech, &use, &ret->message.data))
        return result;

    km_error_set(error, "the key in the HSM does not match its record");
    return KM_BE_BAD_RECORD;
}
