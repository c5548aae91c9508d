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

static void unload(struct km_p11 *p11, struct test_key *key)
{
    if (key->is_temporary)
        km_object_destroy(&p11->library, key->handle);
    *key = (struct test_key){0};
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

    unload(p11, key);
    *key = (struct test_key){handle, true};
}

static CK_RV load_opened(struct km_p11 *p11, const Kml__Object *record, const struct km_keyset *set,
                         const Kmh__Seal *seal, struct test_key *ret)
{
    Kml__Metadata *metadata = km_metadata_unpack(record);

    if (!metadata)
        return CKR_HOST_MEMORY;

    CK_RV rv = km_p11_fetch(p11, set, metadata, seal, &ret->handle);
    if (rv == CKR_OK && ret->handle == KM_NO_OBJECT)
        rv = KM_CKR_RECORD_FAILED;

    ret->is_temporary = rv == CKR_OK && seal->form == KMH__SEAL__FORM__RFC5649;
    if (ret->is_temporary && test_mechanism(metadata) != 0 &&
        !km_metadata_bool(metadata, km_key_test_use(metadata), false))
        permit_test(p11, set, metadata, seal, ret);

    kml__metadata__free_unpacked(metadata, NULL);
    return rv;
}

/* Verifies the record's tag and, unless `ret` is NULL, loads its key. */
static CK_RV load(struct km_p11 *p11, const Kml__Object *record, struct test_key *ret)
{
    struct km_keyset set;
    Kmh__Seal *seal;
    struct km_error error = {.rv = KM_CKR_RECORD_FAILED};

    if (km_record_open(p11, record, &seal, &set, &error) != KM_BE_OK)
        return error.rv;

    CK_RV rv = ret ? load_opened(p11, record, &set, seal, ret) : CKR_OK;
    kmh__seal__free_unpacked(seal, NULL);
    return rv;
}

static CK_RV respond(struct km_p11 *p11, const Kml__Metadata *metadata, CK_OBJECT_HANDLE key,
                     uint8_t *challenge, struct response *ret)
{
    const CK_FUNCTION_LIST *f = p11->library.f;
    CK_MECHANISM mechanism = {test_mechanism(metadata), NULL, 0};
    bool signs = km_key_test_use(metadata) == CKA_SIGN;
    CK_SESSION_HANDLE session;

    KM_TRY(km_operation_session_take(&p11->library, &session));

    ret->len = sizeof(ret->data);
    CK_RV rv = (signs ? f->C_SignInit : f->C_EncryptInit)(session, &mechanism, key);
    if (rv == CKR_OK)
        rv = (signs ? f->C_Sign : f->C_Encrypt)(session, challenge, CHALLENGE_LEN, ret->data,
                                                &ret->len);

    km_operation_session_release(&p11->library, session, rv);
    return rv;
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
    Kml__Metadata *metadata = km_metadata_unpack(record);
    struct test_key old = {.handle = original};
    struct test_key key = {0};
    uint8_t challenge[CHALLENGE_LEN];
    CK_RV rv = CKR_HOST_MEMORY;

    if (metadata && RAND_bytes(challenge, sizeof(challenge)) == 1)
        rv = load(p11, record, &key);
    if (rv != CKR_OK || test_mechanism(metadata) == 0)
        goto out;
    /* A native record refers to the original object itself. */
    if (!key.is_temporary && key.handle == original)
        goto out;

    if (metadata->class_ == CKO_PRIVATE_KEY) {
        rv = test_private(p11, metadata, key.handle, challenge);
        goto out;
    }

    if (predecessor)
        rv = load(p11, predecessor, &old);
    if (rv == CKR_OK)
        rv = test_secret(p11, metadata, key.handle, old.handle, challenge);

out:
    unload(p11, &key);
    unload(p11, &old);
    kml__metadata__free_unpacked(metadata, NULL);
    return rv;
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
