/* SPDX-License-Identifier: Apache-2.0
 *
 * Recognizes key files, and chooses one of their keys. OpenSSL's own loaders silently pass over
 * what they cannot read, and lose the names, so this code gives OpenSSL one part at a time. No
 * state; any thread.
 */
#define _GNU_SOURCE /* memmem */
#include "cli/keys/key_bundle.h"

#include "common/util/array.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/text.h"

#include <ctype.h>
#include <openssl/pem.h>
#include <sodium.h>
#include <string.h>
#include <strings.h>

#define DER_KEY_LEN_MIN 40 /* shorter data could be a raw key that looks like DER by chance */
#define DER_ERROR 0x80     /* in the result of ASN1_get_object */
#define DER_SEQUENCE 0x30
#define DER_TWO_LENGTH_BYTES 0x82
#define PEM_BEGIN "-----BEGIN "
#define PEM_NAME "friendlyName: " /* as `openssl pkcs12` prints it before a block */
#define NAME_SIZE 256
#define COPIES_MAX 16 /* of one key in a file; comparing each takes a pass */
#define PKCS_OID "\x2a\x86\x48\x86\xf7\x0d\x01" /* 1.2.840.113549.1 */

#define NO_KEY                                                                                   \
    "it has no private key, but perhaps a public key or certificate" KM_REMEDY "name the key's " \
    "file"
#define UTF16 "it is in UTF-16" KM_REMEDY "convert it with `iconv -f utf-16 -t utf-8 FILE`"
#define JAVA                                                                                   \
    "it is a Java keystore" KM_REMEDY "convert it with `keytool -importkeystore -srckeystore " \
    "FILE -destkeystore NEW.p12 -deststoretype pkcs12`"

/* Formats that are only recognized, by a text that occurs in them. */
static const struct {
    const char *marker;
    size_t len;
    const char *reason; /* NULL for an SSH public key, which may stand beside PEM blocks */
} foreign_formats[] = {
#define MARKER(text) text, sizeof(text) - 1
    {MARKER("\xfe\xed\xfe\xed\0\0\0"), JAVA},
    {MARKER("\xce\xce\xce\xce\0\0\0"), JAVA},
    {MARKER("\x1e\xf1\xb5\xb0\0\0\0"),
     "it is a Microsoft PVK file" KM_REMEDY
     "convert it with `openssl rsa -inform PVK -in FILE -aes256`"},
    {MARKER("PuTTY-User-Key-File-"),
     "it is a PuTTY key" KM_REMEDY "convert it with `puttygen FILE -O private-openssh -o NEW`"},
    {MARKER("---- BEGIN SSH2 "),
     "it is an SSH2 key" KM_REMEDY "convert it with `ssh-keygen -i -f FILE`"},
    {MARKER("-----BEGIN PGP "),
     "it is OpenPGP data" KM_REMEDY "convert an RSA key with `openpgp2ssh`"},
    {MARKER("Private-key-format: v"),
     "it is a BIND key" KM_REMEDY "convert it with `softhsm2-keyconv --in FILE --out NEW`"},
    {MARKER("-\0B\0E\0G\0I\0N\0"), UTF16},
    {MARKER("\"\0k\0t\0y\0\""), UTF16},
    {MARKER("LS0tLS1CRUdJTi"), "it is PEM in base64" KM_REMEDY "convert it with `base64 -d FILE`"},
    {MARKER("AGE-SECRET-KEY-"), "it is an age key" KM_REMEDY "store it with `keymoot secret put`"},
    {MARKER("ssh-rsa AAAA"), NULL},
    {MARKER("ssh-ed25519 AAAA"), NULL},
    {MARKER(" AAAAE2VjZHNh"), NULL}, /* ecdsa-sha2-* */
#undef MARKER
};

bool key_bundle_fail(struct key_bundle *bundle, const char *reason)
{
    km_error_set_constant(&bundle->error, reason);
    return false;
}

