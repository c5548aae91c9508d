/* SPDX-License-Identifier: Apache-2.0
 *
 * C_GetOperationState and C_SetOperationState (PKCS#11 v3.2 5.6), for digests only. OpenSSL
 * cannot export the state of a digest, so the saved state is the input so far, up to
 * KM_DIGEST_STATE_MAX bytes. It is portable and reveals nothing that the application did not
 * supply; a digest that contains a key cannot be saved. The format is:
 *
 *   "KMD1" | mechanism (8 bytes, little-endian) | token id | input | SHA-256 of the preceding
 *
 * The checksum detects damage. It need not prevent forgery, because a forged state is equivalent
 * to hashing a different message. Runs under the session's lock.
 */
#include "common/pkcs11/attr.h"
#include "common/util/sha256.h"
#include "module/api/guard.h"
#include "module/api/shared.h"
#include "module/core/operation_init.h"

#define MAGIC "KMD1"
#define MAGIC_LEN 4
#define TOKEN_ID_AT (MAGIC_LEN + sizeof(uint64_t))
#define HEADER_LEN (TOKEN_ID_AT + KM_ID_LEN)
#define SUM_LEN KM_SHA256_LEN

static CK_RV check_saveable(const struct km_session *session)
{
    bool is_other_active = false;

    for (int i = 0; i < KM_OPERATIONS; i++)
        is_other_active |= i != KM_OP_DIGEST && session->operations[i].is_active;
    KM_REQUIRE(!is_other_active, CKR_STATE_UNSAVEABLE);
    KM_REQUIRE(session->operations[KM_OP_DIGEST].is_active, CKR_OPERATION_NOT_INITIALIZED);
    KM_REQUIRE(!session->operations[KM_OP_DIGEST].is_unsaveable, CKR_STATE_UNSAVEABLE);
    return CKR_OK;
}

static CK_RV save(const struct km_session *session, const struct km_operation *op,
                  struct km_buffer *ret)
{
    uint8_t type[8];
    uint8_t sum[SUM_LEN];

    km_attr_put_u64(type, op->mech->type);
    KM_TRY(km_buffer_add(ret, MAGIC, MAGIC_LEN, SIZE_MAX));
    KM_TRY(km_buffer_add(ret, type, sizeof(type), SIZE_MAX));
    KM_TRY(km_buffer_add(ret, session->token->id, KM_ID_LEN, SIZE_MAX));
    KM_TRY(km_buffer_add(ret, op->text.data, op->text.len, SIZE_MAX));
    km_sha256(ret->data, ret->len, sum);
    return km_buffer_add(ret, sum, SUM_LEN, SIZE_MAX);
}

CK_RV C_GetOperationState(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pOperationState,
                          CK_ULONG_PTR pulOperationStateLen)
{
    KM_SESSION(session, hSession);
    const struct km_operation *op = &session->operations[KM_OP_DIGEST];
    KM_CLEANUP(km_buffer_free) struct km_buffer state = {0};

    KM_REQUIRE(pulOperationStateLen, CKR_ARGUMENTS_BAD);
    KM_TRY(check_saveable(session));
    if (!pOperationState)
        return km_copy_out(NULL, HEADER_LEN + op->text.len + SUM_LEN, NULL, pulOperationStateLen);

    KM_TRY(save(session, op, &state));
    return km_copy_out(state.data, state.len, pOperationState, pulOperationStateLen);
}

static CK_RV check_state(const struct km_session *session, const CK_BYTE *state, CK_ULONG len)
{
    uint8_t sum[SUM_LEN];

    KM_REQUIRE(len >= HEADER_LEN + SUM_LEN && len <= HEADER_LEN + KM_DIGEST_STATE_MAX + SUM_LEN,
               CKR_SAVED_STATE_INVALID);
    km_sha256(state, len - SUM_LEN, sum);
    KM_REQUIRE(memcmp(state + len - SUM_LEN, sum, SUM_LEN) == 0, CKR_SAVED_STATE_INVALID);
    KM_REQUIRE(memcmp(state, MAGIC, MAGIC_LEN) == 0, CKR_SAVED_STATE_INVALID);
    KM_REQUIRE(memcmp(state + TOKEN_ID_AT, session->token->id, KM_ID_LEN) == 0,
               CKR_SAVED_STATE_INVALID);
    return CKR_OK;
}

CK_RV C_SetOperationState(CK_SESSION_HANDLE hSession, CK_BYTE_PTR pOperationState,
                          CK_ULONG ulOperationStateLen, CK_OBJECT_HANDLE hEncryptionKey,
                          CK_OBJECT_HANDLE hAuthenticationKey)
{
    KM_SESSION(session, hSession);
    struct km_operation *op = &session->operations[KM_OP_DIGEST];
    CK_MECHANISM mechanism = {0};

    KM_REQUIRE(pOperationState, CKR_ARGUMENTS_BAD);
    KM_TRY(check_state(session, pOperationState, ulOperationStateLen));
    KM_REQUIRE(hEncryptionKey == CK_INVALID_HANDLE && hAuthenticationKey == CK_INVALID_HANDLE,
               CKR_KEY_NOT_NEEDED);

    for (int i = 0; i < KM_OPERATIONS; i++) /* a restored state replaces all operations */
        km_operation_end(&session->operations[i]);
    mechanism.mechanism = km_attr_get_u64(pOperationState + MAGIC_LEN);
    CK_RV rv = km_operation_begin(session, KM_OP_DIGEST, &mechanism, CK_INVALID_HANDLE);
    KM_REQUIRE(rv != CKR_MECHANISM_INVALID, CKR_SAVED_STATE_INVALID);
    KM_TRY(rv);
    if (ulOperationStateLen == HEADER_LEN + SUM_LEN) /* no input yet, so C_Digest is allowed */
        return CKR_OK;

    return km_digest_update(op, pOperationState + HEADER_LEN,
                            ulOperationStateLen - HEADER_LEN - SUM_LEN);
}
