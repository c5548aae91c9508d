/* SPDX-License-Identifier: Apache-2.0
 *
 * Relates certificates to keys. The check for expiry visits all certificates, so this file
 * reads only the fields that it needs: d2i_X509 would also decode each public key, which is slow.
 * Commands do not depend on these functions. Any thread.
 */
#include "common/util/identity.h"
#include "server/store/store_certificate.h"

#include "common/crypto/cert.h"
#include "common/pkcs11/attr.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "server/store/state/object.h"
#include "server/store/store_series.h"

#include <openssl/err.h>
#include <openssl/x509.h>
#include <string.h>

#define COPIES_EXAMINED_MAX 64
#define ENCLOSING_SEQUENCES 2
#define FIELDS_BEFORE_VALIDITY_MAX (ENCLOSING_SEQUENCES + 4) /* RFC 5280 4.1 */
#define ASN1_GET_OBJECT_FAILED 0x80

/* An absent attribute is empty. */
static ProtobufCBinaryData attribute_of(ProtobufCBinaryData metadata, CK_ATTRIBUTE_TYPE wanted)
{
    struct km_packed rest = {metadata.data, metadata.data + metadata.len};
    ProtobufCBinaryData value;
    uint64_t type;

    while (km_packed_read_attr(&rest, &type, &value))
        if (type == wanted && value.data)
            return value;

    return km_text_bytes("");
}

/* --- the key of a certificate --- */

/* The names that a certificate shares with a key, from the worst match to the best. */
enum match { MATCH_NONE, MATCH_LABEL, MATCH_ID, MATCH_BOTH };

static enum match match_names(ProtobufCBinaryData certificate, ProtobufCBinaryData key)
{
    bool has_label =
        km_bytes_equal(attribute_of(certificate, CKA_LABEL), attribute_of(key, CKA_LABEL));

    if (km_bytes_equal(attribute_of(certificate, CKA_ID), attribute_of(key, CKA_ID)))
        return has_label ? MATCH_BOTH : MATCH_ID;
    return has_label ? MATCH_LABEL : MATCH_NONE;
}

static const struct km_object *find_copy(struct km_store *store, const uint8_t *token,
                                         ProtobufCBinaryData certificate)
{
    /* A certificate has CKA_PUBLIC_KEY_INFO as a public key does. */
    const struct km_fingerprint fingerprint =
        km_fingerprint_of(CKO_PUBLIC_KEY, certificate.data, certificate.len);
    struct km_copy_cursor cursor = {.skips_public_keys = true};
    const struct km_object *best = NULL;
    enum match best_match = MATCH_NONE;

    for (size_t i = 0; i < COPIES_EXAMINED_MAX && best_match != MATCH_BOTH; i++) {
        const struct km_object *key = km_store_next_copy(store, token, fingerprint, &cursor);
        if (!key)
            break;

        enum match match = match_names(certificate, km_object_record(key).metadata);
        if (match > best_match) {
            km_object_unref(best);
            best = key;
            best_match = match;
        } else {
            km_object_unref(key);
        }
    }

    return best;
}

const struct km_object *km_store_certificate_key(struct km_store *store,
                                                 const uint8_t token[KM_ID_LEN],
                                                 ProtobufCBinaryData metadata)
{
    const uint8_t *named = km_cert_issuer_key(attribute_of(metadata, CKA_ID));
    const struct km_object *key =
        named ? km_store_object(store, named) : find_copy(store, token, metadata);

    if (key && key->class == CKO_PRIVATE_KEY && memcmp(key->token, token, KM_ID_LEN) == 0)
        return key;

    km_object_unref(key);
    return NULL;
}

/* Looks among the certificates that have the same attribute `name` as `key`. */
static const struct km_object *find_certificate(struct km_store *store, const struct km_object *key,
                                                CK_ATTRIBUTE_TYPE name)
{
    Kml__Attr attrs[] = {KML__ATTR__INIT, KML__ATTR__INIT};
    Kml__Attr *template[] = {&attrs[0], &attrs[1]};
    const struct km_object *candidates[COPIES_EXAMINED_MAX];
    const struct km_object *found = NULL;
    uint8_t class[8];
    bool has_more;

    km_attr_put_u64(class, CKO_CERTIFICATE);
    attrs[0].type = CKA_CLASS;
    attrs[0].value = km_bytes(class, sizeof(class));
    attrs[1].type = name;
    attrs[1].value = attribute_of(km_object_record(key).metadata, name);

    size_t n = km_store_find(store, key->token, template, 2, true /* with_private */,
                             NULL /* after */, candidates, COPIES_EXAMINED_MAX, &has_more);

    for (size_t i = 0; i < n; i++) {
        const ProtobufCBinaryData metadata = km_object_record(candidates[i]).metadata;
        const struct km_object *owner = NULL;

        if (!found && !km_cert_issuer_key(attribute_of(metadata, CKA_ID)))
            owner = find_copy(store, key->token, metadata);
        if (owner && memcmp(owner->id, key->id, KM_ID_LEN) == 0)
            found = candidates[i];
        else
            km_object_unref(candidates[i]);
        km_object_unref(owner);
    }

    return found;
}