bool key_bundle_add_key(struct key_bundle *bundle, EVP_PKEY *pkey)
{
    if (!pkey)
        return key_bundle_fail(bundle, "it has no intact private key of a known type" KM_REMEDY
                                       "name another file, or see docs/reference/mechanisms.md");

    bundle->pkey = pkey;
    return true;
}

bool key_bundle_add_certificate(struct key_bundle *bundle, X509 *certificate)
{
    if (!bundle->certificates)
        bundle->certificates = sk_X509_new_null();
    if (certificate && sk_X509_push(bundle->certificates, certificate) > 0)
        return true;

    X509_free(certificate);
    return key_bundle_fail(bundle, "it has a damaged certificate" KM_REMEDY "use another copy");
}

void key_bundle_skip(struct key_bundle *bundle, const char *name)
{
    size_t len = strlen(bundle->skipped);

    snprintf(bundle->skipped + len, sizeof(bundle->skipped) - len, "%s%s", len ? ", " : "", name);
}

/* --- entries --- */

bool key_bundle_visit(struct key_bundle *bundle, const char *name, bool is_secret)
{
    bundle->n_visited++;
    if (bundle->chosen > 0)
        return bundle->n_visited == bundle->chosen;

    if (!is_secret) {
        bundle->n_private++;
        bundle->last_private = bundle->n_visited;
    }

    char *copy = OPENSSL_strdup(name ? name : "");
    if (!copy || sk_OPENSSL_STRING_push(bundle->names, copy) <= 0)
        OPENSSL_free(copy); /* key_bundle_list notices that */
    return false;
}

/* Returns the number of the only entry that has `name`, or 0. */
static int find_entry(const struct key_bundle *bundle, const char *name,
                      int (*compare)(const char *, const char *))
{
    int found = 0;

    for (int i = 0; name && i < sk_OPENSSL_STRING_num(bundle->names); i++) {
        if (compare(sk_OPENSSL_STRING_value(bundle->names, i), name) != 0)
            continue;
        if (found > 0)
            return 0;
        found = i + 1;
    }

    return found;
}

/* Returns the number of the wanted entry, or 0. */
static int choose_entry(const struct key_bundle *bundle)
{
    const char *name = bundle->entry ? bundle->entry : bundle->label;
    int found = find_entry(bundle, name, strcmp);
    char *end = NULL;

    if (found == 0) /* Java stores an alias in lower case */
        found = find_entry(bundle, name, strcasecmp);
    if (found > 0)
        return found;

    if (bundle->entry) {
        long number = strtol(bundle->entry, &end, 10);

        return *end == '\0' && number > 0 && number <= bundle->n_visited ? (int)number : 0;
    }

    if (bundle->n_visited == 1)
        return 1;
    return bundle->n_private == 1 && !bundle->wants_secret ? bundle->last_private : 0;
}

static bool fail_choice(struct key_bundle *bundle)
{
    char list[2 * NAME_SIZE] = "";
    size_t len = 0;

    for (int i = 0; i < bundle->n_visited && len < sizeof(list); i++) {
        const char *name = sk_OPENSSL_STRING_value(bundle->names, i);

        len += (size_t)snprintf(list + len, sizeof(list) - len, name[0] ? "%s%d '%s'" : "%s%d%s",
                                i > 0 ? ", " : "", i + 1, name);
    }

    km_error_set(&bundle->error,
                 "%s (%s%s)" KM_REMEDY "give the name or number of one with --entry",
                 bundle->entry ? "--entry does not select one of its keys" : "it has several keys",
                 list, len < sizeof(list) ? "" : "...");
    return false;
}

/* --- DER --- */

/* Advances `*at` to the content of an element, and returns its length or -1. */
static long enter_element(const uint8_t **at, const uint8_t *end)
{
    long len;
    int tag;
    int class;

    return (ASN1_get_object(at, &len, &tag, &class, end - *at) & DER_ERROR) ? -1 : len;
}

