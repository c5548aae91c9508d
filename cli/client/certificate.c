/* SPDX-License-Identifier: Apache-2.0
 *
 * Orders and stores certificates. A key's certificate has the key's CKA_ID and name, which
 * applications expect to find once. Its issuers therefore get other names. Main thread.
 */
#include "cli/client/certificate.h"

#include "cli/client/key.h"
#include "common/crypto/cert.h"
#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/wire/x509.h"
#include "libclient/key_request.h"

#include <assert.h>
#include <openssl/core_names.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>

#define OTHER_OUTPUT "choose a new --out, or move the file away if nothing needs them"

/* --- lists --- */

static STACK_OF(X509) * new_list(void)
{
    STACK_OF(X509) *list = sk_X509_new_null();

    km_check_allocation(list != NULL);
    return list;
}

/* Adds a reference to `certificate`, unless the list has an equal one. */
static void add_once(STACK_OF(X509) * list, X509 *certificate)
{
    km_check_allocation(
        X509_add_cert(list, certificate, X509_ADD_FLAG_UP_REF | X509_ADD_FLAG_NO_DUP) == 1);
}

/* Returns -1 if the list has no equal certificate. */
static int position_in(const STACK_OF(X509) * list, const X509 *certificate)
{
    for (int i = 0; i < sk_X509_num(list); i++)
        if (X509_cmp(sk_X509_value(list, i), certificate) == 0)
            return i;

    return -1;
}

void certificate_chain_free(STACK_OF(X509) * chain)
{
    sk_X509_pop_free(chain, X509_free);
}

const char *certificate_name_text(const X509_NAME *name, char ret[CERTIFICATE_NAME_SIZE])
{
    KM_CLEANUP(km_bio_freep) BIO *text = BIO_new(BIO_s_mem());

    km_check_allocation(text != NULL);
    memset(ret, 0, CERTIFICATE_NAME_SIZE);
    X509_NAME_print_ex(text, name, 0 /* indent */, XN_FLAG_RFC2253 & ~ASN1_STRFLGS_ESC_MSB);
    BIO_read(text, ret, CERTIFICATE_NAME_SIZE - 1);

    km_sanitize_text(ret);
    return ret;
}

char *certificate_alt_names_text(const X509 *certificate)
{
    int position = X509_get_ext_by_NID(certificate, NID_subject_alt_name, -1 /* from the start */);
    KM_CLEANUP(km_bio_freep) BIO *names = BIO_new(BIO_s_mem());

    km_check_allocation(names != NULL);
    if (position >= 0)
        X509V3_EXT_print(names, X509_get_ext(certificate, position), 0 /* flags */, 0 /* indent */);

    char *text = km_calloc(BIO_ctrl_pending(names) + 1, 1);
    BIO_read(names, text, BIO_pending(names));

    km_sanitize_text(text);
    return text;
}

/* --- expiry --- */

const char *certificate_status(const X509 *certificate)
{
    const struct km_validity validity = km_validity_of(certificate);
    long long now_s = (long long)(km_utc_ms() / 1000);

    if (now_s > validity.end_s)
        return "expired";
    if (now_s < validity.start_s)
        return "not yet valid";
    return km_expiry_is_near(validity, now_s) ? "expiring" : "valid";
}

static bool outlasts(const X509 *a, const X509 *b)
{
    return ASN1_TIME_compare(X509_get0_notAfter(a), X509_get0_notAfter(b)) > 0;
}

const X509 *certificate_chain_first_to_expire(const STACK_OF(X509) * chain)
{
    const X509 *first = NULL;

    for (int i = 0; i < sk_X509_num(chain); i++)
        if (!first || outlasts(first, sk_X509_value(chain, i)))
            first = sk_X509_value(chain, i);

    return first;
}

uint64_t certificate_chain_end_ms(const STACK_OF(X509) * chain)
{
    const X509 *first = certificate_chain_first_to_expire(chain);

    return first ? (uint64_t)km_validity_of(first).end_s * 1000 : 0;
}

/* --- files --- */

enum cli_exit certificate_chain_write(const char *path, const STACK_OF(X509) * chain)
{
    KM_CLEANUP(km_bio_freep) BIO *pem = BIO_new(BIO_s_mem());
    char *text = NULL;

    km_check_allocation(pem != NULL);
    for (int i = 0; i < sk_X509_num(chain); i++)
        km_check_allocation(PEM_write_bio_X509(pem, sk_X509_value(chain, i)) == 1);

