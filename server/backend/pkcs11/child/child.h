/* SPDX-License-Identifier: Apache-2.0
 *
 * The child process of a server in which an HSM's library runs: what it crashes or overwrites is
 * not the server's. It is the same program, started as `PROGRAM --hsm-child N`, with N socket pairs
 * from descriptor 3 on. The first one is the server's keeper thread's, the last one the post's.
 * Those in between have trays (tray.h), whose memory is the descriptor behind them all.
 */
#ifndef KM_BACKEND_PKCS11_CHILD_CHILD_H
#define KM_BACKEND_PKCS11_CHILD_CHILD_H

#define KM_HSM_CHILD "--hsm-child"
#define KM_HSM_CHILD_FD 3

/* The child's main function, for every program that opens an HSM back end: NULL-terminated `argv`
 * as main got it. Returns the exit code, or -1: this is no child. */
int km_hsm_child(char **argv);

#endif
