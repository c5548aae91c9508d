/* SPDX-License-Identifier: Apache-2.0
 *
 * EdDSA, ML-DSA and SLH-DSA with loaded keys. common/crypto/signature.c implements the schemes. No
 * state; any thread.
 */
#include "server/backend/builtin/crypto.h"

#include "common/crypto/signature.h"
#include "common/util/try.h"

CK_RV km_message_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                     const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                     size_t *ret_len)
{
    uint8_t digest[EVP_MAX_MD_SIZE];
    ProtobufCBinaryData input;

    KM_TRY(km_use_input(crypto, mech, use, digest, &input));

    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__SIGN)
        return km_signature_sign(key->pkey, key->param_set, mech, use->mechanism, input.data,
                                 input.len, ret, ret_len);
    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        return km_signature_verify(NULL, key->pkey, key->param_set, mech, use->mechanism,
                                   input.data, input.len, use->signature.data, use->signature.len);

    return CKR_KEY_FUNCTION_NOT_PERMITTED;
}
