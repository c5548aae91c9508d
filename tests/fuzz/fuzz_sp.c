/* SPDX-License-Identifier: Apache-2.0
 *
 * Fuzzes the client side of the SP protocol below TLS: the greeting and the framing. The first
 * byte of the input selects the connection state. The rest is what the peer sends before it
 * closes.
 */
#include "tests/fuzz/fuzz.h"

#include "common/util/clock.h"
#include "common/wire/sp.h"
#include "tests/support/sp_exchange.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define REPLY_MAX 4096

void fuzz_seeds(void (*add)(const void *data, size_t len))
{
    uint8_t seed[64] = {1, 0, 0, 0,   0,   0,   0,   0,   14,  0x80,
                        0, 0, 1, 'k', 'e', 'y', 'm', 'o', 'o', 't'};

    add(seed, 20);
    seed[0] = 0;
    memcpy(seed + 1, km_sp_greeting_rep, KM_SP_GREETING_LEN);
    add(seed, 1 + KM_SP_GREETING_LEN);
    memset(seed + 1, 0xff, 8); /* the maximum frame length */
    seed[0] = 1;
    add(seed, 20);
    memset(seed + 1, 0, 8); /* an empty frame */
    add(seed, 9);

    fuzz_limit_time(250 /* ms */);
}

int fuzz_input(const uint8_t *data, size_t len)
{
    const uint8_t *reply = NULL;
    size_t reply_len = 0;
    enum km_err err = KM_OK;
    int ends[2];

    if (len == 0)
        return 0;

    assert(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
    struct km_sp sp = {.fd = ends[0],
                       .inode = km_socket_inode(ends[0]),
                       .state = data[0] & 1 ? KM_SP_OPEN : KM_SP_GREETING};
    len = len - 1 < 65536 ? len - 1 : 65536;
    assert(len == 0 || write(ends[1], data + 1, len) == (ssize_t)len);
    assert(shutdown(ends[1], SHUT_WR) == 0);

    for (int i = 0; i < 9 && err == KM_OK && sp.state == KM_SP_GREETING; i++)
        err = km_sp_advance(&sp);
    if (err == KM_OK && sp.state == KM_SP_OPEN)
        err = sp_exchange(&sp, km_sp_greeting_rep, KM_SP_GREETING_LEN, REPLY_MAX,
                          km_now_ms() + 1000, &reply, &reply_len);
    if (err == KM_OK && reply != NULL) {
        assert(reply_len <= REPLY_MAX);
        for (size_t i = 0; i < reply_len; i++) /* lets ASan check every byte */
            assert(reply[i] <= 255);
    }

    km_sp_close(&sp);
    close(ends[1]);
    return 0;
}
