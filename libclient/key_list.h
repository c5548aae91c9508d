/* SPDX-License-Identifier: Apache-2.0
 *
 * Finds the keys of a token. Any thread.
 */
#pragma once

#include "libclient/login.h"

#define KEY_ID_MAX 256 /* the longest CKA_ID that can be given or shown, in bytes */

/* The options that select keys. Each is NULL if it was not given. */
struct key_selector {
    const char *label;       /* CKA_LABEL; for key_name.h, any name */
    const char *id;          /* CKA_ID in hexadecimal */
    const char *object;      /* CKA_UNIQUE_ID */
    const char *fingerprint; /* in hexadecimal; searches ignore it */
    bool is_by_key;          /* as in kmw.KeyList; otherwise all versions */
    bool wants_certificates; /* instead of keys */
    bool wants_secrets;      /* instead of keys */
    bool needs_private_keys; /* as in kmw.Request */
    bool prefers_waiting;    /* key_resolve prefers a key that waits to be erased */
    bool skips_fingerprints; /* and cut labels, for which the whole token is searched */
    bool keeps_public_key;   /* key_resolve does not take a public key's object id for its pair */
    bool has_id_in_uri;      /* set by key_match */

    ProtobufCBinaryData series;      /* as in kmw.KeyList */
    ProtobufCBinaryData label_bytes; /* CKA_LABEL, instead of `label` */

    /* The shortcuts of kmw.KeyList. The result may have other objects too, so check each one. */
    const char *label_prefix;
    ProtobufCBinaryData *fingerprints;
    size_t n_fingerprints;
    ProtobufCBinaryData *cka_ids;
    size_t n_cka_ids;
    Kmw__KeyShow *show; /* see key_list_get_show */
};

struct key_list {
    Kmw__KeyInfo **keys; /* point into `replies` */
    size_t n;
    Kmw__Reply **replies;
    size_t n_replies;

    /* If this is set, it gets each page instead of the list, which stays empty. */
    void (*consume)(void *arg, Kmw__KeyInfo *const *keys, size_t n);
    void *arg;
};

/* Appends the keys that match `selector` to the list `ret`, in the server's order. Free the list
 * with key_list_free. Errors: as login_try_call; KM_ERR_USAGE for an invalid id. */
enum km_err key_try_find(struct login *login, const struct key_selector *selector,
                         struct key_list *ret, struct km_error *error);

/* As key_try_find, without a login, in the token with the id `token`. */
enum km_err key_try_find_in(struct km_client *client, ProtobufCBinaryData token,
                            const struct key_selector *selector, struct key_list *ret,
                            struct km_error *error);

/* Where keys are listed: through `login` or, if that is NULL, in the token with the id `token`.
 * `client` sends the requests, and may be NULL for that of the login. */
struct key_source {
    struct login *login;
    call_fn call; /* without a login: limits the requests to cluster_try_call; it may be NULL */
    struct km_client *client;
    ProtobufCBinaryData token;
    const char *token_label; /* without a login, for key_match */
};

/* As key_try_find, from any source. */
enum km_err key_try_find_at(const struct key_source *source, const struct key_selector *selector,
                            struct key_list *ret, struct km_error *error);

/* Returns the description (borrowed) that came with `key` of `list` because of key_selector.show,
 * or NULL. It has `key` and at least one version. */
const Kmw__KeyShowReply *key_list_get_show(const struct key_list *list, const Kmw__KeyInfo *key);

/* Returns the key's label or, if it has none, that of its certificate (borrowed). */
ProtobufCBinaryData key_name_of(const Kmw__KeyInfo *key);

/* Sorts the list by label, version and class. */
void key_list_sort(struct key_list *list);

/* Orders two labels or ids, with the result of memcmp. */
int key_compare_bytes(ProtobufCBinaryData a, ProtobufCBinaryData b);

/* The order of key_list_sort, for qsort on an array of pointers to Kmw__KeyInfo. */
int key_compare(const void *first, const void *second);

/* Frees the list's content and zeroes it. */
void key_list_free(struct key_list *list);

/* Decodes 1 to `max` bytes of hexadecimal. Returns false for any other text. */
bool key_read_hex(const char *text, uint8_t *ret, size_t max, size_t *ret_len);

/* Decodes a CKA_ID in hexadecimal. Returns false, with `error`, if it is invalid. */
bool key_read_id(const char *text, uint8_t ret[KEY_ID_MAX], size_t *ret_len,
                 struct km_error *error);

/* Returns the name of a state in NIST SP 800-57 (static). */
const char *key_state_name(Kmw__KeyState state);