    size_t len = (size_t)BIO_get_mem_data(pem, &text);
    return key_write_pem(path, km_bytes(text, len), PEM_STRING_X509);
}

/* --- keys --- */

static EVP_PKEY *convert_pss_key(const EVP_PKEY *key)
{
    KM_CLEANUP(km_pkey_ctx_freep) EVP_PKEY_CTX *ctx = EVP_PKEY_CTX_new_from_name(NULL, "RSA", NULL);
    OSSL_PARAM *numbers = NULL;
    EVP_PKEY *plain = NULL;

    if (ctx && EVP_PKEY_todata(key, OSSL_KEYMGMT_SELECT_KEYPAIR, &numbers) == 1 &&
        EVP_PKEY_fromdata_init(ctx) == 1)
        EVP_PKEY_fromdata(ctx, &plain, OSSL_KEYMGMT_SELECT_KEYPAIR, numbers);

    for (OSSL_PARAM *number = numbers; number && number->key; number++)
        km_wipe(number->data, number->data_size);
    OSSL_PARAM_free(numbers);
    return plain;
}

EVP_PKEY *certificate_normalize_key(const EVP_PKEY *key)
{
    EVP_PKEY *copy =
        EVP_PKEY_is_a(key, "RSA-PSS") ? convert_pss_key(key) : EVP_PKEY_dup((EVP_PKEY *)key);

    if (copy && EVP_PKEY_is_a(copy, "EC")) {
        EVP_PKEY_set_utf8_string_param(copy, OSSL_PKEY_PARAM_EC_POINT_CONVERSION_FORMAT,
                                       OSSL_PKEY_EC_POINT_CONVERSION_FORMAT_UNCOMPRESSED);
        EVP_PKEY_set_utf8_string_param(copy, OSSL_PKEY_PARAM_EC_ENCODING,
                                       OSSL_PKEY_EC_ENCODING_GROUP);
    }

    return copy;
}

/* Returns NULL if OpenSSL cannot decode the key. */
static EVP_PKEY *normal_key_of(const X509 *certificate)
{
    const EVP_PKEY *key = X509_get0_pubkey(certificate);

    return key ? certificate_normalize_key(key) : NULL;
}

bool certificate_has_key(const X509 *certificate, const EVP_PKEY *key)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *own = normal_key_of(certificate);
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *other = certificate_normalize_key(key);

    return own && other && EVP_PKEY_eq(own, other) == 1;
}

/* Computes the SHA-256 hash of the SubjectPublicKeyInfo, which begins with the key's fingerprint.
 */
static bool hash_key(const X509 *certificate, uint8_t ret[SHA256_DIGEST_LENGTH])
{
    return ASN1_item_digest(ASN1_ITEM_rptr(X509_PUBKEY), EVP_sha256(),
                            (void *)X509_get_X509_PUBKEY(certificate), ret, NULL) == 1;
}

/* Likewise in the normal encoding. A key that OpenSSL cannot decode stays as it is. */
static bool hash_normal_key(const X509 *certificate, uint8_t ret[SHA256_DIGEST_LENGTH])
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = normal_key_of(certificate);
    uint8_t *info = NULL;
    int len = key ? i2d_PUBKEY(key, &info) : 0;
    bool is_ok = len > 0 ? SHA256(info, (size_t)len, ret) != NULL : hash_key(certificate, ret);

    OPENSSL_free(info);
    return is_ok;
}

static bool is_fingerprint_of(const uint8_t hash[SHA256_DIGEST_LENGTH], const Kmw__KeyInfo *version)
{
    size_t len = version->fingerprint.len;

    return len > 0 && len <= SHA256_DIGEST_LENGTH &&
           memcmp(hash, version->fingerprint.data, len) == 0;
}

/* True if `certificate` has the public key of `version`, in the normal encoding. */
static bool is_for(const X509 *certificate, const Kmw__KeyInfo *version)
{
    uint8_t hash[SHA256_DIGEST_LENGTH];

    return hash_key(certificate, hash) && is_fingerprint_of(hash, version);
}

const Kmw__KeyInfo *certificate_find_key(const X509 *certificate, const struct key_list *keys)
{
    uint8_t hash[SHA256_DIGEST_LENGTH];
    bool is_hashed = hash_normal_key(certificate, hash);

    for (size_t i = 0; is_hashed && i < keys->n; i++)
        if (is_fingerprint_of(hash, keys->keys[i]))
            return keys->keys[i];

    return NULL;
}

