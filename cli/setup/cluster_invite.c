/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot cluster invite: writes a server's invitation. It holds the server's certificate, its TLS
 * key in sealed form, and the CA's admission, for which a member sends the master key. Where there
 * can be no admission, the master key is sealed beside the TLS key. Main thread.
 */
#include "cli/core/daemon.h"
#include "cli/pki/invitation.h"
#include "cli/setup/setup.h"
#include "common/program/client/server_list.h"

#include "common/util/array.h"
#include "common/util/clock.h"
#include "common/util/duration.h"
#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/sha256.h"
#include "common/util/try.h"
#include "common/wire/message.h"
#include "common/wire/x509.h"
#include "common/crypto/ca_consent.h"
#include "common/seal/admission.h"
#include "common/seal/secret_source.h"

#include <stdlib.h>
#include <string.h>
#include <unistd.h>

struct invite {
    /* The options: */
    struct member_options member;
    const char *ca_dir;
    const char *pair; /* PREFIX of --certified */
    const char *master_key_source;
    const char *server_config;
    const char *out;
    const char *so_pin;
    unsigned valid_ms;
    bool is_standby;
    bool is_spare;
    bool sponsors;
    bool is_forced;
    bool withdraws;

    Kmw__Server server;
    struct km_identity identity; /* in the server's certificate */
    struct invitation_draft draft;
    struct km_issuer ca;         /* empty with --certified */
    struct km_secret master_key; /* empty unless the invitation has to hold it */
    uint8_t master_key_check[KM_MASTER_CHECK_LEN];
    EVP_PKEY *tls_key;
    BIO *certificate;
};

static void invite_fini(struct invite *job)
{
    free(job->draft.file.sealed.data);
    free(job->draft.file.admission.data);
    km_issuer_fini(&job->ca);
    BIO_free(job->certificate);
    EVP_PKEY_free(job->tls_key);
    km_secret_free(&job->master_key);
    invitation_draft_close(&job->draft);
}

/* Returns the path of `name`, relative to the directory of the operator's configuration. */
static struct setup_path beside_config(const char *name)
{
    struct setup_path path;

    km_path_beside(cli_options.config, name, path.text);
    return path;
}

/* --- the secrets --- */

/* `reason` says why the invitation must hold it. */
static enum cli_exit read_master_key(struct invite *job, const char *reason)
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
                              "%s, the invitation needs the master key; run this on a working "
                              "server, or name the key's file with --master-key",
                              KM_ERROR_TEXT(&error), reason);
    return CLI_OK;
}

/* Returns why the invitation cannot have an admission, or NULL. */
static const char *find_obstacle(const struct invite *job)
{
    if (job->master_key_source)
        return "with --master-key";
    if (job->pair)
        return "with --certified";

    /* The servers do not know an intermediate CA that only appears in its certificates' chains. */
    return km_ca_is_listed(job->draft.conf.ca, job->ca.cert) ? NULL : "with an intermediate CA";
}

/* Finds out which master key the server will get. */
static enum cli_exit choose_master_key(struct invite *job)
{
    Kmw__MasterKeyStatus body = KMW__MASTER_KEY_STATUS__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    const char *obstacle = job->is_spare ? NULL : find_obstacle(job);

    if (obstacle) {
        KM_TRY(read_master_key(job, obstacle));
        km_check_allocation(km_master_key_check(&job->master_key, job->master_key_check) == KM_OK);
        return CLI_OK;
    }

    KM_TRY(CLI_LOGGED(cluster_try_call, job->draft.client, &request, &reply));
    if (reply->master_key_status->check.len != KM_MASTER_CHECK_LEN)
        return KM_LOG_FAILURE(CLI_UNREACHABLE,
                              "the cluster has not chosen its master key yet" KM_REMEDY
                              "repeat this command");

    memcpy(job->master_key_check, reply->master_key_status->check.data, KM_MASTER_CHECK_LEN);
    return CLI_OK;
}

/* While an approval is pending, the server's key is kept under a hash of the CA's. A thief who has
 * that could issue any server's certificate anyway. */
static enum cli_exit choose_tls_key(struct invite *job)
{
    KM_CLEANUP(km_secret_free) struct km_secret hash = KM_SECRET_EMPTY;
    KM_CLEANUP(km_bio_freep) BIO *pem = identity_key_pem(job->ca.key);
    ProtobufCBinaryData text = identity_bio_bytes(pem);

    km_check_allocation(km_secret_new(&hash, KM_SHA256_LEN) == KM_OK);
    km_sha256(text.data, text.len, hash.data);
    return invitation_draft_pending_key(&job->draft, &hash, &job->tls_key);
}

