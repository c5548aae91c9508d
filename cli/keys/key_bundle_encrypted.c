/* SPDX-License-Identifier: Apache-2.0
 *
 * Decodes the key files that have a passphrase: PKCS#8, OpenSSL's traditional PEM and PKCS#12.
 * Programs disagree on which bytes a passphrase and its file stand for, even for the parts of one
 * file, so each part is tried with each form. No state; any thread.
 */
#include "cli/keys/key_bundle.h"

#include "common/crypto/issuer.h"
#include "common/util/text.h"
#include "common/util/try.h"

#include <openssl/err.h>
#include <openssl/pem.h>
#include <string.h>
#include <sys/param.h>

#define OPENSSL_LINE_LEN_MAX 1023 /* what `-passout file:` reads */

/* --- passphrases --- */

/* An absent and an empty passphrase give different keys in PKCS#12, and both are in use. The other
 * forms come from the user's file. */
enum { FORM_ABSENT, FORM_EMPTY, FORM_GIVEN, FORMS_MAX = FORM_GIVEN + 8 };

struct forms {
    struct km_secret items[FORMS_MAX]; /* borrowed, or in `widened` */
    char *widened[FORMS_MAX];
    size_t n;
};

static void forms_fini(struct forms *forms)
{
    for (size_t i = 0; i < FORMS_MAX && forms->widened[i]; i++)
        OPENSSL_clear_free(forms->widened[i], strlen(forms->widened[i]));
}

static void add_form(struct forms *forms, uint8_t *data, size_t len)
{
    const struct km_secret form = {.data = data, .len = len};

    for (size_t i = FORM_EMPTY; i < forms->n; i++)
        if (km_secret_equal(&forms->items[i], &form))
            return;

    forms->items[forms->n++] = form;
}

static void add_text_forms(struct forms *forms, uint8_t *saved, size_t len)
{
    const struct km_text_forms text = km_text_forms_of((ProtobufCBinaryData){len, saved});

    for (size_t i = 0; i < text.n; i++)
        add_form(forms, text.items[i].data, text.items[i].len);
}

static void add_given_forms(struct forms *forms, const struct km_secret *file)
{
    /* OpenSSL reads up to the first newline or zero byte, and keeps the CR of a CRLF. */
    size_t len = strnlen((const char *)file->data, MIN(file->len, OPENSSL_LINE_LEN_MAX));
    const uint8_t *newline = memchr(file->data, '\n', len);

    add_text_forms(forms, file->data, newline ? (size_t)(newline - file->data) : len);
    add_text_forms(forms, file->data, file->len);

    /* For PKCS#12, OpenSSL before 1.1 took each byte for a character. */
    for (size_t i = FORM_GIVEN, n = forms->n, n_widened = 0; i < n; i++) {
        const struct km_secret *form = &forms->items[i];
        int wide_len = 0;
        uint8_t *wide = OPENSSL_asc2uni((const char *)form->data, (int)form->len, NULL, &wide_len);
        char *text = wide ? OPENSSL_uni2utf8(wide, wide_len) : NULL;

        OPENSSL_clear_free(wide, (size_t)wide_len);
        if (text) {
            forms->widened[n_widened++] = text;
            add_form(forms, (uint8_t *)text, strlen(text));
        }
    }
}

/* One encrypted part of a file. */
struct lock {
    /* Returns true if the passphrase fits, and then keeps any result in `arg`. */
    bool (*open)(void *arg, const struct km_secret *passphrase);
    void *arg;
    const ASN1_OBJECT *algorithm; /* for messages */
};

/* Call this directly after a failure, because it reads OpenSSL's errors. */
static bool lacks_algorithm(void)
{
    for (unsigned long code; (code = ERR_get_error()) != 0;) {
        int reason = ERR_GET_REASON(code);

        if (ERR_GET_LIB(code) == ERR_LIB_EVP &&
            (reason == ERR_R_UNSUPPORTED || reason == EVP_R_UNKNOWN_PBE_ALGORITHM ||
             reason == EVP_R_UNKNOWN_CIPHER || reason == EVP_R_UNSUPPORTED_CIPHER ||
             reason == EVP_R_UNSUPPORTED_PRF))
            return true;
    }

    return false;
}