/* --- chains --- */

X509 *certificate_find(const STACK_OF(X509) * list, const Kmw__KeyInfo *version)
{
    for (int i = 0; i < sk_X509_num(list); i++)
        if (is_for(sk_X509_value(list, i), version))
            return sk_X509_value(list, i);

    return NULL;
}

bool certificate_has_signed(const X509 *issuer, X509 *certificate)
{
    return X509_NAME_cmp(X509_get_subject_name(issuer), X509_get_issuer_name(certificate)) == 0 &&
           X509_verify(certificate, X509_get0_pubkey(issuer)) == 1;
}

static bool has_same_key(const X509 *a, const X509 *b)
{
    return ASN1_STRING_cmp(X509_get0_pubkey_bitstr(a), X509_get0_pubkey_bitstr(b)) == 0;
}

bool certificate_is_issuer_in(const STACK_OF(X509) * list, const X509 *certificate)
{
    for (int i = 0; i < sk_X509_num(list); i++) {
        X509 *other = sk_X509_value(list, i);

        if (!has_same_key(other, certificate) && certificate_has_signed(certificate, other))
            return true;
    }

    return false;
}

static bool is_self_signed(X509 *certificate)
{
    return certificate_has_signed(certificate, certificate);
}

static bool has_expired(const X509 *certificate)
{
    return km_validity_of(certificate).end_s < (long long)(km_utc_ms() / 1000);
}

/* True if `list` has a certificate for the CA of `certificate`, and with `by_same_issuer` one that
 * also has its issuer. */
static bool has_ca(const STACK_OF(X509) * list, const X509 *certificate, bool by_same_issuer)
{
    for (int i = 0; i < sk_X509_num(list); i++) {
        const X509 *other = sk_X509_value(list, i);

        if (has_same_key(other, certificate) && X509_subject_name_cmp(other, certificate) == 0 &&
            (!by_same_issuer || X509_issuer_name_cmp(other, certificate) == 0))
            return true;
    }

    return false;
}

/* True if `certificate` gives clients a path to a root that those in `list` do not. */
static bool adds_path(const STACK_OF(X509) * list, X509 *certificate)
{
    return !has_expired(certificate) && !is_self_signed(certificate) &&
           !has_ca(list, certificate, true /* by_same_issuer */);
}

/* A cross-signed root comes before the self-signed one. Clients that trust the root need neither,
 * and the others need the cross-signed one. */
static bool is_better_issuer(X509 *a, X509 *b)
{
    if (has_expired(a) != has_expired(b))
        return has_expired(b);
    if (is_self_signed(a) != is_self_signed(b))
        return is_self_signed(b);
    return outlasts(a, b);
}

/* Returns the best candidate that has signed `certificate` and that `chain` lacks, or NULL. */
static X509 *next_issuer(const STACK_OF(X509) * chain, X509 *certificate,
                         const STACK_OF(X509) * candidates)
{
    X509 *best = NULL;

    if (is_self_signed(certificate))
        return NULL;

    for (int i = 0; i < sk_X509_num(candidates); i++) {
        X509 *candidate = sk_X509_value(candidates, i);

        if (position_in(chain, candidate) >= 0 || !certificate_has_signed(candidate, certificate))
            continue;
        if (has_ca(chain, candidate, false /* by_same_issuer */) && !adds_path(chain, candidate))
            continue;

        /* Java follows a chain for ever if two roots have signed each other. */
        if (!is_self_signed(candidate) && certificate_has_signed(certificate, candidate))
            continue;
        if (!best || is_better_issuer(candidate, best))
            best = candidate;
    }

    return best;
}

/* Adds every path, each to its end before the next one begins. */
static void extend_chain(STACK_OF(X509) * chain, const STACK_OF(X509) * candidates)
{
    for (int i = sk_X509_num(chain) - 1; i >= 0; i--) {
        X509 *issuer = next_issuer(chain, sk_X509_value(chain, i), candidates);

        if (issuer) {
            add_once(chain, issuer);
            i = sk_X509_num(chain);
        }
    }

    ERR_clear_error();
}

static bool has_begun(const X509 *certificate)
{
    return km_validity_of(certificate).start_s <= (long long)(km_utc_ms() / 1000);
}