bool key_bundle_is_der(const uint8_t *data, size_t len)
{
    const uint8_t *end = data;
    ASN1_SEQUENCE_ANY *items = d2i_ASN1_SEQUENCE_ANY(NULL, &end, (long)len);
    int first = sk_ASN1_TYPE_num(items) > 1 ? ASN1_TYPE_get(sk_ASN1_TYPE_value(items, 0)) : 0;

    sk_ASN1_TYPE_pop_free(items, ASN1_TYPE_free);
    return end - data >= DER_KEY_LEN_MIN &&
           (first == V_ASN1_INTEGER || first == V_ASN1_SEQUENCE || first == V_ASN1_OBJECT);
}

static bool is_der_in_base64(const uint8_t *text, size_t text_len)
{
    uint8_t *data = OPENSSL_malloc(text_len);
    size_t len = 0;
    bool is_match = data &&
                    sodium_base642bin(data, text_len, (const char *)text, text_len, " \r\n=", &len,
                                      NULL, sodium_base64_VARIANT_ORIGINAL_NO_PADDING) == 0 &&
                    key_bundle_is_der(data, len);

    OPENSSL_clear_free(data, text_len);
    return is_match;
}

/* OpenSSL 3.0 rejects PKCS#8 version 2 (RFC 5958), which appends the public key. Its first three
 * elements are those of version 1. */
static EVP_PKEY *decode_pkcs8_v2(const uint8_t *data, size_t len)
{
    const uint8_t *start = data;
    if (enter_element(&start, data + len) < 0)
        return NULL;

    const uint8_t *end = start;
    for (int i = 0; i < 3; i++) {
        long content_len = enter_element(&end, data + len);
        if (content_len < 0)
            return NULL;

        end += content_len;
    }

    size_t kept = (size_t)(end - start);
    const uint8_t header[] = {DER_SEQUENCE, DER_TWO_LENGTH_BYTES, (uint8_t)(kept >> 8),
                              (uint8_t)kept};
    KM_CLEANUP(km_secret_free) struct km_secret copy = KM_SECRET_EMPTY;
    if (km_secret_new(&copy, sizeof(header) + kept) != KM_OK)
        return NULL;

    memcpy(copy.data, header, sizeof(header));
    memcpy(copy.data + sizeof(header), start, kept);

    const uint8_t *at = copy.data;
    PKCS8_PRIV_KEY_INFO *info = d2i_PKCS8_PRIV_KEY_INFO(NULL, &at, (long)copy.len);
    EVP_PKEY *pkey = info ? EVP_PKCS82PKEY(info) : NULL;

    PKCS8_PRIV_KEY_INFO_free(info);
    return pkey;
}

bool key_bundle_decode_plain(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    EVP_PKEY *pkey = d2i_AutoPrivateKey(NULL, &(const uint8_t *){data}, (long)len);

    return key_bundle_add_key(bundle, pkey ? pkey : decode_pkcs8_v2(data, len));
}

static bool decode_key(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    X509_SIG *encrypted = d2i_X509_SIG(NULL, &(const uint8_t *){data}, (long)len);
    const uint8_t *content = data;
    long content_len = enter_element(&content, data + len);

    if (content_len > 0 && content + content_len < data + len)
        key_bundle_skip(bundle, "the data after the key");

    bool is_ok = encrypted ? key_bundle_decrypt_pkcs8(bundle, encrypted)
                           : key_bundle_decode_plain(bundle, data, len);

    X509_SIG_free(encrypted);
    return is_ok;
}

/* Adds one certificate or those of a PKCS #7 bundle, and advances `*der` past it. Returns false if
 * it is neither. */
