/* SPDX-License-Identifier: Apache-2.0
 *
 * Templates, and the attributes of new keys. Any thread.
 */
#pragma once

#include "common/pkcs11/attr.h"
#include "libclient/key_list.h"

#define KEY_TEMPLATE_MAX 40   /* attributes */
#define KEY_MECHANISMS_MAX 64 /* names in --mechanisms */

/* It points into itself, so it must not be copied. */
struct key_template {
    Kmw__Template message;
    Kmw__Attr attrs[KEY_TEMPLATE_MAX];
    Kmw__Attr *pointers[KEY_TEMPLATE_MAX];
    uint8_t numbers[KEY_TEMPLATE_MAX][8];
};

/* Makes `template` empty. */
void key_template_init(struct key_template *template);

/* Adds an attribute. `value` is borrowed as long as the template is used. */
void key_template_add(struct key_template *template, CK_ATTRIBUTE_TYPE type, const void *value,
                      size_t len);

/* Add a CK_BBOOL or a CK_ULONG attribute. */
void key_template_add_bool(struct key_template *template, CK_ATTRIBUTE_TYPE type, bool value);
void key_template_add_ulong(struct key_template *template, CK_ATTRIBUTE_TYPE type, CK_ULONG value);

/* A row of common/policy/algorithm.def. */
struct key_algorithm {
    const char *name;
    CK_KEY_TYPE key_type;
    size_t bits; /* 0: the key type or the parameter set determines the size */
    const char *param_set;
    bool is_legacy;
};

/* Returns the algorithm with this name (static), or NULL with `error`, which may be NULL. */
const struct key_algorithm *key_algorithm_find(const char *name, struct km_error *error);

/* The options of a new key. Each is NULL or false if it was not given. */
struct new_key_options {
    const char *label;
    const char *algorithm;
    const char *id;
    const char *usage;
    const char *mechanisms;
    bool is_readable;
    bool has_readable_results;
    bool is_extractable;
    bool is_imported;
};

/* What the options mean for a key of one type. */
struct new_key {
    const struct new_key_options *options;
    CK_KEY_TYPE type;
    const char *usage; /* --usage, or its default */
    uint64_t purposes; /* a bit for each row of the table of usages */
    uint8_t id[KEY_ID_MAX];
    size_t id_len;
    uint8_t mechanisms[8 * KEY_MECHANISMS_MAX]; /* CKA_ALLOWED_MECHANISMS */
    size_t mechanisms_len;
    CK_ATTRIBUTE_TYPE imposed_type; /* the template attribute that restricts its results, or 0 */
    uint8_t imposed[32];            /* its value, a packed kmw.Template */
    size_t imposed_len;
};

/* Checks `options`, which are borrowed, for a key of `type`. Errors: KM_ERR_ARG, KM_ERR_CRYPTO. */
enum km_err new_key_try_init(const struct new_key_options *options, CK_KEY_TYPE type,
                             struct new_key *ret, struct km_error *error) KM_CHECKED;

/* Initializes `ret` with the attributes of the key's object of `class`, except for its size and its
 * value. The template borrows from `key`. */
void new_key_template(const struct new_key *key, CK_OBJECT_CLASS class, struct key_template *ret);

/* Lets the cluster generate the key, unless its label is in use. This build must support the
 * algorithm. Errors: as login_try_call. */
enum km_err new_key_generate(struct login *login, const struct new_key *key,
                             const struct key_algorithm *algorithm, struct km_error *error);
