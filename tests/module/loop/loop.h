/* SPDX-License-Identifier: Apache-2.0
 *
 * Helpers for end-to-end tests that load the module as an application does and call it only
 * through its function list.
 *
 * The environment selects the module and the server: KEYMOOT_MODULE, KEYMOOT_CONF,
 * KEYMOOT_TOKEN, KEYMOOT_PIN and KEYMOOT_SO_PIN. tests/module/loop/run sets these variables, and
 * `contrib/quickstart env` prints them.
 */
#pragma once

#include "tests/unit/unit.h"

#include "common/pkcs11/cryptoki.h"

#include <openssl/evp.h>
#include <string.h>

/* The module's function list and the slot of the test token. Set by loop_setup(). */
extern CK_FUNCTION_LIST *F;
extern CK_SLOT_ID loop_slot;

/* Calls a PKCS#11 function and asserts that it returns `rv`. */
#define RV(call, rv) assert_int_equal(F->call, rv)
#define OK(call) RV(call, CKR_OK)

#define COUNT(array) (sizeof(array) / sizeof((array)[0]))
#define BYTES(text) (CK_BYTE *)(text), strlen(text)

/* cmocka group setup: loads and initializes the module, and finds the slot of $KEYMOOT_TOKEN. */
int loop_setup(void **state);

/* cmocka group teardown: finalizes and unloads the module. */
int loop_teardown(void **state);

/* Opens a session. `extra_flags` is added to CKF_SERIAL_SESSION. */
CK_SESSION_HANDLE loop_open(CK_FLAGS extra_flags);

/* Opens a read-write session and logs in as the user. */
CK_SESSION_HANDLE loop_login(void);

/* The user PIN ($KEYMOOT_PIN) and its length in bytes. */
CK_UTF8CHAR *loop_pin(void);
CK_ULONG loop_pin_len(void);

/* Generate a P-256 key pair, an RSA-2048 key pair or an AES-256 key. The private or secret key is
 * sensitive. If `on_token` is false, the keys are session objects. */
void loop_ec_pair(CK_SESSION_HANDLE s, const char *label, bool on_token,
                  CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret_private);
void loop_rsa_pair(CK_SESSION_HANDLE s, const char *label, bool on_token,
                   CK_OBJECT_HANDLE *ret_public, CK_OBJECT_HANDLE *ret_private);
CK_OBJECT_HANDLE loop_aes(CK_SESSION_HANDLE s, const char *label, bool on_token);

/* Imports `value` as a readable secret session key with CKA_DERIVE set. */
CK_OBJECT_HANDLE loop_import_secret(CK_SESSION_HANDLE s, CK_KEY_TYPE type, const void *value,
                                    CK_ULONG len);

/* Parses the object's CKA_PUBLIC_KEY_INFO. The caller frees the result. */
EVP_PKEY *loop_public_key(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE public);

/* Verifies a PKCS#11 signature with OpenSSL. `md` is NULL for algorithms without a separate hash.
 * A `salt_len` of 0 or more selects RSA-PSS. */
bool loop_openssl_verify(EVP_PKEY *key, const char *md, int salt_len, const CK_BYTE *data,
                         size_t len, const CK_BYTE *signature, size_t signature_len);

/* Signs and verifies in single-part and multi-part form, with length queries, and checks the
 * single-part signatures with OpenSSL. `expected_len` is the signature length in bytes. */
void loop_check_sign_verify(CK_SESSION_HANDLE s, CK_MECHANISM *m, CK_OBJECT_HANDLE public,
                            CK_OBJECT_HANDLE private, const char *md, int salt_len,
                            size_t expected_len);

/* Sends a signal to the server ($KEYMOOT_SERVER_PID), or skips the test if the variable is not
 * set. After SIGSTOP, waits until all of the server's threads have stopped, and after SIGCONT until
 * the module has noticed. */
void loop_signal_server(int signal_number);

/* Returns the number of visible objects with this label, up to 64. */
CK_ULONG loop_count(CK_SESSION_HANDLE s, const char *label);
