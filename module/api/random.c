/* SPDX-License-Identifier: Apache-2.0
 *
 * Random number generation (PKCS#11 v2.40 5.16). A server's back end generates the bytes. Runs
 * under the session's lock.
 */
#include "module/api/guard.h"
#include "module/core/remote.h"

#define CHUNK (32u * 1024)

/* The seed is discarded: the servers' generators need none, and serve other clients too. It is not
 * refused, because applications that were written for SoftHSMv2 do not expect that. */
CK_RV C_SeedRandom(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pSeed, CK_ULONG ulSeedLen)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE_BYTES(pSeed, ulSeedLen);
    return CKR_OK;
}

static CK_RV fill(struct km_session *session, CK_BYTE *out, size_t len)
{
    Kmw__Random op = KMW__RANDOM__INIT;
    Kmw__Request request = km_request_of(&op.base);
    KM_CLEANUP(km_message_freep) Kmw__Reply *reply = NULL;

    op.len = (uint32_t)len;
    KM_TRY(km_remote_call(session->token, &request, KM_REMOTE_READ, KMW__REPLY__RESULT_RANDOM,
                          &reply));
    KM_REQUIRE(reply->random->data.len == len, CKR_DEVICE_ERROR);

    memcpy(out, reply->random->data.data, len);
    km_wipe(reply->random->data.data, len);
    return CKR_OK;
}

CK_RV C_GenerateRandom(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pRandomData, CK_ULONG ulRandomLen)
{
    KM_SESSION(session, hSession);
    KM_REQUIRE_BYTES(pRandomData, ulRandomLen);

    while (ulRandomLen > 0) {
        size_t len = ulRandomLen < CHUNK ? ulRandomLen : CHUNK;
        KM_TRY(fill(session, pRandomData, len));
        pRandomData += len;
        ulRandomLen -= len;
    }

    return CKR_OK;
}
