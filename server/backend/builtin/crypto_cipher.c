/* SPDX-License-Identifier: Apache-2.0
 *
 * Encryption and decryption with secret keys. The output is wiped on failure, so plaintext with a
 * wrong tag or padding is never returned. No state; any thread.
 */
#include "server/backend/builtin/crypto.h"

#include <stdlib.h>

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
