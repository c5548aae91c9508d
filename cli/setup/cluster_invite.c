/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster invite: writes a server's invitation. It holds the server's certificate, and its
 * TLS key and the master key in sealed form. Neither key is sent to the cluster. Main thread.
 */
#include "cli/core/daemon.h"
#include "cli/pki/invitation.h"
#include "cli/setup/setup.h"
#include "common/program/client/server_list.h"

#include "common/util/array.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"
#include "common/seal/seal.h"
#include "common/seal/secret_source.h"

#include <stdlib.h>
#include <string.h>

struct invite {
    /* The options: */
    struct member_options member;
    const char *ca_dir;
    const char *pair; /* PREFIX of --certified */
    const char *master_key_source;
    const char *server_config;
    const char *out;
    unsigned valid_ms;
    bool is_standby;
    bool is_forced;
    bool withdraws;

    Kmw__Server server;
    struct km_identity identity; /* in the server's certificate */
    struct invitation_draft draft;
    struct km_secret master_key;
    EVP_PKEY *tls_key;
    BIO *certificate;
};

static void invite_fini(struct invite *job)
{
    free(job->draft.file.sealed.data);
    BIO_free(job->certificate);
    EVP_PKEY_free(job->tls_key);
    km_secret_free(&job->master_key);
    invitation_draft_close(&job->draft);
}

/* Returns the path of `name`, relative to the directory of the operator's configuration. */
static struct setup_path beside_config(const char *name)
{
    const char *slash = strrchr(cli_options.config, '/');
    struct setup_path path;

    snprintf(path.text, sizeof(path.text), "%.*s%s",
             slash ? (int)(slash - cli_options.config) + 1 : 0, cli_options.config, name);
    return path;
}

/* --- the secrets --- */

static enum cli_exit read_master_key(struct invite *job)
{
    struct setup_path usual = beside_config("../server/master.key");
    const char *given = job->master_key_source ? job->master_key_source : usual.text;
    struct km_error error = {0};
    char source[PATH_MAX + 8];
    char path[PATH_MAX];

    snprintf(source, sizeof(source), "%s%s", km_source_path(given, path) ? "" : "file:", given);
    if (km_source_path(source, path))
        cli_prepare_key_file(path, job->server_config);

    if (km_master_key_read(source, job->draft.conf.cluster, &job->master_key, &error) != KM_OK)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s" KM_REMEDY
                              "the invitation needs the master key; run this on a working server, "
                              "or name the key's file with --master-key",
                              KM_ERROR_TEXT(&error));
    return CLI_OK;
}

/* Issues the server's certificate with the CA in `dir`. `*ret` gets the chain, leaf first. */
static enum cli_exit issue_certificate(struct invite *job, const char *dir, STACK_OF(X509) * *ret)
{
    KM_CLEANUP(km_issuer_fini) struct km_issuer ca = {0};
    struct km_error error = {0};
    X509 *cert = NULL;