static bool fail_algorithm(struct key_bundle *bundle, const char *algorithm)
{
    km_error_set(&bundle->error,
                 "this OpenSSL lacks its algorithm (%s)" KM_REMEDY
                 "%sconvert it elsewhere with `openssl pkey -aes256` or `openssl pkcs12`",
                 algorithm,
                 bundle->has_legacy_provider ? "" : "install OpenSSL's legacy provider, or ");
    return false;
}

/* Begins with the form that fitted the previous part. Asks the user only if the empty ones fail. */
static bool unlock(struct key_bundle *bundle, struct lock lock)
{
    KM_CLEANUP(forms_fini)
    struct forms forms = {.items[FORM_EMPTY].data = (uint8_t *)"", .n = FORM_GIVEN};
    bool has_asked = false;

    for (size_t step = 0; step < FORMS_MAX; step++) {
        size_t i = (bundle->passphrase_form + step) % FORMS_MAX;

        if (i >= FORM_GIVEN && !has_asked) {
            const struct km_secret *file = bundle->get_passphrase(bundle->arg, &bundle->error);
            if (!file)
                return false;

            add_given_forms(&forms, file);
            has_asked = true;
        }

        if (i >= forms.n)
            continue;

        km_openssl_clear_errors();
        if (lock.open(lock.arg, &forms.items[i])) {
            bundle->passphrase_form = i;
            return true;
        }
        if (lacks_algorithm()) {
            char name[128] = "";

            OBJ_obj2txt(name, sizeof(name), lock.algorithm, 0 /* no_name */);
            return fail_algorithm(bundle, name);
        }
    }

    return key_bundle_fail(bundle, "it cannot be decrypted" KM_REMEDY "check the passphrase");
}

/* --- single keys. A wrong passphrase can yield valid padding, so the plaintext is checked. --- */

struct pkcs8 {
    const X509_ALGOR *algorithm;
    const ASN1_OCTET_STRING *content;
    uint8_t *plain;
    int len;
    PKCS8_PRIV_KEY_INFO *info; /* of `plain`, unless OpenSSL rejects its version */
};

static void pkcs8_fini(struct pkcs8 *key)
{
    OPENSSL_clear_free(KM_TAKE(key->plain), (size_t)key->len);
    PKCS8_PRIV_KEY_INFO_free(KM_TAKE(key->info));
}

static bool open_pkcs8(void *arg, const struct km_secret *passphrase)
{
    struct pkcs8 *key = arg;

    pkcs8_fini(key);
    if (!PKCS12_pbe_crypt(key->algorithm, (const char *)passphrase->data, (int)passphrase->len,
                          ASN1_STRING_get0_data(key->content), ASN1_STRING_length(key->content),
                          &key->plain, &key->len, 0 /* en_de */))
        return false;

    key->info = d2i_PKCS8_PRIV_KEY_INFO(NULL, &(const uint8_t *){key->plain}, key->len);
    return key->info || key_bundle_is_der(key->plain, (size_t)key->len);
}

static bool unlock_pkcs8(struct key_bundle *bundle, const X509_SIG *encrypted, struct pkcs8 *ret)
{
    X509_SIG_get0(encrypted, &ret->algorithm, &ret->content);
    return unlock(bundle, (struct lock){open_pkcs8, ret, ret->algorithm->algorithm});
}

bool key_bundle_decrypt_pkcs8(struct key_bundle *bundle, const X509_SIG *encrypted)
{
    KM_CLEANUP(pkcs8_fini) struct pkcs8 key = {0};

    return unlock_pkcs8(bundle, encrypted, &key) &&
           key_bundle_decode_plain(bundle, key.plain, (size_t)key.len);
}

struct block {
    EVP_CIPHER_INFO cipher;
    const uint8_t *content;
    struct km_secret plain; /* as long as `content` */
    long len;
};

