/* SPDX-License-Identifier: Apache-2.0
 *
 * HSMs for tests. Each is a SoftHSMv2 token with its own configuration in a temporary directory.
 * The library runs in a child process of the test program, so main must begin with hsm_begin.
 */
#pragma once

#include "server/backend/pkcs11/child/child.h"
#include "server/backend/hsm.h"
#include "server/backend/pkcs11/ceremony/ceremony.h"
#include "tests/unit/wait.h"

#include <limits.h>

struct hsm {
    char dir[64];
    char pin[96];
    char so_pin[96];
    char variable[112];
    char real_library[PATH_MAX + 32];
    char settings[96];
    const char *environment[4];
    struct km_hsm_conf conf;
};

/* Call this first in main. Returns -1 to continue, or an exit code if this is a back end's child
 * process or SoftHSMv2 is not installed (77: skipped). */
int hsm_begin(char **argv);
/* Creates the token "hsm" with the PINs 12345678 (user) and 87654321 (SO). */
void softhsm_make(struct hsm *hsm);
/* Deletes the token's directory. */
void softhsm_remove(struct hsm *hsm);
/* Puts the fake HSM library in front of SoftHSMv2, without any setting. */
void fake_hsm_install(struct hsm *hsm);
/* Writes one of the settings in tests/support/fake_hsm/fake_hsm.h. It applies at once. */
void fake_hsm_set(const struct hsm *hsm, const char *name, const char *value);
/* Generates the first key set; fails the test on an error. */
void hsm_init(const struct hsm *hsm);
/* Opens the back end and waits until the HSM is up. */
struct km_backend *hsm_open(const struct hsm *hsm, struct km_backend *builtin);
/* Waits until the HSM is in `state`; fails the test after WAIT_TIMEOUT_MS. */
void hsm_wait(struct km_backend *backend, enum km_hsm_state state);
/* Signs a fixed digest and discards the signature. */
enum km_backend_result hsm_sign(struct km_backend *backend, const Kml__Object *key,
                                CK_MECHANISM_TYPE type, struct km_error *error);
