/* SPDX-License-Identifier: Apache-2.0
 *
 * Hashes the message for signature mechanisms that include a hash. No state; any thread.
 */
#include "server/backend/builtin/crypto.h"

#include "common/wire/message.h"

CK_RV km_use_input(const struct km_algorithms *crypto, const struct km_mech *mech,
                   const Kmw__CryptoRequest *use, uint8_t buffer[EVP_MAX_MD_SIZE],
                   ProtobufCBinaryData *ret)
{
    unsigned len = 0;

    *ret = use->data.len > 0 ? use->data : km_bytes(buffer, 0);
    if (mech->digest == CK_UNAVAILABLE_INFORMATION || use->data_is_digest)
        return CKR_OK;
    if (EVP_Digest(use->data.data, use->data.len, buffer, &len,
                   crypto->md[km_algorithms_hash_index(mech->digest)], NULL) != 1)
        return CKR_FUNCTION_FAILED;

    *ret = km_bytes(buffer, len);
    return CKR_OK;
}
