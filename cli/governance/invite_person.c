/* SPDX-License-Identifier: Apache-2.0
 *
 * The CA's part in `keymoot identity invite` for people. The policy pins the keys of officers and
 * custodians, so the CA only consents, and never sees those keys. The keys of operators and
 * auditors travel in the invitation, which is worthless once the cluster refuses to unlock it. Main
 * thread.
 */
#include "cli/governance/invite_person.h"

#include "common/crypto/ca_consent.h"
#include "common/util/log.h"
#include "common/util/try.h"

#include <openssl/pem.h>
#include <string.h>

enum cli_exit person_read_ca(const char *dir, struct km_issuer *ret)
{
    struct km_error error = {0};
    char usual[PATH_MAX];
    char key[PATH_MAX + 8];

    km_path_beside(cluster_find_config(cli_options.config), "pki", usual);
    snprintf(key, sizeof(key), "%s/ca.key", usual);
    if (!dir && !km_file_exists(key))
        return CLI_OK;

    if (pki_ca_read(dir ? dir : usual, ret, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}

static enum km_err certify_new_key(const struct km_issuer *ca, const char *ca_file,
                                   const struct km_identity *person, struct person_parts *ret,
                                   struct km_error *error)
{
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *issuers = sk_X509_new_null();

    if (!ca->key)
        return km_fail(error, KM_ERR_CONF,
                       "only the offline CA can certify %s" KM_REMEDY
                       "name its directory with --ca-dir, or use `keymoot pki request`",
                       person->who);

    KM_TRY(km_issuer_generate_key(&ret->key, error));
    KM_TRY(pki_certify(ca, person->cluster, km_role_text(person->role), person->name, ret->key,
                       &cert, error));

    km_check_allocation(issuers && X509_add_cert(issuers, ca->cert, X509_ADD_FLAG_UP_REF) == 1);
    if (pki_build_chain(ca_file, cert, issuers, &ret->certificate, error) != KM_OK)
        return km_fail_amended(error, KM_ERR_IDENTITY,
                               "%s does not accept that CA's certificates: %s" KM_REMEDY
                               "check --ca-dir",
                               ca_file, error->cause);
    return KM_OK;
}

enum cli_exit person_prepare(const struct km_issuer *ca, const struct invitation_draft *draft,
                             const char *who, EVP_PKEY *invitation_key, struct person_parts *ret)
{
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData der = identity_public_key(invitation_key);
    struct km_error error = {0};
    struct km_identity person;
    enum km_err err = KM_OK;

    if (km_identity_parse_who(draft->conf.cluster, who, &person) != KM_OK)
        return KM_LOG_FAILURE(CLI_USAGE, "invalid identity %s of cluster %s", who,
                              draft->conf.cluster);

    if (person.role == KM_ROLE_OPERATOR || person.role == KM_ROLE_AUDITOR)
        err = certify_new_key(ca, draft->conf.ca, &person, ret, &error);
    if (!err && ca->key)
        err = km_ca_consent_sign(ca, person.uri, der, &ret->consent, &error);
    return err ? cli_fail(CLI_FAILED, &error) : CLI_OK;
}

enum cli_exit person_add_key(struct person_parts *parts, const Kmw__Reply *reply,
                             struct invitation_draft *draft)
{
    const ProtobufCBinaryData passphrase = reply->certificate->key_passphrase;

    if (!parts->key)
        return CLI_OK;
    if (passphrase.len == 0 || passphrase.len > PEM_BUFSIZE)
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    parts->encrypted_key = BIO_new(BIO_s_mem());
    km_check_allocation(parts->encrypted_key &&
                        PEM_write_bio_PKCS8PrivateKey(parts->encrypted_key, parts->key,
                                                      EVP_aes_256_cbc(), (char *)passphrase.data,
                                                      (int)passphrase.len, NULL, NULL) == 1);

    draft->file.ca_certificate = identity_bio_bytes(parts->certificate);
    draft->file.certified_key = identity_bio_bytes(parts->encrypted_key);
    return CLI_OK;
}

void person_parts_fini(struct person_parts *parts)
{
    free(parts->consent.data);
    EVP_PKEY_free(parts->key);
    BIO_free(parts->certificate);
    BIO_free(parts->encrypted_key);
}
