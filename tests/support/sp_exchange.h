/* SPDX-License-Identifier: Apache-2.0
 *
 * A whole exchange on an SP connection, for tests that speak the protocol themselves.
 */
#pragma once

#include "common/wire/sp.h"

/* Calls km_sp_send and then km_sp_receive. */
static inline enum km_err sp_exchange(struct km_sp *sp, const uint8_t *data, size_t len,
                                      size_t reply_max, int64_t deadline, const uint8_t **ret,
                                      size_t *ret_len)
{
    enum km_err err = km_sp_send(sp, data, len, deadline);

    return err != KM_OK ? err : km_sp_receive(sp, reply_max, deadline, ret, ret_len);
}