/* Issues the server's certificate with the CA in `dir`. `*ret` gets the chain, leaf first. */
static enum cli_exit issue_certificate(struct invite *job, const char *dir, STACK_OF(X509) * *ret)
{
    struct km_issuer *ca = &job->ca;
    struct km_error error = {0};
    X509 *cert = NULL;

    if (!km_file_exists(dir))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s does not exist" KM_REMEDY
                              "name the CA's directory with --ca-dir, or use --certified",
                              dir);
    if (pki_ca_read(dir, ca, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    KM_TRY(choose_tls_key(job));

    if (pki_certify(ca, job->draft.conf.cluster, "server", job->server.name, job->tls_key, &cert,
                    &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);
    km_check_allocation((*ret = sk_X509_new_null()) && sk_X509_push(*ret, cert) > 0 &&
                        X509_add_cert(*ret, ca->cert, X509_ADD_FLAG_UP_REF) == 1);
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

/* Seals the TLS key, and with it what the server needs to get the master key. */
static enum cli_exit seal_secrets(struct invite *job, const Kmw__ClusterInviteReply *reply)
{
    KM_CLEANUP(km_secret_free) struct km_secret recipient = KM_SECRET_EMPTY;
    Kmw__InvitationFile *file = &job->draft.file;
    const uint64_t end_ms = km_utc_ms() + job->valid_ms + KM_BACKDATE_S * 1000;

    if (job->is_spare && reply->seal_key.len != KM_MASTER_KEY_LEN)
        return KM_LOG_FAILURE(CLI_REFUSED,
                              "a server of an earlier release cannot invite a spare" KM_REMEDY
                              "finish the upgrade, and repeat this command");
    if (job->is_spare) {
        km_check_allocation(km_secret_new(&recipient, KM_MASTER_KEY_LEN) == KM_OK);
        memset(recipient.data, 0, recipient.len);
        return invitation_seal(file, reply->seal_key, &recipient, job->tls_key);
    }

    if (!job->master_key.data && reply->seal_key.len != KM_MASTER_KEY_LEN)
        KM_TRY(read_master_key(job, "until the servers are upgraded"));
    if (job->master_key.data)
        return invitation_seal_master_key(file, reply->nonce, &job->master_key, job->tls_key);

    if (km_admission_sign(job->ca.key, job->master_key_check, end_ms, &file->admission, &recipient))
        return KM_LOG_FAILURE(CLI_FAILED, "cannot sign the invitation with the CA's key");
    return invitation_seal(file, reply->seal_key, &recipient, job->tls_key);
}

/* Registers the invitation of the holder of `key`, and seals the secrets. */
static enum cli_exit register_invitation(struct invite *job, EVP_PKEY *key, X509 **ret)
{
    Kmw__ClusterInvite body = KMW__CLUSTER_INVITE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData public_key = identity_public_key(key);

    body.server = &job->server;
    body.public_key = public_key;
    body.valid_s = job->valid_ms / 1000;
    body.master_key_check = km_bytes(job->master_key_check, KM_MASTER_CHECK_LEN);

    KM_TRY(cluster_call_once(job->draft.client, &request, &reply));
    if (reply->result_case == KMW__REPLY__RESULT_CLUSTER_INVITE)
        *ret = km_x509_decode(reply->cluster_invite->certificate, KM_X509_IDENTITY);
    if (!*ret || reply->cluster_invite->nonce.len == 0)
        return KM_LOG_FAILURE(CLI_FAILED, CLUSTER_MALFORMED_REPLY);

    return seal_secrets(job, reply->cluster_invite);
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
    if (!job->is_spare)
        edit_confs(job, job->draft.conf.cluster, &server);
    return invitation_draft_write(&job->draft, cert, key);
}

static enum cli_exit read_options(struct invite *job)
{
    struct member_options *member = &job->member;

    if (job->so_pin && !job->sponsors)
        return KM_LOG_FAILURE(CLI_USAGE, "--so-pin-file is only for --sponsor");
    if (job->sponsors && km_result_stream() != stdout)
        return KM_LOG_FAILURE(CLI_USAGE, "--sponsor is interactive" KM_REMEDY "leave out --json");

    if (job->is_spare && (member->zone || member->host || member->port || member->peer_port ||
                          job->is_standby || job->master_key_source))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "no server runs beside a spare HSM" KM_REMEDY
                              "leave out the zone, host, ports, --standby and --master-key");
    if (job->is_spare) {
        member->zone = "spare";
        member->host = KM_SPARE_HOST;
    }

    KM_TRY(member_options_read(member, &job->server));
    job->server.role = job->is_standby || job->is_spare ? "standby" : "voter";
    return CLI_OK;
}

static void print_outcome(const struct invite *job)
{
    const struct invitation_draft *draft = &job->draft;
    const char *name = job->server.name;
    const char *stake = job->is_spare ? "a server's certificate" : "the master key";
    char duration[KM_DURATION_TEXT_MAX];

    km_print(draft->messages,
             "Invited %s %s to cluster %s. The invitation works once, within %s. Keep it "
             "secret: %s %s.\n",
             job->is_spare ? "the spare HSM" : "server", name, draft->file.cluster,
             km_duration_text(job->valid_ms, duration),
             job->master_key.data ? "it holds" : "its user gets", stake);
    if (draft->messages == stdout)
        km_print(stdout, "Copy %s to %s, and run `keymoot cluster join` with it there.\n",
                 draft->out, job->is_spare ? name : job->member.host);
}

static enum cli_exit sponsor(const struct invite *job, const char *config)
{
    const char *arguments[] = {
        KM_ADMIN_PROGRAM, "hsm",   "sponsor",        "--server-config",
        config,           "--for", job->server.name, job->so_pin ? "--so-pin-file" : NULL,
        job->so_pin,      NULL,
    };

    /* `cluster join` at the other end of a pipe begins when the invitation ends. */
    fflush(stdout);
    if (dup2(STDERR_FILENO, STDOUT_FILENO) < 0)
        return KM_LOG_FAILURE(CLI_FAILED, "cannot close standard output");

    enum cli_exit code = cli_run_admin(arguments);
    if (code != CLI_OK && job->draft.messages != stdout)
        km_print(stderr, "If `cluster join` is still waiting, end it with Ctrl-C first.\n");
    return code;
}

static enum cli_exit invite(struct invite *job)
{
    struct setup_path usual = beside_config("../server.conf");
    const char *config = job->server_config ? job->server_config : usual.text;

    KM_TRY(read_options(job));
    if (job->sponsors && !km_file_exists(config))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--sponsor needs a server's HSM, but there is no %s" KM_REMEDY
                              "name it with --server-config, or leave out --sponsor and run "
                              "`keymoot hsm sponsor --for %s` on a server",
                              config, job->server.name);

    km_result_set("server=%s role=%s valid_ms=%u", job->server.name,
                  job->is_spare ? "spare" : job->server.role, job->valid_ms);

    KM_TRY(invitation_draft_open(&job->draft, job->server.name, job->out, job->is_forced));
    KM_TRY(cli_disable_core_dumps());
    KM_TRY(obtain_certificate(job));
    KM_TRY(choose_master_key(job));
    KM_TRY(write_invitation(job));

    print_outcome(job);
    return job->sponsors ? sponsor(job, config) : CLI_OK;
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
        {"spare", KM_OPT_FLAG, &job.is_spare, NULL,
         .help = "invite the machine of a spare HSM, where no server runs; needs no zone or host"},
        {"sponsor", KM_OPT_FLAG, &job.sponsors, NULL,
         .help = "then pass the key sets on from this server's HSM, as `hsm sponsor --for` does"},
        {"so-pin-file", KM_OPT_TEXT, &job.so_pin, "FILE",
         .help = "for --sponsor: the SO PIN of this server's HSM (default: a prompt)"},
        INVITATION_OUT_OPTION(&job.out),
        INVITATION_VALID_OPTION(&job.valid_ms),
        {"force", KM_OPT_FLAG, &job.is_forced, NULL, .help = "replace an existing file"},
        {"withdraw", KM_OPT_FLAG, &job.withdraws, NULL,
         .help = "withdraw the invitation for SERVER; needs no zone or host"},
        {"ca-dir", KM_OPT_TEXT, &job.ca_dir, "DIR",
         .help = "the CA's directory (default: pki, beside the configuration)"},
        {"certified", KM_OPT_TEXT, &job.pair, "PREFIX",
         .help = "give the server PREFIX.crt and PREFIX.key, instead of using the CA's key"},
        {"master-key", KM_OPT_TEXT, &job.master_key_source, "FILE",
         .help = "put this master key into the invitation, which --certified needs"},
        CLI_KEY_CONFIG_OPTION(&job.server_config),
        {0},
    };

    cli_parse(
        options,
        "Whoever has the invitation can become this server, once, with `keymoot cluster "
        "join`, and so gets the master key. A new invitation withdraws the previous one for "
        "the same name. The command requires an operator certificate and the CA's key, and "
        "runs on any machine. It also lists the server in the administrators' configurations.\n"
        "With --certified, the CA's key is not needed, but the invitation holds the master "
        "key. Its default is ../server/master.key, from the configuration.",
        "b --zone b --host 192.0.2.2");

    cli_options.config = cluster_find_config(cli_options.config);

    return job.withdraws ? withdraw(&job) : invite(&job);
}