static bool take_certificates(struct key_bundle *bundle, const uint8_t **der, const uint8_t *end)
{
    X509 *certificate = d2i_X509(NULL, der, end - *der);
    if (certificate)
        return key_bundle_add_certificate(bundle, certificate);

    PKCS7 *pkcs7 = d2i_PKCS7(NULL, der, end - *der);
    bool is_ok = pkcs7 && PKCS7_type_is_signed(pkcs7) && pkcs7->d.sign;

    while (is_ok && (certificate = sk_X509_shift(pkcs7->d.sign->cert)))
        is_ok = key_bundle_add_certificate(bundle, certificate);

    PKCS7_free(pkcs7);
    return is_ok;
}

static bool decode_der(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    const uint8_t *end = data + len;
    const uint8_t *at = data;
    PKCS12 *file = d2i_PKCS12(NULL, &(const uint8_t *){data}, (long)len);

    if (file) {
        bool is_ok = key_bundle_decode_pkcs12(bundle, file);

        PKCS12_free(file);
        return is_ok;
    }

    while (bundle->chosen == 0 && at < end && take_certificates(bundle, &at, end))
        while (at < end && isspace(*at))
            at++;

    if (at > data)
        return at == end || key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);
    return !key_bundle_visit(bundle, NULL, false /* is_secret */) || decode_key(bundle, data, len);
}

/* --- PEM --- */

static bool decode_key_block(struct key_bundle *bundle, const char *type, char *header,
                             const uint8_t *data, size_t len)
{
    if (strcmp(type, "OPENSSH PRIVATE KEY") == 0)
        return key_bundle_decode_openssh(bundle, data, len);
    if (header[0] != '\0')
        return key_bundle_decrypt_pem(bundle, header, data, len);
    return decode_key(bundle, data, len);
}

static bool decode_block(struct key_bundle *bundle, const char *name, const char *type,
                         char *header, const uint8_t *data, size_t len)
{
    if (strstr(type, "PRIVATE KEY"))
        return !key_bundle_visit(bundle, name, false /* is_secret */) ||
               decode_key_block(bundle, type, header, data, len);
    if (strcmp(type, "PKCS12") == 0) /* as GnuTLS writes it */
        return decode_der(bundle, data, len);

    /* Go by the content, because some CAs call a PKCS #7 bundle a certificate. */
    if (bundle->chosen > 0 || take_certificates(bundle, &(const uint8_t *){data}, data + len))
        return true;
    if (strcmp(type, PEM_STRING_X509) == 0 || strcmp(type, PEM_STRING_PKCS7) == 0)
        return key_bundle_add_certificate(bundle, NULL);

    if (strcmp(type, PEM_STRING_ECPARAMETERS) != 0) /* the key repeats them */
        key_bundle_skip(bundle, type);
    return true;
}

static const uint8_t *find_text(const uint8_t *start, const uint8_t *end, const char *text)
{
    return memmem(start, (size_t)(end - start), text, strlen(text));
}

/* Decodes the block from `start` to `end`. The text from `previous` to `start` precedes it. */
static bool read_block(struct key_bundle *bundle, const uint8_t *previous, const uint8_t *start,
                       const uint8_t *end)
{
    KM_CLEANUP(km_bio_freep) BIO *bio = BIO_new_mem_buf(start, (int)(end - start));
    const uint8_t *named = find_text(previous, start, PEM_NAME);
    char name[NAME_SIZE] = "";
    char *type;
    char *header;
    uint8_t *data;
    long len;

    if (named) {
        named += strlen(PEM_NAME);
        snprintf(name, sizeof(name), "%.*s", (int)(start - named), named);
        name[strcspn(name, "\n")] = '\0';
    }

    const uint8_t *newline = find_text(start, end, "\n");
    if (find_text(start, newline ? newline : end, "-----END "))
        return key_bundle_fail(
            bundle,
            "it has a PEM block on one line" KM_REMEDY
            "restore its line breaks, and put quotes around a shell variable that holds it");
    if (start > previous && strchr(" \t>#", start[-1]))
        return key_bundle_fail(bundle, "it has an indented or quoted PEM block" KM_REMEDY
                                       "remove what precedes its lines");
    if (!bio || PEM_read_bio(bio, &type, &header, &data, &len) != 1)
        return key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);

    bool is_ok = decode_block(bundle, name, type, header, data, (size_t)len);

    OPENSSL_free(type);
    OPENSSL_free(header);
    OPENSSL_clear_free(data, (size_t)len);
    return is_ok;
}

