/* SPDX-License-Identifier: Apache-2.0
 *
 * Hashes the message for signature mechanisms that include a hash. No state; any thread.
 */
#include "server/backend/builtin/crypto.h"

CK_RV km_use_input(const struct km_algorithms *crypto, const struct km_mech *mech,
                   const Kmw__CryptoRequest *use, uint8_t buffer[EVP_MAX_MD_SIZE],
                   const uint8_t **ret_data, size_t *ret_len)
{
    unsigned len = 0;

    *ret_data = use->data.data;
    *ret_len = use->data.len;
    if (mech->digest == CK_UNAVAILABLE_INFORMATION || use->data_is_digest)
        return CKR_OK;
    if (EVP_Digest(use->data.data, use->data.len, buffer, &len,
                   crypto->md[km_algorithms_hash_index(mech->digest)], NULL) != 1)
        return CKR_FUNCTION_FAILED;

    *ret_data = buffer;
    *ret_len = len;
    return CKR_OK;
}
