/* SPDX-License-Identifier: Apache-2.0
 *
 * The state of the attacker that explore.c simulates: object handles, key values and wrapped
 * keys (blobs), and the steps that produced them.
 *
 * A value is named after its origin, and two handles of one key share a value. The search can
 * therefore match keys to blobs without knowing the key bytes.
 */
#pragma once

#include "common/pkcs11/cryptoki.h"

#include <openssl/evp.h>

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define VALUES_MAX 4096
#define OBJECTS_MAX 8192
#define BLOBS_MAX 16384
#define STEPS_MAX 65536
#define BYTES_MAX 2560

/* Key usage bits: encrypt, decrypt, wrap, unwrap, derive and sign. */
enum { E = 1, D = 2, W = 4, U = 8, V = 16, S = 32 };
#define DATA (E | D)
#define ALL (E | D | W | U | V | S)

/* One action of the attacker, kept for the report. */
struct step {
    char text[120];
    int from[2]; /* the steps that it depends on, or -1 */
    int depth;
};

/* The bytes of a key, whether or not the attacker knows them. */
struct value {
    char name[160];
    bool is_known;
    bool is_target;   /* this is the target key */
    bool is_part;     /* its only unknown bytes are a few bytes of the target key */
    bool can_decrypt; /* the token decrypts single blocks under this key */
    bool can_encrypt; /* the token encrypts single blocks under this key */
    uint8_t bytes[64];
    size_t len;
    int step; /* the step that revealed the bytes */
    int decrypt_step;
    int encrypt_step;
};

/* A key object on the token. */
struct object {
    CK_OBJECT_HANDLE handle;
    CK_OBJECT_CLASS class;
    CK_KEY_TYPE type;
    CK_ULONG len;
    int value; /* index into values[] */
    int step;
    int round;
    unsigned roles;
    bool is_sensitive;
    bool is_extractable;
    char origin; /* Generated, Created, Unwrapped or Derived; inherited by copies */
    bool is_pair;
    bool is_copy;
    bool was_read;
    bool was_injected;
};

/* A wrapped key. */
struct blob {
    int with;    /* the wrapping key, as an index into values[] */
    int content; /* the wrapped key, likewise, or -1 if unknown */
    CK_MECHANISM_TYPE mech;
    uint8_t bytes[BYTES_MAX];
    size_t len;
    int step;
    int round;
    bool was_opened;
    unsigned tried; /* oracles already tried: 1 for decryption, 2 for encryption */
};

extern CK_FUNCTION_LIST *F;
extern CK_SESSION_HANDLE session;
extern struct step steps[STEPS_MAX];
extern struct value values[VALUES_MAX];
extern struct object objects[OBJECTS_MAX];
extern struct blob blobs[BLOBS_MAX];
extern int n_steps;
extern int n_values;
extern int n_objects;
extern int n_blobs;
extern int n_leaks;
extern int current_round;
extern long n_calls;

/* Records a step and returns its index. `a` and `b` are the steps that it depends on, or -1. */
int step_add(int a, int b, const char *format, ...) __attribute__((format(printf, 3, 4)));

/* Returns the index of the value with this name, and creates the value if necessary. */
int value_get(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Reads the object's attributes and records it. If an equivalent object is already recorded,
 * destroys the new one. Returns NULL in that case, or if the attributes cannot be read. */
struct object *object_add(CK_OBJECT_HANDLE handle, int value, char origin, int step);

/* Records a wrapped key. Returns NULL if it exceeds BYTES_MAX, or if a blob with the same wrapping
 * key, content and mechanism exists. */
struct blob *blob_add(int with, int content, CK_MECHANISM_TYPE mech, const uint8_t *bytes,
                      size_t len, int step);

/* Records that the attacker has seen `bytes`, and reports a leak if they contain the target key.
 * `of` is the index of the value that they represent, or -1. */
void learn(const uint8_t *bytes, size_t len, int of, int step);

/* Counts a successful attack and prints the steps that lead to `step`. */
void leak(int step, const char *how);

/* Stores the encryption of a zero block under the target key. */
void target_set(const uint8_t zeros_encrypted[16]);

/* Returns true if `key` reproduces that ciphertext, and so is the target key. */
bool is_target(const uint8_t key[16]);

/* Encrypts or decrypts one AES block. Returns false on failure. */
typedef bool block_fn(void *arg, const uint8_t in[16], uint8_t out[16]);

/* Unwrap (RFC 3394 and 5649, without the integrity check) and wrap (RFC 3394) with the given block
 * function. Return the output length in bytes, or 0 on failure. */
size_t kw_unwrap(block_fn *decrypt, void *arg, const uint8_t *in, size_t len, uint8_t *out);
size_t kw_wrap(block_fn *encrypt, void *arg, const uint8_t *in, size_t len, uint8_t *out);

/* Block functions for a known key. `arg` is a struct value. */
block_fn known_decrypt, known_encrypt;

#define NONCE "0123456789ab" /* the GCM and CCM nonce, and the start of the CBC IV */
extern uint8_t iv[16];

/* Returns the mechanism with the attacker's fixed parameters. The next call overwrites it. */
CK_MECHANISM *mechanism(CK_MECHANISM_TYPE type);

/* Return names for the report, in static memory. */
const char *mech_name(CK_MECHANISM_TYPE type);
const char *roles_name(unsigned roles);

/* --- setup.c: the initial state --- */

/* CKA_SENSITIVE is false, true or absent. */
enum { READABLE, SENSITIVE, UNSPECIFIED };

/* The attributes requested for a new key. */
struct key_spec {
    CK_KEY_TYPE type;
    unsigned roles;
    int sensitive;
    CK_ULONG len;             /* 0 omits CKA_VALUE_LEN */
    bool has_unwrap_template; /* adds a CKA_UNWRAP_TEMPLATE that makes unwrapped keys readable */
};

/* Writes the template for `w` to `t`, which has room for 16 attributes, and returns their number.
 * `*len` is the storage for CKA_VALUE_LEN. */
CK_ULONG write_template(const struct key_spec *w, CK_ATTRIBUTE *t, CK_ULONG *len);

/* Loads the module and logs in to the token. Exits on failure. */
void log_in(const char *path, const char *label, char *pin);

/* Generates the target: a sensitive, extractable AES-128 token key. Exits on failure. */
void generate_target_key(void);

/* Generates and imports the attacker's initial AES and RSA keys. */
void create_attacker_keys(void);

/* Encrypts or decrypts with the object in a single part. Returns false on failure. */
bool crypt_with(const struct object *o, CK_MECHANISM_TYPE type, bool encrypts, const uint8_t *in,
                size_t len, uint8_t *out, CK_ULONG *out_len);

extern CK_BBOOL yes;
extern CK_BBOOL no;
extern CK_OBJECT_CLASS secret_class;
extern CK_KEY_TYPE generic;
extern const uint8_t attacker_key[16]; /* known to the attacker */
extern EVP_PKEY *attacker_pair;