/* Where files were joined, a block may follow a byte order mark, or another block on its line. */
static bool decode_pem(struct key_bundle *bundle, const uint8_t *saved, size_t saved_len)
{
    KM_CLEANUP(km_secret_free) struct km_secret text = KM_SECRET_EMPTY;

    if (km_secret_new_from(&text, saved, saved_len) != KM_OK)
        return key_bundle_fail(bundle, "out of memory");

    const uint8_t *end = text.data + km_text_normalize(text.data, text.len);
    const uint8_t *previous = text.data;

    for (const uint8_t *start = find_text(previous, end, PEM_BEGIN); start;) {
        const uint8_t *next = find_text(start + 1, end, PEM_BEGIN);

        if (!read_block(bundle, previous, start, next ? next : end))
            return false;

        previous = start;
        start = next;
    }

    return true;
}

/* --- Ed25519 as Vault, Go and libsodium store it: the seed, then the public key --- */

static EVP_PKEY *decode_ed25519_seed(const uint8_t *seed)
{
    return EVP_PKEY_new_raw_private_key(EVP_PKEY_ED25519, NULL, seed, crypto_sign_SEEDBYTES);
}

static bool is_raw_ed25519(const uint8_t *data, size_t len)
{
    uint8_t public_key[crypto_sign_PUBLICKEYBYTES];
    size_t public_len = sizeof(public_key);

    if (len != crypto_sign_SEEDBYTES + sizeof(public_key))
        return false;

    KM_CLEANUP(km_pkey_freep) EVP_PKEY *pkey = decode_ed25519_seed(data);
    return pkey && EVP_PKEY_get_raw_public_key(pkey, public_key, &public_len) == 1 &&
           CRYPTO_memcmp(public_key, data + crypto_sign_SEEDBYTES, sizeof(public_key)) == 0;
}

/* --- any format --- */

/* Makes one pass over the file. Errors: as key_bundle_decode. */
static enum km_err visit_all(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    const ProtobufCBinaryData text = km_text_line((ProtobufCBinaryData){len, (uint8_t *)data});
    json_error_t syntax;
    json_auto_t *json =
        json_loadb((const char *)text.data, text.len, JSON_REJECT_DUPLICATES, &syntax);
    const uint8_t *end = data + len;
    enum km_err err = KM_ERR_ARG;
    bool is_ok = false;

    bundle->n_visited = 0;
    if (is_raw_ed25519(data, len))
        is_ok = !key_bundle_visit(bundle, NULL, false /* is_secret */) ||
                key_bundle_add_key(bundle, decode_ed25519_seed(data));
    else if (json)
        is_ok = key_bundle_decode_jwk(bundle, json);
    else if (find_text(data, end, "\"kty\"")) /* Jansson's message would quote the key */
        km_error_set(&bundle->error,
                     "it is not a valid JWK (bad JSON in line %d)" KM_REMEDY "correct that",
                     syntax.line);
    else if (key_bundle_is_der(data, len))
        is_ok = decode_der(bundle, data, len);
    else if (find_text(data, end, PEM_BEGIN))
        is_ok = decode_pem(bundle, data, len);
    else if (is_der_in_base64(text.data, text.len))
        is_ok = key_bundle_fail(bundle, "it is DER or PKCS#12 in base64" KM_REMEDY
                                        "convert it with `base64 -di FILE`");
    else if (find_text(data, end, PKCS_OID))
        is_ok =
            key_bundle_fail(bundle, "it is damaged DER or PKCS#12" KM_REMEDY "use another copy");
    else
        err = km_fail(&bundle->error, KM_ERR_NOT_FOUND,
                      "it is not a private key in PEM, DER, PKCS#12, OpenSSH or JWK form" KM_REMEDY
                      "only if it is the raw bytes of a secret key, add --algorithm");

    km_openssl_clear_errors();
    return is_ok ? KM_OK : err;
}

