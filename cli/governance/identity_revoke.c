/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity revoke, suspend and resume: shut out an identity or one of its keys. A server's
 * certificate also admits it to Raft, so a server is revoked by removing it. Main thread.
 */
#include "cli/cluster/remove.h"
#include "cli/client/identity_list.h"
#include "cli/pki/identity.h"

#include "common/util/hex.h"
#include "common/util/log.h"
#include "common/util/try.h"
#include "common/wire/message.h"

#include <string.h>

struct revoke_options {
    const char *who;
    const char *key;
    const char *reason;
    bool allows_lockout;
    bool is_for_jwts;
};

static enum cli_exit revoke_server(const struct revoke_options *opt, const char *name)
{
    const struct cluster_selector selector = {.name = name};

    if (opt->key)
        return KM_LOG_FAILURE(CLI_USAGE, "a server is revoked with all its keys" KM_REMEDY
                                         "omit --fingerprint");

    unsigned timeout_s = cluster_connect_for_reconfigure(cli_options.timeout_s);
    if (!cluster_has_role(cluster_connect(), KM_ROLE_OPERATOR))
        return KM_LOG_FAILURE(
            CLI_DENIED,
            "revoking %s removes it from the cluster, which an operator does" KM_REMEDY
            "repeat this command with an operator's --config",
            opt->who);

    /* A compromised server must not be able to delay its removal. */
    return cluster_confirm_and_remove(&selector, timeout_s, true /* allows_unusable_keys */);
}

/* Lists the identity's keys. Returns false if they could not be listed: the policy may forbid that,
 * which must not prevent the change. */
static bool show_keys(const char *who)
{
    size_t n = 0;

    enum cli_exit code = identity_print(who, false /* is_json */, &n);
    if (code == CLI_UNREACHABLE)
        cli_exit(code);

    /* A custodian with the CA's certificate never connects, so the list cannot have it. */
    if (n == 0 && strncmp(who, "custodian/", strlen("custodian/")) == 0)
        km_log(KM_LOG_WARN, "the cluster cannot check the name %s; check the spelling", who);
    else if (code == CLI_OK && n == 0)
        km_log(KM_LOG_WARN, "the cluster has not seen %s; check the spelling", who);

    return code == CLI_OK;
}

static void confirm_or_exit(const struct revoke_options *opt)
{
    if (opt->is_for_jwts)
        km_print(stdout,
                 "This revokes the JWTs that %s has now or gets within a minute, and their "
                 "certificates. Its workloads fail until they get a later JWT.\n",
                 opt->who);
    else if (opt->key)
        km_print(stdout, "This permanently revokes the certificates of %s for the key %s.\n",
                 opt->who, opt->key);
    else if (km_is_issuer(opt->who))
        km_print(stdout, "This permanently revokes all workloads of %s.\n", opt->who);
    else if (km_is_kmip_client(opt->who))
        km_print(stdout, "This permanently revokes all certificates of %s.\n", opt->who);
    else
        km_print(
            stdout,
            "This permanently revokes all certificates of %s, including those that the offline "
            "CA issues later.\n",
            opt->who);
    cluster_confirm_or_exit("Revoke?");
}

/* `state` is the word for the result. */
static enum cli_exit send_change(Kmw__IdentityRevoke *body, const char *state)
{
    Kmw__Request request = km_request_of(&body->base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;

    enum cli_exit code = cluster_call_once(cluster_connect(), &request, &reply);
    if (code == CLI_OK)
        km_result_set("changed=%d", !reply->is_unchanged);
    if (code == CLI_UNREACHABLE)
        km_log(KM_LOG_ERROR, "%s may not be %s on all servers" KM_REMEDY "repeat this command",
               body->who, state);
    return code;
}

/* Completes the start of a fingerprint, as `keymoot identity list` shows it. */
static enum cli_exit complete_fingerprint(const char *who, const char *start,
                                          char ret[KM_HEX_SIZE(KM_TLS_KEY_LEN)])
{
    KM_CLEANUP(identity_list_fini) struct identity_list list = {0};
    char hex[KM_HEX_SIZE(KM_TLS_KEY_LEN)];
    size_t n = 0;

    KM_TRY(identity_list_fetch(who, &list));
    for (size_t i = 0; i < list.n; i++) {
        km_hex_encode(list.entries[i]->key.data, list.entries[i]->key.len, hex, sizeof(hex));
        if (strncasecmp(hex, start, strlen(start)) == 0 && n++ == 0)
            strcpy(ret, hex);
    }

    if (n == 1)
        return CLI_OK;
    return KM_LOG_FAILURE(n == 0 ? CLI_NOT_FOUND : CLI_REFUSED,
                          "%s has %s key that begins with %s" KM_REMEDY
                          "see `keymoot identity list --json`",
                          who, n == 0 ? "no" : "more than one", start);
}

static enum cli_exit revoke_identity(const struct revoke_options *opt)
{
    Kmw__IdentityRevoke body = KMW__IDENTITY_REVOKE__INIT;
    uint8_t key[KM_TLS_KEY_LEN];
    char whole[KM_HEX_SIZE(KM_TLS_KEY_LEN)];

