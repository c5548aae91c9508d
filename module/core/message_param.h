/* SPDX-License-Identifier: Apache-2.0
 *
 * The per-message parameter of C_EncryptMessage and C_DecryptMessage, in a form that is the same
 * for all mechanisms. The pointers refer to the application's memory.
 */
#pragma once

#include "module/core/operation.h"

struct km_message_param {
    CK_BYTE *iv;
    size_t iv_len;
    size_t fixed_bits; /* leading bits of the IV that a generator must not change */
    CK_GENERATOR_FUNCTION generator;
    CK_BYTE *tag;
    size_t tag_len;
    size_t data_len; /* CCM: bytes of text */
};

/* Checks the mechanism given to C_MessageEncryptInit or C_MessageDecryptInit. Errors:
 * CKR_MECHANISM_INVALID if it has no per-message parameter, CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_message_param_check(const CK_MECHANISM *mechanism);

/* Validates the application's parameter and fills `ret`. Errors: CKR_MECHANISM_PARAM_INVALID. */
CK_RV km_message_param_read(const struct km_mech *mech, const void *param, CK_ULONG param_len,
                            struct km_message_param *ret);

/* True if a server can generate this IV of `len` bytes. It must be entirely random. */
bool km_param_is_server_iv(CK_GENERATOR_FUNCTION generator, size_t len, size_t fixed_bits);

/* Builds the wire mechanism for one message, with its IV and associated data. When encrypting,
 * the IV is generated if the application asked for that. The caller frees `*ret` with
 * kmw__mechanism__free_unpacked. Errors: CKR_KEY_EXHAUSTED if the counter has run out,
 * CKR_MECHANISM_PARAM_INVALID, CKR_HOST_MEMORY. */
CK_RV km_message_param_to_wire(struct km_operation *op, const struct km_message_param *param,
                               bool is_encrypting, const CK_BYTE *aad, CK_ULONG aad_len,
                               Kmw__Mechanism **ret);
