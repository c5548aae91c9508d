/* SPDX-License-Identifier: Apache-2.0
 *
 * keymoot identity invite: writes an invitation file. Its secret is a private key that is created
 * here; the cluster learns only the public key. Main thread.
 */
#include "cli/pki/invitation.h"

#include "cli/client/new_token.h"
#include "cli/governance/identity_admit.h"
#include "cli/governance/invite_person.h"
#include "cli/governance/policy_access.h"
#include "common/program/command/pin.h"
#include "common/util/duration.h"
#include "common/util/log.h"
#include "common/util/openssl_cleanup.h"
#include "common/wire/message.h"

#include <fnmatch.h>
#include <string.h>
#include <sys/stat.h>

#define FILE_NAME_SIZE 128
#define DEFAULT_DAYS 30

struct invite_options {
    const char *who;
    const char *out;
    const char *token;
    const char *pin_file;
    bool creates_token;
    unsigned valid_ms;
    unsigned days;
    bool may_replace;
    bool is_forced;
    const char *ca_dir;

    bool is_person;
    struct km_issuer ca; /* for a person; zeroed if it is not at hand */
    char new_pin_file[FILE_NAME_SIZE];
};

/* The name includes the cluster, so that tokens of two clusters do not get the same PIN. */
static void name_pin_file(struct invite_options *opt, const char *cluster)
{
    snprintf(opt->new_pin_file, FILE_NAME_SIZE, "%s-%s.pin", cluster, opt->token);
    if (!opt->pin_file)
        opt->pin_file = opt->new_pin_file;
}

/* Its messages go to standard error, because the invitation may go to standard output. */
static enum cli_exit create_token(const struct invite_options *opt)
{
    KM_CLEANUP(new_token_fini) struct new_token token = {.label = opt->token, .owner = opt->who};

    /* This may be the PIN of a destroyed token, or of a cluster with the same name. */
    if (km_file_exists(opt->new_pin_file))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "%s exists, but the token does not" KM_REMEDY
                              "move it away, and repeat this command",
                              opt->new_pin_file);

    /* add_token and a repeated command read the PIN again, and would find a pipe empty. */
    struct stat st;
    if (stat(opt->pin_file, &st) == 0 && !S_ISREG(st.st_mode))
        return KM_LOG_FAILURE(CLI_USAGE,
                              "--create-token cannot read the PIN from a pipe or device" KM_REMEDY
                              "give --pin-file a file or env:VARIABLE");

    KM_TRY(cli_disable_core_dumps());
    KM_TRY(pin_obtain("user PIN", opt->pin_file, true /* generates */, stderr, &token.user_pin));
    return new_token_create(&token, stderr);
}

/* Checks that the token exists, or creates it. */
static enum cli_exit provide_token(const struct invite_options *opt,
                                   const struct invitation_draft *draft)
{
    struct km_error error = {0};
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    Kmw__TokenInfo *token = NULL;

    /* Find this mistake before any PIN file is written. */
    if (!cluster_has_role(draft->client, KM_ROLE_OFFICER))
        return KM_LOG_FAILURE(CLI_DENIED, "only an officer can invite" KM_REMEDY
                                          "use --context with one from `keymoot context list`");

    enum cli_exit code =
        cli_status_of(call_find_token(draft->client, opt->token, &reply, &token, &error));
    if (code == CLI_NOT_FOUND && opt->creates_token)
        return create_token(opt);
    if (code != CLI_OK)
        return cli_fail(code, &error);
    if (!opt->creates_token)
        return CLI_OK;

    /* Only an unfinished invitation continues with its PIN file. Later, that file may be out of
     * date or belong to another cluster. */
    bool is_unfinished = strcmp(token->owner, opt->who) == 0 && km_file_exists(draft->pending);
    if (!is_unfinished || !cli_is_own_file(opt->pin_file))
        return KM_LOG_FAILURE(CLI_CONFLICT,
                              "token '%s' exists already" KM_REMEDY
                              "choose another label, or replace --create-token with --pin-file",
                              opt->token);
    return CLI_OK;
}

/* `file` borrows from `ret_pin`, which the caller frees. */
static enum cli_exit add_token(const struct invite_options *opt, Kmw__InvitationFile *file,
                               struct km_secret *ret_pin)
{
    struct km_error error = {0};

    file->token = (char *)opt->token;
    if (!opt->pin_file)
        return CLI_OK;

    if (pin_read("user PIN", opt->pin_file, ret_pin, &error) != KM_OK)
        return cli_fail(CLI_FAILED, &error);

    file->pin = km_bytes(ret_pin->data, ret_pin->len);
    return CLI_OK;
}

