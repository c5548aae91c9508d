/* SPDX-License-Identifier: Apache-2.0
 *
 * Message digesting functions (PKCS#11 v3.2 5.12). Digests are computed in the module, under the
 * session's lock.
 */
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/local.h"
#include "module/core/operation_init.h"

CK_RV C_DigestInit(CK_SESSION_HANDLE hSession, CK_MECHANISM *pMechanism)
{
    KM_SESSION(session, hSession);
    return km_operation_begin(session, KM_OP_DIGEST, pMechanism, CK_INVALID_HANDLE);
}

/* Adds `data` and returns the digest. Nothing is added if `out` is NULL or too small. */
static CK_RV finish(struct km_operation *op, const CK_BYTE *data, CK_ULONG data_len, CK_BYTE *out,
                    CK_ULONG *out_len)
{
    uint8_t hash[EVP_MAX_MD_SIZE];
    const uint8_t *digest;
    size_t len = km_local_digest_len(op->mech->md);

    KM_REQUIRE(out_len, CKR_ARGUMENTS_BAD);
    KM_REQUIRE_BYTES(data, data_len);
    if (!out || *out_len < len)
        return km_copy_out(NULL, len, out, out_len);

    KM_TRY(km_message_add(op, data, data_len));
    KM_TRY(km_message_finish(op, NULL, 0, hash, &digest, &len));
    return km_copy_out(digest, len, out, out_len);
}

CK_RV C_Digest(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pData, CK_ULONG ulDataLen,
               CK_BYTE_PTR pDigest, CK_ULONG_PTR pulDigestLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_DIGEST);
    CK_RV rv = km_operation_check_single_part(op);

    if (rv == CKR_OK)
        rv = finish(op, pData, ulDataLen, pDigest, pulDigestLen);
    return km_operation_complete_call(op, rv, !pDigest);
}

/* The input is also buffered for C_GetOperationState, up to KM_DIGEST_STATE_MAX bytes. */
CK_RV km_digest_update(struct km_operation *op, const CK_BYTE *part, CK_ULONG len)
{
    if (part && !op->is_unsaveable &&
        km_buffer_add(&op->text, part, len, KM_DIGEST_STATE_MAX) != CKR_OK) {
        km_buffer_free(&op->text);
        op->is_unsaveable = true;
    }

    return km_message_update(op, part, len);
}

CK_RV C_DigestUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pPart, CK_ULONG ulPartLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_DIGEST);
    return km_digest_update(op, pPart, ulPartLen);
}

/* Only keys that the application may read can be digested. The digest of a sensitive key would
 * let it test guesses, and a digest state that contains such a key must not leave a server. */
CK_RV C_DigestKey(CK_SESSION_HANDLE hSession, CK_OBJECT_HANDLE hKey)
{
    KM_OPERATION(session, op, hSession, KM_OP_DIGEST);
    KM_CLEANUP(km_buffer_free) struct km_buffer value = {0};

    CK_RV rv = km_object_secret_value(session, hKey, &value);
    if (rv != CKR_OK)
        return km_operation_complete_call(op, rv, false /* stays_active */);

    km_buffer_free(&op->text);
    op->is_unsaveable = true; /* a saved state would contain the key */
    return km_message_update(op, value.data, value.len);
}

CK_RV C_DigestFinal(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pDigest, CK_ULONG_PTR pulDigestLen)
{
    KM_OPERATION(session, op, hSession, KM_OP_DIGEST);
    return km_operation_complete_call(op, finish(op, NULL, 0, pDigest, pulDigestLen), !pDigest);
}