static bool open_block(void *arg, const struct km_secret *passphrase)
{
    struct block *block = arg;

    block->len = (long)block->plain.len;
    memcpy(block->plain.data, block->content, block->plain.len);
    return passphrase->data &&
           PEM_do_header(&block->cipher, block->plain.data, &block->len, km_pem_passphrase,
                         (void *)passphrase) == 1 &&
           key_bundle_is_der(block->plain.data, (size_t)block->len);
}

bool key_bundle_decrypt_pem(struct key_bundle *bundle, char *header, const uint8_t *data,
                            size_t len)
{
    struct block block = {.content = data};

    if (PEM_get_EVP_CIPHER_INFO(header, &block.cipher) != 1 || !block.cipher.cipher)
        return fail_algorithm(bundle, "see its DEK-Info line");
    if (km_secret_new(&block.plain, len) != KM_OK)
        return key_bundle_fail(bundle, "out of memory");

    const ASN1_OBJECT *cipher = OBJ_nid2obj(EVP_CIPHER_get_nid(block.cipher.cipher));
    bool is_ok = unlock(bundle, (struct lock){open_block, &block, cipher}) &&
                 key_bundle_decode_plain(bundle, block.plain.data, (size_t)block.len);

    km_secret_free(&block.plain);
    return is_ok;
}

/* --- PKCS#12 --- */

#define AES_OID "2.16.840.1.101.3.4.1" /* Java names the arc, and no mode in it */

/* A stored password, and a key of any other type, leaves the choice to the user. */
static void note_algorithm(struct key_bundle *bundle, const ASN1_OBJECT *algorithm, int key_len)
{
    char oid[64] = "";
    char name[64] = "";

    OBJ_obj2txt(oid, sizeof(oid), algorithm, 1 /* no_name */);
    OBJ_obj2txt(name, sizeof(name), algorithm, 0 /* no_name */);
    if (strcmp(oid, AES_OID) == 0 || strstr(oid, AES_OID ".") == oid)
        snprintf(bundle->algorithm, sizeof(bundle->algorithm), "aes-%d", 8 * key_len);
    else if (strstr(name, "hmac") == name)
        snprintf(bundle->algorithm, sizeof(bundle->algorithm), "generic-secret");
}

/* Java encrypts a secret key like a private one, with the raw bytes in the place of the key. */
static bool decode_java_secret(struct key_bundle *bundle, const PKCS12_SAFEBAG *bag)
{
    const ASN1_TYPE *value = PKCS12_SAFEBAG_get0_bag_obj(bag);
    if (!value || ASN1_TYPE_get(value) != V_ASN1_OCTET_STRING)
        return key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);

    const ASN1_OCTET_STRING *der = value->value.octet_string;
    X509_SIG *encrypted =
        d2i_X509_SIG(NULL, &(const uint8_t *){ASN1_STRING_get0_data(der)}, ASN1_STRING_length(der));
    KM_CLEANUP(pkcs8_fini) struct pkcs8 key = {0};
    bool is_ok = encrypted ? unlock_pkcs8(bundle, encrypted, &key)
                           : key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);
    const ASN1_OBJECT *algorithm;
    const uint8_t *secret;
    int len;

    X509_SIG_free(encrypted);
    if (!is_ok)
        return false;
    if (!key.info || PKCS8_pkey_get0(&algorithm, &secret, &len, NULL, key.info) != 1)
        return key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);

    note_algorithm(bundle, algorithm, len);
    return km_secret_new_from(&bundle->secret, secret, (size_t)len) == KM_OK ||
           key_bundle_fail(bundle, "out of memory");
}

static bool visit_bag(struct key_bundle *bundle, PKCS12_SAFEBAG *bag, bool is_secret)
{
    char *name = PKCS12_get_friendlyname(bag);
    bool is_chosen = key_bundle_visit(bundle, name, is_secret);

    OPENSSL_free(name);
    return is_chosen;
}

static bool decode_bags(struct key_bundle *bundle, const STACK_OF(PKCS12_SAFEBAG) * bags);

