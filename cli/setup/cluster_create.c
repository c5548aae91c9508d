/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster create: founds a cluster of one server, with its CA, its master key and the
 * administrators' files. Each step keeps what an interrupted run has written. Main thread.
 */
#include "cli/setup/cluster_create.h"

#include "cli/pki/admin_key.h"
#include "cli/pki/invitation.h"

#include "common/program/client/context.h"
#include "common/util/array.h"
#include "common/util/log.h"
#include "common/util/quote.h"
#include "common/util/sanitize.h"
#include "common/util/try.h"
#include "common/seal/secret_source.h"
#include "common/config/conf.h"
#include "common/config/known_servers.h"

#include <string.h>

#define ADMIN_NAME "admin"

static const char *const roles[] = {"operator", "officer", "auditor"};

static enum km_err open_ca(const struct setup *setup, struct km_issuer *ret, struct km_error *error)
{
    struct setup_path dir = setup_path(setup, "admin/pki");
    struct pki_paths paths;

    KM_TRY(pki_paths_init(&paths, dir.text, "ca", error));
    KM_TRY(km_directory_create(setup_path(setup, "admin").text, error));
    KM_TRY(km_directory_create(dir.text, error));

    if (!km_file_exists(paths.cert)) {
        KM_TRY(km_issuer_init(ret, setup->cluster, PKI_CA_DAYS, error));
        return pki_pair_write(&paths, ret->cert, ret->key, false /* is_forced */, error);
    }

    KM_TRY(pki_ca_read(dir.text, ret, error));
    if (strcmp(ret->cluster, setup->cluster) != 0)
        return km_fail(error, KM_ERR_EXISTS,
                       "%s is not the CA of cluster %s and was left as it is" KM_REMEDY
                       "choose another --dir",
                       paths.cert, setup->cluster);
    return KM_OK;
}

/* Writes the certificate and a new key of an administrator, in place of any existing ones. */
static enum km_err issue(const struct km_issuer *ca, const char *role,
                         const struct pki_paths *paths, struct km_error *error)
{
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;

    KM_TRY(km_issuer_generate_key(&key, error));
    KM_TRY(pki_certify(ca, ca->cluster, role, ADMIN_NAME, key, &cert, error));
    return pki_pair_write(paths, cert, key, true /* is_forced */, error);
}

/* The paths in the file are relative, so that the directory can be moved. */
static enum km_err create_administrator(const struct setup *setup, const struct km_issuer *ca,
                                        const char *role, struct km_error *error)
{
    struct pki_paths names;
    struct pki_paths paths;
    char conf[32];

    KM_TRY(pki_paths_init(&names, NULL, role, error));
    KM_TRY(pki_paths_init(&paths, setup_path(setup, "admin").text, role, error));

    bool has_pair = km_file_exists(paths.cert) && km_file_exists(paths.key);
    if (setup->is_restore && !has_pair && strcmp(role, "operator") != 0)
        return KM_OK;

    /* A copy of admin/ from a lost server can have a key that only its hardware decrypted. */
    if (!has_pair || km_tls_key_protection(paths.key, NULL) != KM_PROTECTION_NONE)
        KM_TRY(issue(ca, role, &paths, error));

    const struct client_settings settings = {
        .comment = "Written by `keymoot cluster create`. `keymoot cluster invite` adds servers.",
        .cluster = setup->cluster,
        .certificate = names.cert,
        .key = names.key,
        .ca = "ca.crt",
        .zone = setup->self->zone,
        .servers = &setup->self,
        .n_servers = 1,
    };

    snprintf(conf, sizeof(conf), "admin/%s.conf", role);
    return pki_write_text(setup_path(setup, conf).text, client_settings_format(&settings), error);
}

enum cli_exit founder_certify_server(struct setup *setup, const struct km_issuer *ca)
{
    struct km_error error = {0};
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;

