/* SPDX-License-Identifier: Apache-2.0
 *
 * Tests a new record before it leaves the child process, because the original key or the old
 * record is destroyed afterwards. A private key signs and its public key verifies. A secret key
 * must compute the same result as the original. If the HSM cannot do that with the key, it is
 * only loaded; RFC 5649 unwrapping checks its integrity. Any thread.
 */
#include "server/backend/pkcs11/child/p11.h"

#include "common/util/array.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/object/metadata.h"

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

/* Verifies the record's tag and, unless `ret` is NULL, loads its key. */
static CK_RV load(struct km_p11 *p11, const Kml__Object *record, struct test_key *ret)
{
    KM_CLEANUP(km_message_freep) Kmh__Seal *seal = NULL;
    struct km_error error = {.rv = KM_CKR_RECORD_FAILED};
    struct km_keyset set;

    if (km_record_open(p11, record, &seal, &set, &error) != KM_BE_OK)
        return error.rv;
    if (!ret)
        return CKR_OK;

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
    return km_p11_verifies(p11, metadata, km_mech(test_mechanism(metadata)), &use, &signature)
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

    CK_RV rv =
        has_new_key_bytes ? compare(p11, record, predecessor, original) : load(p11, record, NULL);

    if (rv == CKR_OK)
        return CKR_OK;

    km_object_clear(record);

    /* km_p11_map_error names the last failed call, which must not be an unrelated one. */
    if (rv != km_refusal_last_rv())
        km_refusal_clear();
    return km_p11_is_input_error(p11, rv) ? KM_CKR_RECORD_FAILED : rv;
}