int certificate_count_valid(const STACK_OF(X509) * list, const EVP_PKEY *key)
{
    int n = 0;

    for (int i = 0; i < sk_X509_num(list); i++) {
        const X509 *certificate = sk_X509_value(list, i);

        n += has_begun(certificate) && !has_expired(certificate) &&
             certificate_has_key(certificate, key);
    }

    return n;
}

/* Compares two certificates of one key. */
static bool is_better_own(X509 *a, X509 *b)
{
    if (!has_expired(a) && !has_expired(b) && has_begun(a) != has_begun(b))
        return has_begun(a);
    return is_better_issuer(a, b);
}

/* One warning is enough, because a key store may also hold every root that its program trusts. */
static void warn_of_others(const STACK_OF(X509) * all, const STACK_OF(X509) * chain,
                           bool has_other_keys, const char *source)
{
    const X509 *own = sk_X509_value(chain, 0);
    const X509 *first = NULL;
    int n = 0;
    char name[CERTIFICATE_NAME_SIZE];
    char more[32] = "";
    char end[KM_TIME_SIZE];
    bool has_several = false;

    for (int i = 0; i < sk_X509_num(all); i++) {
        const X509 *other = sk_X509_value(all, i);

        if (has_same_key(other, own))
            has_several |= position_in(chain, other) < 0;
        else if (!has_ca(chain, other, false /* by_same_issuer */) && n++ == 0)
            first = other;
    }

    if (has_several)
        km_log(KM_LOG_WARN,
               "%s has several certificates for this key; using the one that ends at %s", source,
               km_format_time((uint64_t)km_validity_of(own).end_s * 1000, end));
    if (n > 1)
        snprintf(more, sizeof(more), " and %d more", n - 1);
    if (first && !has_other_keys)
        km_log(KM_LOG_WARN,
               "leaving out '%s'%s of %s, which %s not in the key's chain; check whether an "
               "intermediate certificate is missing",
               certificate_name_text(X509_get_subject_name(first), name), more, source,
               n > 1 ? "are" : "is");
}

enum cli_exit certificate_chain_order(STACK_OF(X509) * certificates, const EVP_PKEY *key,
                                      bool has_other_keys, const char *source)
{
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *chain = new_list();
    X509 *own = NULL;

    for (int i = 0; i < sk_X509_num(certificates); i++) {
        X509 *certificate = sk_X509_value(certificates, i);

        if (certificate_has_key(certificate, key) && (!own || is_better_own(certificate, own)))
            own = certificate;
    }

    if (!own)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s is for another key" KM_REMEDY "use the certificate of this key",
                              source);

    add_once(chain, own);
    extend_chain(chain, certificates);
    warn_of_others(certificates, chain, has_other_keys, source);

    while (sk_X509_num(certificates) > 0)
        X509_free(sk_X509_pop(certificates));
    km_check_allocation(X509_add_certs(certificates, chain, X509_ADD_FLAG_UP_REF) == 1);
    return CLI_OK;
}

/* Returns the certificate that has signed none of the others, or NULL if there are several. */
static X509 *find_leaf(const STACK_OF(X509) * list)
{
    X509 *leaf = NULL;

    for (int i = 0; i < sk_X509_num(list); i++) {
        X509 *certificate = sk_X509_value(list, i);

        if (certificate_is_issuer_in(list, certificate))
            continue;
        if (leaf)
            return NULL;
        leaf = certificate;
    }

    return leaf;
}

enum cli_exit certificate_check_replacement(const char *path, const STACK_OF(X509) * old,
                                            const X509 *certificate, const char *remedy)
{
    if (!old)
        return CLI_OK;

    X509 *leaf = find_leaf(old);
    if (!leaf)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "%s has certificates of several chains" KM_REMEDY OTHER_OUTPUT, path);
    if (has_same_key(leaf, certificate))
        return CLI_OK;

    /* `openssl req -x509` marks any certificate as a CA's, so allow one with the same subject. */
    if (X509_check_ca(leaf) != 0 && X509_subject_name_cmp(leaf, certificate) != 0)
        return KM_LOG_FAILURE(CLI_REFUSED, "%s has only certificates of CAs" KM_REMEDY OTHER_OUTPUT,
                              path);

    /* A server that reads the file would no longer match its key. */
    if (remedy)
        return KM_LOG_FAILURE(
            CLI_REFUSED,
            "this version is not current, and %s has another key's certificate" KM_REMEDY "%s",
            path, remedy);
    return CLI_OK;
}

/* --- fetching --- */

