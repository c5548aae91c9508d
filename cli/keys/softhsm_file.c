/* SPDX-License-Identifier: Apache-2.0
 *
 * The format of SoftHSMv2's file object store. Numbers have 8 bytes and are big-endian. A file is a
 * generation number followed by attributes, each with a type, a kind and a value. The byte strings
 * of a private object are encrypted with AES-CBC, each after its own IV. Nothing is authenticated.
 * No state; any thread.
 */
#include "cli/keys/softhsm.h"

#include "common/util/bytes.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <openssl/evp.h>
#include <openssl/sha.h>

#define NUMBER_LEN 8
#define BLOCK_LEN 16
#define SALT_LEN 8
#define HASH_ROUNDS_MIN 1500
#define KEY_MAGIC "RJR"
#define KEY_MAGIC_LEN 3
#define USER_PIN_ATTR (CKA_VENDOR_DEFINED + 0x534DUL) /* in token.object */

enum kind {
    KIND_BOOL = 1,
    KIND_ULONG = 2,
    KIND_BYTES = 3,      /* a length and the bytes */
    KIND_TEMPLATE = 4,   /* a length in bytes and the attributes */
    KIND_MECHANISMS = 5, /* a count and the numbers */
};

static enum km_err fail_damaged(struct km_error *error, const char *cause)
{
    return km_fail(error, KM_ERR_CORRUPT, SOFTHSM_DAMAGED, cause);
}

/* --- attributes --- */

static uint64_t get_number(struct km_reader *reader)
{
    return __builtin_bswap64(km_get_uint(reader, NUMBER_LEN));
}

static ProtobufCBinaryData get_bytes(struct km_reader *reader, uint64_t len)
{
    const uint8_t *data = km_get(reader, len <= SOFTHSM_FILE_MAX ? (size_t)len : SIZE_MAX);

    return km_bytes(data, data ? (size_t)len : 0);
}

/* Converts `n` numbers to wire form. */
static ProtobufCBinaryData get_numbers(struct km_reader *reader, uint64_t n)
{
    ProtobufCBinaryData value = get_bytes(reader, n <= SOFTHSM_FILE_MAX ? n * NUMBER_LEN : n);

    for (size_t at = 0; at < value.len; at += NUMBER_LEN)
        km_attr_put_u64(value.data + at, __builtin_bswap64(km_attr_get_u64(value.data + at)));
    return value;
}

/* Reads an attribute, and returns its kind. The value of a template stays in the file's form. */
static uint64_t get_attr(struct km_reader *reader, Kmw__Attr *ret)
{
    kmw__attr__init(ret);
    ret->type = get_number(reader);

    uint64_t kind = get_number(reader);

    switch (kind) {
    case KIND_BOOL:
        ret->value = get_bytes(reader, 1);
        if (ret->value.len == 1)
            ret->value.data[0] = ret->value.data[0] != 0;
        break;
    case KIND_ULONG:
        ret->value = get_numbers(reader, 1);
        break;
    case KIND_MECHANISMS:
        ret->value = get_numbers(reader, get_number(reader));
        break;
    case KIND_BYTES:
    case KIND_TEMPLATE:
        ret->value = get_bytes(reader, get_number(reader));
        break;
    default:
        reader->is_bad = true;
    }

    return kind;
}

/* Replaces the attributes in `value` by a packed kmw.Template, which is always shorter. */
static enum km_err repack_template(ProtobufCBinaryData *value, struct km_error *error)
{
    struct km_reader reader = {.data = value->data, .len = value->len};
    Kmw__Template template = KMW__TEMPLATE__INIT;
    Kmw__Attr storage[KM_ATTRS_MAX];
    Kmw__Attr *attrs[KM_ATTRS_MAX];
    KM_CLEANUP(km_secret_free) struct km_secret packed = KM_SECRET_EMPTY;

    if (value->len == 0)
        return KM_OK;

    template.attrs = attrs;
    for (size_t i = 0; reader.len > 0; i++) {
        if (i == KM_ATTRS_MAX || get_attr(&reader, &storage[i]) == KIND_TEMPLATE || reader.is_bad)
            return fail_damaged(error, "a template is malformed");

        attrs[template.n_attrs++] = &storage[i];
    }

    if (km_secret_new(&packed, value->len) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    value->len = kmw__template__pack(&template, packed.data);
    memcpy(value->data, packed.data, value->len);
    return KM_OK;
}

static enum km_err add_attr(struct softhsm_file *file, struct km_reader *reader,
                            struct km_error *error)
{
    if (file->n_attrs == KM_ATTRS_MAX)
        return fail_damaged(error, "it has too many attributes");

    Kmw__Attr *attr = &file->storage[file->n_attrs];
    uint64_t kind = get_attr(reader, attr);

    if (reader->is_bad)
        return fail_damaged(error, "an attribute is malformed or cut off");
    if (km_attr_find(file->attrs, file->n_attrs, attr->type))
        return fail_damaged(error, "an attribute appears twice");

