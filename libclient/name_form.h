/* SPDX-License-Identifier: Apache-2.0
 *
 * The forms in which keymoot prints the name of a key, and whether an object has such a name. It
 * makes no requests. Any thread.
 */
#pragma once

#include "common/util/quote.h"
#include "libclient/key_list.h"

/* A shorter id names only an object without a label, so that a label such as 2024 never falls
 * through to another key. */
#define KEY_NAME_ID_LEN_MIN 8

/* What a PKCS#11 URI (RFC 7512) selects. A length of 0 means that it lacks the attribute. */
struct key_uri {
    uint8_t token[KM_LISTED_LABEL_MAX];
    size_t token_len;
    uint8_t label[KM_LISTED_LABEL_MAX];
    size_t label_len;
    uint8_t id[KEY_ID_MAX];
    size_t id_len;
    uint64_t class; /* CKO_*, or CK_UNAVAILABLE_INFORMATION for any */
};

/* Returns false unless `text` is a URI with `object` or `id`, and without unknown attributes. */
bool key_uri_parse(const char *text, struct key_uri *ret);

/* True if `uri` names no token, or the one with the label `token`. */
bool key_uri_fits_token(const struct key_uri *uri, const char *token);

/* True if `name` may be the start of a label, as a table shows it. */
bool key_name_is_cut(const char *name);

/* True if `name` is `label`: as it is, escaped, or cut. */
bool key_name_is_label(const char *name, ProtobufCBinaryData label);

/* True if `name` names `object` of the token `token`, other than through a certificate. This reads
 * the object's label, alias, class, cka_id, id and fingerprint. */
bool key_has_name(const Kmw__KeyInfo *object, const char *token, const char *name);
