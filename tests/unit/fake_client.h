/* SPDX-License-Identifier: Apache-2.0
 *
 * A replacement for the cluster client in unit tests of the module. An in-process token with an
 * AES key and a P-256 key pair answers the km_client_* calls. Tests can count the module's
 * requests and inject failures.
 */
#pragma once

#include "tests/unit/unit.h"

#include "common/client/client.h"
#include "common/pkcs11/attr.h"

#define FAKE_SLOT 7
#define FAKE_FREE_SLOT 9
#define FAKE_PIN "1234"

struct fake {
    unsigned calls[64]; /* by Kmw__Request__OpCase */
    _Atomic unsigned n_calls;
    unsigned n_disconnects;
    enum km_err failure; /* if set, the next call fails with this error */
    CK_RV refusal;       /* if set, the next reply has this return value */
    bool is_down;        /* every call fails with KM_ERR_TIMEOUT */
    uint64_t ticket;     /* the valid ticket; each login increments it */
    uint64_t token_version;
    uint64_t session; /* the valid client registration */
    Kmw__Change last_change;
    size_t use_len_max; /* the largest data field seen in a CryptoRequest */
    unsigned n_offers;  /* the number of entries in `offers`; 0 reports no mechanisms */
    Kmw__MechanismInfo offers[4];
    _Atomic unsigned n_tokens; /* the number of tokens listed, starting at FAKE_SLOT */
};
extern struct fake fake;

/* Resets the fake token and calls C_Initialize. */
void fake_start(void);

/* Calls C_Finalize. */
void fake_stop(void);

/* Opens a session on FAKE_SLOT. */
CK_SESSION_HANDLE fake_open(bool is_read_write);

/* Logs in as the user. */
void fake_login(CK_SESSION_HANDLE session);

/* Returns the object of `class`, and asserts that there is exactly one. */
CK_OBJECT_HANDLE fake_find(CK_SESSION_HANDLE session, CK_OBJECT_CLASS class);

/* Encrypts or decrypts with the token's AES-256 key, directly in OpenSSL. `cipher` is an OpenSSL
 * cipher name. Returns the output length. */
size_t fake_aes(const char *cipher, bool encrypt, bool pad, const uint8_t iv[16], const uint8_t *in,
                size_t len, uint8_t *out);
