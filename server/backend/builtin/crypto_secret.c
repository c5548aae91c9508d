/* SPDX-License-Identifier: Apache-2.0
 *
 * Operations with secret keys: MACs, encryption and decryption. A cipher's output is wiped on
 * failure, so plaintext with a wrong tag or padding is never returned. No state; any thread.
 */
#include "server/backend/builtin/crypto.h"

#include "common/crypto/mac.h"

#include <stdlib.h>
#include <string.h>

CK_RV km_mac_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                 const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                 size_t *ret_len)
{
    const struct km_mac_job job = {.algorithms = crypto,
                                   .mech = mech,
                                   .m = use->mechanism,
                                   .key = key->raw.data,
                                   .key_len = key->raw.len,
                                   .data = use->data};
    uint8_t mac[KM_MAC_MAX];

    if (use->operation == KMW__CRYPTO_REQUEST__OPERATION__VERIFY)
        return km_mac_verify(&job, use->signature.data, use->signature.len);
    if (use->operation != KMW__CRYPTO_REQUEST__OPERATION__SIGN)
        return CKR_KEY_FUNCTION_NOT_PERMITTED;

    CK_RV rv = km_mac_sign(&job, mac, ret_len);
    if (rv == CKR_OK) {
        *ret = malloc(*ret_len);
        if (*ret)
            memcpy(*ret, mac, *ret_len);
        else
            rv = CKR_HOST_MEMORY;
    }

    km_wipe(mac, sizeof(mac));
    return rv;
}

CK_RV km_cipher_use(const struct km_algorithms *crypto, struct km_loaded_key *key,
                    const struct km_mech *mech, const Kmw__CryptoRequest *use, uint8_t **ret,
                    size_t *ret_len)
{
    struct km_symmetric_job job = {.algorithms = &crypto->symmetric,
                                   .mech = mech,
                                   .m = use->mechanism,
                                   .key = key->raw.data,
                                   .key_len = key->raw.len,
                                   .in = use->data.data,
                                   .len = use->data.len,
                                   .is_encrypt =
                                       use->operation == KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT,
                                   .is_part = use->is_part};
    size_t out_size = job.len + KM_SYMMETRIC_GROWTH;

    if (!job.is_encrypt && use->operation != KMW__CRYPTO_REQUEST__OPERATION__DECRYPT)
        return CKR_KEY_FUNCTION_NOT_PERMITTED;

    job.out = malloc(out_size);
    if (!job.out)
        return CKR_HOST_MEMORY;

    CK_RV rv = km_symmetric_run(&job);
    if (rv == CKR_OK) {
        *ret = job.out;
        *ret_len = job.out_len;
        return CKR_OK;
    }

    km_wipe(job.out, out_size);
    free(job.out);
    return rv;
}
