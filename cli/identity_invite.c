/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity invite: writes an invitation file. Its secret is a private key that is created
 * here; the cluster learns only the public key.
 *
 * An approval binds that key, so it is kept in a pending file until the invitation is written. The
 * invitation then replaces that file, so that no later one has the same key. Main thread.
 */
#include "cli/identity.h"
#include "cli/pki.h"

#include "common/crypto/invitation.h"
#include "common/util/duration.h"
#include "common/util/log.h"
#include "common/util/secret.h"

#include <openssl/pem.h>
#include <stdlib.h>
#include <string.h>

#define VALID_DEFAULT_MS (3600 * 1000)
#define VALID_MAX_MS (7 * 24 * 3600 * 1000)
#define CA_FILE_MAX (KM_INVITATION_TEXT_MAX / 2)

struct invite_options {
    const char *who;
    const char *out;
    const char *config;
    unsigned valid_ms;
    unsigned days;
    unsigned timeout_s;
    bool may_replace;
    bool is_forced;
};

/* The parts of the invitation, and what they borrow from. */
struct invite {
    Kmw__InvitationFile file;
    char pending[PKI_PATH_MAX];
    struct km_client_conf conf;
    struct km_client *client;
    Kmw__Reply *servers;
    BIO *ca;
    BIO *certificate;
    BIO *key;
};

/* Copies only the certificates, because the CA file might also hold a private key. */
static enum cli_exit read_ca(struct invite *invite)
{
    BIO *file = BIO_new_file(invite->conf.ca, "re");
    X509 *cert = NULL;

    invite->ca = BIO_new(BIO_s_mem());
    cli_check_allocation(invite->ca != NULL);

    while (file && (cert = PEM_read_bio_X509_AUX(file, NULL, NULL, NULL))) {
        cli_check_allocation(PEM_write_bio_X509(invite->ca, cert) == 1);
        X509_free(cert);
    }

    BIO_free(file);
    invite->file.ca = identity_bio_bytes(invite->ca);
    if (invite->file.ca.len == 0 || invite->file.ca.len > CA_FILE_MAX)
        return KM_LOG_FAILURE(CLI_CONF, "%s has no certificate, or too many", invite->conf.ca);
    return CLI_OK;
}

/* The addresses in the officer's own configuration may be forwarded ports. */
static enum cli_exit fetch_servers(struct invite *invite)
{
    Kmw__ServerList body = KMW__SERVER_LIST__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;

    request.op_case = KMW__REQUEST__OP_SERVER_LIST;
    request.server_list = &body;

    enum cli_exit code = cluster_call(invite->client, &request, &invite->servers);
    if (code != CLI_OK)
        return code;

    const Kmw__ServerListReply *list = invite->servers->server_list;
    if (invite->servers->result_case != KMW__REPLY__RESULT_SERVER_LIST || !list ||
        list->n_servers == 0)
        return KM_LOG_FAILURE(CLI_UNREACHABLE,
                              "the server has lost contact with the others; repeat this command");

    invite->file.servers = list->servers;
    invite->file.n_servers = list->n_servers;
    return CLI_OK;
}

static enum km_err choose_key(const char *pending, EVP_PKEY **ret, struct km_error *error)
{
    if (pki_read_key(pending, ret, NULL) == KM_OK)
        return KM_OK;

    enum km_err err = km_issuer_generate_key(ret, error);
    return err ? err : km_pem_write_key(pending, *ret, KM_FILE_REPLACE, error);
}

static enum cli_exit certify_key(const struct invite_options *opt, struct invite *invite)
{
    Kmw__IdentityInvite body = KMW__IDENTITY_INVITE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    struct km_error error = {0};
    Kmw__Reply *reply = NULL;
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    if (choose_key(invite->pending, &key, &error) != KM_OK) {
        EVP_PKEY_free(key);
        return KM_LOG_FAILURE(CLI_FAILED, "%s", error.reason);
    }

    body.who = (char *)(uintptr_t)opt->who;
    body.public_key = identity_public_key(key);
    body.valid_s = opt->valid_ms / 1000;
    body.days = opt->days;
    body.may_replace = opt->may_replace;
    request.op_case = KMW__REQUEST__OP_IDENTITY_INVITE;
    request.identity_invite = &body;

    enum cli_exit code = cluster_call_once(invite->client, &request, &reply);
    if (code == CLI_OK)
        code = identity_take_certificate(reply, opt->who, key, &cert);

    if (code == CLI_OK) {
        invite->certificate = identity_certificate_pem(cert);
        invite->key = identity_key_pem(key);
        invite->file.certificate = identity_bio_bytes(invite->certificate);
        invite->file.key = identity_bio_bytes(invite->key);
    }

