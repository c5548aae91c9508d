/* SPDX-License-Identifier: Apache-2.0
 *
 * Known-answer tests: the parser for published vector files, and helpers that run a vector
 * through a module.
 */
#pragma once

#include "tests/module/conform/keys.h"

#define KAT_FIELDS_MAX 64

/* One vector: the fields of its own block and those inherited from earlier blocks and sections. */
struct vector {
    struct {
        char name[48];
        char *value;  /* NULL for a name without a value ("FAIL", "[ENCRYPT]") */
        bool is_kept; /* also applies to the following vectors */
    } fields[KAT_FIELDS_MAX];
    size_t n;
    size_t index;
};

struct bytes {
    CK_BYTE *p;
    CK_ULONG n;
};

enum kat_format {
    NIST,  /* "Name = value", [Section = value]; blocks end with an empty line */
    PKCS,  /* "# Name:", then lines of hexadecimal digits */
    COLON, /* one vector per line: four colon-separated fields, named "0" to "3" */
};

struct kat_file {
    const char *path;
    enum kat_format format;
    const char *last; /* the field that completes a vector */
    void (*run)(const struct vector *v, const struct kat_file *file);
    CK_MECHANISM_TYPE mechanism;
    const char *mechanism_name;
    CK_ULONG extra; /* handler-specific argument */
};

/* Calls `found` for each vector of the file; false if there is no such file. */
bool kat_read(const char *path, const struct kat_file *file,
              void (*found)(const struct vector *v, void *context), void *context);

/* Returns the text of a field, or NULL if it is missing or has no value. */
const char *kat_text(const struct vector *v, const char *name);
/* True if the vector has the field. */
bool kat_has(const struct vector *v, const char *name);
/* Decodes a field of hexadecimal digits or quoted text. Fails the case if the field is missing.
 * The result is valid until kat_free_all(). */
struct bytes kat_bytes(const struct vector *v, const char *name);
/* Like kat_bytes(), but returns an empty value if the field is missing. */
struct bytes kat_bytes_or_none(const struct vector *v, const char *name);
/* Returns a decimal field, or 0 if it is missing. */
CK_ULONG kat_number(const struct vector *v, const char *name);
/* Frees all memory returned by kat_bytes() and kat_alloc(). */
void kat_free_all(void);
/* Returns `len` zeroed bytes, valid until kat_free_all(). */
CK_BYTE *kat_alloc(size_t len);

extern CK_SESSION_HANDLE kat_session; /* the user is logged in */

/* Handlers, defined in kat_cipher.c, kat_sign.c, kat_derive.c and kat_lattice.c. */
#define KAT(path, format, last, run, mechanism, extra) \
    void run(const struct vector *v, const struct kat_file *file);
#include "tests/module/conform/kat.def"
#undef KAT

/* Imports an extractable secret key in which the attributes `use` and `use_too` are true. Skips
 * the case if the token rejects the key size. */
CK_OBJECT_HANDLE kat_secret(CK_KEY_TYPE type, struct bytes value, CK_ATTRIBUTE_TYPE use,
                            CK_ATTRIBUTE_TYPE use_too);
/* Fails the case with the message `what` unless `got` equals `want`. */
void kat_check_equal(const char *what, struct bytes got, struct bytes want);
/* Each of these runs a complete operation: single-part for vectors with an even index,
 * multi-part for the others. The output is valid until kat_free_all(). */
CK_RV kat_crypt(const struct vector *v, bool is_encrypt, CK_MECHANISM *mech, CK_OBJECT_HANDLE key,
                struct bytes in, struct bytes *out);
CK_RV kat_verify(const struct vector *v, CK_MECHANISM *mech, CK_OBJECT_HANDLE key,
                 struct bytes message, struct bytes signature);
CK_RV kat_sign(const struct vector *v, CK_MECHANISM *mech, CK_OBJECT_HANDLE key,
               struct bytes message, struct bytes *ret);