static enum cli_exit certify_key(const struct invite_options *opt, struct invitation_draft *draft,
                                 struct person_parts *person, EVP_PKEY *key, X509 **ret)
{
    Kmw__IdentityInvite body = KMW__IDENTITY_INVITE__INIT;
    Kmw__Request request = km_request_of(&body.base);
    KM_CLEANUP(cluster_free_reply) Kmw__Reply *reply = NULL;
    KM_CLEANUP(identity_der_free) ProtobufCBinaryData public_key = identity_public_key(key);

    body.who = (char *)opt->who;
    body.public_key = public_key;
    body.valid_s = opt->valid_ms / 1000;
    body.days = opt->days;
    body.may_replace = opt->may_replace;
    body.ca_consent = person->consent;

    KM_TRY(cluster_call_once(draft->client, &request, &reply));
    KM_TRY(identity_take_certificate(reply, opt->who, key, ret));
    return person_add_key(person, reply, draft);
}

/* --- a repeated command --- */

static bool has_requested_options(const struct invite_options *opt, const Kmw__InvitationFile *file)
{
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;

    if (file->valid_s != opt->valid_ms / 1000 || file->days != opt->days ||
        strcmp(file->token, opt->token ? opt->token : "") != 0)
        return false;
    if (!opt->pin_file) /* then only --create-token adds a PIN */
        return (file->pin.len > 0) == opt->creates_token;

    return pin_read("user PIN", opt->pin_file, &pin, NULL) == KM_OK &&
           km_bytes_equal(file->pin, km_bytes(pin.data, pin.len));
}

/* Returns the invitation's state as `identity list` shows it, or "" if the cluster has another. */
static const char *fetch_state(const struct km_identity *holder)
{
    Kmw__IdentityList body = KMW__IDENTITY_LIST__INIT;

    body.only = (char *)holder->who;

    const Kmw__IdentityListReply *list = cluster_call_or_exit(&body.base)->identity_list;
    for (size_t i = 0; i < list->n_entries; i++) {
        const Kmw__IdentityInfo *entry = list->entries[i];

        if (km_bytes_equal(entry->invitation, km_bytes(holder->tls_key, KM_TLS_KEY_LEN)))
            return entry->state;
    }

    return "";
}

/* Reports and returns true if the output file has the requested invitation already. If that has
 * expired, sets opt->is_forced instead. */
static bool accept_existing(struct invite_options *opt, const char *name)
{
    char usual[FILE_NAME_SIZE];
    const char *path = opt->out ? opt->out : usual;
    const char *state = "";
    Kmw__InvitationFile *file = NULL;
    struct km_identity holder;

    /* The file does not tell whether it was made with --replace. */
    if (opt->is_forced || opt->may_replace || (opt->out && strcmp(opt->out, "-") == 0))
        return false;

    snprintf(usual, sizeof(usual), "%s.invitation", name);

    /* Ignore a file that another user could have given other servers and another CA. */
    if (cli_is_own_file(path) && invitation_peek(path, &file, &holder) &&
        strcmp(holder.who, opt->who) == 0)
        state = fetch_state(&holder);

    bool is_requested = (strcmp(state, "invited") == 0 || strcmp(state, "active") == 0) &&
                        has_requested_options(opt, file);

    km_invitation_free(file);
    opt->is_forced = strcmp(state, "expired") == 0;
    if (!is_requested)
        return false;

    km_result_set("file=%s changed=%d", path, false);
    km_print(stdout, "%s invites %s already, and %s.\n", path, opt->who,
             strcmp(state, "active") == 0 ? "has been used" : "is still valid");
    return true;
}

/* --- the command --- */

static enum cli_exit run(struct invite_options *opt, const char *name)
{
    KM_CLEANUP(invitation_draft_close) struct invitation_draft draft = {0};
    KM_CLEANUP(km_secret_free) struct km_secret pin = KM_SECRET_EMPTY;
    KM_CLEANUP(person_parts_fini) struct person_parts person = {0};
    KM_CLEANUP(km_pkey_freep) EVP_PKEY *key = NULL;
    KM_CLEANUP(km_x509_freep) X509 *cert = NULL;
    char duration[KM_DURATION_TEXT_MAX];

    KM_TRY(invitation_draft_open(&draft, name, opt->out, opt->is_forced));
    draft.file.valid_s = opt->valid_ms / 1000;
    draft.file.days = opt->days;

    if (opt->creates_token)
        name_pin_file(opt, draft.file.cluster);
    if (opt->token) {
        KM_TRY(provide_token(opt, &draft));
        KM_TRY(add_token(opt, &draft.file, &pin));
    }