/* NOLINTNEXTLINE(misc-no-recursion): OpenSSL's decoder limits the depth */
static bool decode_bag(struct key_bundle *bundle, PKCS12_SAFEBAG *bag)
{
    int type = PKCS12_SAFEBAG_get_nid(bag);

    if (type == NID_keyBag)
        return !visit_bag(bundle, bag, false /* is_secret */) ||
               key_bundle_add_key(bundle, EVP_PKCS82PKEY(PKCS12_SAFEBAG_get0_p8inf(bag)));
    if (type == NID_pkcs8ShroudedKeyBag)
        return !visit_bag(bundle, bag, false /* is_secret */) ||
               key_bundle_decrypt_pkcs8(bundle, PKCS12_SAFEBAG_get0_pkcs8(bag));
    if (type == NID_secretBag && PKCS12_SAFEBAG_get_bag_nid(bag) == NID_pkcs8ShroudedKeyBag)
        return !visit_bag(bundle, bag, true /* is_secret */) || decode_java_secret(bundle, bag);
    if (type == NID_safeContentsBag)
        return decode_bags(bundle, PKCS12_SAFEBAG_get0_safes(bag));

    if (bundle->chosen > 0)
        return true;
    if (type == NID_certBag)
        return key_bundle_add_certificate(bundle, PKCS12_SAFEBAG_get1_cert(bag));

    key_bundle_skip(bundle, OBJ_nid2ln(type));
    return true;
}

/* NOLINTNEXTLINE(misc-no-recursion) */
static bool decode_bags(struct key_bundle *bundle, const STACK_OF(PKCS12_SAFEBAG) * bags)
{
    for (int i = 0; i < sk_PKCS12_SAFEBAG_num(bags); i++)
        if (!decode_bag(bundle, sk_PKCS12_SAFEBAG_value(bags, i)))
            return false;

    return true;
}

struct safe {
    PKCS7 *content;
    STACK_OF(PKCS12_SAFEBAG) * bags;
};

static bool open_safe(void *arg, const struct km_secret *passphrase)
{
    struct safe *safe = arg;

    safe->bags = PKCS12_unpack_p7encdata(safe->content, (const char *)passphrase->data,
                                         (int)passphrase->len);
    return safe->bags != NULL;
}

static bool decode_safe(struct key_bundle *bundle, PKCS7 *content)
{
    struct safe safe = {.content = content};
    const PKCS7_ENC_CONTENT *encrypted =
        content->d.ptr && PKCS7_type_is_encrypted(content) ? content->d.encrypted->enc_data : NULL;

    /* Some releases of OpenSSL dereference missing content. */
    if (content->d.ptr && PKCS7_type_is_data(content))
        safe.bags = PKCS12_unpack_p7data(content);
    else if (encrypted && encrypted->enc_data &&
             !unlock(bundle, (struct lock){open_safe, &safe, encrypted->algorithm->algorithm}))
        return false;

    bool is_ok =
        safe.bags ? decode_bags(bundle, safe.bags) : key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);

    sk_PKCS12_SAFEBAG_pop_free(safe.bags, PKCS12_SAFEBAG_free);
    return is_ok;
}

static bool open_mac(void *file, const struct km_secret *passphrase)
{
    return PKCS12_verify_mac(file, (const char *)passphrase->data, (int)passphrase->len) == 1;
}

bool key_bundle_decode_pkcs12(struct key_bundle *bundle, PKCS12 *file)
{
    const X509_ALGOR *mac = NULL;

    PKCS12_get0_mac(NULL, &mac, NULL, NULL, file);
    if (mac && bundle->chosen == 0 &&
        !unlock(bundle, (struct lock){open_mac, file, mac->algorithm}))
        return false;

    STACK_OF(PKCS7) *safes = PKCS12_unpack_authsafes(file);
    bool is_ok = true;
    if (!safes)
        return key_bundle_fail(bundle, KEY_BUNDLE_DAMAGED);

    for (int i = 0; is_ok && i < sk_PKCS7_num(safes); i++)
        is_ok = decode_safe(bundle, sk_PKCS7_value(safes, i));

    sk_PKCS7_pop_free(safes, PKCS7_free);
    return is_ok;
}
