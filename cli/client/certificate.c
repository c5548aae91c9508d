/* SPDX-License-Identifier: Apache-2.0
 *
 * Reads, orders and stores certificates. A key's certificate has the key's label and CKA_ID, which
 * applications expect to find once. Its issuers therefore get other names. Main thread.
 */
#include "cli/client/certificate.h"

#include "cli/client/key_template.h"
#include "common/util/array.h"
#include "common/util/file.h"
#include "common/util/log.h"
#include "common/util/sanitize.h"

#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>
#include <string.h>
#include <unistd.h>

#define KM_ISSUER_ID_PREFIX "issuer:"
#define ISSUER_LABEL_SUFFIX " (issuer)"

/* --- lists --- */

static STACK_OF(X509) * new_list(void)
{
    STACK_OF(X509) *list = sk_X509_new_null();

    cli_check_allocation(list != NULL);
    return list;
}

/* Adds a reference to `certificate`, unless the list has an equal one. */
static void add_once(STACK_OF(X509) * list, X509 *certificate)
{
    cli_check_allocation(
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
    BIO *text = BIO_new(BIO_s_mem());

    cli_check_allocation(text != NULL);
    memset(ret, 0, CERTIFICATE_NAME_SIZE);
    X509_NAME_print_ex(text, name, 0 /* indent */, XN_FLAG_RFC2253 & ~ASN1_STRFLGS_ESC_MSB);
    BIO_read(text, ret, CERTIFICATE_NAME_SIZE - 1);
    BIO_free(text);

    km_sanitize_text(ret);
    return ret;
}

/* --- files --- */

/* Decodes one certificate or PKCS #7 bundle, and advances `*der` past it. */
static bool decode_item(const uint8_t **der, long len, STACK_OF(X509) * list)
{
    X509 *certificate = d2i_X509(NULL, der, len);
    if (certificate) {
        add_once(list, certificate);
        X509_free(certificate);
        return true;
    }

    PKCS7 *bundle = d2i_PKCS7(NULL, der, len);
    bool is_bundle = bundle && PKCS7_type_is_signed(bundle) && bundle->d.sign;

    for (int i = 0; is_bundle && i < sk_X509_num(bundle->d.sign->cert); i++)
        add_once(list, sk_X509_value(bundle->d.sign->cert, i));

    PKCS7_free(bundle);
    return is_bundle;
}

static bool decode_der(const uint8_t *der, long len, STACK_OF(X509) * list)
{
    for (const uint8_t *end = der + len; der < end;)
        if (!decode_item(&der, end - der, list))
            return false;

    return true;
}

/* Returns false if a block is damaged. */
static bool decode_pem(const uint8_t *text, long text_len, STACK_OF(X509) * list)
{
    BIO *bio = BIO_new_mem_buf(text, (int)text_len);
    bool is_intact = true;
    char *type;
    char *header;
    uint8_t *der;
    long len;

    cli_check_allocation(bio != NULL);
    while (PEM_read_bio(bio, &type, &header, &der, &len) == 1) {
        const uint8_t *at = der;

        /* Go by the content, because some CAs call a PKCS #7 bundle a certificate. */
        if (!decode_item(&at, len, list))
            is_intact &= strcmp(type, PEM_STRING_X509) != 0 && strcmp(type, PEM_STRING_PKCS7) != 0;

        OPENSSL_free(type);
        OPENSSL_free(header);
        OPENSSL_clear_free(der, (size_t)len);
    }

    BIO_free(bio);
    return is_intact && ERR_GET_REASON(ERR_peek_last_error()) == PEM_R_NO_START_LINE;
}

static enum cli_exit decode_file(const char *name, const uint8_t *data, long len,
                                 STACK_OF(X509) * *ret)
{
    STACK_OF(X509) *list = new_list();
    bool is_intact = decode_der(data, len, list);

    if (sk_X509_num(list) == 0)
        is_intact = decode_pem(data, len, list);
    ERR_clear_error();

    if (is_intact && sk_X509_num(list) > 0) {
        *ret = list;
        return CLI_OK;
    }

    certificate_chain_free(list);
    if (!is_intact)
        return KM_LOG_FAILURE(CLI_FAILED, "%s is damaged or incomplete; get another copy", name);
    return KM_LOG_FAILURE(
        CLI_FAILED, "%s is not a certificate in PEM, DER or PKCS #7 form; check the path", name);
}

enum cli_exit certificate_read_file(const char *path, STACK_OF(X509) * *ret)
{
    bool is_stdin = strcmp(path, "-") == 0;
    const char *name = is_stdin ? "standard input" : path;
    uint8_t *data = cli_calloc(CLI_PEM_FILE_MAX + 1, 1);
    int fd = is_stdin ? dup(STDIN_FILENO) : open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY);
    ssize_t len = fd >= 0 ? km_file_read_all(fd, data, CLI_PEM_FILE_MAX + 1) : -1;
    enum cli_exit code = CLI_FAILED;

    if (len < 0)
        km_log(KM_LOG_ERROR, "cannot read %s: %s", name, strerror(errno));
    else if (len > CLI_PEM_FILE_MAX)
        km_log(KM_LOG_ERROR, "%s is too long for a certificate chain; check the path", name);
    else
        code = decode_file(name, data, len, ret);

    if (fd >= 0)
        close(fd);
    OPENSSL_cleanse(data, CLI_PEM_FILE_MAX + 1); /* the file may contain the key too */
    free(data);
    return code;
}