/* The certificates of a key in the token. */
struct stored {
    struct key_list objects;
    STACK_OF(X509) * certificates; /* in the same order */
    int own;          /* the position of the version's own certificate that expires last, or -1 */
    bool has_several; /* of its own, which differ */
};

enum scope { ONE_VERSION, ALL_VERSIONS };

static void free_stored(struct stored *stored)
{
    certificate_chain_free(stored->certificates);
    key_list_free(&stored->objects);
}

/* Applications find a certificate by its key's label, so those that have it take precedence.
 * The order within both groups stays the same. */
static void move_to_front(struct key_list *list, ProtobufCBinaryData label)
{
    for (size_t i = 0, n_moved = 0; i < list->n; i++) {
        Kmw__KeyInfo *object = list->keys[i];

        if (!km_bytes_equal(object->label, label))
            continue;

        for (size_t to = i; to > n_moved; to--)
            list->keys[to] = list->keys[to - 1];
        list->keys[n_moved++] = object;
    }
}

static bool is_labeled_like_own(const struct stored *stored, int position)
{
    return stored->own < 0 || km_bytes_equal(stored->objects.keys[position]->label,
                                             stored->objects.keys[stored->own]->label);
}

/* Free `ret` with free_stored, also after a failure. */
static enum cli_exit find_stored(struct login *login, const Kmw__KeyInfo *version, enum scope scope,
                                 struct stored *ret)
{
    const struct key_selector selector = {.wants_certificates = true, .series = version->series};

    *ret = (struct stored){.certificates = new_list(), .own = -1};
    KM_TRY(key_find_with_login(login, &selector, &ret->objects));

    move_to_front(&ret->objects, version->label);
    for (size_t i = 0; i < ret->objects.n; i++) {
        Kmw__KeyInfo *object = ret->objects.keys[i];
        bool is_wanted = km_bytes_equal(object->series, version->series) &&
                         (scope == ALL_VERSIONS || object->key_version == version->key_version);
        X509 *certificate = is_wanted ? km_x509_decode(object->certificate, KM_X509_STORED) : NULL;
        int position = sk_X509_num(ret->certificates);

        if (!certificate)
            continue;

        km_check_allocation(sk_X509_push(ret->certificates, certificate) > 0);
        ret->objects.keys[position] = object;
        if (!is_for(certificate, version))
            continue;

        const X509 *own = sk_X509_value(ret->certificates, ret->own);

        ret->has_several |= own && X509_cmp(own, certificate) != 0;
        if (!own || (outlasts(certificate, own) && is_labeled_like_own(ret, position)))
            ret->own = position;
    }

    return CLI_OK;
}

enum cli_exit certificate_chain_fetch(struct login *login, const Kmw__KeyInfo *version,
                                      enum certificate_purpose purpose, STACK_OF(X509) * *ret)
{
    KM_CLEANUP(free_stored) struct stored stored = {0};

    KM_TRY(find_stored(login, version, ONE_VERSION, &stored));
    if (stored.has_several && purpose == CERTIFICATE_TO_RENEW)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "version %u has several certificates to take the names from" KM_REMEDY
                              "give --subject or --san",
                              version->key_version);
    if (stored.has_several)
        km_log(KM_LOG_WARN,
               "version %u has several certificates; see `keymoot certificate list`, and keep the "
               "right one with `keymoot certificate import`",
               version->key_version);

    *ret = new_list();
    if (stored.own >= 0)
        add_once(*ret, sk_X509_value(stored.certificates, stored.own));
    extend_chain(*ret, stored.certificates);
    return CLI_OK;
}

enum cli_exit certificate_chain_complete(struct login *login, const Kmw__KeyInfo *version,
                                         const STACK_OF(X509) * others, STACK_OF(X509) * chain)
{
    KM_CLEANUP(free_stored) struct stored stored = {0};

    KM_TRY(find_stored(login, version, ALL_VERSIONS, &stored));
    for (int i = 0; i < sk_X509_num(others); i++)
        add_once(stored.certificates, sk_X509_value(others, i));

    /* Issuers that were given take precedence, but do not displace paths to other roots. */
    KM_CLEANUP(certificate_chain_freep) STACK_OF(X509) *candidates = new_list();
    bool has_issuers = sk_X509_num(chain) > 1;

    while (sk_X509_num(chain) > 1) {
        X509 *given = sk_X509_pop(chain);

        km_check_allocation(sk_X509_unshift(candidates, given) > 0);
    }

    for (int i = sk_X509_num(stored.certificates); has_issuers && i-- > 0;)
        if (!adds_path(candidates, sk_X509_value(stored.certificates, i)))
            X509_free(sk_X509_delete(stored.certificates, i));

    for (int i = 0; i < sk_X509_num(stored.certificates); i++)
        add_once(candidates, sk_X509_value(stored.certificates, i));

    extend_chain(chain, candidates);
    return CLI_OK;
}