    if (km_issuer_generate_key(&key, &error) != KM_OK ||
        pki_certify(ca, ca->cluster, "server", setup->self->name, key, &cert, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    KM_CLEANUP(km_bio_freep) BIO *ca_text = identity_certificate_pem(ca->cert);
    KM_CLEANUP(km_bio_freep) BIO *key_text = identity_key_pem(key);
    KM_CLEANUP(km_bio_freep) BIO *cert_text = identity_certificate_pem(cert);
    ProtobufCBinaryData pem = identity_bio_bytes(key_text);

    km_check_allocation(km_secret_new_from(&setup->tls_key, pem.data, pem.len) == KM_OK);
    return setup_store_certificates(setup, identity_bio_bytes(ca_text),
                                    identity_bio_bytes(cert_text));
}

enum cli_exit founder_open_ca(const struct setup *setup, struct km_issuer *ret)
{
    struct km_error error = {0};

    enum km_err err = open_ca(setup, ret, &error);
    if (err)
        return cli_fail(err == KM_ERR_EXISTS ? CLI_CONFLICT : CLI_FAILED, &error);

    KM_CLEANUP(km_bio_freep) BIO *ca_text = identity_certificate_pem(ret->cert);
    return setup_write_file(setup, "admin/ca.crt", identity_bio_bytes(ca_text));
}

enum cli_exit founder_create_administrators(const struct setup *setup, const struct km_issuer *ca)
{
    struct km_error error = {0};

    for (size_t i = 0; i < KM_COUNT(roles); i++)
        if (create_administrator(setup, ca, roles[i], &error) != KM_OK)
            return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}

static enum cli_exit create_credentials(struct setup *setup)
{
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};

    KM_TRY(founder_open_ca(setup, &ca));
    KM_TRY(founder_create_administrators(setup, &ca));
    return founder_certify_server(setup, &ca);
}

enum cli_exit founder_mark_unfinished(const struct setup *setup)
{
    /* A restore begins with the old cluster's admin/. */
    const char *const credentials[] = {"server/server.key", "server/server.crt", "server/ca.crt",
                                       setup->is_restore ? NULL : "admin/operator.conf"};
    struct km_error error = {0};

    if (setup_has_file(setup, SETUP_PENDING_CLAIM))
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "%s shows an unfinished `keymoot cluster join`" KM_REMEDY "repeat it",
                              setup_path(setup, SETUP_PENDING_CLAIM).text);
    if (setup_has_file(setup, SETUP_PENDING_CONF))
        return CLI_OK;

    for (size_t i = 0; i < KM_COUNT(credentials) && credentials[i]; i++)
        if (setup_has_file(setup, credentials[i]))
            return setup_refuse_server(setup_path(setup, credentials[i]).text,
                                       "shows that a server was set up here");