/* --- chains --- */

/* A fingerprint is the beginning of the public key's SHA-256 hash. */
bool certificate_is_for(const X509 *certificate, const Kmw__KeyInfo *version)
{
    uint8_t hash[SHA256_DIGEST_LENGTH];
    size_t len = version->fingerprint.len;

    return len > 0 && len <= sizeof(hash) &&
           ASN1_item_digest(ASN1_ITEM_rptr(X509_PUBKEY), EVP_sha256(),
                            X509_get_X509_PUBKEY(certificate), hash, NULL) == 1 &&
           memcmp(hash, version->fingerprint.data, len) == 0;
}

static bool has_signed(const X509 *issuer, X509 *certificate)
{
    return X509_NAME_cmp(X509_get_subject_name(issuer), X509_get_issuer_name(certificate)) == 0 &&
           X509_verify(certificate, X509_get0_pubkey(issuer)) == 1;
}

/* Returns the candidate that continues `chain`, or NULL. Of several, it takes the last to expire.
 */
static X509 *next_issuer(const STACK_OF(X509) * chain, const STACK_OF(X509) * candidates)
{
    X509 *last = sk_X509_value(chain, sk_X509_num(chain) - 1);
    X509 *best = NULL;

    if (!last || has_signed(last, last))
        return NULL;

    for (int i = 0; i < sk_X509_num(candidates); i++) {
        X509 *candidate = sk_X509_value(candidates, i);

        if (position_in(chain, candidate) >= 0 || !has_signed(candidate, last))
            continue;
        if (!best || ASN1_TIME_compare(X509_get0_notAfter(candidate), X509_get0_notAfter(best)) > 0)
            best = candidate;
    }

    return best;
}

static void extend_chain(STACK_OF(X509) * chain, const STACK_OF(X509) * candidates)
{
    X509 *issuer;

    while ((issuer = next_issuer(chain, candidates)))
        add_once(chain, issuer);
    ERR_clear_error();
}

enum cli_exit certificate_chain_order(STACK_OF(X509) * certificates, const EVP_PKEY *key,
                                      const char *source)
{
    STACK_OF(X509) *chain = new_list();
    char name[CERTIFICATE_NAME_SIZE];
    X509 *certificate;

    for (int i = 0; i < sk_X509_num(certificates); i++)
        if (X509_check_private_key(sk_X509_value(certificates, i), key) == 1)
            add_once(chain, sk_X509_value(certificates, i));

    int n_matches = sk_X509_num(chain);
    if (n_matches != 1) {
        certificate_chain_free(chain);
        return KM_LOG_FAILURE(CLI_FAILED, "%s %s", source,
                              n_matches == 0
                                  ? "is for another key; use the certificate of this key"
                                  : "has several certificates for this key; remove all but one");
    }

    extend_chain(chain, certificates);
    while ((certificate = sk_X509_shift(certificates))) {
        if (position_in(chain, certificate) < 0)
            km_log(KM_LOG_WARN,
                   "leaving out '%s' of %s, which is not in the key's chain; check whether an "
                   "intermediate certificate is missing",
                   certificate_name_text(X509_get_subject_name(certificate), name), source);
        X509_free(certificate);
    }

    cli_check_allocation(X509_add_certs(certificates, chain, X509_ADD_FLAG_UP_REF) == 1);
    certificate_chain_free(chain);
    return CLI_OK;
}

/* --- the token --- */

/* The caller frees the result's data. */
static ProtobufCBinaryData concatenate(ProtobufCBinaryData first, ProtobufCBinaryData second)
{
    uint8_t *data = cli_calloc(first.len + second.len, 1);

    if (first.len > 0)
        memcpy(data, first.data, first.len);
    if (second.len > 0)
        memcpy(data + first.len, second.data, second.len);
    return km_bytes(data, first.len + second.len);
}

/* Adds the attributes by which a certificate belongs to `version`, and creates the object. */
static enum cli_exit create_object(struct login *login, const Kmw__KeyInfo *version,
                                   struct key_template *template, bool is_issuer)
{
    ProtobufCBinaryData issuer_id = concatenate(km_text_bytes(KM_ISSUER_ID_PREFIX), version->id);
    ProtobufCBinaryData id = is_issuer ? issuer_id : version->cka_id;
    ProtobufCBinaryData label =
        concatenate(version->label, km_text_bytes(is_issuer ? ISSUER_LABEL_SUFFIX : ""));
    Kmw__ObjectCreate body = KMW__OBJECT_CREATE__INIT;
    Kmw__Request request = km_request_of(&body.base);

    key_template_add(template, CKA_ID, id.data, id.len);
    key_template_add(template, CKA_LABEL, label.data, label.len);