/* --- storing --- */

/* Completes `template`, and creates the object in the place of `old`, which may be NULL. */
static enum cli_exit create_object(struct login *login, struct key_template *template,
                                   const X509 *certificate, const Kmw__KeyInfo *old)
{
    static const CK_ATTRIBUTE_TYPE types[] = {CKA_VALUE, CKA_SUBJECT, CKA_ISSUER,
                                              CKA_SERIAL_NUMBER};
    uint8_t *values[KM_COUNT(types)] = {NULL};
    const int lengths[] = {
        i2d_X509(certificate, &values[0]),
        i2d_X509_NAME(X509_get_subject_name(certificate), &values[1]),
        i2d_X509_NAME(X509_get_issuer_name(certificate), &values[2]),
        i2d_ASN1_INTEGER(X509_get0_serialNumber(certificate), &values[3]),
    };
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    Kmw__Key renewed;

    key_template_add_ulong(template, CKA_CLASS, CKO_CERTIFICATE);
    key_template_add_ulong(template, CKA_CERTIFICATE_TYPE, CKC_X_509);
    key_template_add_bool(template, CKA_TOKEN, true);

    for (size_t i = 0; i < KM_COUNT(types); i++) {
        km_check_allocation(lengths[i] > 0);
        key_template_add(template, types[i], values[i], (size_t)lengths[i]);
    }

    body.template_ = &template->message;
    if (old) {
        renewed = key_reference(old->id, 0 /* version */);
        body.renews = &renewed;
    }

    enum cli_exit code = login_change(login, &body.base, NULL);

    for (size_t i = 0; i < KM_COUNT(types); i++)
        OPENSSL_free(values[i]);
    return code;
}

/* Returns the certificate among `all` whose label a new one of the key inherits, or NULL: that of
 * the current version, or else of the newest. Of several, the first is taken. */
static const Kmw__KeyInfo *find_predecessor(const struct stored *all)
{
    const Kmw__KeyInfo *best = NULL;

    for (int i = 0; i < sk_X509_num(all->certificates); i++) {
        const Kmw__KeyInfo *object = all->objects.keys[i];

        if (object->label.len == 0 || object->erase_ms != 0 || (best && best->is_current))
            continue;
        if (!best || object->is_current || object->key_version > best->key_version)
            best = object;
    }

    return best;
}

/* Java and NSS find a key by the label of its certificate, so a new version's certificate inherits
 * that. In a renewal, the servers keep it. */
static enum cli_exit store_own(struct login *login, const Kmw__KeyInfo *version,
                               const X509 *certificate, const Kmw__KeyInfo *old)
{
    KM_CLEANUP(free_stored) struct stored all = {0};
    struct key_template template;

    KM_TRY(find_stored(login, version, ALL_VERSIONS, &all));

    const Kmw__KeyInfo *predecessor = find_predecessor(&all);
    const ProtobufCBinaryData label = predecessor ? predecessor->label : version->label;

    key_template_init(&template);
    key_template_add(&template, CKA_ID, version->cka_id.data, version->cka_id.len);
    key_template_add(&template, CKA_LABEL, label.data, label.len);
    return create_object(login, &template, certificate, old);
}

static enum cli_exit store_issuer(struct login *login, const Kmw__KeyInfo *version,
                                  const X509 *certificate)
{
    uint8_t id[KM_ISSUER_ID_LEN] = KM_ISSUER_ID_PREFIX;
    struct key_template template;

    if (KM_ISSUER_ID_PREFIX_LEN + version->id.len != sizeof(id))
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    memcpy(id + KM_ISSUER_ID_PREFIX_LEN, version->id.data, version->id.len);
    key_template_init(&template);
    key_template_add(&template, CKA_ID, id, sizeof(id));

    /* Make issuers private, because `ssh-keygen -D` lists the key of every public certificate, and
     * a CA's key must not end up in authorized_keys. */
    key_template_add_bool(&template, CKA_PRIVATE, true);
    return create_object(login, &template, certificate, NULL);
}