    if (km_file_write(setup_path(setup, SETUP_PENDING_CONF).text, 0644, "", 0, KM_FILE_CREATE,
                      &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}

static enum cli_exit create_files(struct setup *setup)
{
    struct km_error error = {0};
    struct km_member self = {0};

    /* Check first, because the administrators' files with the old servers are replaced below. */
    snprintf(self.address, sizeof(self.address), "%s", setup->self->address);
    if (km_known_servers_check_new(setup_path(setup, "server.conf").text, setup->cluster,
                                   setup->self->name, &self, 1, &error) != KM_OK)
        return cli_fail(CLI_CONFLICT, &error);

    if (setup->protection != KM_PROTECTION_NONE &&
        admin_key_require_passphrase(setup->dir, &error) != KM_OK)
        return cli_fail(CLI_USAGE, &error);

    KM_TRY(founder_mark_unfinished(setup));
    KM_TRY(create_credentials(setup));
    return setup_finish(setup, NULL /* members */, 0);
}

/* The hardware could not encrypt the operator's key before the server had its master key. */
enum cli_exit founder_protect_administrators(const struct setup *setup)
{
    struct setup_path path = setup_path(setup, "server.conf");
    KM_CLEANUP(km_server_conf_fini) struct km_server_conf conf = {0};
    struct km_error error = {0};

    if (km_server_conf_read(path.text, &conf, &error) || admin_keys_protect(&conf, &error))
        return cli_fail(CLI_FAILED, &error);
    return CLI_OK;
}

void founder_add_contexts(const struct setup *setup)
{
    for (size_t i = 0; i < KM_COUNT(roles); i++) {
        char name[32];

        snprintf(name, sizeof(name), "admin/%s.conf", roles[i]);
        struct setup_path config = setup_path(setup, name);
        if (km_file_exists(config.text))
            context_set_up(setup->cluster, roles[i], &(struct context){.config = config.text});
    }
}

static void print_advice(const struct setup *setup, bool has_key_set)
{
    km_print(stdout, "\nSet up backups (docs/guides/back-up.md). They include the master key, "
                     "without which the keys are lost.\n");

    if (!setup_has_file(setup, "admin"))
        return;

    /* Name the configuration if the default one is that of another cluster or role. */
    struct setup_path config = setup_path(setup, "admin/operator.conf");
    if (context_is_default(config.text))
        puts("Add two servers with `keymoot cluster invite`.");
    else
        km_print(stdout, "Add two servers with `keymoot cluster invite --config %s`.\n",
                 KM_SHELL_WORD(config.text));

    if (pki_key_needs_passphrase(setup_path(setup, "admin/pki/ca.key").text))
        km_print(stdout, "Keep a copy of %s elsewhere. A restore needs it, and its passphrase.\n",
                 setup_path(setup, "admin").text);
    else
        km_print(stdout,
                 "Then run `keymoot doctor`, which says how to take the CA's key in %s off this "
                 "machine. Until then, a thief of this disk can take over the cluster.\n",
                 setup_path(setup, "admin").text);
    if (setup->needs_key_set && !has_key_set)
        km_print(stdout,
                 "Create the HSM's first key set with `keymoot hsm init --server-config %s`.\n",
                 KM_SHELL_WORD(setup_path(setup, "server.conf").text));
}

static enum cli_exit create(struct setup *setup, bool creates_key_set)
{
    struct setup_path config = setup_path(setup, "admin/operator.conf");
    bool is_started = false;
    size_t n_members = 0;

    if (setup->has_conf && setup->self->id != SETUP_FOUNDER_ID)
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "server %s has joined cluster %s, which exists already" KM_REMEDY
                              "use another machine or --dir",
                              setup->self->name, setup->cluster);

    if (creates_key_set)
        KM_TRY(setup_require_key_set(setup, "--hsm-init"));
    if (!setup->has_conf)
        KM_TRY(create_files(setup));
    KM_TRY(founder_protect_administrators(setup));
    if (creates_key_set)
        KM_TRY(setup_run_ceremony(setup, "init", NULL /* option */));
    KM_TRY(setup_start(setup, &is_started));
    if (is_started && km_file_exists(config.text))
        KM_TRY(setup_await_serving(setup, config.text, &n_members));

    km_result_set("started=%d", is_started);
    if (n_members > 0)
        printf("Server %s serves at %s.\n", setup->self->name, setup->self->address);
    founder_add_contexts(setup);
    print_advice(setup, creates_key_set);
    return CLI_OK;
}

enum cli_exit cli_cluster_create(void)
{
    KM_CLEANUP(setup_close) struct setup setup = {0};
    struct member_options member = {0};
    const char *cluster = NULL;
    bool creates_key_set = false;
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &cluster, "CLUSTER", .help = "name of the new cluster",
         .is_required = true},
        MEMBER_OPTIONS(&member, "server", true),
        {"hsm-init", KM_OPT_FLAG, &creates_key_set, NULL,
         .help = "also generate the first key set in the HSM, as `keymoot hsm init` does"},
        SETUP_OPTIONS(&setup.options),
        {0},
    };
    Kmw__Server server;

    cli_parse(options,
              "Run it as root on the first server. It creates the CA, the master key, server.conf, "
              "the data directory, and configurations for an operator, an officer and an auditor "
              "in DIR/admin. If an HSM or TPM encrypts the master key, it asks for a passphrase "
              "for the keys of the CA, the officer and the operator; a script names a file or "
              "env:VARIABLE in "
              "KEYMOOT_PASSPHRASE_FILE. It then starts keymootd.service, or prints how to start "
              "the server. "
              "Repeat the command if it is interrupted; it never replaces a CA, a master key or a "
              "server's data.",
              "prod --server a --zone a --host 192.0.2.1");

    KM_TRY(member_options_read(&member, &server));
    if (!km_is_name(cluster))
        return KM_LOG_FAILURE(CLI_USAGE, "invalid cluster name '%s': expected " KM_NAME_SYNTAX,
                              cluster);

    KM_TRY(setup_open(&setup, cluster, &server));
    return create(&setup, creates_key_set);
}