const struct km_object *km_store_key_certificate(struct km_store *store,
                                                 const struct km_object *key)
{
    if (key->class != CKO_PRIVATE_KEY)
        return NULL;

    const struct km_object *certificate = find_certificate(store, key, CKA_ID);

    return certificate ? certificate : find_certificate(store, key, CKA_LABEL);
}

ProtobufCBinaryData km_store_certificate_value(const struct km_object *certificate)
{
    return attribute_of(km_object_record(certificate).metadata, CKA_VALUE);
}

size_t km_store_each_certificate(struct km_store *store, const uint8_t token[KM_ID_LEN],
                                 km_certificate_fn *visit, void *arg)
{
    const struct km_object *certificate;
    Kml__Attr class = KML__ATTR__INIT;
    Kml__Attr *template = &class;
    const uint8_t *after = NULL;
    uint8_t last[KM_ID_LEN];
    uint8_t value[8];
    size_t n = 0;
    bool has_more;

    km_attr_put_u64(value, CKO_CERTIFICATE);
    class.type = CKA_CLASS;
    class.value = km_bytes(value, sizeof(value));

    while (km_store_find(store, token, &template, 1, true /* with_private */, after, &certificate,
                         1, &has_more) > 0) {
        const struct km_object *key =
            km_store_certificate_key(store, token, km_object_record(certificate).metadata);

        if (key)
            visit(arg, certificate, key);

        after = memcpy(last, certificate->id, KM_ID_LEN);
        km_object_unref(key);
        km_object_unref(certificate);
        n++;
    }

    return n;
}

/* --- expiry --- */

/* Returns zeros if `der` is not an X.509 certificate. */
static struct km_validity validity_of(ProtobufCBinaryData der)
{
    const uint8_t *at = der.data;
    const uint8_t *end = der.data + der.len;
    struct km_validity validity = {0};
    X509_VAL *times = NULL;

    /* Enter Certificate and TBSCertificate, and skip fields until one is a pair of times. */
    for (int i = 0; i < FIELDS_BEFORE_VALIDITY_MAX && !times; i++) {
        long len;
        int tag;
        int class;

        if (ASN1_get_object(&at, &len, &tag, &class, end - at) & ASN1_GET_OBJECT_FAILED)
            break;
        if (i >= ENCLOSING_SEQUENCES)
            at += len;
        times = d2i_X509_VAL(NULL, &(const uint8_t *){at}, end - at);
    }

    if (times)
        validity = km_validity_between(times->notBefore, times->notAfter);

    X509_VAL_free(times);
    ERR_clear_error();
    return validity;
}

struct survey {
    struct km_store *store;
    long long now_s;
    struct km_certificate_expiry *expiry;
    km_certificate_filter_fn *filter;
    const void *arg;
    const struct km_token *token;
};

static void note_expiry(void *arg, const struct km_object *certificate, const struct km_object *key)
{
    const struct survey *survey = arg;
    const struct km_version version = km_store_version_of(survey->store, key->id);
    struct km_certificate_expiry *expiry = survey->expiry;

    if (!km_version_is_current(&version) ||
        km_store_key_state(survey->store, key).restrictions != 0)
        return;

    const struct km_validity validity =
        validity_of(attribute_of(km_object_record(certificate).metadata, CKA_VALUE));
    if (validity.end_s == 0 || !survey->filter(survey->arg, survey->token, certificate, key))
        return;

    if (expiry->first_end_s == 0 || validity.end_s < expiry->first_end_s)
        expiry->first_end_s = validity.end_s;
    if (!km_expiry_is_near(validity, survey->now_s))
        return;

    if (expiry->n_near++ == 0 || validity.end_s < expiry->near_end_s) {
        expiry->near_end_s = validity.end_s;
        memcpy(expiry->near_key, key->id, KM_ID_LEN);
    }
}

struct km_certificate_expiry km_store_certificate_expiry(struct km_store *store, long long now_s,
                                                         km_certificate_filter_fn *filter,
                                                         const void *arg)
{
    struct km_certificate_expiry expiry = {0};
    struct survey survey = {store, now_s, &expiry, filter, arg, NULL};
    KM_CLEANUP(km_freep) struct km_token *tokens = NULL;
    size_t n = 0;

    if (km_store_tokens(store, &tokens, &n) != KM_OK)
        return expiry;

    for (size_t i = 0; i < n; i++) {
        survey.token = &tokens[i];
        expiry.n_examined +=
            1 + km_store_each_certificate(store, tokens[i].id, note_expiry, &survey);
    }

    return expiry;
}