    if (!km_file_exists(dir))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s does not exist" KM_REMEDY
                              "name the CA's directory with --ca-dir, or use --certified",
                              dir);
    if (pki_ca_read(dir, &ca, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    KM_TRY(invitation_draft_pending_key(&job->draft, &job->master_key, &job->tls_key));

    if (pki_certify(&ca, job->draft.conf.cluster, "server", job->server.name, job->tls_key, &cert,
                    &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    km_check_allocation((*ret = sk_X509_new_null()) && sk_X509_push(*ret, cert) > 0 &&
                        X509_add_cert(*ret, ca.cert, X509_ADD_FLAG_UP_REF) == 1);
    return CLI_OK;
}

static enum cli_exit read_pair(struct invite *job, STACK_OF(X509) * *ret)
{
    struct km_error error = {0};
    struct pki_paths paths;

    if (pki_paths_init(&paths, NULL, job->pair, &error) ||
        pki_read_certs(paths.cert, ret, &error) || pki_read_key(paths.key, &job->tls_key, &error))
        return KM_LOG_FAILURE(CLI_FAILED, "%s" KM_REMEDY "check --certified",
                              KM_ERROR_TEXT(&error));
    return CLI_OK;
}

static enum cli_exit take_certificate(struct invite *job, const char *source,
                                      STACK_OF(X509) * chain)
{
    const struct km_client_conf *conf = &job->draft.conf;
    struct km_identity *id = &job->identity;
    X509 *cert = sk_X509_value(chain, 0);
    struct km_error error = {0};

    if (km_identity_of(cert, id) != KM_OK || id->role != KM_ROLE_SERVER ||
        strcmp(id->name, job->server.name) != 0 || strcmp(id->cluster, conf->cluster) != 0 ||
        X509_check_private_key(cert, job->tls_key) != 1)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s is not a certificate and key of server %s in cluster %s" KM_REMEDY
                              "check --certified",
                              source, job->server.name, conf->cluster);

    enum km_err err = pki_build_chain(conf->ca, cert, chain, &job->certificate, &error);
    if (err && job->pair)
        return KM_LOG_FAILURE(
            CLI_FAILED, "cluster %s would refuse %s.crt: %s" KM_REMEDY "ask the CA for another",
            conf->cluster, source, KM_ERROR_TEXT(&error));
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s is not the CA of cluster %s" KM_REMEDY "check --ca-dir", source,
                              conf->cluster);

    job->draft.file.server_certificate = identity_bio_bytes(job->certificate);
    job->server.first_key = km_bytes(id->tls_key, KM_TLS_KEY_LEN);
    return CLI_OK;
}

static enum cli_exit obtain_certificate(struct invite *job)
{
    struct setup_path usual = beside_config("pki");
    const char *dir = job->ca_dir ? job->ca_dir : usual.text;
    KM_CLEANUP(pki_certs_freep) STACK_OF(X509) *chain = NULL;

    if (job->pair)
        KM_TRY(read_pair(job, &chain));
    else
        KM_TRY(issue_certificate(job, dir, &chain));
    return take_certificate(job, job->pair ? job->pair : dir, chain);
}

/* --- the administrators' configurations --- */

/* Puts `server` (NULL: none) into the operator's configuration, and into the others that `cluster
 * create` wrote beside it, so that they keep working without the first server. */
static void edit_confs(const struct invite *job, const char *cluster,
                       const struct km_client_server *server)
{
    static const char *const others[] = {"operator.conf", "officer.conf", "auditor.conf"};

    server_list_set(cli_options.config, job->server.name, server);

    for (size_t i = 0; i < KM_COUNT(others); i++) {
        struct setup_path path = beside_config(others[i]);
        KM_CLEANUP(km_client_conf_fini) struct km_client_conf conf = {0};

        if (strcmp(path.text, cli_options.config) == 0)
            continue;
        if (km_client_conf_read(path.text, &conf, NULL) == KM_OK &&
            strcmp(conf.cluster, cluster) == 0)
            server_list_set(path.text, job->server.name, server);
    }
}

/* --- the requests --- */

/* Registers the invitation of the holder of `key`, and seals the secrets. */
static enum cli_exit register_invitation(struct invite *job, EVP_PKEY *key, X509 **ret)
{
    Kmw__ClusterInvite body = KMW__CLUSTER_INVITE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData public_key = identity_public_key(key);
    uint8_t check[KM_MASTER_CHECK_LEN];

    km_check_allocation(km_master_key_check(&job->master_key, check) == KM_OK);
    body.server = &job->server;
    body.public_key = public_key;
    body.valid_s = job->valid_ms / 1000;
    body.master_key_check = km_bytes(check, sizeof(check));

    KM_TRY(cluster_call_once(job->draft.client, &request, &reply));
    if (reply->result_case == KMW__REPLY__RESULT_CLUSTER_INVITE)
        *ret = km_x509_decode(reply->cluster_invite->certificate, KM_X509_IDENTITY);
    if (!*ret || reply->cluster_invite->nonce.len == 0)
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    return invitation_seal(&job->draft.file, reply->cluster_invite->nonce, &job->master_key,
                           job->tls_key);
}

static enum cli_exit write_invitation(struct invite *job)
{
    struct km_error error = {0};
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    const struct km_client_server server = cluster_address_of(&job->server);
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;

    if (km_issuer_generate_key(&key, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    /* Approvers compare this with the key in the request. */
    km_print(job->draft.messages, "Key of server %s: %s\n", job->server.name,
             km_hex_encode(job->identity.tls_key, KM_TLS_KEY_LEN, hex, sizeof(hex)));
    fflush(job->draft.messages);

    job->draft.file.invited = &job->server;
    KM_TRY(register_invitation(job, key, &cert));
    edit_confs(job, job->draft.conf.cluster, &server);
    return invitation_draft_write(&job->draft, cert, key);
}

static enum cli_exit invite(struct invite *job)
{
    struct invitation_draft *draft = &job->draft;
    char duration[KM_DURATION_TEXT_MAX];

    KM_TRY(member_options_read(&job->member, &job->server));

    job->server.role = job->is_standby ? "standby" : "voter";
    km_result_set("server=%s role=%s valid_ms=%u", job->server.name, job->server.role,
                  job->valid_ms);

    KM_TRY(invitation_draft_open(draft, job->server.name, job->out, job->is_forced));
    KM_TRY(cli_disable_core_dumps());
    KM_TRY(read_master_key(job));
    KM_TRY(obtain_certificate(job));
    KM_TRY(write_invitation(job));

    km_print(draft->messages,
             "Invited server %s to cluster %s. The invitation works once, within %s. Keep it "
             "secret: its user gets the master key.\n",
             job->server.name, draft->file.cluster, km_duration_text(job->valid_ms, duration));
    if (draft->messages == stdout)
        km_print(stdout, "Copy %s to %s, and run `keymoot cluster join` with it there.\n",
                 draft->out, job->member.host);
    return CLI_OK;
}

static enum cli_exit withdraw(struct invite *job)
{
    Kmw__ClusterInvite body = KMW__CLUSTER_INVITE__INIT;

    kmw__server__init(&job->server);
    job->server.name = (char *)job->member.name;
    body.server = &job->server;

    cluster_change_or_exit(NULL /* token */, &body.base);
    printf("Withdrew the invitation of server %s.\n", job->server.name);
    km_result_set("server=%s withdrawn=%d", job->server.name, true);

    const Kmw__ClusterStatusReply *status = cluster_require_status();
    if (cluster_is_member(status, job->server.name))
        km_log(KM_LOG_WARN, "server %s is a member; see `keymoot cluster remove`",
               job->server.name);
    else
        edit_confs(job, status->cluster, NULL);

    return CLI_OK;
}

enum cli_exit cli_cluster_invite(void)
{
    KM_CLEANUP(invite_fini) struct invite job = {.valid_ms = INVITATION_VALID_DEFAULT_MS};
    const struct km_option options[] = {
        MEMBER_OPTIONS(&job.member, NULL /* the operand */, false),
        {"standby", KM_OPT_FLAG, &job.is_standby, NULL,
         .help = "invite a standby, which serves clients but does not vote"},
        INVITATION_OUT_OPTION(&job.out),
        INVITATION_VALID_OPTION(&job.valid_ms),
        {"force", KM_OPT_FLAG, &job.is_forced, NULL, .help = "replace an existing file"},
        {"withdraw", KM_OPT_FLAG, &job.withdraws, NULL,
         .help = "withdraw the invitation for SERVER; only this needs no --zone and --host"},
        {"ca-dir", KM_OPT_TEXT, &job.ca_dir, "DIR",
         .help = "the CA's directory (default: pki, beside the configuration)"},
        {"certified", KM_OPT_TEXT, &job.pair, "PREFIX",
         .help = "give the server PREFIX.crt and PREFIX.key, instead of using the CA's key"},
        {"master-key", KM_OPT_TEXT, &job.master_key_source, "FILE",
         .help = "the master key (default: ../server/master.key, from the configuration)"},
        CLI_KEY_CONFIG_OPTION(&job.server_config),
        {0},
    };

    cli_parse(options,
              "Whoever has the invitation can become this server, once, with `keymoot cluster "
              "join`, and so gets the master key. A new invitation withdraws the previous one for "
              "the same name. The command requires an operator certificate, the CA's key and the "
              "master key. It also lists the server in the administrators' configurations.",
              "b --zone b --host 192.0.2.2");

    cli_options.config = cluster_find_config(cli_options.config);

    return job.withdraws ? withdraw(&job) : invite(&job);
}
