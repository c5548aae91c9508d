/* SPDX-License-Identifier: Apache-2.0
 *
 * Keys and objects for the test cases. A failure in these functions fails the current case.
 */
#pragma once

#include "tests/module/conform/conform.h"

/* True if the token supports the mechanism with all of `flags`. */
bool has_mechanism(CK_MECHANISM_TYPE type, CK_FLAGS flags);
/* Skips the case unless has_mechanism() is true. */
void require_mechanism(const char *name, CK_MECHANISM_TYPE type, CK_FLAGS flags);
#define REQUIRE(type, flags) require_mechanism(#type, type, flags)

/* Flags for secret_key(), which creates a 32-byte key with exactly the given usages. By default
 * it is a private, extractable AES session object. */
#define MAY_ENCRYPT 1UL /* and decrypt */
#define MAY_SIGN 2UL    /* and verify */
#define MAY_WRAP 4UL    /* and unwrap */
#define MAY_DERIVE 8UL
#define IS_GENERIC 16UL
#define IS_SENSITIVE 32UL
#define IS_UNEXTRACTABLE 64UL
#define IS_PUBLIC 128UL
#define ON_TOKEN 256UL
CK_OBJECT_HANDLE secret_key(CK_SESSION_HANDLE s, CK_ULONG usages);
/* Returns the public or private key of a pair on the token: CKK_RSA (2048 bits; sign, encrypt)
 * or CKK_EC (P-256; sign, derive). The user must be logged in. */
CK_OBJECT_HANDLE pair_key(CK_SESSION_HANDLE s, CK_KEY_TYPE type, CK_OBJECT_CLASS half);
struct key_pair {
    CK_OBJECT_HANDLE public;
    CK_OBJECT_HANDLE private;
};
/* Returns the pair with CKA_ID `id`, calling `make` first if it does not exist. `make` must create
 * token objects with that ID and the label "conform". */
struct key_pair find_or_make_pair(CK_SESSION_HANDLE s, const char *id,
                                  void (*make)(CK_SESSION_HANDLE s, const char *id));
/* Creates a data object with the label "conform" and the value "value". */
CK_OBJECT_HANDLE data_object(CK_SESSION_HANDLE s, bool is_on_token, bool is_private);
/* Destroys the token objects that these functions created. */
void keys_destroy(CK_SESSION_HANDLE s);
