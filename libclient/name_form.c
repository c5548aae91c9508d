/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads the printed forms of a key's name. No state; any thread.
 */
#include "libclient/name_form.h"

#include "common/pkcs11/cryptoki.h"
#include "common/util/array.h"
#include "common/util/hex.h"

#include <string.h>

#define SCHEME "pkcs11:"
#define CUT_LEN_MIN 12 /* tables show no less, so "a..." is only ever a whole label */

/* --- URIs --- */

static const struct {
    const char *attribute;
    CK_OBJECT_CLASS class;
} types[] = {
    {"type=cert", CKO_CERTIFICATE},      {"type=data", CKO_DATA},
    {"type=private", CKO_PRIVATE_KEY},   {"type=public", CKO_PUBLIC_KEY},
    {"type=secret-key", CKO_SECRET_KEY},
};

/* p11tool prints these beside the token's label, which is unique without them. */
static const char *const ignored[] = {"model=", "manufacturer=", "serial="};

static bool starts_with(const char *text, const char *prefix)
{
    return strncmp(text, prefix, strlen(prefix)) == 0;
}

/* Decodes the value of the attribute that ends at `end`. Returns false if it is malformed, empty,
 * longer than `max` bytes, or the second of its kind. */
static bool read_value(const char *attribute, const char *end, uint8_t *ret, size_t max,
                       size_t *len)
{
    const char *at = strchr(attribute, '=') + 1;

    if (*len > 0)
        return false;

    for (; at < end && *len < max; ++*len) {
        ret[*len] = (uint8_t)*at;
        if (*at == '%' && !km_hex_decode(at + 1, &ret[*len], 1))
            return false;
        at += *at == '%' ? strlen("%ff") : 1;
    }

    return at == end && *len > 0;
}

static bool read_attribute(const char *text, size_t len, struct key_uri *uri)
{
    if (starts_with(text, "token="))
        return read_value(text, text + len, uri->token, sizeof(uri->token), &uri->token_len);
    if (starts_with(text, "object="))
        return read_value(text, text + len, uri->label, sizeof(uri->label), &uri->label_len);
    if (starts_with(text, "id="))
        return read_value(text, text + len, uri->id, sizeof(uri->id), &uri->id_len);

    for (size_t i = 0; i < KM_COUNT(types); i++) {
        if (strlen(types[i].attribute) == len && starts_with(text, types[i].attribute)) {
            uri->class = types[i].class;
            return true;
        }
    }

    for (size_t i = 0; i < KM_COUNT(ignored); i++)
        if (starts_with(text, ignored[i]))
            return true;
    return false;
}

bool key_uri_parse(const char *text, struct key_uri *ret)
{
    if (!starts_with(text, SCHEME))
        return false;

    *ret = (struct key_uri){.class = CK_UNAVAILABLE_INFORMATION};

    /* The query, after "?", only says where the PIN and the module are. */
    for (text += strlen(SCHEME); *text != '\0' && *text != '?';) {
        size_t len = strcspn(text, ";?");

        if (!read_attribute(text, len, ret))
            return false;
        text += len + (text[len] == ';');
    }

    return ret->label_len > 0 || ret->id_len > 0;
}

bool key_uri_fits_token(const struct key_uri *uri, const char *token)
{
    return uri->token_len == 0 ||
           (token && km_bytes_equal(km_bytes(uri->token, uri->token_len), km_text_bytes(token)));
}

static bool fits_uri(const Kmw__KeyInfo *object, const struct key_uri *uri)
{
    return (uri->class == CK_UNAVAILABLE_INFORMATION || uri->class == object->class_) &&
           (uri->id_len == 0 || km_bytes_equal(object->cka_id, km_bytes(uri->id, uri->id_len))) &&
           (uri->label_len == 0 ||
            km_bytes_equal(object->label, km_bytes(uri->label, uri->label_len)));
}

/* --- labels and ids --- */

bool key_name_is_cut(const char *name)
{
    size_t len = strlen(name);

    return len >= CUT_LEN_MIN + strlen(KM_CUT_MARK) &&
           strcmp(name + len - strlen(KM_CUT_MARK), KM_CUT_MARK) == 0;
}

bool key_name_is_label(const char *name, ProtobufCBinaryData label)
{
    const char *shown = KM_LABEL_TEXT(label);

    if (km_bytes_equal(label, km_text_bytes(name)) || strcmp(shown, name) == 0)
        return true;
    return key_name_is_cut(name) && strncmp(shown, name, strlen(name) - strlen(KM_CUT_MARK)) == 0;
}

bool key_has_name(const Kmw__KeyInfo *object, const char *token, const char *name)
{
    struct key_uri uri;
    uint8_t bytes[KEY_ID_MAX];
    size_t len = 0;

    if (key_name_is_label(name, key_name_of(object)))
        return true;
    if (key_uri_parse(name, &uri))
        return key_uri_fits_token(&uri, token) && fits_uri(object, &uri);
    if (!key_read_hex(name, bytes, sizeof(bytes), &len))
        return false;

    const ProtobufCBinaryData value = km_bytes(bytes, len);

    if (km_bytes_equal(value, object->cka_id))
        return len >= KEY_NAME_ID_LEN_MIN || key_name_of(object).len == 0;
    return km_bytes_equal(value, object->id) || km_bytes_equal(value, object->fingerprint);
}