static enum cli_exit destroy_object(struct login *login, const Kmw__KeyInfo *object)
{
    Kmw__ObjectDestroy body = KMW__OBJECT_DESTROY__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct km_error error = {0};

    body.id = object->id;

    /* Another import may have removed it. */
    enum cli_exit code =
        cli_status_of(login_try_call(login, &request, true /* is_change */, NULL, &error));
    if (code == CLI_OK || error.rv == CKR_OBJECT_HANDLE_INVALID)
        return CLI_OK;

    km_result_log_error(&error);
    return KM_LOG_FAILURE(code, "the new chain is stored, but an old certificate remains" KM_REMEDY
                                "repeat the command as a client that may destroy it, or leave it "
                                "behind with `keymoot key csr --new-version`");
}

/* Concurrent imports each create what they found missing. The server lists objects by their ids, so
 * all of them keep the same one. */
static enum cli_exit remove_duplicates(struct login *login, const Kmw__KeyInfo *version)
{
    KM_CLEANUP(free_stored) struct stored stored = {0};

    KM_TRY(find_stored(login, version, ONE_VERSION, &stored));
    for (int i = 0; i < sk_X509_num(stored.certificates); i++)
        if (position_in(stored.certificates, sk_X509_value(stored.certificates, i)) < i)
            KM_TRY(destroy_object(login, stored.objects.keys[i]));

    return CLI_OK;
}

/* Finds a certificate whose key has another encoding, and which find_stored therefore misses. */
static enum cli_exit find_unrelated(struct login *login, const Kmw__KeyInfo *version,
                                    const X509 *certificate, bool *ret_is_stored)
{
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__ObjectFind body = KMW__OBJECT_FIND__INIT;
    Kmw__Request request = km_request_of(&body.base);
    struct key_template template;
    struct km_error error = {0};
    uint8_t *der = NULL;
    int len = i2d_X509(certificate, &der);

    km_check_allocation(len > 0);
    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_CERTIFICATE);
    key_template_add(&template, CKA_ID, version->cka_id.data, version->cka_id.len);
    key_template_add(&template, CKA_VALUE, der, (size_t)len);
    body.template_ = &template.message;

    enum cli_exit code =
        cli_status_of(login_try_call(login, &request, false /* is_change */, &reply, &error));

    OPENSSL_free(der);
    if (code != CLI_OK)
        return cli_fail(code, &error);

    *ret_is_stored = reply->objects->n_objects > 0;
    return CLI_OK;
}

/* Adds the issuers, then renews the key's own certificate, and only then removes all others. This
 * order gives applications a complete chain at all times. */
enum cli_exit certificate_chain_store(struct login *login, const Kmw__KeyInfo *version,
                                      const STACK_OF(X509) * chain, bool *ret_is_changed)
{
    const X509 *own = sk_X509_value(chain, 0);
    KM_CLEANUP(free_stored) struct stored stored = {0};
    bool is_changed = false;

    assert(own);
    KM_TRY(find_stored(login, version, ONE_VERSION, &stored));

    int same = position_in(stored.certificates, own);
    if (same >= 0 && is_labeled_like_own(&stored, same))
        stored.own = same;

    const Kmw__KeyInfo *old = stored.own >= 0 ? stored.objects.keys[stored.own] : NULL;

    for (int i = 1; i < sk_X509_num(chain); i++) {
        if (position_in(stored.certificates, sk_X509_value(chain, i)) < 0) {
            KM_TRY(store_issuer(login, version, sk_X509_value(chain, i)));
            is_changed = true;
        }
    }

    bool is_up_to_date = old && same == stored.own && km_bytes_equal(old->cka_id, version->cka_id);
    if (!is_for(own, version))
        KM_TRY(find_unrelated(login, version, own, &is_up_to_date));
    if (!is_up_to_date) {
        KM_TRY(store_own(login, version, own, old));
        is_changed = true;
    }

    for (int i = 0; i < sk_X509_num(stored.certificates); i++) {
        bool is_issuer = position_in(chain, sk_X509_value(stored.certificates, i)) > 0;

        if (i != stored.own && !is_issuer) {
            KM_TRY(destroy_object(login, stored.objects.keys[i]));
            is_changed = true;
        }
    }

    if (ret_is_changed)
        *ret_is_changed = is_changed;
    return remove_duplicates(login, version);
}