    X509_free(cert);
    kmw__reply__free_unpacked(reply, NULL);
    OPENSSL_free(body.public_key.data);
    EVP_PKEY_free(key);
    return code;
}

static enum cli_exit write_invitation(const struct invite_options *opt, const struct invite *invite)
{
    struct km_error error = {0};
    char duration[KM_DURATION_TEXT_MAX];
    BIO *text = BIO_new(BIO_s_mem());

    cli_check_allocation(text && km_invitation_encode(&invite->file, text) == KM_OK);

    ProtobufCBinaryData bytes = identity_bio_bytes(text);
    enum km_err err =
        km_file_write(invite->pending, 0600, bytes.data, bytes.len, KM_FILE_REPLACE, &error);
    if (!err)
        err = km_file_rename(invite->pending, opt->out, &error);

    km_wipe(bytes.data, bytes.len);
    BIO_free(text);
    if (err)
        return KM_LOG_FAILURE(CLI_FAILED, "%s; repeat this command", error.reason);

    printf("Invited %s. The invitation works once, within %s; keep it secret.\n"
           "Copy %s to the application's machine, and run `keymoot enroll` with it there.\n",
           opt->who, km_duration_text(opt->valid_ms, duration), opt->out);
    return CLI_OK;
}

static enum cli_exit run(const struct invite_options *opt)
{
    struct invite invite = {.file = KMW__INVITATION_FILE__INIT};

    if (snprintf(invite.pending, PKI_PATH_MAX, "%s.pending", opt->out) >= PKI_PATH_MAX)
        return KM_LOG_FAILURE(CLI_USAGE, "the path of --out is too long");

    enum cli_exit code = cluster_read_conf(opt->config, &invite.conf);
    if (code != CLI_OK)
        return code;

    invite.file.cluster = invite.conf.cluster;
    code = cluster_open(opt->config, opt->timeout_s, &invite.client);
    if (code == CLI_OK)
        code = read_ca(&invite);
    if (code == CLI_OK)
        code = certify_key(opt, &invite);
    if (code == CLI_OK)
        code = fetch_servers(&invite);
    if (code == CLI_OK)
        code = write_invitation(opt, &invite);

    BIO_free(invite.key);
    BIO_free(invite.certificate);
    BIO_free(invite.ca);
    kmw__reply__free_unpacked(invite.servers, NULL);
    km_client_free(invite.client);
    km_client_conf_fini(&invite.conf);
    return code;
}

enum cli_exit cli_identity_invite(const struct cli_command *self, int argc, char **argv)
{
    struct invite_options opt = {.valid_ms = VALID_DEFAULT_MS, .days = 30};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.who, "client/NAME", .help = "the application's identity",
         .is_required = true},
        {"out", KM_OPT_TEXT, &opt.out, "FILE",
         .help = "the invitation file to write (default: NAME.invitation)"},
        {"valid", KM_OPT_DURATION, &opt.valid_ms, "DURATION",
         .help = "time in which it can be used (default: 1h)", .min = 1000, .max = VALID_MAX_MS},
        {"days", KM_OPT_NUMBER, &opt.days, "DAYS",
         .help = "lifetime of the application's certificates (default: 30)", .min = 1, .max = 365},
        {"replace", KM_OPT_FLAG, &opt.may_replace, NULL,
         .help = "the name may have a key already; enrolling then revokes it"},
        {"force", KM_OPT_FLAG, &opt.is_forced, NULL, .help = "replace an existing file"},
        CLUSTER_CONFIG_OPTION(&opt.config),
        CLUSTER_TIMEOUT_OPTION(&opt.timeout_s),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Whoever has the file can become this identity, once, with `keymoot enroll`. A new "
        "invitation withdraws the previous one for the same name. A revoked name can be invited; "
        "its earlier keys stay revoked. The command requires an officer certificate.",
        "client/web-1 --config officer.conf",
    };
    char default_out[KM_NAME_MAX + sizeof(".invitation")];
    struct km_identity identity;

    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_PROCEED)
        return code;

    code = identity_parse(opt.who, &identity);
    if (code != CLI_OK)
        return code;
    if (identity.role != KM_ROLE_CLIENT)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "only clients can be invited; administrators and servers get their "
                              "certificates from the offline CA (`keymoot pki issue`)");

    snprintf(default_out, sizeof(default_out), "%s.invitation", identity.name);
    if (!opt.out)
        opt.out = default_out;
    if (!opt.is_forced && km_file_exists(opt.out))
        return KM_LOG_FAILURE(CLI_FAILED, "%s exists already; use --out, or --force to replace it",
                              opt.out);

    return run(&opt);
}