    KM_TRY(invitation_draft_pending_key(&draft, NULL /* master_key */, &key));
    if (opt->is_person)
        KM_TRY(person_prepare(&opt->ca, &draft, opt->who, key, &person));
    KM_TRY(certify_key(opt, &draft, &person, key, &cert));
    KM_TRY(invitation_draft_write(&draft, cert, key));
    km_result_set("changed=%d", true);

    km_print(draft.messages,
             "Invited %s to cluster %s. The invitation works once, within %s; keep it secret.\n",
             opt->who, draft.file.cluster, km_duration_text(opt->valid_ms, duration));
    if (opt->pin_file)
        km_print(draft.messages, "It includes the PIN in %s, which must be the current one.\n",
                 opt->pin_file);
    if (draft.messages == stdout)
        km_print(stdout, "Copy %s to the %s machine, and run `keymoot enroll` with it there.\n",
                 draft.out, opt->is_person ? "person's" : "application's");
    if (opt->token)
        policy_warn_of_hidden_token(draft.client, opt->who, opt->token);
    return CLI_OK;
}

static enum cli_exit admit(const struct invite_options *opt, struct admission *admission)
{
    if (opt->pin_file || opt->creates_token || opt->out || opt->days != 0 || opt->is_forced ||
        opt->valid_ms != INVITATION_VALID_DEFAULT_MS)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "a KMIP client gets no invitation file" KM_REMEDY
                              "give only --token, --certificate, --namespace and --replace");

    admission->who = opt->who;
    admission->token = opt->token;
    admission->replaces = opt->may_replace;
    return identity_admit(admission);
}

static enum cli_exit invite(struct invite_options opt, const char *name)
{
    km_result_set("identity=%s", opt.who);
    if (accept_existing(&opt, name))
        return CLI_OK;

    km_result_set("valid_ms=%u", opt.valid_ms);
    return run(&opt, name);
}

static enum cli_exit check_people(const struct invite_options *opt,
                                  const struct km_option_list *names)
{
    for (size_t i = 0; i < names->n; i++) {
        struct km_identity identity;

        KM_TRY(identity_parse(names->items[i], &identity));
        if (identity.role == KM_ROLE_SERVER)
            return KM_LOG_FAILURE(CLI_USAGE,
                                  "%s is a server" KM_REMEDY "use `keymoot cluster invite`",
                                  names->items[i]);
        if (identity.role == KM_ROLE_CLIENT)
            return KM_LOG_FAILURE(
                CLI_USAGE, "%s is not a person" KM_REMEDY "invite it with a command of its own",
                names->items[i]);
    }

    if (opt->token || opt->pin_file || opt->creates_token || opt->days != 0 || opt->may_replace)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "that option is for applications" KM_REMEDY
                              "for people, give only --ca-dir, --out, --valid and --force");
    if (opt->out && names->n > 1)
        return KM_LOG_FAILURE(CLI_USAGE, "--out is for one invitation" KM_REMEDY
                                         "without it, each is written to NAME.invitation");
    return CLI_OK;
}

/* Invites opt->who, whose file is named after the role too if another of `names` has the same name.
 */
static enum cli_exit invite_person(struct invite_options *opt, const struct km_option_list *names)
{
    const char *slash = strchr(opt->who, '/');
    char with_role[KM_WHO_MAX];
    size_t n_namesakes = 0;

    for (size_t i = 0; i < names->n; i++)
        n_namesakes += strcmp(strchr(names->items[i], '/'), slash) == 0;

    snprintf(with_role, sizeof(with_role), "%.*s-%s", (int)(slash - opt->who), opt->who, slash + 1);
    return invite(*opt, n_namesakes > 1 ? with_role : slash + 1);
}

/* Continues while approvals are pending, so that the officers can vote on all of them at once. */
static enum cli_exit invite_people(struct invite_options *opt, const struct km_option_list *names)
{
    enum cli_exit result = CLI_OK;

    KM_TRY(check_people(opt, names));
    opt->is_person = true;
    opt->days = PKI_CA_DAYS;

    enum cli_exit code = person_read_ca(opt->ca_dir, &opt->ca);
    for (size_t i = 0; i < names->n && (code == CLI_OK || code == CLI_PENDING); i++) {
        opt->who = names->items[i];
        code = invite_person(opt, names);
        if (code == CLI_OK)
            km_result_append("invited", "identity=%s", opt->who);
        else
            result = code;
    }

    km_issuer_fini(&opt->ca);
    return code != CLI_OK ? code : result;
}