    /* The policy writes fingerprints with this prefix. */
    const char *hex = opt->key;
    if (hex && strncmp(hex, "sha256:", strlen("sha256:")) == 0)
        hex += strlen("sha256:");

    if (hex && strlen(hex) == 2 * IDENTITY_SHORT_KEY_LEN) {
        KM_TRY(complete_fingerprint(opt->who, hex, whole));
        hex = whole;
    }

    if (hex && (strlen(hex) != 2 * sizeof(key) || !km_hex_decode(hex, key, sizeof(key))))
        return KM_LOG_FAILURE(
            CLI_USAGE, "--fingerprint takes 64 hexadecimal digits, as `keymoot pki show` prints "
                       "them, or the 16 of `keymoot identity list`");

    body.who = (char *)opt->who;
    body.key = km_bytes(key, opt->key ? sizeof(key) : 0);
    body.reason = (char *)opt->reason;
    body.allows_lockout = opt->allows_lockout;
    if (opt->is_for_jwts)
        body.kind = KMW__IDENTITY_REVOKE__KIND__JWTS;
    km_result_set("identity=%s key=%s", opt->who, hex);

    bool is_listed = show_keys(opt->who);
    confirm_or_exit(opt);

    KM_TRY(send_change(&body, "revoked"));

    if (opt->is_for_jwts)
        printf("the current JWTs of %s are revoked on all servers\n", opt->who);
    else
        printf("%s%s is revoked on all servers\n", opt->key ? "this key of " : "", opt->who);
    if (opt->key && is_listed)
        identity_print_active_keys(opt->who);
    return CLI_OK;
}

enum cli_exit cli_identity_revoke(void)
{
    struct revoke_options opt = {.reason = ""};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.who, "ROLE/NAME", .help = "the identity, or issuer/NAME",
         .is_required = true},
        {"fingerprint", KM_OPT_TEXT, &opt.key, "HEX",
         .help = "revoke only the certificates for this key, which the cluster has seen or the "
                 "policy pins"},
        {"jwts", KM_OPT_FLAG, &opt.is_for_jwts, NULL,
         .help = "revoke only the JWTs issued so far, and their certificates; needs no approval"},
        {"reason", KM_OPT_TEXT, &opt.reason, "TEXT", .help = "for the list and the audit log"},
        {"allow-lockout", KM_OPT_FLAG, &opt.allows_lockout, NULL,
         .help = "revoke an officer even if nobody can change the policy afterwards"},
        {0},
    };
    struct km_identity identity;

    cli_parse(options,
              "When the command returns, no server serves the identity any more. Its tokens and "
              "keys are kept. A revocation cannot be undone, but `keymoot identity invite` gives "
              "an application a new key under the same name. The command requires an officer "
              "certificate.\n"
              "issuer/NAME revokes all workloads of one of the policy's issuers. A revoked "
              "workload or issuer needs a new name in the policy, which also readmits JWTs that "
              "are younger than max_age. So use --jwts for a stolen JWT.\n"
              "For server/NAME it does what `keymoot cluster remove` does, and requires an "
              "operator certificate.",
              "client/web-1 --reason 'host compromised' --context prod-officer");
    if (km_is_issuer(opt.who) || opt.is_for_jwts)
        return revoke_identity(&opt);

    KM_TRY(identity_parse(opt.who, &identity));
    if (identity.role == KM_ROLE_SERVER)
        return revoke_server(&opt, identity.name);
    return revoke_identity(&opt);
}

/* `details` is the command's help text, and `state` the word for its result. */
static enum cli_exit change_suspension(Kmw__IdentityRevoke__Kind kind, const char *state,
                                       const char *details)
{
    Kmw__IdentityRevoke body = KMW__IDENTITY_REVOKE__INIT;
    const char *who = NULL;
    const char *reason = "";
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &who, "ROLE/NAME", .help = "the identity, or issuer/NAME",
         .is_required = true},
        {"reason", KM_OPT_TEXT, &reason, "TEXT", .help = "for other officers and the audit log"},
        {0},
    };

    cli_parse(options, details, "client/web-1 --context prod-officer");
    body.kind = kind;
    body.who = (char *)who;
    body.reason = (char *)reason;
    km_result_set("identity=%s", who);
    show_keys(who);

    KM_TRY(send_change(&body, state));
    printf("%s is %s on all servers\n", who, state);
    return CLI_OK;
}

enum cli_exit cli_identity_suspend(void)
{
    return change_suspension(
        KMW__IDENTITY_REVOKE__KIND__SUSPEND, "suspended",
        "When the command returns, no server serves the identity until it is resumed. It requires "
        "an officer certificate, and never needs approval. A suspended approver can still vote.");
}

enum cli_exit cli_identity_resume(void)
{
    return change_suspension(
        KMW__IDENTITY_REVOKE__KIND__RESUME, "resumed",
        "The identity's certificates and logins work again, unless they are revoked or have "
        "expired. The command requires an officer certificate, and the same approval as a "
        "revocation.");
}