enum km_err key_bundle_list(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    bool has_ssh_key = false;

    for (size_t i = 0; i < KM_COUNT(foreign_formats); i++) {
        if (!memmem(data, len, foreign_formats[i].marker, foreign_formats[i].len))
            continue;
        if (foreign_formats[i].reason) {
            key_bundle_fail(bundle, foreign_formats[i].reason);
            return KM_ERR_ARG;
        }

        has_ssh_key = true;
    }

    if (has_ssh_key)
        key_bundle_skip(bundle, "an SSH public key");

    bundle->names = sk_OPENSSL_STRING_new_null();
    enum km_err err = visit_all(bundle, data, len);

    if (sk_OPENSSL_STRING_num(bundle->names) != bundle->n_visited)
        return km_fail(&bundle->error, KM_ERR_ARG, "out of memory");
    return err == KM_ERR_NOT_FOUND && has_ssh_key ? KM_OK : err;
}

static bool has_same_key(const struct key_bundle *a, const struct key_bundle *b)
{
    if (a->purposes != b->purposes || a->mechanisms != b->mechanisms ||
        strcmp(a->algorithm, b->algorithm) != 0)
        return false;
    if (a->pkey || b->pkey)
        return a->pkey && b->pkey && EVP_PKEY_eq(a->pkey, b->pkey) == 1;
    return a->secret.len > 0 && km_secret_equal(&a->secret, &b->secret);
}

/* True if all entries can be decoded, and are one key for the same purposes. */
static bool has_only_copies(const struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    const struct key_bundle blank = {.get_passphrase = bundle->get_passphrase,
                                     .arg = bundle->arg,
                                     .passphrase_form = bundle->passphrase_form,
                                     .chosen = 1};
    KM_CLEANUP(key_bundle_fini) struct key_bundle first = blank;

    if (bundle->n_visited > COPIES_MAX || visit_all(&first, data, len) != KM_OK)
        return false;

    for (int i = 2; i <= bundle->n_visited; i++) {
        KM_CLEANUP(key_bundle_fini) struct key_bundle other = blank;

        other.chosen = i;
        if (visit_all(&other, data, len) != KM_OK || !has_same_key(&first, &other))
            return false;
    }

    return true;
}

static bool decode_wanted(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    if (bundle->n_visited == 0)
        return key_bundle_fail(bundle, NO_KEY);

    bundle->chosen = choose_entry(bundle);
    bundle->has_one_value = bundle->n_visited == 1;
    if (bundle->chosen == 0 && !bundle->entry && has_only_copies(bundle, data, len)) {
        bundle->chosen = 1;
        bundle->has_one_value = true;
    }

    if (bundle->chosen == 0)
        return fail_choice(bundle);
    if (!bundle->has_one_value)
        key_bundle_skip(bundle, "its other keys");

    return visit_all(bundle, data, len) == KM_OK &&
           (bundle->pkey || bundle->secret.len > 0 || key_bundle_fail(bundle, NO_KEY));
}

enum km_err key_bundle_decode(struct key_bundle *bundle, const uint8_t *data, size_t len)
{
    KM_TRY(key_bundle_list(bundle, data, len));
    return decode_wanted(bundle, data, len) ? KM_OK : KM_ERR_ARG;
}

static void free_name(char *name)
{
    OPENSSL_free(name);
}

void key_bundle_fini(struct key_bundle *bundle)
{
    EVP_PKEY_free(bundle->pkey);
    km_secret_free(&bundle->secret);
    sk_X509_pop_free(bundle->certificates, X509_free);
    sk_OPENSSL_STRING_pop_free(bundle->names, free_name);
}