static void free_list(struct km_option_list *list)
{
    free(list->items);
}

enum cli_exit cli_identity_invite(void)
{
    struct invite_options opt = {.valid_ms = INVITATION_VALID_DEFAULT_MS};
    KM_CLEANUP(free_list) struct km_option_list names = {0};
    struct admission kmip = {0};
    const struct km_option options[] = {
        {NULL, KM_OPT_LIST, &names, "ROLE/NAME...",
         .help = "client/NAME for an application, kmip/NAME, or any number of officers, "
                 "custodians, operators and auditors",
         .is_required = true},
        {"ca-dir", KM_OPT_TEXT, &opt.ca_dir, "DIR",
         .help = "for people: the offline CA (default: pki/ beside the configuration, if any)"},
        {"token", KM_OPT_TEXT, &opt.token, "LABEL",
         .help = "the application's default token, or the KMIP client's only one"},
        {"pin-file", KM_OPT_TEXT, &opt.pin_file, "FILE",
         .help = "deliver that token's user PIN (default with --create-token: a new one)"},
        {"create-token", KM_OPT_FLAG, &opt.creates_token, NULL,
         .help = "create the token, with a random PIN in CLUSTER-LABEL.pin"},
        INVITATION_OUT_OPTION(&opt.out),
        INVITATION_VALID_OPTION(&opt.valid_ms),
        {"days", KM_OPT_NUMBER, &opt.days, "DAYS",
         .help = "lifetime of the application's certificates (default: 30)", .min = 1, .max = 365},
        {"replace", KM_OPT_FLAG, &opt.may_replace, NULL,
         .help = "the name may have a key already; enrolling then revokes it"},
        {"certificate", KM_OPT_PATH, &kmip.certificate_file, "FILE",
         .help = "a KMIP client's certificate, whose key is admitted at once"},
        {"namespace", KM_OPT_TEXT, &kmip.name_space, "NAME",
         .help = "KMIP clients with the same namespace share all keys (default: the one that it "
                 "has, or its name)"},
        {"force", KM_OPT_FLAG, &opt.is_forced, NULL, .help = "replace an existing file"},
        {0},
    };
    struct km_identity identity;

    cli_parse(
        options,
        "Whoever has the file can become this identity, once, with `keymoot enroll`. A new "
        "invitation withdraws the previous one for the same name. A revoked name can be "
        "invited; its earlier keys stay revoked. A KMIP client gets no file, and takes only "
        "--token, --certificate, --namespace and --replace. The command requires an officer "
        "certificate.\n"
        "An operator or auditor also needs the CA's key. An officer or custodian needs either "
        "that key, or a policy that demands two votes for the invitation.",
        "client/web-1 --token web --create-token --context prod-officer");
    opt.who = names.items[0];
    KM_TRY(identity_parse(opt.who, &identity));
    if (!km_is_kmip_client(opt.who) && (kmip.certificate_file || kmip.name_space))
        return KM_LOG_FAILURE(CLI_USAGE, "--certificate and --namespace are only for kmip/NAME");
    if (names.n > 1 || identity.role != KM_ROLE_CLIENT)
        return invite_people(&opt, &names);
    if (opt.ca_dir)
        return KM_LOG_FAILURE(CLI_USAGE, "--ca-dir is only for people" KM_REMEDY "leave it out");
    if (km_is_kmip_client(opt.who))
        return admit(&opt, &kmip);

    if (opt.days == 0)
        opt.days = DEFAULT_DAYS;
    if (!opt.token && (opt.pin_file || opt.creates_token))
        return KM_LOG_FAILURE(CLI_USAGE, "--pin-file and --create-token need --token");
    if (opt.token && (opt.token[0] == '-' || !km_invitation_is_label_valid(opt.token)))
        return KM_LOG_FAILURE(
            CLI_USAGE, "--token names a file here" KM_REMEDY
                       "give at most 32 printable bytes, without a slash or a leading hyphen");

    if (opt.pin_file && fnmatch("*so-pin", opt.pin_file, 0) == 0)
        return KM_LOG_FAILURE(CLI_USAGE,
                              "%s is named like an SO PIN, which can erase the token" KM_REMEDY
                              "give the user PIN",
                              opt.pin_file);

    /* A repeated command reads the PIN files again, so nobody else may be able to supply them. */
    if (opt.creates_token && !cli_is_own_file(".") && !cli_is_file_of_sudo_user("."))
        return KM_LOG_FAILURE(CLI_FAILED,
                              "another user could replace the PIN files in this directory" KM_REMEDY
                              "change to one of your own");

    return invite(opt, identity.name);
}
