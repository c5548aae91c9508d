/* SPDX-License-Identifier: Apache-2.0
 *
 * Dual-function cryptographic functions (PKCS#11 v3.2 5.17), which feed the same data to two
 * active operations. The cipher runs first. After a size query or an error, the other operation
 * receives no data. Runs under the session's lock.
 */
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/cipher.h"

static CK_RV feed(struct km_operation *op, const CK_BYTE *data, CK_ULONG len)
{
    return op->kind == KM_OP_DIGEST ? km_digest_update(op, data, len)
                                    : km_message_update(op, data, len);
}

static bool do_overlap(const CK_BYTE *a, size_t a_len, const CK_BYTE *b, size_t b_len)
{
    return a && b && (uintptr_t)a < (uintptr_t)b + b_len && (uintptr_t)b < (uintptr_t)a + a_len;
}

/* Checks that both operations are active before either is changed. */
static CK_RV find_both(struct km_session *session, enum km_operation_kind cipher_kind,
                       enum km_operation_kind kind, struct km_operation **ret_cipher,
                       struct km_operation **ret_op)
{
    *ret_cipher = &session->operations[cipher_kind];
    *ret_op = &session->operations[kind];
    KM_REQUIRE((*ret_cipher)->is_active && (*ret_op)->is_active, CKR_OPERATION_NOT_INITIALIZED);

    /* An operation of C_VerifySignatureInit accepts only its own functions. */
    KM_REQUIRE(!(*ret_op)->has_signature, CKR_OPERATION_NOT_INITIALIZED);
    return CKR_OK;
}

static CK_RV update_and_encrypt(CK_SESSION_HANDLE handle, enum km_operation_kind kind,
                                const CK_BYTE *in, CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_SESSION(session, handle);
    struct km_operation *cipher = NULL;
    struct km_operation *op = NULL;
    KM_CLEANUP(km_buffer_free) struct km_buffer copy = {0};

    KM_TRY(find_both(session, KM_OP_ENCRYPT, kind, &cipher, &op));

    /* Keep a copy of the input if the ciphertext may overwrite it. */
    if (in_len <= KM_BUFFERED_MAX && do_overlap(in, in_len, out, cipher->text.len + in_len))
        KM_TRY(km_buffer_add(&copy, in, in_len, KM_BUFFERED_MAX));

    KM_TRY(km_cipher_update(session, cipher, in, in_len, out, out_len));
    if (!out)
        return CKR_OK;
    return feed(op, copy.data ? copy.data : in, in_len);
}

static CK_RV decrypt_and_update(CK_SESSION_HANDLE handle, enum km_operation_kind kind,
                                const CK_BYTE *in, CK_ULONG in_len, CK_BYTE *out, CK_ULONG *out_len)
{
    KM_SESSION(session, handle);
    struct km_operation *cipher = NULL;
    struct km_operation *op = NULL;

    KM_TRY(find_both(session, KM_OP_DECRYPT, kind, &cipher, &op));
    KM_TRY(km_cipher_update(session, cipher, in, in_len, out, out_len));
    return out ? feed(op, out, *out_len) : CKR_OK;
}

CK_RV C_DigestEncryptUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pPart, CK_ULONG ulPartLen,
                            CK_BYTE_PTR pEncryptedPart, CK_ULONG_PTR pulEncryptedPartLen)
{
    return update_and_encrypt(hSession, KM_OP_DIGEST, pPart, ulPartLen, pEncryptedPart,
                              pulEncryptedPartLen);
}

CK_RV C_SignEncryptUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pPart, CK_ULONG ulPartLen,
                          CK_BYTE_PTR pEncryptedPart, CK_ULONG_PTR pulEncryptedPartLen)
{
    return update_and_encrypt(hSession, KM_OP_SIGN, pPart, ulPartLen, pEncryptedPart,
                              pulEncryptedPartLen);
}

CK_RV C_DecryptDigestUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pEncryptedPart,
                            CK_ULONG ulEncryptedPartLen, CK_BYTE_PTR pPart, CK_ULONG_PTR pulPartLen)
{
    return decrypt_and_update(hSession, KM_OP_DIGEST, pEncryptedPart, ulEncryptedPartLen, pPart,
                              pulPartLen);
}

CK_RV C_DecryptVerifyUpdate(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pEncryptedPart,
                            CK_ULONG ulEncryptedPartLen, CK_BYTE_PTR pPart, CK_ULONG_PTR pulPartLen)
{
    return decrypt_and_update(hSession, KM_OP_VERIFY, pEncryptedPart, ulEncryptedPartLen, pPart,
                              pulPartLen);
}
