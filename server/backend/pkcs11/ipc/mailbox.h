/* SPDX-License-Identifier: Apache-2.0
 *
 * A short cut beside a socket pair whose two ends speak in turn: who expects a message at once
 * watches a tray in shared memory, and gets it there without a system call. Whoever is not watching
 * gets his on the socket, which also stays the way to sleep and to hear of the other's end. One
 * thread at each end; neither believes what the other wrote.
 */
#ifndef KM_BACKEND_PKCS11_IPC_MAILBOX_H
#define KM_BACKEND_PKCS11_IPC_MAILBOX_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define KM_TRAY_MAX 4088 /* bytes of a message */

/* One end's view of a pair's two trays. All zero: it has none, and every message takes the socket.
 */
struct km_trays {
    struct km_tray *in, *out;
    unsigned back_off; /* messages that are not watched for after the next watch in vain */
    unsigned skips;    /* of those, still to come */
};

/* The memory for `n` pairs, whose size nobody can change: a descriptor for the caller to close, or
 * -1 with errno. */
int km_trays_make(unsigned n);
/* Maps those of pair `index`; `memory` is borrowed. Where that fails, this end has none. */
void km_trays_init(struct km_trays *trays, int memory, unsigned index, bool is_child);
/* Unmaps them. */
void km_trays_fini(struct km_trays *trays);

/* Hands a copy of the message to the other end. False: it is not watching, or `len` is more than
 * KM_TRAY_MAX; the caller uses the socket. */
bool km_trays_put(struct km_trays *trays, const uint8_t *message, size_t len);
/* Keeps this core for up to 150 us, until the next message is there; moves it to `ret` and returns
 * its length. 0: it comes on the socket. */
size_t km_trays_watch(struct km_trays *trays, uint8_t ret[KM_TRAY_MAX]);

#endif
