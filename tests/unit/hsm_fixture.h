/* SPDX-License-Identifier: Apache-2.0
 *
 * HSMs for tests: SoftHSMv2, each with a token folder and a configuration of its own in a
 * throw-away folder. The library runs in a child process of the test, which therefore begins its
 * main function with km_hsm_child.
 */
#ifndef KM_TESTS_UNIT_HSM_FIXTURE_H
#define KM_TESTS_UNIT_HSM_FIXTURE_H

#include "server/backend/pkcs11/child/child.h"
#include "server/backend/pkcs11/parent/hsm.h"
#include "tests/unit/wait.h"

struct hsm {
    char dir[64], pin[96], so_pin[96], variable[112];
    const char *environment[4];
    struct km_hsm_conf conf;
};

/* The first thing in main: -1, or the exit code, since this is the child process of a back end, or
 * there is no SoftHSMv2 here (77: skipped). */
int hsm_begin(char **argv);
/* A new token "hsm" with the PINs 12345678 (user) and 87654321 (SO). */
void softhsm_make(struct hsm *hsm);
void softhsm_remove(struct hsm *hsm);
/* Another library in front of SoftHSMv2: tests/unit/bad_hsm.c. */
void softhsm_through(struct hsm *hsm, const char *library, const char *variable);
/* Opens the back end and waits until the HSM is up. */
struct km_backend *hsm_open(const struct hsm *hsm, struct km_backend *builtin);
/* Waits until the HSM is in `state`; fails the test after WAIT_TIMEOUT_MS. */
void hsm_wait(struct km_backend *backend, enum km_hsm_state state);
/* One signature over a fixed digest, which is thrown away. */
enum km_backend_result hsm_sign(struct km_backend *backend, const Kml__Object *key,
                                CK_MECHANISM_TYPE type, struct km_error *error);

#endif
