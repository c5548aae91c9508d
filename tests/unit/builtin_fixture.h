/* SPDX-License-Identifier: Apache-2.0
 *
 * The fixture for tests of a back end: creates keys, uses them, and checks the results with
 * OpenSSL.
 */
#pragma once

#include "tests/unit/tmpl.h"

#include "server/backend/backend.h"

#include <openssl/evp.h>
#include <string.h>

extern struct km_backend *backend;

/* The inputs and the output of use_key. */
struct call {
    CK_MECHANISM_TYPE type;
    Kmw__CryptoRequest__Operation op;
    Kmw__Mechanism mechanism;
    ProtobufCBinaryData data;
    ProtobufCBinaryData signature;
    bool data_is_digest;
    bool is_part;
    uint8_t *out;
    size_t out_len;
};

#define BYTES(p, n) ((ProtobufCBinaryData){n, (uint8_t *)(p)})
#define TEXT(s) BYTES(s, sizeof(s) - 1)
#define SIGN KMW__CRYPTO_REQUEST__OPERATION__SIGN
#define VERIFY KMW__CRYPTO_REQUEST__OPERATION__VERIFY
#define ENCRYPT KMW__CRYPTO_REQUEST__OPERATION__ENCRYPT
#define DECRYPT KMW__CRYPTO_REQUEST__OPERATION__DECRYPT

/* Opens a built-in back end whose master key is `byte` repeated 32 times. */
struct km_backend *open_with(uint8_t byte);

/* Frees the fields of `object` and reinitializes it. */
void object_free(Kml__Object *object);

/* Unpacks the metadata of a record. The caller frees it. */
Kml__Metadata *metadata_of(const Kml__Object *object);

/* Each of these builds one request and returns the result of km_backend_call on `at`. A secret key
 * has no `public_metadata` and no `ret_public`. `derivation` lacks only its metadata. */
enum km_backend_result request_generate(struct km_backend *at, const struct km_mech *mech,
                                        Kml__Metadata *public_metadata, Kml__Metadata *metadata,
                                        Kml__Object *ret_public, Kml__Object *ret,
                                        struct km_error *error);
enum km_backend_result request_use(struct km_backend *at, const Kml__Object *key,
                                   const struct km_mech *mech, Kmw__CryptoRequest *use,
                                   ProtobufCBinaryData *ret, struct km_error *error);
enum km_backend_result request_derive(struct km_backend *at, const Kmh__Request *derivation,
                                      Kml__Metadata *metadata, Kml__Object *ret,
                                      struct km_error *error);
enum km_backend_result request_wrap(struct km_backend *at, const Kml__Object *with,
                                    const Kml__Object *key, const struct km_mech *mech,
                                    const Kmw__Mechanism *param, ProtobufCBinaryData *ret,
                                    struct km_error *error);
enum km_backend_result request_unwrap(struct km_backend *at, const Kml__Object *with,
                                      const struct km_mech *mech, const Kmw__Mechanism *param,
                                      const ProtobufCBinaryData *wrapped, Kml__Metadata *metadata,
                                      Kml__Object *ret, struct km_error *error);

/* Generates a key pair and frees the template. The private key is a token object. */
void make_pair(CK_MECHANISM_TYPE type, Kmw__Template *public_template, Kml__Object *public,
               Kml__Object *private);

/* Call make_pair for the curve with the `len`-byte `oid`, or for an RSA modulus of `bits`. */
void make_ec(const char *oid, size_t len, Kml__Object *public, Kml__Object *private);
void make_rsa(CK_ULONG bits, Kml__Object *public, Kml__Object *private);

/* Imports an object that has a secret, like C_CreateObject. Frees the template. */
CK_RV import(Kmw__Template *t, Kml__Object *ret);

/* Validates and performs an operation as the server does. The caller frees c->out. Returns
 * CKR_DEVICE_ERROR if the record fails authentication. */
CK_RV use_key(const Kml__Object *object, struct call *c);

/* Decodes the object's CKA_PUBLIC_KEY_INFO. The caller frees the key. */
EVP_PKEY *public_of(const Kml__Object *object);

/* True if OpenSSL accepts the signature. `md` is NULL for EdDSA, and `pss_salt` is -1 except for
 * PSS. */
bool openssl_verifies(const Kml__Object *object, const char *md, const char *message,
                      const uint8_t *sig, size_t len, int pss_salt);

/* Signs a message, verifies it with OpenSSL and the back end, and checks that altered inputs
 * fail. */
void check_signature(const Kml__Object *public, const Kml__Object *private, CK_MECHANISM_TYPE type,
                     CK_MECHANISM_TYPE hash, CK_ULONG mgf, int salt);

/* Creates a public key, like C_CreateObject. Frees the template. */
CK_RV create_public_key(Kmw__Template *t, Kml__Object *ret);

/* Decodes `hex` into `to` and returns the number of bytes. */
size_t unhex(const char *hex, uint8_t *to);

/* cmocka group fixtures that open `backend` with open_with(7) and close it. */
int builtin_set_up(void **state);
int builtin_tear_down(void **state);
