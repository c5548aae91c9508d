/* SPDX-License-Identifier: Apache-2.0
 *
 * Creates and uses the KMIP CA, whose key stays in the cluster. All keys are RSA, because some
 * appliances accept nothing else. Main thread.
 */
#include "cli/kmip/ca.h"

#include "cli/client/key.h"
#include "cli/client/signer.h"
#include "cli/pki/pki.h"
#include "common/util/hex.h"
#include "common/util/log.h"

#define ALGORITHM "rsa-3072"
#define CA_DAYS (5 * KMIP_DEFAULT_DAYS)

static struct {
    struct login *login;
    struct key_list objects;
    const Kmw__KeyInfo *key; /* in `objects`, or NULL */
    STACK_OF(X509) * chain;
    struct signer signer;
} ca;

X509 *kmip_ca_find(struct login *login)
{
    const struct key_selector selector = {.label = KMIP_CA_LABEL, .is_by_key = true};

    ca.login = login;
    cli_exit_on_failure(key_find_with_login(login, &selector, &ca.objects));

    for (size_t i = 0; i < ca.objects.n; i++)
        if (ca.objects.keys[i]->class_ == CKO_PRIVATE_KEY && ca.objects.keys[i]->erase_ms == 0)
            ca.key = ca.objects.keys[i];

    if (ca.key)
        cli_exit_on_failure(certificate_chain_fetch(login, ca.key, CERTIFICATE_TO_SHOW, &ca.chain));
    return sk_X509_value(ca.chain, 0);
}

static const struct signer *get_signer(void)
{
    if (!ca.signer.mech) {
        cli_exit_on_failure(signer_open(ca.login, ca.key, &ca.signer));
        cli_exit_on_failure(signer_choose(&ca.signer, (struct signer_choice){0}));
    }

    return &ca.signer;
}

static bool add_to_subject(X509 *cert, const char *type, const char *value)
{
    return value[0] == '\0' ||
           X509_NAME_add_entry_by_txt(X509_get_subject_name(cert), type, MBSTRING_UTF8,
                                      (const uint8_t *)value, -1, -1, 0) == 1;
}

static void create_key(void)
{
    const struct new_key_options options = {.label = KMIP_CA_LABEL};
    struct km_error error = {0};
    struct new_key key;

    cli_exit_on_failure(new_key_init(&options, CKK_RSA, &key));

    /* The cluster refuses a second key with this label, so use that of a concurrent command. */
    enum cli_exit code = new_key_generate(ca.login, &key, key_algorithm_parse(ALGORITHM), &error);
    kmip_ca_find(ca.login);

    if (!ca.key && code != CLI_OK)
        cli_exit(cli_fail_in(code, &error, "cannot create key '" KMIP_CA_LABEL "'"));
    if (!ca.key)
        cli_exit(KM_LOG_FAILURE(CLI_REFUSED, "the policy hides key '" KMIP_CA_LABEL "' from this "
                                             "identity; ask an officer to allow sign for it"));
}

/* The certificate depends only on the key, so that concurrent commands store equal ones. */
static void create_certificate(void)
{
    static const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:TRUE,pathlen:0"},
        {NID_key_usage, "critical,keyCertSign,cRLSign"},
        {NID_subject_key_identifier, "hash"},
        {0},
    };
    EVP_PKEY *public_key = get_signer()->public_key;
    time_t start = (time_t)(ca.key->created_ms / 1000) - KM_BACKDATE_S;
    char name[KM_NAME_MAX] = "keymoot KMIP CA ";
    struct key_template template;
    X509 *cert = X509_new();

    /* Trust stores find a CA by its name, so each key gets another one. */
    km_hex_encode(ca.key->id.data, ca.key->id.len, name + strlen(name),
                  sizeof(name) - strlen(name));

    km_check_allocation(cert && sk_X509_push(ca.chain, cert) > 0 &&
                        add_to_subject(cert, "CN", name) &&
                        km_issuer_fill(cert, cert, extensions, public_key, CA_DAYS) &&
                        ASN1_INTEGER_set(X509_get_serialNumber(cert), 1) == 1 &&
                        ASN1_TIME_set(X509_getm_notBefore(cert), start) &&
                        ASN1_TIME_adj(X509_getm_notAfter(cert), start, CA_DAYS, 0));

    cli_exit_on_failure(signer_sign_certificate(get_signer(), cert));

    key_template_init(&template);
    key_template_add(&template, CKA_ID, ca.key->cka_id.data, ca.key->cka_id.len);
    key_template_add(&template, CKA_LABEL, ca.key->label.data, ca.key->label.len);
    key_template_add_bool(&template, CKA_PRIVATE, true);
    cli_exit_on_failure(certificate_create(ca.login, &template, cert, NULL /* old */));
    km_print(stdout, "Created the KMIP CA of token '%s'.\n", cli_options.token);
}

X509 *kmip_ca_ensure(void)
{
    if (!ca.key)
        create_key();
    if (sk_X509_num(ca.chain) == 0)
        create_certificate();

    return sk_X509_value(ca.chain, 0);
}

void kmip_ca_issue(const struct kmip_client *subject, const char *alt_names, unsigned days,
                   struct kmip_credential *ret)
{
    const bool is_gateway = alt_names != NULL;
    const struct km_cert_extension extensions[] = {
        {NID_basic_constraints, "critical,CA:FALSE"},
        {NID_key_usage, "critical,digitalSignature,keyEncipherment"},
        {NID_ext_key_usage, is_gateway ? "serverAuth" : "clientAuth"},
        {NID_subject_key_identifier, "hash"},
        {NID_authority_key_identifier, "keyid"},
        {is_gateway ? NID_subject_alt_name : NID_undef /* ends the list */, alt_names},
        {0},
    };
    X509 *issuer = sk_X509_value(ca.chain, 0);

    if ((int)days > pki_days_left(issuer))
        cli_exit(KM_LOG_FAILURE(CLI_USAGE, "the KMIP CA expires in %d days; give fewer --days",
                                pki_days_left(issuer)));

    ret->key = EVP_RSA_gen(key_algorithm_parse(ALGORITHM)->bits);
    ret->cert = X509_new();
    if (!ret->key || !ret->cert || !add_to_subject(ret->cert, "OU", subject->name_space) ||
        !add_to_subject(ret->cert, "CN", subject->name) ||
        !km_issuer_fill(ret->cert, issuer, extensions, ret->key, (int)days))
        cli_exit(KM_LOG_FAILURE(CLI_FAILED, "cannot create the certificate of %s: %s",
                                subject->name, km_openssl_reason()));

    cli_exit_on_failure(signer_sign_certificate(get_signer(), ret->cert));
}
