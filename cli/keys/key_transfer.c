/* SPDX-License-Identifier: Apache-2.0
 *
 * Describes keys from files, and chooses how a key is wrapped. Main thread.
 */
#include "cli/keys/key_transfer.h"

#include "cli/client/certificate.h"
#include "libclient/key_request.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/object/metadata.h"
#include "common/object/pubkey.h"

#include <string.h>

/* The values of --wrapping. */
static const struct method {
    const char *name;
    CK_KEY_TYPE key_type;
    CK_MECHANISM_TYPE mechanism;
    CK_MECHANISM_TYPE hash;
    CK_ULONG mgf;
    unsigned aes_bits;
} methods[] = {
    {"rsa-aes-sha256", CKK_RSA, CKM_RSA_AES_KEY_WRAP, CKM_SHA256, CKG_MGF1_SHA256, 256},
    {"rsa-aes-sha1", CKK_RSA, CKM_RSA_AES_KEY_WRAP, CKM_SHA_1, CKG_MGF1_SHA1, 256},
    {"rsa-oaep-sha256", CKK_RSA, CKM_RSA_PKCS_OAEP, CKM_SHA256, CKG_MGF1_SHA256, 0},
    {"rsa-oaep-sha1", CKK_RSA, CKM_RSA_PKCS_OAEP, CKM_SHA_1, CKG_MGF1_SHA1, 0},
    {"aes-kwp", CKK_AES, CKM_AES_KEY_WRAP_KWP, 0, 0, 0},
    {"aes-kw", CKK_AES, CKM_AES_KEY_WRAP, 0, 0, 0},
};

Kml__Metadata *key_describe(const EVP_PKEY *given, CK_OBJECT_CLASS class)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *normal = certificate_normalize_key(given);
    const EVP_PKEY *pkey = normal ? normal : given;
    const struct km_param_set *param_set = km_param_set_of_pkey(pkey);
    Kml__Metadata *metadata = NULL;

    km_check_allocation(km_metadata_new(&metadata) == KM_OK);
    metadata->class_ = class;
    metadata->key_type = param_set ? param_set->key_type : CKK_RSA;
    if (km_pubkey_describe(pkey, metadata, NULL) == CKR_OK)
        return metadata;

    km_log(KM_LOG_ERROR,
           "the type or curve of this %s key is not supported" KM_REMEDY
           "see docs/reference/mechanisms.md",
           EVP_PKEY_get0_type_name(pkey));
    kml__metadata__free_unpacked(metadata, NULL);
    return NULL;
}

void key_template_add_metadata(struct key_template *template, const Kml__Metadata *description)
{
    for (size_t i = 0; i < description->n_attrs; i++) {
        const Kml__Attr *attr = description->attrs[i];
        const struct km_attr_row *row =
            km_attr_row(attr->type, description->class_, description->key_type);

        if (row && (row->flags & KM_AF_CREATE))
            key_template_add(template, attr->type, attr->value.data, attr->value.len);
    }
}

void key_template_of(const struct new_key *key, const Kml__Metadata *description,
                     struct key_template *ret)
{
    new_key_template(key, description->class_, ret);
    key_template_add_metadata(ret, description);
}

static bool allows(const Kmw__Object *key, const struct method *method)
{
    const Kmw__Attr *allowed = km_attr_find(key->attrs, key->n_attrs, CKA_ALLOWED_MECHANISMS);

    return km_attr_ulong(key->attrs, key->n_attrs, CKA_KEY_TYPE, CK_UNAVAILABLE_INFORMATION) ==
               method->key_type &&
           km_attr_allows(allowed ? &allowed->value : NULL, method->mechanism);
}

enum cli_exit key_wrapping_find(struct login *login, CK_OBJECT_CLASS class,
                                struct key_wrapping *wrapping)
{
    struct km_error error = {0};
    const uint64_t classes[] = {class, CKO_SECRET_KEY};

    enum cli_exit code = cli_status_of(key_resolve_object(
        login, (struct key_selector){.label = wrapping->label}, classes,
        class == CKO_PRIVATE_KEY ? 2 : 1, &wrapping->found, &wrapping->object, &error));
    if (code != CLI_OK)
        return cli_fail(code, &error);

    for (const struct method *method = methods; method < methods + KM_COUNT(methods); method++) {
        if (!allows(wrapping->object, method) ||
            (wrapping->method && strcmp(wrapping->method, method->name) != 0))
            continue;

        wrapping->method = method->name;
        wrapping->key = key_reference(wrapping->object->id, 0 /* version */);

        kmw__mechanism__init(&wrapping->mechanism);
        wrapping->mechanism.type = method->mechanism;
        wrapping->mechanism.hash = method->hash;
        wrapping->mechanism.mgf = method->mgf;
        wrapping->mechanism.bits = method->aes_bits;
        return CLI_OK;
    }

    return KM_LOG_FAILURE(CLI_USAGE,
                          "key '%s' does not allow %s" KM_REMEDY
                          "see --help for the values of --wrapping (rsa-oaep-* needs a key with "
                          "--mechanisms rsa-pkcs-oaep)",
                          wrapping->label, wrapping->method ? wrapping->method : "wrapping");
}