    /* `ssh-keygen -D` lists the key of every public certificate, often for authorized_keys. */
    key_template_add_bool(template, CKA_PRIVATE, is_issuer);
    body.template_ = &template->message;

    enum cli_exit code = login_call(login, &request, true /* is_change */, NULL);

    free(label.data);
    free(issuer_id.data);
    return code;
}

static enum cli_exit store_certificate(struct login *login, const Kmw__KeyInfo *version,
                                       const X509 *certificate, bool is_issuer)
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
    struct key_template template;

    key_template_init(&template);
    key_template_add_ulong(&template, CKA_CLASS, CKO_CERTIFICATE);
    key_template_add_ulong(&template, CKA_CERTIFICATE_TYPE, CKC_X_509);
    key_template_add_bool(&template, CKA_TOKEN, true);

    for (size_t i = 0; i < KM_COUNT(types); i++) {
        cli_check_allocation(lengths[i] > 0);
        key_template_add(&template, types[i], values[i], (size_t)lengths[i]);
    }

    enum cli_exit code = create_object(login, version, &template, is_issuer);

    for (size_t i = 0; i < KM_COUNT(types); i++)
        OPENSSL_free(values[i]);
    return code;
}

static enum cli_exit destroy_object(struct login *login, ProtobufCBinaryData id)
{
    Kmw__ObjectDestroy body = KMW__OBJECT_DESTROY__INIT;
    Kmw__Request request = km_request_of(&body.base);

    body.id = id;
    return login_call(login, &request, true /* is_change */, NULL);
}

/* Lists the certificates of `version`. `certificates` gets them in the order of `list`. */
static enum cli_exit find_stored(struct login *login, const Kmw__KeyInfo *version,
                                 struct key_list *list, STACK_OF(X509) * certificates)
{
    ProtobufCBinaryData issuer_id = concatenate(km_text_bytes(KM_ISSUER_ID_PREFIX), version->id);
    enum cli_exit code =
        key_find_with_login(login, &(struct key_selector){.wants_certificates = true}, list);
    size_t n = 0;

    for (size_t i = 0; i < list->n && code == CLI_OK; i++) {
        bool is_issuer = km_bytes_equal(list->keys[i]->cka_id, issuer_id);
        Kmw__Key key = KMW__KEY__INIT;
        Kmw__ObjectGet body = KMW__OBJECT_GET__INIT;
        Kmw__Request request = km_request_of(&body.base);
        CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

        if (!is_issuer && !km_bytes_equal(list->keys[i]->cka_id, version->cka_id))
            continue;

        key.id = list->keys[i]->id;
        body.key = &key;
        code = login_call(login, &request, false /* is_change */, &reply);
        if (code != CLI_OK)
            break;

        const Kmw__Object *object = reply->objects->objects[0];
        const Kmw__Attr *value = km_attr_find(object->attrs, object->n_attrs, CKA_VALUE);
        const uint8_t *der = value->value.data;
        X509 *certificate = d2i_X509(NULL, &der, (long)value->value.len);

        if (certificate && (is_issuer || certificate_is_for(certificate, version))) {
            cli_check_allocation(sk_X509_push(certificates, certificate) > 0);
            list->keys[n++] = list->keys[i];
        } else {
            X509_free(certificate);
        }
    }

    list->n = n;
    free(issuer_id.data);
    return code;
}

enum cli_exit certificate_chain_store(struct login *login, const Kmw__KeyInfo *version,
                                      const STACK_OF(X509) * chain, bool *ret_is_changed)
{
    STACK_OF(X509) *stored = new_list();
    struct key_list list = {0};
    bool is_changed = false;

    assert(sk_X509_num(chain) > 0);
    enum cli_exit code = find_stored(login, version, &list, stored);

    for (int i = sk_X509_num(chain) - 1; i >= 0 && code == CLI_OK; i--) {
        if (position_in(stored, sk_X509_value(chain, i)) < 0) {
            code = store_certificate(login, version, sk_X509_value(chain, i), i > 0);
            is_changed = true;
        }
    }

    for (int i = 0; i < sk_X509_num(stored) && code == CLI_OK; i++) {
        if (position_in(chain, sk_X509_value(stored, i)) < 0) {
            code = destroy_object(login, list.keys[i]->id);
            is_changed = true;
        }
    }

    if (ret_is_changed)
        *ret_is_changed = is_changed;
    certificate_chain_free(stored);
    key_list_free(&list);
    return code;
}

enum cli_exit certificate_chain_fetch(struct login *login, const Kmw__KeyInfo *version,
                                      STACK_OF(X509) * *ret)
{
    STACK_OF(X509) *stored = new_list();
    struct key_list list = {0};

    enum cli_exit code = find_stored(login, version, &list, stored);
    if (code == CLI_OK) {
        *ret = new_list();
        for (int i = 0; i < sk_X509_num(stored) && sk_X509_num(*ret) == 0; i++)
            if (certificate_is_for(sk_X509_value(stored, i), version))
                add_once(*ret, sk_X509_value(stored, i));
        extend_chain(*ret, stored);
    }

    certificate_chain_free(stored);
    key_list_free(&list);
    return code;
}
