/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity revoke: shuts out an identity or one of its keys. A server's certificate also
 * admits it to Raft, so a server is revoked by removing it. Main thread.
 */
#include "cli/pki/identity.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/wire/message.h"

#include <string.h>

struct revoke_options {
    const char *who;
    const char *key;
    const char *reason;
    const char *config;
    unsigned timeout_s;
    bool allows_lockout;
    struct km_confirm_options confirm;
};

/* Returns the member with this name or, to complete its removal, the last former one; or NULL. */
static const Kmw__Server *find_server(const Kmw__ClusterStatusReply *status, const char *name)
{
    for (size_t i = 0; i < status->n_servers; i++)
        if (strcmp(status->servers[i]->name, name) == 0)
            return status->servers[i];

    for (size_t i = status->n_removed; i-- > 0;)
        if (strcmp(status->removed[i]->name, name) == 0)
            return status->removed[i];

    return NULL;
}

static bool is_operator(struct km_client *client)
{
    struct km_tls *tls = km_client_tls(client);

    cli_check_allocation(tls != NULL);
    bool result = km_tls_self(tls)->role == KM_ROLE_OPERATOR;
    km_tls_unref(tls);
    return result;
}

static enum cli_exit revoke_server(const struct revoke_options *opt, const char *name)
{
    unsigned timeout_s = opt->timeout_s != 0 ? opt->timeout_s : CLUSTER_RECONFIGURE_S;
    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;

    if (opt->key)
        return KM_LOG_FAILURE(CLI_USAGE, "a server is revoked with all its keys; omit --key");

    enum cli_exit code = cluster_open_for_reconfigure(opt->config, timeout_s, &client);
    if (code == CLI_OK && !is_operator(client))
        code = KM_LOG_FAILURE(CLI_REFUSED,
                              "revoking %s removes it from the cluster, which an operator does; "
                              "repeat this command with an operator's --config",
                              opt->who);
    if (code == CLI_OK)
        code = cluster_fetch_status(client, opt->config, &reply);
    if (code != CLI_OK)
        goto out;

    const Kmw__Server *server = find_server(reply->cluster_status, name);
    if (!server) {
        code = KM_LOG_FAILURE(CLI_REFUSED,
                              "the cluster has no server %s, so it refuses that certificate "
                              "already; see `keymoot cluster status`",
                              name);
        goto out;
    }

    cluster_print_removal(client, reply->cluster_status, server);
    code = cli_confirm(&opt->confirm, "Remove this server?");
    if (code == CLI_PROCEED)
        code = cluster_remove(client, opt->config, server, NULL /* successor */, timeout_s);

out:
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}

/* The revocation does not depend on the list, which the policy may withhold. */
static enum cli_exit show_and_confirm(struct km_client *client, const struct revoke_options *opt,
                                      bool *ret_is_listed)
{
    size_t n = 0;

    enum cli_exit code = identity_print(client, opt->who, false /* is_json */, &n);
    *ret_is_listed = code == CLI_OK;
    if (code == CLI_UNREACHABLE)
        return code;
    if (code == CLI_OK && n == 0)
        km_log(KM_LOG_WARN, "the cluster has not seen %s; check the spelling", opt->who);

    if (opt->key)
        printf("This permanently revokes the certificates of %s for the key %s.\n", opt->who,
               opt->key);
    else
        printf("This permanently revokes all certificates of %s, including those that the offline "
               "CA issues later.\n",
               opt->who);
    return cli_confirm(&opt->confirm, "Revoke?");
}

static enum cli_exit revoke_identity(const struct revoke_options *opt)
{
    Kmw__IdentityRevoke body = KMW__IDENTITY_REVOKE__INIT;
    Kmw__Request request = KMW__REQUEST__INIT;
    struct km_client *client = NULL;
    Kmw__Reply *reply = NULL;
    uint8_t key[KM_TLS_KEY_LEN];
    bool is_listed = false;

    /* The policy writes fingerprints with this prefix. */
    const char *hex = opt->key && strncmp(opt->key, "sha256:", 7) == 0 ? opt->key + 7 : opt->key;

    if (hex && (strlen(hex) != 2 * sizeof(key) || !km_hex_decode(hex, key, sizeof(key))))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--key takes 64 hexadecimal digits, as `keymoot pki show` and "
                              "`keymoot identity list --json` print them");

    body.who = (char *)opt->who;
    body.key = km_bytes(key, opt->key ? sizeof(key) : 0);
    body.reason = (char *)opt->reason;
    body.allows_lockout = opt->allows_lockout;
    request.op_case = KMW__REQUEST__OP_IDENTITY_REVOKE;
    request.identity_revoke = &body;

    enum cli_exit code = cluster_open(opt->config, opt->timeout_s, &client);
    if (code == CLI_OK)
        code = show_and_confirm(client, opt, &is_listed);
    if (code != CLI_PROCEED)
        goto out;

    code = cluster_call_once(client, &request, &reply);
    if (code == CLI_OK)
        printf("%s%s is revoked on all servers\n", opt->key ? "this key of " : "", opt->who);
    if (code == CLI_OK && opt->key && is_listed)
        identity_print_active_keys(client, opt->who);
    if (code == CLI_UNREACHABLE)
        km_log(KM_LOG_ERROR, "some servers may still serve %s; repeat this command", opt->who);

out:
    kmw__reply__free_unpacked(reply, NULL);
    km_client_free(client);
    return code;
}

enum cli_exit cli_identity_revoke(const struct cli_command *self, int argc, char **argv)
{
    struct revoke_options opt = {.reason = ""};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.who, "ROLE/NAME", .help = "the identity", .is_required = true},
        {"key", KM_OPT_TEXT, &opt.key, "FINGERPRINT",
         .help = "revoke only the certificates for this key, which the cluster has seen or the "
                 "policy pins"},
        {"reason", KM_OPT_TEXT, &opt.reason, "TEXT", .help = "for the list and the audit log"},
        {"allow-lockout", KM_OPT_FLAG, &opt.allows_lockout, NULL,
         .help = "revoke an officer even if nobody can change the policy afterwards"},
        CLI_CONFIRM_OPTIONS(&opt.confirm),
        CLUSTER_CONFIG_OPTION(&opt.config),
        CLUSTER_TIMEOUT_OPTION(&opt.timeout_s),
        {0},
    };
    const struct cli_usage usage = {
        options,
        "When the command returns, no server serves the identity any more. Its tokens and keys are "
        "kept. A revocation cannot be undone, but `keymoot identity invite` gives an application a "
        "new key under the same name. The command requires an officer certificate.\n"
        "For server/NAME it does what `keymoot cluster remove` does, and requires an operator "
        "certificate.",
        "client/web-1 --reason 'host compromised' --config officer.conf",
    };
    struct km_identity identity;

    enum cli_exit code = cli_parse(self, &usage, argc, argv);
    if (code != CLI_PROCEED)
        return code;

    code = identity_parse(opt.who, &identity);
    if (code != CLI_OK)
        return code;

    return identity.role == KM_ROLE_SERVER ? revoke_server(&opt, identity.name)
                                           : revoke_identity(&opt);
}