    file->is_bytes[file->n_attrs] = kind == KIND_BYTES;
    file->attrs[file->n_attrs++] = attr;
    return kind == KIND_TEMPLATE ? repack_template(&attr->value, error) : KM_OK;
}

/* --- encryption --- */

/* Replaces an IV and its ciphertext by the plaintext. */
static bool decrypt(const struct km_secret *key, ProtobufCBinaryData *value)
{
    if (value->len <= BLOCK_LEN)
        return false;

    KM_CLEANUP(km_cipher_ctx_freep) EVP_CIPHER_CTX *ctx = EVP_CIPHER_CTX_new();
    uint8_t *text = value->data + BLOCK_LEN;
    int len = 0;
    int last_len = 0;
    bool is_done = ctx &&
                   EVP_DecryptInit_ex2(ctx, EVP_aes_256_cbc(), key->data, value->data, NULL) == 1 &&
                   EVP_DecryptUpdate(ctx, text, &len, text, (int)(value->len - BLOCK_LEN)) == 1 &&
                   EVP_DecryptFinal_ex(ctx, text + len, &last_len) == 1;

    km_openssl_clear_errors();
    *value = km_bytes(text, (size_t)len + (size_t)last_len);
    return is_done;
}

static bool is_encrypted(const struct softhsm_file *file, size_t index)
{
    const Kmw__Attr *attr = file->attrs[index];

    /* SoftHSMv2 encrypts a date only when it copies a public object to a private one. */
    if (km_attr_kind(attr->type) == KM_ATTR_DATE && attr->value.len == sizeof(CK_DATE))
        return false;

    return file->is_bytes[index] && attr->value.len > 0;
}

enum km_err softhsm_file_decode(struct softhsm_file *file, const struct km_secret *key,
                                struct km_error *error)
{
    struct km_reader reader = {.data = file->content.data, .len = file->content.len};

    file->n_attrs = 0;
    get_number(&reader); /* the generation */

    do {
        KM_TRY(add_attr(file, &reader, error));
    } while (reader.len > 0);

    if (!key || !km_attr_bool(file->attrs, file->n_attrs, CKA_PRIVATE, false))
        return KM_OK;

    for (size_t i = 0; i < file->n_attrs; i++)
        if (is_encrypted(file, i) && !decrypt(key, &file->attrs[i]->value))
            return fail_damaged(error, "the token's key does not decrypt it");

    return KM_OK;
}

/* Hashes the salt and the PIN, and then the hash again and again. */
static bool derive_key(const uint8_t salt[SALT_LEN], const struct km_secret *pin,
                       struct km_secret *key)
{
    KM_CLEANUP(km_md_ctx_freep) EVP_MD_CTX *ctx = EVP_MD_CTX_new();
    bool is_done = ctx && EVP_DigestInit_ex2(ctx, EVP_sha256(), NULL) == 1 &&
                   EVP_DigestUpdate(ctx, salt, SALT_LEN) == 1 &&
                   EVP_DigestUpdate(ctx, pin->data, pin->len) == 1 &&
                   EVP_DigestFinal_ex(ctx, key->data, NULL) == 1;

    for (int round = 1; is_done && round < HASH_ROUNDS_MIN + salt[SALT_LEN - 1]; round++)
        is_done = SHA256(key->data, key->len, key->data) != NULL;
    return is_done;
}

enum km_err softhsm_file_unlock(struct softhsm_file *token, const struct km_secret *pin,
                                struct km_secret *ret, struct km_error *error)
{
    const Kmw__Attr *blob = km_attr_find(token->attrs, token->n_attrs, USER_PIN_ATTR);
    KM_CLEANUP(km_secret_free) struct km_secret key = KM_SECRET_EMPTY;
    KM_CLEANUP(km_secret_free) struct km_secret copy = KM_SECRET_EMPTY; /* decrypted in place */

    /* The salt, the IV, and three blocks with the magic and the key. */
    if (!blob || blob->value.len != SALT_LEN + 4 * BLOCK_LEN)
        return fail_damaged(error, "it has no user PIN");

    if (km_secret_new(&key, SOFTHSM_KEY_LEN) != KM_OK || !derive_key(blob->value.data, pin, &key) ||
        km_secret_new_from(&copy, blob->value.data, blob->value.len) != KM_OK)
        return km_fail(error, KM_ERR_NOMEM, "out of memory");

    ProtobufCBinaryData text = km_bytes(copy.data + SALT_LEN, copy.len - SALT_LEN);

    if (!decrypt(&key, &text) || text.len != KEY_MAGIC_LEN + SOFTHSM_KEY_LEN ||
        memcmp(text.data, KEY_MAGIC, KEY_MAGIC_LEN) != 0)
        return km_fail(error, KM_ERR_DENIED,
                       "the PIN does not open it" KM_REMEDY
                       "give the user PIN of the SoftHSMv2 token");

    memcpy(key.data, text.data + KEY_MAGIC_LEN, SOFTHSM_KEY_LEN);
    *ret = km_secret_take(&key);
    return KM_OK;
}
