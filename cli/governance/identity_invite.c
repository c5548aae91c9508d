/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity invite: writes an invitation file. Its secret is a private key that is created
 * here; the cluster learns only the public key. Main thread.
 */
#include "cli/pki/invitation.h"

#include "common/util/duration.h"
#include "common/util/log.h"

struct invite_options {
    const char *who;
    const char *out;
    unsigned valid_ms;
    unsigned days;
    bool may_replace;
    bool is_forced;
};

static enum cli_exit certify_key(const struct invite_options *opt, struct km_client *client,
                                 EVP_PKEY *key, X509 **ret)
{
    Kmw__IdentityInvite body = KMW__IDENTITY_INVITE__INIT;
    Kmw__Request request = cluster_request(&body.base);
    CLUSTER_AUTO_FREE Kmw__Reply *reply = NULL;

    body.who = (char *)opt->who;
    body.public_key = identity_public_key(key);
    body.valid_s = opt->valid_ms / 1000;
    body.days = opt->days;
    body.may_replace = opt->may_replace;

    enum cli_exit code = cluster_call_once(client, &request, &reply);
    if (code == CLI_OK)
        code = identity_take_certificate(reply, opt->who, key, ret);

    OPENSSL_free(body.public_key.data);
    return code;
}

static enum cli_exit run(const struct invite_options *opt, const char *name)
{
    struct invitation_draft draft;
    char duration[KM_DURATION_TEXT_MAX];
    EVP_PKEY *key = NULL;
    X509 *cert = NULL;

    enum cli_exit code = invitation_draft_open(&draft, name, opt->out, opt->is_forced);
    if (code == CLI_OK)
        code = invitation_draft_pending_key(&draft, &key);
    if (code == CLI_OK)
        code = certify_key(opt, draft.client, key, &cert);
    if (code == CLI_OK)
        code = invitation_draft_write(&draft, cert, key);

    if (code == CLI_OK)
        fprintf(draft.messages,
                "Invited %s. The invitation works once, within %s; keep it secret.\n", opt->who,
                km_duration_text(opt->valid_ms, duration));
    if (code == CLI_OK && draft.messages == stdout)
        printf("Copy %s to the application's machine, and run `keymoot enroll` with it there.\n",
               draft.out);

    X509_free(cert);
    EVP_PKEY_free(key);
    invitation_draft_close(&draft);
    return code;
}

enum cli_exit cli_identity_invite(void)
{
    struct invite_options opt = {.valid_ms = INVITATION_VALID_DEFAULT_MS, .days = 30};
    const struct km_option options[] = {
        {NULL, KM_OPT_TEXT, &opt.who, "client/NAME", .help = "the application's identity",
         .is_required = true},
        INVITATION_OUT_OPTION(&opt.out),
        INVITATION_VALID_OPTION(&opt.valid_ms),
        {"days", KM_OPT_NUMBER, &opt.days, "DAYS",
         .help = "lifetime of the application's certificates (default: 30)", .min = 1, .max = 365},
        {"replace", KM_OPT_FLAG, &opt.may_replace, NULL,
         .help = "the name may have a key already; enrolling then revokes it"},
        {"force", KM_OPT_FLAG, &opt.is_forced, NULL, .help = "replace an existing file"},
        {0},
    };
    const struct cli_usage usage = {
        options,
        "Whoever has the file can become this identity, once, with `keymoot enroll`. A new "
        "invitation withdraws the previous one for the same name. A revoked name can be invited; "
        "its earlier keys stay revoked. The command requires an officer certificate.",
        "client/web-1 --config officer.conf",
    };
    struct km_identity identity;

    cli_parse(&usage);

    enum cli_exit code = identity_parse(opt.who, &identity);
    if (code != CLI_OK)
        return code;
    if (identity.role != KM_ROLE_CLIENT)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "only clients can be invited; administrators get their certificates "
                              "from the offline CA (`keymoot pki issue`), and servers from "
                              "`keymoot cluster invite`");

    return run(&opt, identity.name);
}
